//! Snapshots: the top is frozen and named, and an empty layer above it becomes the new top.
//!
//! Invariants:
//! - One record holds the disk and both tops, for all disks frozen together. A crash leaves all
//!   snapshots or none.
//! - All these disks and tops are locked before the first is frozen. If the snapshots contain a
//!   write, they contain every write acknowledged before it began.
//! - The old top's lock is released before the guards of the disk and the new top (R6). Readers
//!   find it checkpointed, and no image of its map can be replayed any more.

use std::collections::BTreeSet;
use std::ops::Bound;

use lunfs_format::xattr::ROLE_XATTR;
use lunfs_format::{Content, Inode, LayerRef, Lock, Snapshot, Timestamp, Tree};
use lunfs_rules::disk_state::{Condition, Fact, Operation};
use lunfs_rules::limits::DISKS_AT_ONCE_MAX;

use super::Disks;
use super::rollback::Top;
use crate::chain::{ancestors, decode_snapshot, snapshot_table, take_guard};
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::transaction::Transaction;
use crate::store::tree::{self, NodeStore};
use crate::types::{Boxed, FileId};

/// Maximum size of an inline snapshot table in bytes.
pub(super) const SNAPSHOTS_INLINE: usize = 2400;
/// Longest name of a snapshot in bytes.
const NAME_MAX: usize = 255;
/// Snapshots per table scan.
const BATCH: usize = 256;
/// Journal images to create or delete a snapshot: disk, both tops and a path in the table.
const IMAGES: u64 = 12;

/// An entry of a snapshot listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// Its name.
    pub name: Vec<u8>,
    /// Disk size in bytes at creation.
    pub size: u64,
    /// Creation time.
    pub created: Timestamp,
    /// Its uppermost layer, which a merge may replace.
    pub layer: FileId,
    /// A stable identity, distinct from that of a later snapshot with the same name.
    pub origin: FileId,
}

/// The replacement of a disk's top, prepared in a transaction.
pub(super) struct TopSwitch {
    pub disk: FileId,
    /// The old top.
    pub old: FileId,
    /// Its inode after freezing.
    pub frozen: Inode,
    /// The new top.
    pub new: FileId,
    /// The new top's lock.
    pub lock: Lock,
}

