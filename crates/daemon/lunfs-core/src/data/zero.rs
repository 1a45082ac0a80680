//! Zeroes ranges of a file by changing its map.
//!
//! Invariants:
//! - Only whole blocks leave the mask; the edges of a range are overwritten with zeroes.
//! - Reserved space is written back before it is freed.

use std::ops::{Bound, Range};
use std::rc::Rc;

use lunfs_format::{Content, Entry, MapEntry, MapRun};

use super::holes::merge_scans;
use super::transfer::is_whole_blocks;
use super::truncate::STEPS_MAX;
use super::{DataPath, ENTRIES_MAX, to_usize};
use crate::chain::effect::Effect;
use crate::chain::lookup::Chain;
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, decode_entry, extent_ranges};
use crate::inode::state::InodeState;
use crate::lock::table::WriteGuard;
use crate::placement::Layout;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;

/// A longer trim takes the write guard, and skips holes.
const SHARED_TRIM_MAX: u64 = 64 * EXTENT;

/// Whether zeroing frees the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ZeroMode {
    Deallocate,
    KeepAllocated,
}

/// The new entry of an extent, and the runs that it frees.
struct Zeroed {
    entry: MapEntry,
    freed: Vec<MapRun>,
}

impl DataPath {
    /// The caller holds the file's guard.
    pub(super) async fn mode_of_trims(&self, file: FileId) -> Result<ZeroMode> {
        Ok(if self.is_thick(file).await? { ZeroMode::KeepAllocated } else { ZeroMode::Deallocate })
    }

    /// Trims whole blocks under shared guards, so that a guest's other I/O goes on. `false`: some
    /// of the range may be left, and needs the write guard.
    pub(crate) async fn try_trim_shared(
        &self,
        effect: Effect,
        file: FileId,
        range: Range<u64>,
    ) -> Result<bool> {
        // The space is freed only by the next write-back, for which a full volume cannot wait.
        let has_room = self.store.pending_extents_max() == usize::MAX;
        if !has_room || !is_whole_blocks(&range) || range.end - range.start > SHARED_TRIM_MAX {
            return Ok(false);
        }
        self.options.ensure_writable()?;
        let trim = async || {
            let Some((_contents, state)) = self.share_for_writing(file, range.end, effect).await?
            else {
                return Ok(false);
            };
            let (mode, chain) =
                (self.mode_of_trims(file).await?, self.chains.chain(state.id).await?);
            for part in extent_ranges(range.start, range.end - range.start) {
                if chain.incomplete().is_some()
                    || !self.trim_part(&state, &chain, part, mode).await?
                {
                    return Ok(false);
                }
                self.note_written(&state, state.id, 0);
            }
            Ok(true)
        };
        self.store.with_space(trim).await
    }

    /// Trims the whole blocks of one extent. `false`: it has changed nothing.
    async fn trim_part(
        &self,
        state: &InodeState,
        chain: &Chain,
        part: ExtentRange,
        mode: ZeroMode,
    ) -> Result<bool> {
        let _extent = state.extent_guards.exclusive(part.index).await;
        let old = self.inodes.current_entry(state.id, part.index).await?;
        let Some(Zeroed { entry, freed }) =
            self.plan_zeroes(state, chain, &part, mode, &old).await?
        else {
            return Ok(false);
        };
        if freed.iter().any(|run| run.mask() & state.reserved_mask(part.index) != 0) {
            return Ok(false);
        }
        // R43: a flush may have marked the cache as clean since the guard was taken.
        state.extent_guards.map_caches.forget(part.index);
        if entry != old {
            self.change_entry(state, part.index, entry, freed);
        }
        Ok(true)
    }

    /// Plans to zero the whole blocks of a part. `None`: no entry can express that.
    async fn plan_zeroes(
        &self,
        state: &InodeState,
        chain: &Chain,
        part: &ExtentRange,
        mode: ZeroMode,
        old: &MapEntry,
    ) -> Result<Option<Zeroed>> {
        let visible = self.chains.backing(chain, part.index, !old.zeroes).await?.mask();
        let is_by_block = self.layout_of(&self.inodes.current_ref(state.id)).is_by_block(old);
        let Some(new) = zeroed(old, part.whole_blocks(), visible, is_by_block, mode) else {
            return Ok(None);
        };
        let stored_len = |entry: &MapEntry| if entry.is_empty() { 0 } else { entry.encoded_len() };
        if stored_len(&new.entry) > stored_len(old) {
            // The map may grow, which must not take the space that acknowledged writes need.
            drop(self.store.reserve(1, Purpose::Trim).await?);
        }
        Ok(Some(new))
    }

    /// Zeroes a range in a bounded number of transactions. Returns the offset reached.
    pub(super) async fn zero(
        &self,
        guard: &WriteGuard,
        state: &Rc<InodeState>,
        id: FileId,
        range: Range<u64>,
        mode: ZeroMode,
    ) -> Result<u64> {
        let at = range.start;
        self.inodes.write_back(guard).await?;
        let size = self.inodes.current(id).size;
        let end = range.end.min(size.next_multiple_of(EXTENT));
        if end <= at {
            return Ok(range.end);
        }
        let chain = self.chains.chain(id).await?;
        let mut next = at / EXTENT;
        for _ in 0..STEPS_MAX {
            // No extent is pending, so a map scan is complete and skips holes.
            let entries = self.entries_with_backing(&chain, id, next).await?;
            let Some((last, _)) = entries.last() else { return Ok(range.end) };
            next = last + 1;
            for (index, old) in entries {
                let start = index * EXTENT;
                if start >= end {
                    break;
                }
                let (from, to) = (at.max(start) - start, end.min(start + EXTENT) - start);
                let part = ExtentRange { index, from, to };
                self.zero_part(guard, state, &chain, part, mode, old).await?;
            }
            self.inodes.write_back(guard).await?;
            if next * EXTENT >= end {
                return Ok(range.end);
            }
        }
        Ok(next * EXTENT)
    }

