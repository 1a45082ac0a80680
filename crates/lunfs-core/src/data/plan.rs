//! Plans the write to one extent: allocates its run and assembles whole blocks.

use std::ops::Range;
use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{BLOCK, BlockNo, Inode, MapEntry};

use super::{DataPath, to_usize};
use crate::chain::lookup::Chain;
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::Result;
use crate::inode::extent_guards::ExtentGuard;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, block_range, extent_bytes, mask_of};
use crate::inode::pending_extent::{NewestBlocks, PendingExtent};
use crate::inode::state::InodeState;
use crate::store::allocate::{Purpose, Reservation};
use crate::types::FileId;

/// Blocks to allocate for an extent that needs `need`. The run of a small file grows by doubling.
fn run_len(size: u64, index: u64, need: u64) -> u64 {
    if size > EXTENT || index > 0 || need > 32 { 64 } else { need.next_power_of_two() }
}

/// Number of blocks up to and including the last valid one.
fn used(entry: &MapEntry) -> u64 {
    64 - u64::from(entry.mask.leading_zeros())
}

fn is_aligned(part: &ExtentRange) -> bool {
    [part.from, part.to].iter().all(|at| at.is_multiple_of(BLOCK_SIZE))
}

/// Whether `part` is block-aligned and lies inside the allocated run.
fn fits_in_place(entry: &MapEntry, part: &ExtentRange) -> bool {
    is_aligned(part) && entry.block.is_some() && u64::from(entry.blocks) * BLOCK_SIZE >= part.to
}

/// The whole blocks that are written to an extent.
enum Payload {
    /// This part of the caller's data, as it is.
    Part(Range<usize>),
    Assembled(Vec<u8>),
}

/// Takes the writes to the LUN out of consecutive plans for `data`. Parts that are adjacent on the
/// LUN become one write.
pub(super) fn take_writes(plans: &mut [ExtentWrite], data: &Bytes) -> Vec<(BlockNo, Bytes)> {
    let mut writes: Vec<(BlockNo, Payload)> = Vec::with_capacity(plans.len());
    for plan in plans {
        let payload = std::mem::replace(&mut plan.payload, Payload::Part(0..0));
        match (writes.last_mut(), payload) {
            (Some((at, Payload::Part(last))), Payload::Part(next))
                if at.offset() + last.len() as u64 == plan.at.offset() =>
            {
                last.end = next.end;
            }
            (_, payload) => writes.push((plan.at, payload)),
        }
    }
    let bytes = |payload| match payload {
        Payload::Part(range) => data.slice(range),
        Payload::Assembled(blocks) => Bytes::from(blocks),
    };
    writes.into_iter().map(|(at, payload)| (at, bytes(payload))).collect()
}

/// A write of whole blocks to one extent, and the resulting map entry.
pub(super) struct ExtentWrite {
    index: u64,
    /// Target address on the LUN.
    at: BlockNo,
    payload: Payload,
    entry: MapEntry,
    reserved: Option<Reservation>,
    replaced: Option<(BlockNo, u64)>,
    /// The entry when the write was planned.
    old: MapEntry,
    /// Held until the entry is installed.
    _guard: ExtentGuard,
}

impl ExtentWrite {
    /// Makes the entry pending. `flush_epoch` counts the flushes begun when the write completed.
    pub fn install(self, state: &InodeState, flush_epoch: u64, current: impl FnOnce() -> Inode) {
        // Also after an overwrite: the caller may have logged it, which forbids direct writes.
        state.extent_guards.map_caches.forget(&extent_bytes(self.index));
        if self.entry == self.old {
            return;
        }
        state.mapped.set(Some(flush_epoch));
        state.change(current, |p| match p.extents.get_mut(&self.index) {
            // Concurrent writes to the same run may have set other bits.
            Some(pending) if self.reserved.is_none() => {
                pending.add_blocks(self.entry.mask, flush_epoch);
            }
            Some(pending) => {
                match std::mem::replace(&mut pending.reserved, self.reserved) {
                    Some(run) => pending.outgrown.push(run),
                    None => pending.replaced.extend(self.replaced),
                }
                (pending.entry, pending.flush_epoch) = (self.entry, flush_epoch);
                pending.newest = None;
            }
            None => {
                let mask = self.entry.mask & !self.old.mask;
                let mut extent = PendingExtent::new(self.entry, self.reserved, flush_epoch);
                match self.replaced {
                    Some(run) => extent.replaced.push(run),
                    None => extent.newest = Some(NewestBlocks { mask, earlier_epoch: None }),
                }
                p.extents.insert(self.index, extent);
            }
        });
    }
}

