//! Where the parts of a write go, and which whole grains are written there.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{BLOCK, BlockNo, Inode, MapEntry};

use super::{DataPath, to_usize};
use crate::chain::lookup::Stack;
use crate::error::Result;
use crate::inode::extent_guards::Turn;
use crate::inode::map::{EXTENT, GRAIN, Part, grains, mask_of};
use crate::inode::state::{Delta, InodeState};
use crate::store::allocate::{Purpose, Reservation};
use crate::types::FileId;

/// Grains to allocate for an extent that needs `need`: that of a small file grows by doubling.
fn run_len(size: u64, index: u64, need: u64) -> u64 {
    if size > EXTENT || index > 0 || need > 32 { 64 } else { need.next_power_of_two() }
}

/// Grains up to the last valid one.
fn used(entry: &MapEntry) -> u64 {
    64 - u64::from(entry.mask.leading_zeros())
}

fn is_whole(part: &Part) -> bool {
    [part.from, part.to].iter().all(|at| at.is_multiple_of(GRAIN))
}

/// Does a part have its place, and is none of its grains written in part?
fn is_in_place(entry: &MapEntry, part: &Part) -> bool {
    is_whole(part) && entry.block.is_some() && u64::from(entry.grains) * GRAIN >= part.to
}

/// One write of whole grains, and what it changes in the map.
pub(super) struct Job {
    index: u64,
    /// Where the grains go,
    pub at: BlockNo,
    /// and what is in them.
    pub bytes: Vec<u8>,
    entry: MapEntry,
    reserved: Option<Reservation>,
    replaced: Option<(BlockNo, u64)>,
    /// Something in the map becomes another.
    changed: bool,
    /// Until it is in the map.
    _turn: Turn,
}

impl Job {
    /// Puts what was written into the map, with the flushes begun when that was answered.
    pub fn install(self, inode: &InodeState, complete: u64, current: impl FnOnce() -> Inode) {
        if !self.changed {
            return;
        }
        inode.change(current, |p| {
            let delta = match p.deltas.remove(&self.index) {
                Some(old) if self.reserved.is_some() => {
                    let Delta { mut replaced, mut outgrown, .. } = old;
                    match old.reserved {
                        Some(run) => outgrown.push(run),
                        None => replaced.extend(self.replaced),
                    }
                    let reserved = self.reserved;
                    Delta { entry: self.entry, reserved, replaced, outgrown, complete }
                }
                Some(old) => {
                    // Others may have written beside it to the same run.
                    let mask = self.entry.mask | old.entry.mask;
                    Delta { entry: MapEntry { mask, ..self.entry }, complete, ..old }
                }
                None => Delta {
                    entry: self.entry,
                    reserved: self.reserved,
                    replaced: self.replaced.into_iter().collect(),
                    outgrown: Vec::new(),
                    complete,
                },
            };
            p.deltas.insert(self.index, delta);
        });
    }
}

impl DataPath {
    /// Decides where a part goes. Extents are taken in order, so that nobody waits in a circle.
    pub(super) async fn plan(
        &self,
        inode: &InodeState,
        stack: &Stack,
        size: u64,
        part: Part,
        bytes: &[u8],
    ) -> Result<Job> {
        let mut turn = inode.turns.beside(part.index).await;
        let mut old = self.current_entry(inode.id, part.index).await?;
        if !is_in_place(&old, &part) {
            drop(turn);
            turn = inode.turns.alone(part.index).await;
            // Somebody may have made a run meanwhile.
            old = self.current_entry(inode.id, part.index).await?;
        }
        let touched = grains(part.from, part.to);
        let (run, reserved) = if is_in_place(&old, &part) {
            turn = turn.share();
            (old, None)
        } else if old.block.is_none() && is_whole(&part) {
            let len = run_len(size, part.index, touched.end);
            let reserved = self.reserve_run(len).await?;
            let grains = u8::try_from(len).expect("at most 64");
            (MapEntry { block: Some(reserved.start), grains, ..old }, Some(reserved))
        } else {
            return self.plan_part(stack, old, size, part, bytes, turn).await;
        };
        let entry = MapEntry { mask: old.mask | mask_of(touched.clone()), ..run };
        Ok(Job {
            index: part.index,
            at: run.block.expect("it has one").plus(touched.start),
            bytes: bytes.to_vec(),
            entry,
            reserved,
            replaced: None,
            changed: entry != old,
            _turn: turn,
        })
    }

    async fn reserve_run(&self, grains: u64) -> Result<Reservation> {
        self.store.reserve(u32::try_from(grains).expect("at most 64"), Purpose::New).await
    }

