//! Rolling back: a disk is again what it was at one of its snapshots.
//!
//! ```text
//!   disk --> T --> 2 --> 1            disk --> new --> 1 <-- 2
//!                  ^     ^                             ^     ^
//!                 "b"   "a"                           "a"   "b"
//! ```
//!
//! Invariants:
//! - One record has the new top, the disk, what the snapshot's layer counts, and the old top as an
//!   orphan: a crash leaves the disk as it was, or as it is to be, and leaks neither.
//! - Nobody has the disk open: who goes on with it would write what he remembers over what he has
//!   never seen.
//! - Snapshots that were made later stay. Their layers are a branch on which the disk does not lie,
//!   and it can be rolled back to them as well.

use super::Disks;
use crate::chain::take_guard;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::types::{Boxed, FileId};

/// Images of the record: disk, both tops, the snapshot's layer.
const IMAGES: u64 = 8;

impl Disks {
    /// Makes a disk what it was at a snapshot. What was written since is gone, but for what later
    /// snapshots have. It is durable when this returns.
    pub fn rollback<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.store.with_space(async || self.roll_back(disk, name).await).await?;
            // Somebody starts the machine next, and a crash must not give it the old disk again.
            self.store.journal().commit(&self.device).await
        })
    }

    async fn roll_back(&self, disk: FileId, name: &[u8]) -> Result<()> {
        let (mut guards, top, below) = self.hold_snapshot(disk, name).await?;
        let body = self.inodes.current(disk);
        if body.nlink == 0 {
            return Err(Error::new(Kind::NotFound, "the disk was deleted"));
        }
        self.chains.ensure_no_other_user(&body).await?;
        self.is_closed_here(disk)?;
        // What is pending of the disk and of the layer would be put over what is made here. What
        // is pending of the old top goes with it, without a place that it may not find.
        for id in [disk, below] {
            let guard = take_guard(&mut guards, id)?;
            self.inodes.write_back(&guard).await?;
            guards.push(guard);
        }
        self.put_top_on(disk, top, below).await?;
        drop(guards);
        let old = self.inodes.state(top);
        old.unlinked.set(true);
        self.files.reap_if_closed(top);
        Ok(())
    }

    /// The guards of a disk, its top, and the layer that a snapshot of it names; and these two
    /// layers. It looks again as often as merges put another layer in the place of that one, which
    /// is once for each layer at most.
    async fn hold_snapshot(
        &self,
        disk: FileId,
        name: &[u8],
    ) -> Result<(Vec<WriteGuard>, FileId, FileId)> {
        loop {
            let layer = self.layer_of(disk, name).await?;
            let (guards, top) = match self.chains.lock_disk_and(disk, Some(layer.into())).await {
                Err(e) if e.kind == Kind::Stale => {
                    self.is_layer_lost(disk, name, layer).await?;
                    continue;
                }
                held => held?,
            };
            if self.snapshot_held(disk, name).await?.is_some_and(|found| found.layer == layer) {
                return Ok((guards, top, layer.into()));
            }
        }
    }

    fn is_closed_here(&self, disk: FileId) -> Result<()> {
        if self.inodes.is_open(disk) {
            return Err(Error::new(Kind::Busy, "the disk is in use on this host"));
        }
        Ok(())
    }

    /// Puts a new top on a frozen layer, in place of the old one. The caller has the guards of all,
    /// and nothing is pending but of the old top.
    async fn put_top_on(&self, disk: FileId, old: FileId, below: FileId) -> Result<()> {
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut body, mut lower) = (self.inodes.current(disk), self.inodes.current(below));
        if !lower.layer.frozen {
            return Err(Error::damaged(below.addr.plus(1), "a snapshot that is not frozen"));
        }
        self.count_depth(below, &mut lower).await?;
        let mut top = self.new_layer(lower.size, Some((below, &lower)))?;
        top.layer.disk = Some(disk.into());
        let made = self.store.reserve(2, Purpose::Metadata).await?;
        let new = FileId { addr: made.start, birth: made.birth };
        // Its lock is durable before the record that makes it reachable.
        let lock = self.dirs.init_lock(&made).await?;
        tx.put_new_inode(made, top);
        Self::add_child(&mut lower, new)?;
        tx.put_inode(below.addr, lower);
        let mut gone = self.store.cached_inode(old.addr);
        self.drop_name(&mut tx, old, &mut gone)?;
        tx.put_inode(old.addr, gone);
        (body.top, body.user) = (Some(new.into()), None);
        tx.put_inode(disk.addr, body);
        tx.prepare().await?;
        // From here on nothing waits: who opened the disk meanwhile has the old one, and whoever
        // does it later gets the new one.
        self.is_closed_here(disk)?;
        *self.inodes.state(old).pending.borrow_mut() = None;
        self.locks.insert_new(new.addr, lock);
        tx.apply();
        self.chains.invalidate_chain(old.addr);
        self.inodes.state(disk).top.set(Some(new));
        Ok(())
    }
}