impl DataPath {
    /// Plans the write of `part`, which begins at `from` in `data`. Callers plan extents in
    /// ascending order, so that extent guards cannot deadlock.
    pub(super) async fn plan(
        &self,
        state: &InodeState,
        chain: &Chain,
        size: u64,
        part: ExtentRange,
        (data, from): (&[u8], usize),
    ) -> Result<ExtentWrite> {
        let source = from..from + to_usize(part.to - part.from);
        let mut guard = state.extent_guards.shared(part.index).await;
        let mut old = self.current_entry(state.id, part.index).await?;
        if !fits_in_place(&old, &part) {
            drop(guard);
            guard = state.extent_guards.exclusive(part.index).await;
            // Another write may have allocated the run meanwhile.
            old = self.current_entry(state.id, part.index).await?;
        }
        let touched = block_range(part.from, part.to);
        let (run, reserved) = if fits_in_place(&old, &part) {
            guard = guard.share();
            (old, None)
        // Equivalent mutation (`is_aligned(&part)` with false): the slow path reads nothing for
        // whole blocks without a run, and plans the same write.
        } else if old.block.is_none() && is_aligned(&part) {
            let len = run_len(size, part.index, touched.end);
            let reserved = self.reserve_run(len).await?;
            let blocks = u8::try_from(len).expect("at most 64");
            (MapEntry { block: Some(reserved.start), blocks, ..old }, Some(reserved))
        } else {
            let slow = self.plan_read_modify_write(chain, old, size, part, &data[source], guard);
            // Boxed, since it would bloat the future of every write.
            return Box::pin(slow).await;
        };
        let entry = MapEntry { mask: old.mask | mask_of(touched.clone()), ..run };
        Ok(ExtentWrite {
            index: part.index,
            at: run.block.expect("the run is allocated").plus(touched.start),
            payload: Payload::Part(source),
            entry,
            reserved,
            replaced: None,
            old,
            _guard: guard,
        })
    }

    async fn reserve_run(&self, blocks: u64) -> Result<Reservation> {
        self.store.reserve(u32::try_from(blocks).expect("at most 64"), Purpose::New).await
    }

    /// The slow path: assembles whole blocks for an unaligned write or a run that must grow.
    async fn plan_read_modify_write(
        &self,
        chain: &Chain,
        old: MapEntry,
        size: u64,
        part: ExtentRange,
        bytes: &[u8],
        guard: ExtentGuard,
    ) -> Result<ExtentWrite> {
        let touched = block_range(part.from, part.to);
        let fits = old.block.is_some() && u64::from(old.blocks) >= touched.end;
        // Growing relocates the run, so its valid blocks are copied.
        // Equivalent mutation (is_some()` with true): an entry without a run has no valid block.
        let grown = old.block.is_some() && !fits;
        let (first, last) = if grown {
            (touched.start.min(u64::from(old.mask.trailing_zeros())), touched.end.max(used(&old)))
        } else {
            (touched.start, touched.end)
        };
        let mut buffer = vec![0; to_usize((last - first) * BLOCK_SIZE)];
        let keep = (first..last).filter(|b| {
            let whole = b * BLOCK_SIZE >= part.from && (b + 1) * BLOCK_SIZE <= part.to;
            old.mask >> b & 1 == 1 && !whole
        });
        self.read_blocks(&old, keep.collect(), first, &mut buffer).await?;
        self.copy_up(chain, &old, &part, (first, &mut buffer)).await?;
        let extent_start = part.index * EXTENT;
        // Stale bytes beyond EOF must not become visible.
        let end = size.saturating_sub(extent_start + first * BLOCK_SIZE);
        if end < buffer.len() as u64 {
            buffer[to_usize(end)..].fill(0);
        }
        let from = to_usize(part.from - first * BLOCK_SIZE);
        buffer[from..from + bytes.len()].copy_from_slice(bytes);
        let mask = old.mask | mask_of(touched.clone());
        let (start, len, reserved) = if fits {
            (old.block.expect("the run is allocated"), u64::from(old.blocks), None)
        } else {
            let len =
                run_len(size, part.index, touched.end.max(if grown { used(&old) } else { 0 }));
            let reserved = self.reserve_run(len).await?;
            (reserved.start, len, Some(reserved))
        };
        let entry = MapEntry {
            block: Some(start),
            zero: old.zero,
            blocks: u8::try_from(len).expect("at most 64"),
            mask,
        };
        let replaced = old.block.filter(|_| grown).map(|b| (b, u64::from(old.blocks)));
        let at = start.plus(first);
        let index = part.index;
        Ok(ExtentWrite {
            index,
            at,
            payload: Payload::Assembled(buffer),
            entry,
            reserved,
            replaced,
            old,
            _guard: guard,
        })
    }