    async fn zero_part(
        &self,
        guard: &WriteGuard,
        state: &InodeState,
        chain: &Chain,
        part: ExtentRange,
        mode: ZeroMode,
        mut old: MapEntry,
    ) -> Result<()> {
        let (id, index) = (state.id, part.index);
        let layout =
            Layout { purpose: Purpose::Trim, ..self.layout_of(&self.inodes.current_ref(id)) };
        let visible = self.chains.backing(chain, index, !old.zeroes).await?.mask();
        self.zero_edges(state, layout, part, old.mask | visible).await?;
        if part.whole_blocks() == 0 {
            return Ok(());
        }
        if self.inodes.pending_entry(id, index).is_some() {
            // The edges were copied up from the chain; write that entry back first.
            self.inodes.write_back(guard).await?;
            old = self.inodes.current_entry(id, index).await?;
        }
        let Some(Zeroed { entry, freed }) =
            self.plan_zeroes(state, chain, &part, mode, &old).await?
        else {
            // No block beyond EOF may become valid.
            let end = layout.size.next_multiple_of(BLOCK_SIZE).saturating_sub(index * EXTENT);
            let from = part.from.next_multiple_of(BLOCK_SIZE);
            let zeroes = vec![0; to_usize((part.to / BLOCK_SIZE * BLOCK_SIZE).min(end) - from)];
            let layout = Layout { purpose: Purpose::New, ..layout };
            return self.write_with(state, layout, index * EXTENT + from, &zeroes.into()).await;
        };
        if entry != old {
            self.change_entry(state, index, entry, freed);
        }
        Ok(())
    }

    /// Like `entries_from`, plus empty entries for extents that only the chain maps.
    async fn entries_with_backing(
        &self,
        chain: &Chain,
        id: FileId,
        from: u64,
    ) -> Result<Vec<(u64, MapEntry)>> {
        let own = self.entries_from(id, from).await?;
        // Equivalent mutation (before the statement above): the two scans are independent.
        let below = self.chains.backing_extents(chain, from, ENTRIES_MAX).await?;
        Ok(merge_scans(own, below, ENTRIES_MAX))
    }

    /// At most a transaction's worth of entries of the map at or above `from`, in order.
    async fn entries_from(&self, id: FileId, from: u64) -> Result<Vec<(u64, MapEntry)>> {
        let Content::Tree(map) = self.inodes.current(id).content else { return Ok(Vec::new()) };
        let (store, key) = (HeldTree { store: &self.store, id }, from.to_be_bytes());
        let found = tree::scan(&store, &map, Bound::Included(&key[..]), ENTRIES_MAX).await?;
        let checked = |(key, value): &Entry| {
            let (index, entry) = decode_entry(id, key, value)?;
            Ok((index, self.store.validate_entry(entry)?))
        };
        found.iter().map(checked).collect()
    }

    /// Zeroes the partially covered blocks of `part` that hold data. The layer's own blocks are
    /// overwritten in place and leave no pending extent.
    async fn zero_edges(
        &self,
        state: &InodeState,
        layout: Layout,
        part: ExtentRange,
        visible: u64,
    ) -> Result<()> {
        let start = part.index * EXTENT;
        let first_end = part.to.min(part.from.next_multiple_of(BLOCK_SIZE));
        let last_start = part.from.max(part.to / BLOCK_SIZE * BLOCK_SIZE);
        for (from, to) in [(part.from, first_end), (last_start, part.to)] {
            let valid = from < to && visible >> (from / BLOCK_SIZE) & 1 == 1;
            if valid && to - from < BLOCK_SIZE {
                let zeroes = vec![0; to_usize(to - from)];
                self.write_with(state, layout, start + from, &zeroes.into()).await?;
            }
        }
        Ok(())
    }
}

/// The entry in which the blocks `whole` read as zeroes, and the runs that it frees. `visible`
/// masks the data of the backing chain that it does not zero yet. `None`: no entry can express
/// that, so zeroes must be written.
fn zeroed(
    old: &MapEntry,
    whole: u64,
    visible: u64,
    is_by_block: bool,
    mode: ZeroMode,
) -> Option<Zeroed> {
    let mask = old.mask & !whole;
    let zeroes = match (visible & whole, visible & !whole & !mask) {
        (0, _) => old.zeroes,
        (_, 0) => u64::MAX,
        (hidden, _) => is_by_block.then_some(old.zeroes | hidden)?,
    };
    let mut entry = MapEntry { mask, zeroes, ..old.clone() };
    let freed = entry.deallocate(match mode {
        ZeroMode::Deallocate if mask == 0 => u64::MAX,
        ZeroMode::Deallocate if is_by_block => whole,
        ZeroMode::Deallocate | ZeroMode::KeepAllocated => 0,
    });
    Some(Zeroed { entry, freed })
}