    /// Where a part goes that other bytes of its grains belong to, or a run that grows. Puts
    /// together the whole grains to write.
    async fn plan_part(
        &self,
        stack: &Stack,
        old: MapEntry,
        size: u64,
        part: Part,
        bytes: &[u8],
        turn: Turn,
    ) -> Result<Job> {
        let touched = grains(part.from, part.to);
        let fits = old.block.is_some() && u64::from(old.grains) >= touched.end;
        // A grown run takes the valid grains of the old one along.
        let grown = old.block.is_some() && !fits;
        let (first, last) = if grown {
            (touched.start.min(u64::from(old.mask.trailing_zeros())), touched.end.max(used(&old)))
        } else {
            (touched.start, touched.end)
        };
        let mut buffer = vec![0; to_usize((last - first) * GRAIN)];
        let keep = (first..last).filter(|g| {
            let whole = g * GRAIN >= part.from && (g + 1) * GRAIN <= part.to;
            old.mask >> g & 1 == 1 && !whole
        });
        self.read_grains(&old, keep.collect(), first, &mut buffer).await?;
        self.copy_up(stack, &old, &part, (first, &mut buffer)).await?;
        let block_start = part.index * EXTENT;
        // What lies beyond the end of the file is garbage and must not come back to life.
        let end = size.saturating_sub(block_start + first * GRAIN);
        if end < buffer.len() as u64 {
            buffer[to_usize(end)..].fill(0);
        }
        let from = to_usize(part.from - first * GRAIN);
        buffer[from..from + bytes.len()].copy_from_slice(bytes);
        let mask = old.mask | mask_of(touched.clone());
        let (start, len, reserved) = if fits {
            (old.block.expect("it fits"), u64::from(old.grains), None)
        } else {
            let len =
                run_len(size, part.index, touched.end.max(if grown { used(&old) } else { 0 }));
            let reserved = self.reserve_run(len).await?;
            (reserved.start, len, Some(reserved))
        };
        let entry = MapEntry {
            block: Some(start),
            zero: old.zero,
            grains: u8::try_from(len).expect("at most 64"),
            mask,
        };
        let replaced = old.block.filter(|_| grown).map(|b| (b, u64::from(old.grains)));
        let changed = entry != old;
        let at = start.plus(first);
        let index = part.index;
        Ok(Job { index, at, bytes: buffer, entry, reserved, replaced, changed, _turn: turn })
    }

    /// Gives an extent a run of all its grains in place of a shorter one.
    pub(super) async fn lengthen(
        &self,
        inode: &Rc<InodeState>,
        id: FileId,
        index: u64,
        old: &MapEntry,
    ) -> Result<()> {
        let reserved = self.reserve_run(64).await?;
        let at = reserved.start;
        let valid: Vec<u64> = (0..used(old)).filter(|g| old.mask >> g & 1 == 1).collect();
        let mut bytes = vec![0; to_usize(used(old) * GRAIN)];
        self.read_grains(old, valid, 0, &mut bytes).await?;
        if !bytes.is_empty() {
            self.device.write(at, bytes, false).await?;
        }
        let complete = self.device.flushes_begun();
        inode.written.set(Some(complete));
        let entry = MapEntry { block: Some(at), grains: 64, ..*old };
        let replaced = old.block.map(|b| (b, u64::from(old.grains)));
        let reserved = Some(reserved);
        let (bytes, _turn) = (Vec::new(), inode.turns.alone(index).await);
        let job = Job { index, at, bytes, entry, reserved, replaced, changed: true, _turn };
        job.install(inode, complete, || self.store.cached_inode(id.addr));
        Ok(())
    }

    /// Puts what shows from below into grains that are written in part: they become this layer's
    /// own. `buffer` begins with grain `first`.
    async fn copy_up(
        &self,
        stack: &Stack,
        old: &MapEntry,
        part: &Part,
        (first, buffer): (u64, &mut [u8]),
    ) -> Result<()> {
        let is_part = |g: &u64| g * GRAIN < part.from || (g + 1) * GRAIN > part.to;
        let missing: Vec<u64> =
            grains(part.from, part.to).filter(|g| old.mask >> g & 1 == 0).filter(is_part).collect();
        if missing.is_empty() || old.zero || stack.is_empty() {
            return Ok(());
        }
        let below = self.chains.below(stack, part.index).await?;
        for grain in missing {
            let wanted = grain..grain + 1;
            for patch in below.iter().flat_map(|patch| patch.without(0, &wanted)) {
                let data = self.device.read(patch.block, 1).await?;
                let whole =
                    Part { index: part.index, from: grain * GRAIN, to: (grain + 1) * GRAIN };
                let (from, to) = patch.bytes_in(&whole);
                let n = to_usize(to.saturating_sub(from));
                let at = to_usize((grain - first) * GRAIN);
                buffer[at..at + n].copy_from_slice(&data[..n]);
            }
        }
        Ok(())
    }

    async fn read_grains(
        &self,
        entry: &MapEntry,
        wanted: Vec<u64>,
        first: u64,
        buffer: &mut [u8],
    ) -> Result<()> {
        let Some(start) = entry.block else { return Ok(()) };
        let reads = wanted.iter().map(|g| self.device.read(start.plus(*g), 1));
        for (data, grain) in join_all(reads).await.into_iter().zip(&wanted) {
            let at = to_usize((grain - first) * GRAIN);
            buffer[at..at + BLOCK].copy_from_slice(&data?);
        }
        Ok(())
    }
}