impl Disks {
    /// Creates a snapshot that includes all acknowledged writes. It and its data are durable on
    /// return.
    pub fn snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.snapshot_all(&[(disk, name)]).await })
    }

    /// Snapshots several disks at one instant, whichever hosts use them. If the snapshots contain a
    /// write, they contain every write acknowledged before it began. All or none are created, even
    /// after a crash.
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
            self.store.with_space(async || self.freeze_all(all, None).await).await
        })
    }

    /// Freezes the tops under their names. Only the filler of a disk gives the time.
    pub(super) async fn freeze_all(
        &self,
        all: &[(FileId, &[u8])],
        created: Option<Timestamp>,
    ) -> Result<()> {
        let operation = if created.is_some() { Operation::Extend } else { Operation::Snapshot };
        let disks: Vec<FileId> = all.iter().map(|(disk, _)| *disk).collect();
        let (mut guards, tops) = self.chains.lock_disks(&disks, &[]).await?;
        let old: Result<Vec<_>> = tops.iter().map(|top| take_guard(&mut guards, *top)).collect();
        let old = old?;
        for (disk, name) in all {
            self.files.admit(*disk, operation).await?;
            if self.find_snapshot(*disk, name).await?.is_some() {
                return Err(Kind::Exists.into());
            }
        }
        self.inodes.write_back_all(&guards).await?;
        // Acknowledged writes must be in the maps before the freeze.
        self.inodes.write_back_all(&old).await?;
        self.inodes.close_flush_logs_of(&old).await?;
        self.add_tops(all, &tops, created).await?;
        // After a crash before this release, this host still holds all locks and replay creates all
        // snapshots or none. After it, no journal image applies to the old tops.
        self.locks.release_held(old).await?;
        self.chains.release_borrowed(guards).await
    }

    /// The caller holds the guards of the disks and tops and has written them back.
    async fn add_tops(
        &self,
        all: &[(FileId, &[u8])],
        tops: &[FileId],
        created: Option<Timestamp>,
    ) -> Result<()> {
        let mut tx = self.store.begin(IMAGES * all.len() as u64, Purpose::New).await?;
        let mut switches = Vec::new();
        for ((disk, name), old) in all.iter().zip(tops) {
            let created = created.unwrap_or_else(|| self.device.wall());
            let one = self.freeze_in(&mut tx, *disk, *old, Some((name, created))).await?;
            tx.put_inode(old.addr, one.frozen.clone());
            switches.push(one);
        }
        tx.prepare().await?;
        self.apply_with_tops(tx, switches);
        Ok(())
    }

    /// Adds a new empty top to `tx`. The caller must log the frozen inode.
    pub(super) async fn freeze_in(
        &self,
        tx: &mut Transaction<'_>,
        disk: FileId,
        old: FileId,
        name: Option<(&[u8], Timestamp)>,
    ) -> Result<TopSwitch> {
        self.locks.assert_guarded(disk);
        self.locks.assert_guarded(old);
        assert_eq!(self.inodes.current_ref(disk).top, Some(old.into()), "only the top is frozen");
        let mut inode = self.inodes.current(disk);
        let mut frozen = self.inodes.current(old);
        assert!(frozen.layer.flush_log.is_none(), "R53: a frozen layer has all its writes");
        self.count_depth(old, &mut frozen).await?;
        let made = self.store.reserve(2, Purpose::New).await?;
        let new = FileId { addr: made.start, birth: made.birth };
        // Writing this lock makes the record wait for a flush. That also covers overwrites in the
        // old top, which a later `fsync` no longer sees and a crash would lose.
        let lock = self.dirs.init_lock(&made).await?;
        let mut top = self.new_layer(frozen.size, Some((old, &frozen)))?;
        top.mtime = frozen.mtime;
        if let Some((_, chain)) = self.chains.cached.borrow().get(&old) {
            // The cached chain is more recent than the old top's hints.
            let below = [old].into_iter().chain(chain.ids()).map(LayerRef::from);
            top.xattrs = ancestors::encode_hints(below, ancestors::inherited(&top));
        }
        tx.put_new_inode(made, top);
        frozen.layer.frozen = true;
        frozen.layer.names = u32::from(name.is_some());
        Self::add_child(&mut frozen, new)?;
        if let Some((name, created)) = name {
            // Not the old top, which a merge can make the top again. Nor the lock of the new one,
            // which 0.4.0 takes for the next snapshot.
            let (layer, origin) =
                (old.into(), LayerRef { addr: new.addr.plus(1), birth: new.birth });
            let value = Snapshot { layer, size: frozen.size, created, origin }.encode();
            let mut table = snapshot_table(&mut inode);
            let mut store = tx.tree(disk.addr);
            tree::insert(&mut store, &mut table, SNAPSHOTS_INLINE, name, &value).await?;
            inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
            inode.content = Content::Tree(table);
        }
        inode.top = Some(new.into());
        tx.put_inode(disk.addr, inode);
        Ok(TopSwitch { disk, old, frozen, new, lock })
    }

    /// Applies a prepared transaction and switches the in-memory state to the new tops.
    pub(super) fn apply_with_tops(&self, tx: Transaction<'_>, switches: Vec<TopSwitch>) {
        for TopSwitch { new, lock, .. } in &switches {
            self.locks.insert_new(new.addr, *lock);
        }
        tx.apply();
        for TopSwitch { disk, old, frozen, new, .. } in switches {
            self.chains.push_top(old, frozen, new);
            self.inodes.state(disk).top.set(Some(new));
        }
    }

    /// All snapshots of a disk, in the order of their names.
    pub fn snapshots(&self, disk: FileId) -> Boxed<'_, Result<Vec<SnapshotStatus>>> {
        Box::pin(async move {
            self.inodes
                .with_view(disk, async |view| {
                    if view.inode.top.is_none() {
                        return Err(Error::new(Kind::Invalid, "it is a plain file, not a disk"));
                    }
                    list_snapshots(view, disk, view.content_tree()).await
                })
                .await
        })
    }

    /// Deletes a snapshot. Its space is free once nothing above needs it.
    pub fn delete_snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.delete_snapshot_from(disk, name, None, Operation::DeleteSnapshot)
    }

    /// The same as one of the two operations for that. With an `origin`, it spares a later snapshot
    /// of the same name, and fails with `NotFound`.
    pub fn delete_snapshot_from<'a>(
        &'a self,
        disk: FileId,
        name: &'a [u8],
        origin: Option<FileId>,
        operation: Operation,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            // A merge may replace the layer between lookup and deletion.
            let delete = async || loop {
                let found = self.snapshot_named(disk, name).await?;
                if origin.is_some_and(|origin| FileId::from(found.origin) != origin) {
                    return Err(no_snapshot(name));
                }
                if self.drop_snapshot(disk, name, found.layer, operation).await? {
                    return Ok(());
                }
            };
            self.files.patiently(delete).await
        })
    }

    /// Fails with the refusal that `delete_snapshot` would meet now.
    pub fn check_snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let (_guards, top, _) = self.lock_snapshot(disk, name, Top::Ignored).await?;
            self.chains.release_borrowed_soon(disk);
            self.admit_deletion(disk, Some(top), name, Operation::DeleteSnapshot).await
        })
    }

    /// Recovers no dead reader, since the disk's guest would wait for that. The caller holds the
    /// guard, and that of `top`.
    async fn admit_deletion(
        &self,
        disk: FileId,
        top: Option<FileId>,
        name: &[u8],
        operation: Operation,
    ) -> Result<()> {
        let mut state = self.files.state_for(disk, operation, Some(name)).await?;
        if state.facts.iter().any(|it| it.condition == Condition::Replica) {
            // The one that has arrived last is below the top, and need not be the newest.
            let below = top.and_then(|top| self.inodes.current_ref(top).layer.below);
            let all = self.held_snapshots(disk).await?;
            let newest = all.iter().map(|it| it.created).max();
            let is_last =
                |it: &SnapshotStatus| Some(it.created) == newest || Some(it.layer.into()) == below;
            if all.iter().any(|it| it.name == name && is_last(it)) {
                state.facts.push(Fact { condition: Condition::LastSnapshot, user: None });
            }
        }
        match state.admit(operation) {
            Ok(()) => Ok(()),
            Err(fact) => Err(self.files.refuse(disk, fact.clone()).await),
        }
    }

    /// Locks a disk and the layer of a snapshot, and returns the top if that is locked too. Only a
    /// disk with a role needs that, and has no guest that would miss it.
    async fn lock_for_deletion(
        &self,
        disk: FileId,
        layer: FileId,
    ) -> Result<(Vec<WriteGuard>, Option<FileId>)> {
        let guards = self.locks.acquire_all(&[disk.into(), layer.into()]).await?;
        let is_named = self.inodes.current_ref(disk).nlink > 0;
        if !is_named || self.chains.has_flag(disk, ROLE_XATTR).await != Ok(true) {
            return Ok((guards, None));
        }
        drop(guards);
        let (guards, top) = Box::pin(self.chains.lock_disk_and(disk, Some(layer))).await?;
        Ok((guards, Some(top)))
    }

    /// Removes a snapshot. Returns `false` if it no longer names `layer`.
    pub(super) async fn drop_snapshot(
        &self,
        disk: FileId,
        name: &[u8],
        layer: LayerRef,
        operation: Operation,
    ) -> Result<bool> {
        let id = FileId::from(layer);
        let (guards, top) = match self.lock_for_deletion(disk, id).await {
            Err(e) if e.kind == Kind::Stale => {
                return self.ensure_not_dangling(disk, name, layer).await;
            }
            other => other?,
        };
        self.inodes.write_back_all(&guards).await?;
        if self.find_snapshot(disk, name).await?.map(|found| found.layer) != Some(layer) {
            return Ok(false);
        }
        let (mut inode, mut frozen) = (self.inodes.current(disk), self.inodes.current(id));
        if inode.nlink > 0 {
            Box::pin(self.admit_deletion(disk, top, name, operation)).await?;
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let mut table = snapshot_table(&mut inode);
        let mut store = tx.tree(disk.addr);
        tree::remove(&mut store, &mut table, SNAPSHOTS_INLINE, name).await?;
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        inode.content = Content::Tree(table);
        self.drop_name(&mut tx, id, &mut frozen)?;
        tx.put_inode(disk.addr, inode);
        tx.put_inode(id.addr, frozen.clone());
        tx.finish().await?;
        self.chains.invalidate_chain(id.addr);
        drop(guards);
        self.reap_if_unused(id, &frozen);
        Ok(true)
    }

    /// The layer of a snapshot. The guard is dropped on return, so a merge may replace it.
    pub(super) async fn layer_of(&self, disk: FileId, name: &[u8]) -> Result<LayerRef> {
        Ok(self.snapshot_named(disk, name).await?.layer)
    }

    async fn snapshot_named(&self, disk: FileId, name: &[u8]) -> Result<Snapshot> {
        let _guard = self.locks.acquire(disk).await?;
        self.chains.top_of(disk)?;
        self.find_snapshot(disk, name).await?.ok_or_else(|| no_snapshot(name))
    }

    /// Checks that a snapshot no longer names the freed `layer`, and returns `false`. Names are
    /// removed first, so a dangling one is corruption.
    pub(super) async fn ensure_not_dangling(
        &self,
        disk: FileId,
        name: &[u8],
        layer: LayerRef,
    ) -> Result<bool> {
        let _guard = self.locks.acquire(disk).await?;
        if self.find_snapshot(disk, name).await?.map(|found| found.layer) != Some(layer) {
            return Ok(false);
        }
        let gone = Error::damaged(disk.addr.plus(1), "a snapshot names a layer that is gone");
        Err(self.locks.blame_lock(layer, gone))
    }

    /// Looks up a snapshot. The caller holds the disk's guard.
    pub(super) async fn find_snapshot(
        &self,
        disk: FileId,
        name: &[u8],
    ) -> Result<Option<Snapshot>> {
        self.locks.assert_guarded(disk);
        let table = snapshot_table(&mut self.inodes.current(disk));
        let store = HeldTree { store: &self.store, id: disk };
        let value = tree::get(&store, &table, name).await?;
        value.map(|value| decode_snapshot(disk, &value)).transpose()
    }

    /// All snapshots of a disk whose guard the caller holds.
    pub(super) async fn held_snapshots(&self, disk: FileId) -> Result<Vec<SnapshotStatus>> {
        let table = snapshot_table(&mut self.inodes.current(disk));
        list_snapshots(&HeldTree { store: &self.store, id: disk }, disk, &table).await
    }
}