    /// Relocates a short run to a full extent.
    pub(super) async fn grow_run(
        &self,
        state: &Rc<InodeState>,
        id: FileId,
        index: u64,
        old: &MapEntry,
    ) -> Result<()> {
        let reserved = self.reserve_run(64).await?;
        let at = reserved.start;
        let valid: Vec<u64> = (0..used(old)).filter(|b| old.mask >> b & 1 == 1).collect();
        let mut bytes = vec![0; to_usize(used(old) * BLOCK_SIZE)];
        self.read_blocks(old, valid, 0, &mut bytes).await?;
        if !bytes.is_empty() {
            // Equivalent mutation (ignore the error): the host has self-fenced; no record follows.
            self.device.write_for(Origin::Guest, at, bytes, false).await?;
        }
        let flush_epoch = self.device.flushes_begun();
        // Equivalent mutation (delete): the pending extent carries the same epoch to write-back.
        state.written.set(Some(flush_epoch));
        let entry = MapEntry { block: Some(at), blocks: 64, ..*old };
        let replaced = old.block.map(|b| (b, u64::from(old.blocks)));
        let reserved = Some(reserved);
        let (payload, _guard) = (Payload::Part(0..0), state.extent_guards.exclusive(index).await);
        let write =
            ExtentWrite { index, at, payload, entry, reserved, replaced, old: *old, _guard };
        write.install(state, flush_epoch, || self.store.cached_inode(id.addr));
        Ok(())
    }

    /// Fills partially written blocks from the backing chain. `buffer` starts at block `first`.
    async fn copy_up(
        &self,
        chain: &Chain,
        old: &MapEntry,
        part: &ExtentRange,
        (first, buffer): (u64, &mut [u8]),
    ) -> Result<()> {
        let is_part = |b: &u64| b * BLOCK_SIZE < part.from || (b + 1) * BLOCK_SIZE > part.to;
        let missing: Vec<u64> = block_range(part.from, part.to)
            .filter(|b| old.mask >> b & 1 == 0)
            .filter(is_part)
            .collect();
        if missing.is_empty() || old.zero || chain.is_empty() {
            return Ok(());
        }
        let below = self.chains.backing_runs(chain, part.index).await?;
        for block in missing {
            let wanted = block..block + 1;
            for run in below.iter().flat_map(|run| run.without(0, &wanted)) {
                let data = self.device.read_for(Origin::Guest, run.block, 1).await?;
                let whole = ExtentRange {
                    index: part.index,
                    from: block * BLOCK_SIZE,
                    to: (block + 1) * BLOCK_SIZE,
                };
                let (from, to) = run.bytes_in(&whole);
                let n = to_usize(to.saturating_sub(from));
                let at = to_usize((block - first) * BLOCK_SIZE);
                buffer[at..at + n].copy_from_slice(&data[..n]);
            }
        }
        Ok(())
    }

    async fn read_blocks(
        &self,
        entry: &MapEntry,
        wanted: Vec<u64>,
        first: u64,
        buffer: &mut [u8],
    ) -> Result<()> {
        let Some(start) = entry.block else { return Ok(()) };
        let reads = wanted.iter().map(|b| self.device.read_for(Origin::Guest, start.plus(*b), 1));
        for (data, block) in join_all(reads).await.into_iter().zip(&wanted) {
            let at = to_usize((block - first) * BLOCK_SIZE);
            buffer[at..at + BLOCK].copy_from_slice(&data?);
        }
        Ok(())
    }
}
