//! Snapshots: the top is frozen under its name, and an empty layer above it is the new top.
//!
//! Invariants:
//! - One record has the frozen old top, the new one and the disk, of all disks that are
//!   frozen together: a crash leaves all or nothing of it.
//! - The guards of all these disks and tops are held at one moment, before the first is frozen. So
//!   what was answered before something else began is in the snapshots if that is.
//! - The old top's lock is given up before the guards of disk and new top are (R6): whoever reaches
//!   it finds it in place, and no image of its map can be replayed any more.

use std::collections::BTreeSet;
use std::ops::Bound;

use lunfs_format::{Content, Inode, LayerRef, Lock, Snapshot, Timestamp};

use super::Disks;
use super::layer::list_if_loose;
use crate::chain::{ancestors, snapshot_table, take_guard};
use crate::error::{Error, Kind, Result};
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::Transaction;
use crate::store::tree;
use crate::types::{Boxed, FileId};

/// Bytes of the table of snapshots that a disk keeps in its inode.
pub(super) const SNAPSHOTS_INLINE: usize = 2400;
/// Longest name of a snapshot in bytes.
const NAME_MAX: usize = 255;
/// Snapshots that are read at a time.
const BATCH: usize = 256;
/// Images of a record that makes or deletes a snapshot: disk, old top, new top, path in the table.
const IMAGES: u64 = 12;
/// Disks that can be frozen together: one record has them all, also in the smallest journal.
pub const DISKS_AT_ONCE_MAX: usize = 32;

/// A snapshot, for showing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// Its name.
    pub name: Vec<u8>,
    /// Bytes of the disk then.
    pub size: u64,
    /// When it was made.
    pub created: Timestamp,
    /// The layer that is its top. A merge may put another one in its place.
    pub layer: FileId,
    /// What tells it from all other snapshots, also from one that gets its name later.
    pub origin: FileId,
}

/// A disk that gets a new top.
pub(super) struct Raised {
    pub disk: FileId,
    /// What was its top,
    pub old: FileId,
    /// and what becomes of that.
    pub frozen: Inode,
    /// The new one,
    pub new: FileId,
    /// and its lock.
    pub lock: Lock,
}

