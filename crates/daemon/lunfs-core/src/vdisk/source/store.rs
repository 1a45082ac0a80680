//! Adds fetched pieces to an incomplete layer, and completes it.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | write the data to reserved blocks, and flush, under no guard | unmapped data |
//! | 2 | under the guards: add absent entries; with the last, raise the mark | a valid chain |
//! | 3 | at the end: clear its flag, and list it for merging | complete; the source is kept |

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use futures_util::future::join_all;
use lunfs_format::{BLOCK, Content, MapEntry, MapRun, is_blank};
use lunfs_rules::limits::PIECE;

use super::plan::Pieces;
use crate::chain::take_guard;
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, decode_entry, lookup_entry, mask_of, store_entry};
use crate::inode::tree_of;
use crate::store::allocate::{Purpose, Reservation};
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::transaction::content_tree;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

const EXTENTS: u64 = PIECE / EXTENT;
/// Journal images per transaction: paths of the map, and a group for each run of one entry.
const IMAGES: u64 = 160;
/// Entries per scan.
const BATCH: usize = 1024;

/// An incomplete layer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Base {
    pub disk: FileId,
    pub layer: FileId,
    pub size: u64,
}

/// An extent whose data is durable.
struct Staged {
    index: u64,
    entry: MapEntry,
    space: Vec<Reservation>,
}

impl Disks {
    /// The incomplete layer below a top. The caller holds the guards of that and its disk.
    pub(super) async fn base_of(&self, disk: FileId, top: FileId) -> Result<Option<Base>> {
        self.locks.assert_guarded(disk);
        self.locks.assert_guarded(top);
        let chain = self.chains.chain(top).await?;
        let Some((base, _)) = chain.incomplete() else { return Ok(None) };
        let size = self.chains.read_layer(base.id.into()).await?.size;
        Ok(Some(Base { disk, layer: base.id, size }))
    }

    /// Stores pieces, and raises the mark to the piece `mark`. Returns whether the layer is
    /// complete.
    pub(super) async fn store_pieces(
        &self,
        base: Base,
        pieces: &[(u64, Bytes)],
        mark: u64,
    ) -> Result<bool> {
        let store = async || {
            let staged = self.stage(base, pieces, mark * EXTENTS).await?;
            let (mut guards, top) = self.chains.lock_disk_and(base.disk, Some(base.layer)).await?;
            let added = self.add_entries(base, top, staged, mark * EXTENTS).await;
            let disk = take_guard(&mut guards, base.disk)?;
            drop(guards);
            self.chains.release_borrowed(vec![disk]).await.and(added)
        };
        self.store.with_space(store).await
    }

    async fn stage(&self, base: Base, pieces: &[(u64, Bytes)], mark: u64) -> Result<Vec<Staged>> {
        let (mut staged, mut writes) = (Vec::new(), Vec::new());
        for (piece, bytes) in pieces {
            let bytes = padded(bytes);
            for index in piece * EXTENTS..base.size.div_ceil(EXTENT).min((piece + 1) * EXTENTS) {
                let within = |at: u64| bytes.len().min((at * EXTENT - piece * PIECE) as usize);
                let data = bytes.slice(within(index)..within(index + 1));
                let one = self.reserve_for(index, &data).await?;
                let valid = mask_of(0..(data.len() / BLOCK) as u64);
                writes.extend(one.entry.parts(valid).map(|MapRun { first, len, start }| {
                    (start, data.slice(first as usize * BLOCK..(first + len) as usize * BLOCK))
                }));
                staged.extend((one.entry.mask != 0 || index >= mark).then_some(one));
            }
        }
        if !writes.is_empty() {
            let write = |(at, bytes)| self.device.write_for(Origin::Background, at, bytes, false);
            join_all(writes.into_iter().map(write)).await.into_iter().collect::<Result<()>>()?;
            // R10: after a crash before this flush, no entry names these blocks.
            self.inodes.flush_data(self.device.flushes_begun()).await?;
        }
        Ok(staged)
    }

    /// An extent of zeroes gets no space, but an entry that says that it has arrived.
    async fn reserve_for(&self, index: u64, data: &[u8]) -> Result<Staged> {
        let blocks = (0..).zip(data.chunks(BLOCK)).filter(|(_, block)| !is_blank(block));
        let mask = blocks.fold(0, |mask: u64, (block, _)| mask | 1 << block);
        let zeroes = if mask == 0 { u64::MAX } else { 0 };
        let mut staged =
            Staged { index, entry: MapEntry { runs: vec![], mask, zeroes }, space: vec![] };
        if mask != 0 {
            for (first, space) in self.data.reserve_extent(mask).await? {
                staged.entry.add_run(MapRun { first, len: space.len, start: space.start });
                staged.space.push(space);
            }
        }
        Ok(staged)
    }

