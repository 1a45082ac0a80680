//! Anchors a disk, removes its anchor, grows it, and reads its whole map for an export (R49).
//!
//! ```text
//!  any disk --write the holes, note the change, set the anchor--> anchored --grow--> anchored
//!  shared   <---------------- no export on any host ----------------'
//! ```
//!
//! Invariants:
//! - An anchored disk has one layer, whose blocks are all valid up to each size that is durable.
//! - The anchor is set and removed only while no host that may still write has an export.
//! - An export gets only the durable part of the map.

use std::ops::Range;

use futures_util::future::join_all;
use lunfs_format::Inode;
use lunfs_format::xattr::{ANCHOR_XATTR, RAW_XATTR, SHARED_XATTR, THICK_XATTR};
use lunfs_rules::disk_state::Operation;

use super::Disks;
use super::family::peek::{Ask, PeekedTree};
use crate::chain::effect::Effect;
use crate::chain::snapshot_table;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, decode_entry};
use crate::inode::tree_of;
use crate::interrupt::Progress;
use crate::lifecycle::yield_now;
use crate::lock::table::WriteGuard;
use crate::map_cache::{AnchoredMap, MapCache, Segment, add_segment};
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::{Boxed, FileId};

/// Bytes that are zeroed under one hold of the disk's lock.
const STEP: u64 = 64 << 20;
/// The extents that one reader of the map takes, and the number of readers at once.
const SCANNED_EXTENTS: u64 = 1024;
const SCANS: u64 = 32;

/// A part of an extent could move when the disk grows.
pub(super) fn ensure_whole_extents(size: u64) -> Result<()> {
    if size.is_multiple_of(EXTENT) {
        return Ok(());
    }
    let next = size.saturating_add(EXTENT - size % EXTENT);
    let why =
        format!("an anchored disk needs a size in multiples of 256 KiB, such as {next} bytes");
    Err(Error::new(Kind::Invalid, why))
}