impl Disks {
    /// Makes a snapshot: the disk's contents as they are now, all writes that were answered
    /// included. It is durable when this returns, and so is what is in it.
    pub fn snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.snapshot_all(&[(disk, name)]).await })
    }

    /// The same of several disks at one instant, whichever hosts use them: where a write was
    /// answered before another one began, no snapshot has the other one without it. All are made or
    /// none, also after a crash.
    pub fn snapshot_all<'a>(&'a self, all: &'a [(FileId, &'a [u8])]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            all.iter().try_for_each(|(_, name)| validate_name(name))?;
            if all.len() > DISKS_AT_ONCE_MAX {
                let why = format!("{DISKS_AT_ONCE_MAX} disks can be frozen together at most");
                return Err(Error::new(Kind::Invalid, why));
            }
            let disks: BTreeSet<FileId> = all.iter().map(|(disk, _)| *disk).collect();
            if disks.len() < all.len() {
                return Err(Error::new(Kind::Invalid, "a disk is named twice"));
            }
            self.store.with_space(async || self.freeze_all(all).await).await
        })
    }

    /// Freezes the tops under their names.
    async fn freeze_all(&self, all: &[(FileId, &[u8])]) -> Result<()> {
        let disks: Vec<FileId> = all.iter().map(|(disk, _)| *disk).collect();
        let (mut guards, tops) = self.chains.lock_disks(&disks, None).await?;
        let old: Result<Vec<_>> = tops.iter().map(|top| take_guard(&mut guards, *top)).collect();
        let old = old?;
        for (disk, name) in all {
            if self.inodes.current(*disk).nlink == 0 {
                return Err(Error::new(Kind::NotFound, "the disk was deleted"));
            }
            if self.snapshot_held(*disk, name).await?.is_some() {
                return Err(Kind::Exists.into());
            }
        }
        self.inodes.write_back_all(&guards).await?;
        // What was written and answered is in the snapshots: the maps first, then they are frozen.
        self.inodes.write_back_all(&old).await?;
        self.put_tops_above(all, &tops).await?;
        // A crash before the locks are given leaves disks, old and new tops with us: replay makes
        // all of them or none. After it nothing of ours in any journal fits the old tops.
        self.locks.release_held(old).await?;
        self.give_back(guards).await
    }

    /// The caller has the guards of the disks and of their tops, which have nothing pending.
    async fn put_tops_above(&self, all: &[(FileId, &[u8])], tops: &[FileId]) -> Result<()> {
        let mut tx = self.store.begin(IMAGES * all.len() as u64, Purpose::New).await?;
        let mut raised = Vec::new();
        for ((disk, name), old) in all.iter().zip(tops) {
            let one = self.freeze_in(&mut tx, *disk, *old, Some(name)).await?;
            tx.put_inode(old.addr, one.frozen.clone());
            raised.push(one);
        }
        tx.prepare().await?;
        self.apply_with_tops(tx, raised);
        Ok(())
    }

    /// Has a transaction put an empty top above that of a disk. The caller has to put the body of
    /// the old one.
    pub(super) async fn freeze_in(
        &self,
        tx: &mut Transaction<'_>,
        disk: FileId,
        old: FileId,
        name: Option<&[u8]>,
    ) -> Result<Raised> {
        let mut body = self.inodes.current(disk);
        let mut frozen = self.inodes.current(old);
        self.count_depth(old, &mut frozen).await?;
        let made = self.store.reserve(2, Purpose::New).await?;
        let new = FileId { addr: made.start, birth: made.birth };
        // The record waits for a flush because of this lock. That also covers what was written in
        // place to the old top: who syncs the disk from now on looks at the new one only.
        let lock = self.dirs.init_lock(&made).await?;
        let mut top = self.new_layer(frozen.size, Some((old, &frozen)))?;
        if let Some((_, chain)) = self.chains.cached.borrow().get(&old) {
            // What is known is better than what was listed once.
            let below = [old].into_iter().chain(chain.ids()).map(LayerRef::from);
            top.xattrs = ancestors::encode_hints(below);
        }
        tx.put_new_inode(made, top);
        frozen.layer.frozen = true;
        frozen.layer.names = u32::from(name.is_some());
        Self::add_child(&mut frozen, new)?;
        if let Some(name) = name {
            let created = self.device.wall();
            let (layer, origin) = (old.into(), old.into());
            let value = Snapshot { layer, size: frozen.size, created, origin }.encode();
            let mut table = snapshot_table(&mut body);
            let mut store = tx.tree(disk.addr);
            tree::insert(&mut store, &mut table, SNAPSHOTS_INLINE, name, &value).await?;
            body.blocks = body.blocks.saturating_add_signed(store.nodes);
            body.content = Content::Tree(table);
        }
        body.top = Some(new.into());
        tx.put_inode(disk.addr, body);
        Ok(Raised { disk, old, frozen, new, lock })
    }

    /// Makes a prepared transaction visible that gives disks new tops.
    pub(super) fn apply_with_tops(&self, tx: Transaction<'_>, raised: Vec<Raised>) {
        for Raised { new, lock, .. } in &raised {
            self.locks.insert_new(new.addr, *lock);
        }
        tx.apply();
        for Raised { disk, old, frozen, new, .. } in raised {
            self.chains.push_top((old, frozen), new);
            self.inodes.state(disk).top.set(Some(new));
        }
    }

    /// All snapshots of a disk, in the order of their names.
    pub fn snapshots(&self, disk: FileId) -> Boxed<'_, Result<Vec<SnapshotStatus>>> {
        Box::pin(async move {
            self.inodes
                .with_view(disk, async |view| {
                    if view.body.top.is_none() {
                        return Err(Error::new(Kind::Invalid, "it is a plain file, not a disk"));
                    }
                    let mut snapshots: Vec<SnapshotStatus> = Vec::new();
                    loop {
                        let after = snapshots.last().map(|last| last.name.clone());
                        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                        let found = tree::scan(view, &view.content_tree(), from, BATCH).await?;
                        if found.is_empty() {
                            return Ok(snapshots);
                        }
                        for (name, value) in found {
                            let Snapshot { layer, size, created, origin } = decode(disk, &value)?;
                            let (layer, origin) = (layer.into(), origin.into());
                            let name = name.into_vec();
                            snapshots.push(SnapshotStatus { name, size, created, layer, origin });
                        }
                    }
                })
                .await
        })
    }

    /// Deletes a snapshot. Its space is free once nothing above needs it.
    pub fn delete_snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.store
                .with_space(async || {
                    // A merge may put another layer in its place between look and deletion.
                    loop {
                        let layer = self.layer_of(disk, name).await?;
                        if self.drop_snapshot(disk, name, layer).await? {
                            return Ok(());
                        }
                    }
                })
                .await
        })
    }

    /// Takes a snapshot's name away; `false`: it names that layer no more.
    pub(super) async fn drop_snapshot(
        &self,
        disk: FileId,
        name: &[u8],
        layer: LayerRef,
    ) -> Result<bool> {
        let id = FileId::from(layer);
        let guards = match self.locks.acquire_all(&[disk.into(), id.into()]).await {
            Err(e) if e.kind == Kind::Stale => return self.is_layer_lost(disk, name, layer).await,
            other => other?,
        };
        self.inodes.write_back_all(&guards).await?;
        if self.snapshot_held(disk, name).await?.map(|found| found.layer) != Some(layer) {
            return Ok(false);
        }
        let (mut body, mut frozen) = (self.inodes.current(disk), self.inodes.current(id));
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let mut table = snapshot_table(&mut body);
        let mut store = tx.tree(disk.addr);
        tree::remove(&mut store, &mut table, SNAPSHOTS_INLINE, name).await?;
        body.blocks = body.blocks.saturating_add_signed(store.nodes);
        body.content = Content::Tree(table);
        self.drop_name(&mut tx, id, &mut frozen)?;
        if body.nlink > 0 {
            // Else all of the disk goes, and what is left then is listed as its layers are freed.
            list_if_loose(&mut tx, id, &frozen);
        }
        tx.put_inode(disk.addr, body);
        tx.put_inode(id.addr, frozen.clone());
        tx.finish().await?;
        self.chains.invalidate_chain(id.addr);
        drop(guards);
        self.reap_if_unused(id, &frozen);
        Ok(true)
    }

    /// The layer that a snapshot of a disk names. Without the disk's guard a merge may put another
    /// one in its place.
    pub(super) async fn layer_of(&self, disk: FileId, name: &[u8]) -> Result<LayerRef> {
        let _guard = self.locks.acquire(disk).await?;
        self.chains.top_of(disk)?;
        let found = self.snapshot_held(disk, name).await?;
        Ok(found.ok_or_else(|| no_snapshot(name))?.layer)
    }

    /// A name goes before its layer does: a name without one is damage.
    pub(super) async fn is_layer_lost(
        &self,
        disk: FileId,
        name: &[u8],
        layer: LayerRef,
    ) -> Result<bool> {
        let _guard = self.locks.acquire(disk).await?;
        if self.snapshot_held(disk, name).await?.map(|found| found.layer) != Some(layer) {
            return Ok(false);
        }
        Err(Error::damaged(disk.addr.plus(1), "a snapshot names a layer that is gone"))
    }

    /// What a name stands for, in a disk whose guard the caller has.
    pub(super) async fn snapshot_held(
        &self,
        disk: FileId,
        name: &[u8],
    ) -> Result<Option<Snapshot>> {
        let table = snapshot_table(&mut self.inodes.current(disk));
        let store = HeldTree { store: &self.store, id: disk };
        let value = tree::get(&store, &table, name).await?;
        value.map(|value| decode(disk, &value)).transpose()
    }

    /// The first snapshot of a disk whose guard the caller has.
    pub(super) async fn first_snapshot(&self, disk: FileId) -> Result<Option<(Vec<u8>, LayerRef)>> {
        let table = snapshot_table(&mut self.inodes.current(disk));
        let store = HeldTree { store: &self.store, id: disk };
        let found = tree::scan(&store, &table, Bound::Unbounded, 1).await?;
        let first = found.into_iter().next();
        first.map(|(name, value)| Ok((name.into_vec(), decode(disk, &value)?.layer))).transpose()
    }
}

/// What who names a snapshot is told that a disk does not have.
pub(super) fn no_snapshot(name: &[u8]) -> Error {
    let name = String::from_utf8_lossy(name);
    Error::new(Kind::NotFound, format!("the disk has no snapshot \"{name}\""))
}

fn validate_name(name: &[u8]) -> Result<()> {
    if name.is_empty() || name.iter().any(|byte| matches!(byte, 0 | b'/' | b'@')) {
        return Err(Error::new(Kind::Invalid, "not a name of a snapshot"));
    }
    if name.len() > NAME_MAX {
        return Err(Error::new(Kind::TooLong, "a name is longer than 255 bytes"));
    }
    Ok(())
}

/// An entry of that table.
pub(super) fn decode(disk: FileId, value: &[u8]) -> Result<Snapshot> {
    Snapshot::decode(value)
        .map_err(|e| Error::damaged(disk.addr, format!("an entry of its snapshots: {e}")))
}
