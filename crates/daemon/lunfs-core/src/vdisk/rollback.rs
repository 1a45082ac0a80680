//! Reverts a disk to one of its snapshots.
//!
//! ```text
//!   disk --> T --> 2 --> 1            disk --> new --> 1 <-- 2
//!                  ^     ^                             ^     ^
//!                 "b"   "a"                           "a"   "b"
//! ```
//!
//! Invariants:
//! - One record holds the new top, the disk, the snapshot's reference count and the orphaned old
//!   top. A crash leaves the old or the new state and leaks neither.
//! - The disk is closed: a running guest would write its cached state over different contents.
//! - Later snapshots remain as a side branch, and are valid rollback targets.

use lunfs_rules::disk_state::{Condition, Fact, Operation, User};

use super::Disks;
use crate::chain::effect::Effect;
use crate::chain::take_guard;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::types::{Boxed, FileId};

/// Journal images: the disk, both tops and the snapshot's layer.
const IMAGES: u64 = 8;

/// Whether the current bytes of a disk matter, and so its flush log must be replayed (R53).
#[derive(Clone, Copy)]
pub(super) enum Top {
    Needed,
    Ignored,
}

impl Disks {
    /// Reverts a disk to a snapshot. Later writes survive only in later snapshots. Durable on
    /// return.
    pub fn rollback<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(self.rollback_by(disk, name, Operation::Rollback))
    }

    pub(super) async fn rollback_by(&self, disk: FileId, name: &[u8], by: Operation) -> Result<()> {
        self.options.ensure_writable()?;
        self.files.patiently(async || self.roll_back(disk, name, by).await).await?;
        // The VM may start next, and a crash must not undo the rollback.
        self.store.journal().commit(&self.device).await
    }

    async fn roll_back(&self, disk: FileId, name: &[u8], operation: Operation) -> Result<()> {
        let (mut guards, top, below) = self.lock_snapshot(disk, name, Top::Ignored).await?;
        self.files.admit(disk, operation).await?;
        let (of_disk, of_top) = (take_guard(&mut guards, disk)?, take_guard(&mut guards, top)?);
        self.chains.prepare_change([&of_disk, &of_top], Effect::Cut(0)).await?;
        // Pending changes of the disk or layer would later overwrite this transaction. Those of the
        // old top are discarded, since writing them back could fail for lack of space.
        self.inodes.write_back(&of_disk).await?;
        self.inodes.write_back_all(&guards).await?;
        self.replace_top(disk, top, below).await?;
        drop((guards, of_disk, of_top));
        let old = self.inodes.state(top);
        old.unlinked.set(true);
        self.files.reap_if_closed(top);
        Ok(())
    }

    /// Locks a disk, its top and a snapshot's layer, and returns both layers. Retries when a merge
    /// replaces the snapshot's layer, at most once per layer.
    pub(super) async fn lock_snapshot(
        &self,
        disk: FileId,
        name: &[u8],
        top: Top,
    ) -> Result<(Vec<WriteGuard>, FileId, FileId)> {
        loop {
            let layer = self.layer_of(disk, name).await?;
            let locked = match top {
                Top::Needed => self.chains.lock_disks(&[disk], &[layer.into()]).await,
                Top::Ignored => self.chains.lock_disks_unreplayed(&[disk], &[layer.into()]).await,
            };
            let (guards, tops) = match locked {
                Err(e) if e.kind == Kind::Stale => {
                    self.ensure_not_dangling(disk, name, layer).await?;
                    continue;
                }
                held => held?,
            };
            if self.find_snapshot(disk, name).await?.is_some_and(|found| found.layer == layer) {
                return Ok((guards, tops[0], layer.into()));
            }
        }
    }

    /// Replaces the top by a new one backed by `below`. The caller holds all three guards; only the
    /// old top may be dirty.
    async fn replace_top(&self, disk: FileId, old: FileId, below: FileId) -> Result<()> {
        [disk, old, below].iter().for_each(|id| self.locks.assert_guarded(*id));
        assert_eq!(self.inodes.current_ref(disk).top, Some(old.into()), "only the top is replaced");
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut inode, mut lower) = (self.inodes.current(disk), self.inodes.current(below));
        if !lower.layer.frozen {
            return Err(Error::damaged(below.addr.plus(1), "a snapshot that is not frozen"));
        }
        self.count_depth(below, &mut lower).await?;
        let mut top = self.new_layer(lower.size, Some((below, &lower)))?;
        top.layer.disk = Some(disk.into());
        let made = self.store.reserve(2, Purpose::Metadata).await?;
        let new = FileId { addr: made.start, birth: made.birth };
        // The lock is durable before the record, or a crash could leave a reachable top without
        // one.
        let lock = self.dirs.init_lock(&made).await?;
        tx.put_new_inode(made, top);
        Self::add_child(&mut lower, new)?;
        tx.put_inode(below.addr, lower);
        let mut gone = self.store.cached_inode(old.addr);
        self.drop_name(&mut tx, old, &mut gone)?;
        tx.put_inode(old.addr, gone);
        (inode.top, inode.user) = (Some(new.into()), None);
        tx.put_inode(disk.addr, inode);
        tx.prepare().await?;
        // No await from here on: an earlier open fails the rollback, and a later one sees the new
        // top.
        if self.inodes.is_open(disk) {
            let user = Some(User { host: self.members.me(), is_local: true, name: None, pid: 0 });
            return Err(Fact { condition: Condition::OpenHere, user }.into());
        }
        self.inodes.state(old).discard_changes();
        self.locks.insert_new(new.addr, lock);
        tx.apply();
        self.chains.invalidate_chain(old.addr);
        self.inodes.state(disk).top.set(Some(new));
        Ok(())
    }
}