/// Reads a disk's snapshot table.
pub(super) async fn list_snapshots(
    store: &impl NodeStore,
    disk: FileId,
    table: &Tree,
) -> Result<Vec<SnapshotStatus>> {
    let mut snapshots: Vec<SnapshotStatus> = Vec::new();
    loop {
        let from =
            snapshots.last().map_or(Bound::Unbounded, |last| Bound::Excluded(&last.name[..]));
        let found = tree::scan(store, table, from, BATCH).await?;
        if found.is_empty() {
            return Ok(snapshots);
        }
        for (name, value) in found {
            let Snapshot { layer, size, created, origin } = decode_snapshot(disk, &value)?;
            let (name, layer, origin) = (name.to_vec(), layer.into(), origin.into());
            snapshots.push(SnapshotStatus { name, size, created, layer, origin });
        }
    }
}

/// The error for an unknown snapshot name.
pub(super) fn no_snapshot(name: &[u8]) -> Error {
    let name = String::from_utf8_lossy(name);
    Error::new(Kind::NotFound, format!("the disk has no snapshot \"{name}\""))
}

pub(super) fn validate_name(name: &[u8]) -> Result<()> {
    if name.is_empty() || name.iter().any(|byte| matches!(byte, 0 | b'/' | b'@')) {
        return Err(Error::new(Kind::Invalid, "not a name of a snapshot"));
    }
    if name.len() > NAME_MAX {
        return Err(Error::new(Kind::TooLong, "a name is longer than 255 bytes"));
    }
    Ok(())
}
