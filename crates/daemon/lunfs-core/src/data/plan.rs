//! Plans the write to one extent: gets its space and assembles whole blocks.

use std::ops::Range;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Inode, MapEntry, MapRun};

use super::place::NewSpace;
use super::{DataPath, to_usize};
use crate::chain::lookup::Chain;
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Kind, Result};
use crate::inode::extent_guards::ExtentGuard;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, block_range, mask_of};
use crate::inode::state::InodeState;
use crate::placement::Layout;
use crate::store::allocate::Purpose;

/// The blocks from the first to the last in `mask`, which is not empty.
pub(super) fn span(mask: u64) -> Range<u64> {
    mask.trailing_zeros().into()..(u64::BITS - mask.leading_zeros()).into()
}

/// The file or layer that is written.
pub(super) struct Target<'a> {
    pub state: &'a InodeState,
    pub chain: &'a Chain,
    pub layout: Layout,
}

/// The whole blocks that are written to an extent.
enum Payload {
    /// The caller's data from this offset on, as it is.
    Part(usize),
    Assembled(Bytes),
}

/// A write of whole blocks to one extent, and the resulting change of its map entry.
pub(super) struct ExtentWrite {
    index: u64,
    /// The entry when the write was planned.
    old: MapEntry,
    space: NewSpace,
    /// The blocks that become valid.
    touched: u64,
    /// The blocks of the payload.
    written: Range<u64>,
    payload: Payload,
    /// Held until the entry is installed.
    _guard: ExtentGuard,
}

/// The writes to the LUN for consecutive plans for `data`. Parts of it that are adjacent on the LUN
/// become one write.
pub(super) fn writes_of(plans: &[ExtentWrite], data: &Bytes) -> Vec<(BlockNo, Bytes)> {
    let mut writes: Vec<(BlockNo, &Bytes, Range<usize>)> = Vec::with_capacity(plans.len());
    for plan in plans {
        let (bytes, offset) = match &plan.payload {
            Payload::Part(offset) => (data, *offset),
            Payload::Assembled(blocks) => (blocks, 0),
        };
        for run in plan.written_runs() {
            let from = offset + to_usize((run.first - plan.written.start) * BLOCK_SIZE);
            let to = from + to_usize(run.len * BLOCK_SIZE);
            match writes.last_mut() {
                Some((at, source, last))
                    if std::ptr::eq(*source, bytes)
                        && last.end == from
                        && at.offset() + last.len() as u64 == run.start.offset() =>
                {
                    last.end = to;
                }
                _ => writes.push((run.start, bytes, from..to)),
            }
        }
    }
    writes.into_iter().map(|(at, bytes, range)| (at, bytes.slice(range))).collect()
}

impl ExtentWrite {
    /// Where the payload goes.
    pub fn written_runs(&self) -> impl Iterator<Item = MapRun> {
        let written = mask_of(self.written.clone());
        let kept = self.old.parts(if self.space.replaces { 0 } else { written });
        kept.chain(self.space.runs.iter().flat_map(move |(first, space)| {
            MapRun { first: *first, len: space.len, start: space.start }.parts(written)
        }))
    }

    /// Makes the entry pending. `flush_epoch` counts the flushes begun when the write completed.
    pub fn install(self, state: &InodeState, flush_epoch: u64, current: impl FnOnce() -> Inode) {
        let ExtentWrite { index, old, space, touched, .. } = self;
        // Also after an overwrite: the caller may have logged it, which forbids direct writes.
        state.extent_guards.map_caches.forget(index);
        if space.runs.is_empty() && touched & !old.mask == 0 {
            return;
        }
        // Concurrent writes to the same runs may have set other bits.
        state.write_extent(index, old, flush_epoch, current, |extent| {
            let has_moved = space.replaces && !extent.entry.runs.is_empty();
            if has_moved {
                extent.replace_runs();
            }
            space.runs.into_iter().for_each(|(first, space)| extent.add_space(first, space));
            extent.add_blocks(touched, flush_epoch);
            if has_moved {
                // R10: the copies of the older blocks need the next flush too.
                extent.newest = None;
            }
        });
    }
}

