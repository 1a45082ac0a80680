//! Drops layer references: those of a deleted disk to its snapshots and top, and that of an
//! unreferenced layer to its backing layer.
//!
//! Each step is one transaction that removes a reference, decrements its count and orphans the
//! layer at zero (R12). After a crash between steps the orphan is still listed and deletion
//! resumes.

use lunfs_format::{FileKind, Inode};
use lunfs_rules::disk_state::Operation;

use super::Disks;
use crate::chain::take_guard;
use crate::error::{Error, Kind, Result};
use crate::store::allocate::Purpose;
use crate::types::FileId;

/// Journal images for dropping one reference.
const IMAGES: u64 = 8;

impl Disks {
    /// Schedules an unreferenced layer for freeing.
    pub(super) fn reap_if_unused(&self, id: FileId, inode: &Inode) {
        if inode.layer.names == 0 && inode.layer.children == 0 {
            self.inodes.state(id).unlinked.set(true);
            self.files.reap_if_closed(id);
        }
    }

    /// Drops all layer references of a deleted disk.
    pub(crate) async fn release_layers(&self, disk: FileId) -> Result<()> {
        loop {
            let found = {
                let _guard = self.locks.acquire(disk).await?;
                let inode = self.inodes.current(disk);
                if inode.top.is_none() {
                    return Ok(());
                }
                ensure_unlinked(disk, &inode)?;
                self.chains.first_snapshot(disk).await?
            };
            match found {
                Some((name, layer)) => {
                    self.drop_snapshot(disk, &name, layer, Operation::DiscardSnapshot).await?;
                }
                None if self.drop_top(disk).await? => return Ok(()),
                None => {}
            }
        }
    }

    /// Returns `false` if a snapshot was created meanwhile.
    async fn drop_top(&self, disk: FileId) -> Result<bool> {
        let (mut guards, tops) = self.chains.lock_disks_unreplayed(&[disk], &[]).await?;
        let guard = take_guard(&mut guards, disk)?;
        let id = tops[0];
        ensure_unlinked(disk, &self.inodes.current(disk))?;
        if self.chains.first_snapshot(disk).await?.is_some() {
            return Ok(false);
        }
        if let Some(state) = self.inodes.states.borrow().get(&id) {
            // Pending changes are discarded with the disk.
            state.discard_changes();
        }
        self.inodes.write_back(&guard).await?;
        let (mut inode, mut layer) = (self.inodes.current(disk), self.inodes.current(id));
        // A damaged attribute must not prevent deletion.
        let source = self.held_record(disk).await.unwrap_or_default();
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        (inode.top, inode.user) = (None, None);
        self.drop_name(&mut tx, id, &mut layer)?;
        tx.put_inode(disk.addr, inode);
        tx.put_inode(id.addr, layer.clone());
        tx.finish().await?;
        drop((guard, guards));
        self.reap_if_unused(id, &layer);
        if let Some(record) = source {
            self.release_source_soon(record);
        }
        Ok(true)
    }

    /// Drops the backing reference of a layer that is being freed.
    pub(crate) async fn release_backing(&self, id: FileId) -> Result<()> {
        let below = {
            let _guard = self.locks.acquire(id).await?;
            let inode = self.inodes.current(id);
            if inode.kind != FileKind::Layer {
                return Ok(());
            }
            if inode.layer.names > 0 || inode.layer.children > 0 {
                let why = "a layer is listed as an orphan and has referrers";
                return Err(Error::damaged(id.addr.plus(1), why));
            }
            let Some(below) = inode.layer.below else { return Ok(()) };
            FileId::from(below)
        };
        let guards = match self.locks.acquire_all(&[id.into(), below.into()]).await {
            // Another task may have freed either layer meanwhile.
            Err(e) if e.kind == Kind::Stale => {
                let _guard = self.locks.acquire(id).await?;
                return match self.inodes.current(id).layer.below == Some(below.into()) {
                    true => {
                        let gone = Error::damaged(id.addr.plus(1), "the layer below it is gone");
                        Err(self.locks.blame_lock(below, gone))
                    }
                    false => Ok(()),
                };
            }
            guards => guards?,
        };
        // A merge that failed may have left changes pending.
        self.inodes.write_back_all(&guards).await?;
        let (mut inode, mut lower) = (self.inodes.current(id), self.inodes.current(below));
        if inode.layer.below != Some(below.into()) {
            return Ok(());
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        (inode.layer.below, inode.layer.visible) = (None, 0);
        self.drop_child(&mut tx, below, &mut lower, id)?;
        tx.put_inode(id.addr, inode);
        tx.put_inode(below.addr, lower.clone());
        tx.finish().await?;
        drop(guards);
        self.chains.merge_schedule.borrow_mut().child_freed();
        self.reap_if_unused(below, &lower);
        Ok(())
    }
}

/// A linked disk on the orphan list is corruption, and must not be freed.
fn ensure_unlinked(disk: FileId, inode: &Inode) -> Result<()> {
    if inode.nlink > 0 {
        return Err(Error::damaged(disk.addr, "it is listed as an orphan and has a name"));
    }
    Ok(())
}