    /// The caller holds the guards of the disk, its top and the layer.
    async fn add_entries(
        &self,
        base: Base,
        top: FileId,
        mut staged: Vec<Staged>,
        mark: u64,
    ) -> Result<bool> {
        [base.disk, base.layer, top].iter().for_each(|id| self.locks.assert_guarded(*id));
        staged.sort_by_key(|it| std::cmp::Reverse(it.index));
        loop {
            let layer = self.inodes.current_ref(base.layer).layer;
            if layer.children == 0 {
                // It is being freed.
                return Err(Kind::Stale.into());
            }
            let Some(filled) = layer.filled else { return Ok(true) };
            if staged.is_empty() && filled >= mark {
                return Ok(false);
            }
            self.note_changed_layer(base.disk, base.layer);
            self.add_some(base, &mut staged, filled..mark.max(filled)).await?;
            let inode = self.inodes.current_ref(base.layer);
            self.chains.update_chains(&[base.disk, top], |it| it.set_filled(base.layer, &inode));
        }
    }

    /// Takes entries from the end of `staged`, for one transaction. The last one moves the mark.
    async fn add_some(&self, base: Base, staged: &mut Vec<Staged>, mark: Range<u64>) -> Result<()> {
        let (id, mut inode) = (base.layer, self.inodes.current(base.layer));
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut map, mut groups, mut spaces) = (content_tree(&mut inode), BTreeSet::new(), vec![]);
        while let Some(next) = staged.last() {
            let is_first = groups.is_empty();
            groups.extend(next.space.iter().map(|space| space.guard.entry.addr));
            if !is_first && !tx.has_room((groups.len() + tree::NODES_TOUCHED_MAX) as u64) {
                break;
            }
            let Staged { index, entry, space } = staged.pop().expect("it was just seen");
            let mut store = tx.tree(id.addr);
            // Another host may have stored it.
            if index >= mark.start && lookup_entry(&store, id, &map, index).await?.is_empty() {
                store_entry(&mut store, &mut map, index, &entry).await?;
                inode.blocks = (inode.blocks + entry.blocks()).saturating_add_signed(store.nodes);
                spaces.extend(space);
            }
            groups.insert(id.addr);
        }
        spaces.into_iter().for_each(|space| tx.use_reserved(space));
        inode.content = Content::Tree(map);
        if staged.is_empty() {
            inode.layer.filled = Some(mark.end).filter(|end| *end < base.size.div_ceil(EXTENT));
        }
        if inode.layer.filled.is_none() {
            tx.list_orphan(Orphan::Layer(id));
            self.chains.merge_schedule.borrow_mut().layers.remove(&id);
        }
        tx.put_inode(id.addr, inode);
        tx.finish().await
    }

    /// The pieces that an incomplete layer has. The caller holds its guard.
    pub(super) async fn stored_pieces(&self, base: Base) -> Result<Pieces> {
        let (id, inode) = (base.layer, self.inodes.current_ref(base.layer));
        let (store, end) = (HeldTree { store: &self.store, id }, base.size.div_ceil(EXTENT));
        let mut extents = 0..inode.layer.filled.unwrap_or(end);
        let (mut pieces, mut next) = (Pieces::default(), extents.end);
        let mut add = |run: &Range<u64>| {
            let last = if run.end >= end { end.div_ceil(EXTENTS) } else { run.end / EXTENTS };
            if run.start.div_ceil(EXTENTS) < last {
                pieces.add(run.start.div_ceil(EXTENTS)..last);
            }
        };
        loop {
            let from = next.to_be_bytes();
            let found =
                tree::scan(&store, tree_of(&inode), Bound::Included(&from[..]), BATCH).await?;
            for (key, value) in &found {
                let (index, _) = decode_entry(id, key, value)?;
                if index != extents.end {
                    add(&extents);
                    extents.start = index;
                }
                (extents.end, next) = (index + 1, index + 1);
            }
            if found.len() < BATCH {
                add(&extents);
                return Ok(pieces);
            }
        }
    }
}

/// Whole blocks, also at the end of a source.
fn padded(bytes: &Bytes) -> Bytes {
    match bytes.len().next_multiple_of(BLOCK_SIZE as usize) - bytes.len() {
        0 => bytes.clone(),
        missing => [&bytes[..], &vec![0; missing]].concat().into(),
    }
}