impl DataPath {
    /// Plans the write of `part`, which begins at `from` in `data`. Callers plan extents in
    /// ascending order, so that extent guards cannot deadlock.
    pub(super) async fn plan(
        &self,
        target: &Target<'_>,
        part: ExtentRange,
        data: &[u8],
        from: usize,
    ) -> Result<ExtentWrite> {
        let (state, index, written) = (target.state, part.index, block_range(part.from, part.to));
        let touched = mask_of(written.clone());
        let is_aligned = part.whole_blocks() == touched;
        let fits = |entry: &MapEntry| touched & !entry.allocated() == 0;
        let mut guard = state.extent_guards.shared(index).await;
        let mut old = self.inodes.current_entry(state.id, index).await?;
        if !is_aligned || !fits(&old) {
            drop(guard);
            guard = state.extent_guards.exclusive(index).await;
            // Another write may have allocated the blocks meanwhile.
            old = self.inodes.renew_entry(state.id, index, old);
        }
        let ahead = match target.layout.is_log && !is_aligned {
            true => Box::pin(self.reserve_ahead(target, &part, &old)).await?,
            false => None,
        };
        let (written, space) = match ahead {
            Some(ahead) => ahead,
            None => (written.clone(), self.reserve_missing(target, index, &old, &written).await?),
        };
        let _guard = if is_aligned && fits(&old) { guard.share() } else { guard };
        let touched = mask_of(written.clone());
        let payload = Payload::Part(from);
        let mut plan = ExtentWrite { index, old, space, touched, written, payload, _guard };
        if !is_aligned || (plan.space.replaces && plan.old.mask != 0) {
            let bytes = &data[from..from + to_usize(part.to - part.from)];
            // Boxed, since it would bloat the future of every write.
            Box::pin(self.assemble(target, &mut plan, &part, bytes)).await?;
        }
        Ok(plan)
    }

    async fn reserve_missing(
        &self,
        target: &Target<'_>,
        index: u64,
        old: &MapEntry,
        blocks: &Range<u64>,
    ) -> Result<NewSpace> {
        match mask_of(blocks.clone()) & !old.allocated() {
            0 => Ok(NewSpace::default()),
            _ => self.reserve_space(&target.layout, index, old, blocks).await,
        }
    }

    /// Extends a write that ends within a block of the backing chain by the blocks that follow
    /// there, and reserves their space. They keep their data, and the next writes of a log are
    /// overwrites, which need neither a read nor the core. `None`: the write stays as it is.
    async fn reserve_ahead(
        &self,
        target: &Target<'_>,
        part: &ExtentRange,
        old: &MapEntry,
    ) -> Result<Option<(Range<u64>, NewSpace)>> {
        let written = block_range(part.from, part.to);
        let last = written.end - 1;
        let below = self.chains.backing(target.chain, part.index, !old.defined()).await?;
        let shown = below.runs.iter().fold(0, |mask, run| mask | run.mask());
        let in_file = target.layout.size.saturating_sub(part.index * EXTENT) / BLOCK_SIZE;
        let end = in_file.min(last + u64::from((shown >> last).trailing_ones()));
        if part.to.is_multiple_of(BLOCK_SIZE) || end <= written.end {
            return Ok(None);
        }
        let extended = written.start..end;
        match self.reserve_missing(target, part.index, old, &extended).await {
            Err(e) if e.kind == Kind::NoSpace => Ok(None),
            space => Ok(Some((extended, space?))),
        }
    }

    /// Plans a write of a whole extent whose data is not at hand, if all its blocks are allocated.
    pub(super) async fn plan_allocated(
        &self,
        state: &InodeState,
        index: u64,
    ) -> Result<Option<ExtentWrite>> {
        let _guard = state.extent_guards.exclusive(index).await;
        let (old, space) = (self.inodes.current_entry(state.id, index).await?, NewSpace::default());
        let (is_allocated, payload) = (old.allocated() == u64::MAX, Payload::Part(0));
        let plan =
            ExtentWrite { index, old, space, touched: u64::MAX, written: 0..64, payload, _guard };
        Ok(is_allocated.then_some(plan))
    }

