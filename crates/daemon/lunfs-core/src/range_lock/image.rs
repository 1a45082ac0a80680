//! Image locks of exports, stored in the same table as the locks of processes.

use std::collections::BTreeSet;

use lunfs_format::{Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState};

use super::FileLocks;
use super::image_rules::{ImageUse, handle_of};
use super::table::{ClosedOwner, RangeLocks};
use crate::error::Result;
use crate::types::{Boxed, FileId};

/// Result of one attempt to lock an image.
enum Attempt {
    Locked,
    Conflict(Vec<RangeLock>),
    /// These hosts hold conflicting locks and may be dead.
    Probe(BTreeSet<Holder>),
}

impl FileLocks {
    /// Locks an image for an export until `unlock_image` or the end of this incarnation. Returns
    /// the conflicting locks, or an empty list on success.
    ///
    /// A shared export always succeeds. On a conflict it takes no locks, because they would make
    /// the next permission change of a running VM fail.
    pub fn lock_image<'a>(
        &'a self,
        file: FileId,
        usage: &'a ImageUse,
    ) -> Boxed<'a, Result<Vec<RangeLock>>> {
        Box::pin(async move {
            let mut probed = BTreeSet::new();
            loop {
                let attempt = |table: &mut RangeLocks| self.try_lock_image(table, usage, &probed);
                match self.update_table(file, attempt).await? {
                    Attempt::Locked => return Ok(Vec::new()),
                    Attempt::Conflict(_) if usage.shared => return Ok(Vec::new()),
                    Attempt::Conflict(locks) => return Ok(locks),
                    Attempt::Probe(hosts) => self.probe_holders(hosts, &mut probed).await?,
                }
            }
        })
    }

    fn try_lock_image(
        &self,
        table: &mut RangeLocks,
        usage: &ImageUse,
        probed: &BTreeSet<Holder>,
    ) -> Attempt {
        let id = handle_of(usage.export);
        let lock_owner = LockOwner { host: self.members.me(), id };
        let is_active = |lock: &RangeLock| lock.state != RangeState::Waiting;
        let others = table.iter().map(|(_, lock)| *lock).filter(is_active);
        let others = others.filter(|lock| (lock.lock_owner, lock.handle) != (lock_owner, id));
        let others: Vec<RangeLock> = others.filter(|lock| usage.conflicts_with(lock)).collect();
        let hosts: BTreeSet<Holder> = others.iter().map(|lock| lock.lock_owner.host).collect();
        if !hosts.is_subset(probed) {
            return Attempt::Probe(&hosts - probed);
        }
        if !others.is_empty() {
            return Attempt::Conflict(others);
        }
        for (first, last) in usage.ranges() {
            table.lock(&RangeLock {
                first,
                last,
                lock_owner,
                handle: id,
                pid: usage.pid,
                call: LockCall::Fcntl,
                mode: RangeMode::Read,
                state: RangeState::Held,
            });
        }
        Attempt::Locked
    }

    /// Releases the locks of an export.
    pub fn unlock_image(&self, file: FileId, export: u64) -> Boxed<'_, ()> {
        self.unlock_on_close(file, ClosedOwner::Handle(handle_of(export)))
    }

    /// Releases the locks of an export in the background.
    pub fn spawn_unlock_image(&self, file: FileId, export: u64) {
        if self.lock_owners.borrow_mut().close(file, ClosedOwner::Handle(handle_of(export))) {
            self.spawn_clean_up(file);
        }
    }
}