impl Disks {
    /// Shares a disk with its map fixed, durably. Its contents do not change, and it becomes thick.
    pub fn anchor<'a>(&'a self, disk: FileId, progress: &'a Progress) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let _operation = self.lifecycle.operation()?;
            let attempt = async || self.files.patiently(async || self.try_anchor(disk).await).await;
            let Some(rest) = attempt().await? else { return Ok(()) };
            let attr = self.files.getattr(disk).await?;
            self.data.ensure_room((attr.size / BLOCK_SIZE).saturating_sub(attr.blocks)).await?;
            progress.begin("writing zeroes", rest.end);
            for at in rest.clone().step_by(STEP as usize) {
                progress.ensure_not_cancelled()?;
                self.store.prepare_allocation(rest.end - at).await?;
                self.files.patiently(async || self.write_holes_at(disk, at).await).await?;
                progress.reach(rest.end.min(at + STEP));
                yield_now().await;
            }
            let changed = || Error::new(Kind::Busy, "it was trimmed or resized meanwhile");
            attempt().await?.map_or(Ok(()), |_| Err(changed()))
        })
    }

    /// Returns the range from the first hole to the end, if the disk has holes. An anchored disk
    /// has some only after a repair.
    async fn try_anchor(&self, disk: FileId) -> Result<Option<Range<u64>>> {
        let (guard, top, top_guard) = self.chains.lock_disk(disk).await?;
        let is_anchored = self.chains.is_anchored(disk).await?;
        if !is_anchored {
            self.admit_anchor(disk, top).await?;
        }
        let (valid, size) = (self.read_valid(&top_guard, 0).await?.end(), self.size_of(top));
        if valid < size {
            return Ok(Some(valid..size));
        }
        if !is_anchored {
            // Before the anchor: its guests note none of their writes, so after a crash in between
            // the redo log of a dead daemon could be replayed over them.
            self.chains.prepare_change([&guard, &top_guard], Effect::Write).await?;
            self.chains.set_user(disk, None);
            self.inodes.write_back(&guard).await?;
            // The anchor is last: a crash before it leaves a disk that is merely shared.
            for name in [THICK_XATTR, RAW_XATTR, SHARED_XATTR, ANCHOR_XATTR] {
                self.files.replace_xattr_held(disk, name, Some(b"1")).await?;
            }
            self.inodes.state(disk).are_writes_noted.set(false);
        }
        self.store.journal().commit(&self.device).await.map(|()| None)
    }

    /// The caller holds both guards.
    async fn admit_anchor(&self, disk: FileId, top: FileId) -> Result<()> {
        self.files.admit(disk, Operation::Anchor).await?;
        let (store, mut inode) =
            (HeldTree { store: &self.store, id: disk }, self.inodes.current(disk));
        let why = if tree::last(&store, &snapshot_table(&mut inode), None).await?.is_some() {
            "it has snapshots, which `lunfs snapshot list` shows: delete them first"
        } else if self.inodes.current_ref(top).layer.below.is_some() {
            "it still reads older layers: run `lunfs disk merge` first. If it is a clone or has \
             one, anchor a `lunfs disk copy` of it"
        } else {
            return ensure_whole_extents(self.size_of(top));
        };
        Err(Error::new(Kind::Invalid, why))
    }

    fn size_of(&self, top: FileId) -> u64 {
        self.inodes.current_ref(top).size
    }

    async fn write_holes_at(&self, disk: FileId, at: u64) -> Result<()> {
        let (guard, top, top_guard) = self.chains.lock_disk(disk).await?;
        self.admit_anchor(disk, top).await?;
        self.chains.prepare_change([&guard, &top_guard], Effect::None).await?;
        let size = self.size_of(top);
        self.data.write_holes(&top_guard, size.min(at)..size.min(at + STEP)).await
    }

    /// One step of the growth of an anchored disk. Returns whether it has reached the size.
    pub(super) async fn append_zeroes(&self, top: &WriteGuard, size: u64) -> Result<bool> {
        ensure_whole_extents(size)?;
        let from = self.size_of(top.entry.file());
        ensure_whole_extents(from)?;
        assert!(from <= size, "R49: the state of the disk refuses to shrink it");
        if self.lifecycle.is_closing() {
            return Err(Error::new(Kind::Interrupted, "the mount is ending: check its size"));
        }
        self.data.write_holes(top, from..size.min(from + STEP)).await?;
        Ok(size <= from + STEP)
    }

    /// Removes the anchor of a disk, if it has one. It stays shared and thick.
    pub fn remove_anchor(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.files.patiently(async || self.try_remove_anchor(disk).await).await
        })
    }

    async fn try_remove_anchor(&self, disk: FileId) -> Result<()> {
        let (guard, top, top_guard) = self.chains.lock_disk(disk).await?;
        if !self.chains.is_anchored(disk).await? {
            return Ok(());
        }
        self.files.admit(disk, Operation::Anchor).await?;
        // Before the anchor goes: after a crash in between, a snapshot could take writes of the
        // guests that are not durable, and the old times would pass for unchanged contents.
        self.device.flush().await?;
        let now = self.device.wall();
        self.inodes.state(top).change(
            || self.store.cached_inode(top.addr),
            |changes| (changes.inode.mtime, changes.inode.ctime) = (now, now),
        );
        self.inodes.write_back(&top_guard).await?;
        self.inodes.write_back(&guard).await?;
        self.files.replace_xattr_held(disk, ANCHOR_XATTR, None).await?;
        self.store.journal().commit(&self.device).await
    }

    /// Gives the cache of an export the part of the map that it lacks, and returns the disk's top.
    /// The export has its marker.
    pub(crate) async fn load_anchored(&self, disk: FileId, cache: &MapCache) -> Result<FileId> {
        let _operation = self.lifecycle.operation()?;
        let load = async || {
            let (_guard, top, top_guard) = self.chains.lock_disk(disk).await?;
            if !self.chains.is_anchored(disk).await? {
                return Err(Error::new(Kind::Busy, "its anchor has just been removed: try again"));
            }
            let more = self.read_valid(&top_guard, cache.anchored_size()).await?;
            if more.end() != self.size_of(top) || self.inodes.current_ref(top).layer.below.is_some()
            {
                let why = format!(
                    "the anchored disk has a hole at byte {}, as after a repair: restore its data, \
                     or let `lunfs disk share --anchor` write zeroes there",
                    more.end()
                );
                return Err(Error::new(Kind::Invalid, why));
            }
            // Before any guest writes: a crash of this host must not undo the anchor or a growth,
            // which would free blocks with acknowledged writes.
            self.store.journal().commit(&self.device).await?;
            cache.extend_anchored(more);
            Ok(top)
        };
        self.store.with_space(load).await
    }

    /// The inode of a top as its last writer has published it. Waits for no other host. `None`: it
    /// is being written.
    pub(crate) async fn published_top(&self, top: FileId) -> Result<Option<Inode>> {
        let _operation = self.lifecycle.operation()?;
        match self.peek(top, Ask::Never).await {
            Err(e) if e.kind == Kind::Stale => Ok(None),
            peeked => Ok(Some(peeked?.inode)),
        }
    }

    /// The map of a top from a whole extent on, up to its end or the first extent with a hole.
    async fn read_valid(&self, top: &WriteGuard, from: u64) -> Result<AnchoredMap> {
        self.inodes.write_back(top).await?;
        let id = top.entry.file();
        let (nodes, extents) = (PeekedTree::new(self, id), self.size_of(id) / EXTENT);
        let mut map = AnchoredMap::empty_at(from);
        while map.end() < extents * EXTENT {
            let first = map.end() / EXTENT;
            let starts = (first..extents).step_by(SCANNED_EXTENTS as usize).take(SCANS as usize);
            let parts = Vec::from_iter(starts.map(|at| at..extents.min(at + SCANNED_EXTENTS)));
            let scans = parts.iter().map(|part| self.scan_valid(&nodes, id, part.clone()));
            for (part, segments) in parts.iter().zip(join_all(scans).await) {
                for Segment { at, len } in segments? {
                    map.push(at.expect("a valid block is allocated"), len);
                }
                if map.end() < part.end * EXTENT {
                    return Ok(map);
                }
            }
            yield_now().await;
        }
        Ok(map)
    }

    /// The blocks of these extents, as far as all are valid.
    async fn scan_valid(
        &self,
        nodes: &PeekedTree<'_>,
        top: FileId,
        extents: Range<u64>,
    ) -> Result<Vec<Segment>> {
        let (inode, mut segments) = (self.inodes.current_ref(top), Vec::new());
        let [from, to] = [extents.start, extents.end].map(u64::to_be_bytes);
        let items = tree::between(nodes, tree_of(&inode), &from, &to).await?;
        for (expected, (key, value)) in extents.zip(items) {
            let (index, entry) = decode_entry(top, &key, &value)?;
            if index != expected || entry.mask != u64::MAX {
                break;
            }
            for run in self.store.validate_entry(entry)?.runs {
                add_segment(&mut segments, Some(run.start.offset()), run.len * BLOCK_SIZE);
            }
        }
        Ok(segments)
    }
}