    /// The slow path: assembles whole blocks for an unaligned write, or for an extent that moves.
    async fn assemble(
        &self,
        target: &Target<'_>,
        plan: &mut ExtentWrite,
        part: &ExtentRange,
        bytes: &[u8],
    ) -> Result<()> {
        let moved = if plan.space.replaces { plan.old.mask } else { 0 };
        let (blocks, whole) = (plan.touched | moved, part.whole_blocks());
        plan.written = span(blocks);
        let first = plan.written.start;
        let mut buffer = self.read_blocks(&plan.old, blocks & !whole, &plan.written).await?;
        let missing = plan.touched & !whole & !plan.old.defined();
        self.copy_up(target.chain, part.index, missing, first, &mut buffer).await?;
        // Stale bytes beyond EOF must not become visible.
        let end = target.layout.size.saturating_sub(part.index * EXTENT + first * BLOCK_SIZE);
        if end < buffer.len() as u64 {
            buffer[to_usize(end)..].fill(0);
        }
        let from = to_usize(part.from - first * BLOCK_SIZE);
        buffer[from..from + bytes.len()].copy_from_slice(bytes);
        plan.payload = Payload::Assembled(buffer.into());
        Ok(())
    }

    /// Allocates at least the `wanted` blocks of an extent without making them valid. The caller
    /// holds the file's write guard.
    pub(super) async fn allocate_blocks(
        &self,
        state: &InodeState,
        index: u64,
        old: MapEntry,
        wanted: u64,
    ) -> Result<()> {
        let space = match self.layout_of(&self.inodes.current_ref(state.id)).is_by_block(&old) {
            true => self.reserve_blocks(wanted & !old.allocated(), Purpose::New).await?,
            // A short run does not guarantee space for the rest of the extent.
            false if old.allocated() != u64::MAX => self.reserve_whole(64, Purpose::New).await?,
            false => return Ok(()),
        };
        let written = if space.replaces && old.mask != 0 { span(old.mask) } else { 0..0 };
        let payload = Payload::Assembled(self.read_blocks(&old, old.mask, &written).await?.into());
        let _guard = state.extent_guards.exclusive(index).await;
        let plan = [ExtentWrite { index, old, space, touched: 0, written, payload, _guard }];
        self.write_all(writes_of(&plan, &Bytes::new())).await?;
        let [plan] = plan;
        plan.install(state, self.device.flushes_begun(), || self.store.cached_inode(state.id.addr));
        Ok(())
    }

    /// Fills the `missing` blocks from the backing chain. `buffer` starts at block `first`.
    pub(super) async fn copy_up(
        &self,
        chain: &Chain,
        index: u64,
        missing: u64,
        first: u64,
        buffer: &mut [u8],
    ) -> Result<()> {
        let below = self.chains.backing(chain, index, missing).await?;
        let start = index * EXTENT + first * BLOCK_SIZE;
        self.chains.copy_absent(chain, index, below.absent, start, buffer)?;
        for run in below.runs {
            let data =
                self.device.read_for(Origin::Guest, run.block, to_usize(run.blocks())).await?;
            let (from, to) = run.bytes_in(&ExtentRange { index, from: 0, to: EXTENT });
            let (at, n) = (to_usize(from - first * BLOCK_SIZE), to_usize(to.saturating_sub(from)));
            buffer[at..at + n].copy_from_slice(&data[..n]);
        }
        Ok(())
    }

    /// Returns the `blocks` of an extent: those that are valid and `wanted`, and zeroes otherwise.
    pub(super) async fn read_blocks(
        &self,
        entry: &MapEntry,
        wanted: u64,
        blocks: &Range<u64>,
    ) -> Result<Vec<u8>> {
        let mut buffer = vec![0; to_usize((blocks.end - blocks.start) * BLOCK_SIZE)];
        let runs = || entry.parts(entry.mask & wanted & mask_of(blocks.clone()));
        let reads =
            runs().map(|it| self.device.read_for(Origin::Guest, it.start, to_usize(it.len)));
        for (data, run) in join_all(reads).await.into_iter().zip(runs()) {
            let (at, data) = (to_usize((run.first - blocks.start) * BLOCK_SIZE), data?);
            buffer[at..at + data.len()].copy_from_slice(&data);
        }
        Ok(buffer)
    }
}
