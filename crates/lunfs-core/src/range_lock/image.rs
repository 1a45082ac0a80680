//! Locks of exported images, in the same table as those of programs.

use std::collections::BTreeSet;

use lunfs_format::{Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState};

use super::FileLocks;
use super::image_rules::{EXPORT, ImageUse};
use super::table::{Gone, RangeLocks};
use crate::error::Result;
use crate::types::{Boxed, FileId};

/// What became of a request.
enum Asked {
    Locked,
    KeptAwayBy(Vec<RangeLock>),
    /// These hosts have locks in the way, and may be dead.
    Look(BTreeSet<Holder>),
}

impl FileLocks {
    /// Locks an image for an export, until `unlock_image` or the end of this host. Returns what
    /// keeps it away; nothing: it has the locks.
    ///
    /// An export that shares the image is never kept away. Where somebody else wants it alone, it
    /// locks nothing: the next change of permissions in a running machine would fail for it.
    pub fn lock_image<'a>(
        &'a self,
        file: FileId,
        using: &'a ImageUse,
    ) -> Boxed<'a, Result<Vec<RangeLock>>> {
        Box::pin(async move {
            let mut seen = BTreeSet::new();
            loop {
                let ask = |table: &mut RangeLocks| self.ask_for_image(table, using, &seen);
                match self.change_range_locks(file, ask).await? {
                    Asked::Locked => return Ok(Vec::new()),
                    Asked::KeptAwayBy(_) if using.shared => return Ok(Vec::new()),
                    Asked::KeptAwayBy(locks) => return Ok(locks),
                    Asked::Look(hosts) => self.look_at_lives(hosts, &mut seen).await?,
                }
            }
        })
    }

    fn ask_for_image(
        &self,
        table: &mut RangeLocks,
        using: &ImageUse,
        seen: &BTreeSet<Holder>,
    ) -> Asked {
        let is_settled = |lock: &RangeLock| lock.state != RangeState::Waiting;
        let others = table.iter().map(|(_, lock)| *lock).filter(is_settled);
        let others: Vec<RangeLock> = others.filter(|lock| using.is_kept_away_by(lock)).collect();
        let hosts: BTreeSet<Holder> = others.iter().map(|lock| lock.lock_owner.host).collect();
        if !hosts.is_subset(seen) {
            return Asked::Look(&hosts - seen);
        }
        if !others.is_empty() {
            return Asked::KeptAwayBy(others);
        }
        let id = using.export | EXPORT;
        for (first, last) in using.ranges() {
            table.lock(&RangeLock {
                first,
                last,
                lock_owner: LockOwner { host: self.members.me(), id },
                handle: id,
                pid: using.pid,
                call: LockCall::Fcntl,
                mode: RangeMode::Read,
                state: RangeState::Held,
            });
        }
        Asked::Locked
    }

    /// An export has ended, and its locks with it.
    pub fn unlock_image(&self, file: FileId, export: u64) -> Boxed<'_, ()> {
        self.leave_ranges(file, Gone::Handle(export | EXPORT))
    }

    /// The same where nobody waits for it.
    pub fn unlock_image_soon(&self, file: FileId, export: u64) {
        if self.lock_owners.borrow_mut().leave(file, Gone::Handle(export | EXPORT)) {
            self.settle_soon(file);
        }
    }
}
