//! Where the parts of a write go, and which whole grains are written there.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{BLOCK, BlockNo, Inode, MapEntry};

use super::{DataPath, to_usize};
use crate::chain::lookup::Chain;
use crate::error::Result;
use crate::inode::extent_guards::ExtentGuard;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, block_range, mask_of};
use crate::inode::state::{InodeState, PendingExtent};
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

fn is_whole(part: &ExtentRange) -> bool {
    [part.from, part.to].iter().all(|at| at.is_multiple_of(BLOCK_SIZE))
}

/// Does a part have its place, and is none of its grains written in part?
fn is_checkpointed(entry: &MapEntry, part: &ExtentRange) -> bool {
    is_whole(part) && entry.block.is_some() && u64::from(entry.grains) * BLOCK_SIZE >= part.to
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
    _turn: ExtentGuard,
}

impl Job {
    /// Puts what was written into the map, with the flushes begun when that was answered.
    pub fn install(self, inode: &InodeState, complete: u64, current: impl FnOnce() -> Inode) {
        if !self.changed {
            return;
        }
        inode.change(current, |p| {
            let delta = match p.extents.remove(&self.index) {
                Some(old) if self.reserved.is_some() => {
                    let PendingExtent { mut replaced, mut outgrown, .. } = old;
                    match old.reserved {
                        Some(run) => outgrown.push(run),
                        None => replaced.extend(self.replaced),
                    }
                    let reserved = self.reserved;
                    PendingExtent { entry: self.entry, reserved, replaced, outgrown, complete }
                }
                Some(old) => {
                    // Others may have written beside it to the same run.
                    let mask = self.entry.mask | old.entry.mask;
                    PendingExtent { entry: MapEntry { mask, ..self.entry }, complete, ..old }
                }
                None => PendingExtent {
                    entry: self.entry,
                    reserved: self.reserved,
                    replaced: self.replaced.into_iter().collect(),
                    outgrown: Vec::new(),
                    complete,
                },
            };
            p.extents.insert(self.index, delta);
        });
    }
}

impl DataPath {
    /// Decides where a part goes. Extents are taken in order, so that nobody waits in a circle.
    pub(super) async fn plan(
        &self,
        inode: &InodeState,
        chain: &Chain,
        size: u64,
        part: ExtentRange,
        bytes: &[u8],
    ) -> Result<Job> {
        let mut turn = inode.extent_guards.shared(part.index).await;
        let mut old = self.current_entry(inode.id, part.index).await?;
        if !is_checkpointed(&old, &part) {
            drop(turn);
            turn = inode.extent_guards.exclusive(part.index).await;
            // Somebody may have made a run meanwhile.
            old = self.current_entry(inode.id, part.index).await?;
        }
        let touched = block_range(part.from, part.to);
        let (run, reserved) = if is_checkpointed(&old, &part) {
            turn = turn.share();
            (old, None)
        } else if old.block.is_none() && is_whole(&part) {
            let len = run_len(size, part.index, touched.end);
            let reserved = self.reserve_run(len).await?;
            let grains = u8::try_from(len).expect("at most 64");
            (MapEntry { block: Some(reserved.start), grains, ..old }, Some(reserved))
        } else {
            return self.plan_part(chain, old, size, part, bytes, turn).await;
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
        chain: &Chain,
        old: MapEntry,
        size: u64,
        part: ExtentRange,
        bytes: &[u8],
        turn: ExtentGuard,
    ) -> Result<Job> {
        let touched = block_range(part.from, part.to);
        let fits = old.block.is_some() && u64::from(old.grains) >= touched.end;
        // A grown run takes the valid grains of the old one along.
        let grown = old.block.is_some() && !fits;
        let (first, last) = if grown {
            (touched.start.min(u64::from(old.mask.trailing_zeros())), touched.end.max(used(&old)))
        } else {
            (touched.start, touched.end)
        };
        let mut buffer = vec![0; to_usize((last - first) * BLOCK_SIZE)];
        let keep = (first..last).filter(|g| {
            let whole = g * BLOCK_SIZE >= part.from && (g + 1) * BLOCK_SIZE <= part.to;
            old.mask >> g & 1 == 1 && !whole
        });
        self.read_grains(&old, keep.collect(), first, &mut buffer).await?;
        self.copy_up(chain, &old, &part, (first, &mut buffer)).await?;
        let block_start = part.index * EXTENT;
        // What lies beyond the end of the file is garbage and must not come back to life.
        let end = size.saturating_sub(block_start + first * BLOCK_SIZE);
        if end < buffer.len() as u64 {
            buffer[to_usize(end)..].fill(0);
        }
        let from = to_usize(part.from - first * BLOCK_SIZE);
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
        let mut bytes = vec![0; to_usize(used(old) * BLOCK_SIZE)];
        self.read_grains(old, valid, 0, &mut bytes).await?;
        if !bytes.is_empty() {
            self.device.write(at, bytes, false).await?;
        }
        let complete = self.device.flushes_begun();
        inode.written.set(Some(complete));
        let entry = MapEntry { block: Some(at), grains: 64, ..*old };
        let replaced = old.block.map(|b| (b, u64::from(old.grains)));
        let reserved = Some(reserved);
        let (bytes, _turn) = (Vec::new(), inode.extent_guards.exclusive(index).await);
        let job = Job { index, at, bytes, entry, reserved, replaced, changed: true, _turn };
        job.install(inode, complete, || self.store.cached_inode(id.addr));
        Ok(())
    }

    /// Puts what shows from below into grains that are written in part: they become this layer's
    /// own. `buffer` begins with grain `first`.
    async fn copy_up(
        &self,
        chain: &Chain,
        old: &MapEntry,
        part: &ExtentRange,
        (first, buffer): (u64, &mut [u8]),
    ) -> Result<()> {
        let is_part = |g: &u64| g * BLOCK_SIZE < part.from || (g + 1) * BLOCK_SIZE > part.to;
        let missing: Vec<u64> = block_range(part.from, part.to)
            .filter(|g| old.mask >> g & 1 == 0)
            .filter(is_part)
            .collect();
        if missing.is_empty() || old.zero || chain.is_empty() {
            return Ok(());
        }
        let below = self.chains.backing_runs(chain, part.index).await?;
        for grain in missing {
            let wanted = grain..grain + 1;
            for patch in below.iter().flat_map(|patch| patch.without(0, &wanted)) {
                let data = self.device.read(patch.block, 1).await?;
                let whole = ExtentRange {
                    index: part.index,
                    from: grain * BLOCK_SIZE,
                    to: (grain + 1) * BLOCK_SIZE,
                };
                let (from, to) = patch.bytes_in(&whole);
                let n = to_usize(to.saturating_sub(from));
                let at = to_usize((grain - first) * BLOCK_SIZE);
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
            let at = to_usize((grain - first) * BLOCK_SIZE);
            buffer[at..at + BLOCK].copy_from_slice(&data?);
        }
        Ok(())
    }
}
