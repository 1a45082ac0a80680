//! Disks at a moment: as they are now, or as they were at a snapshot, with all layers of each.
//!
//! Invariant: as long as the guards of [`Still`] are held, nobody changes or merges what its stacks
//! have. They are guards for reading: who uses the disk goes on reading, and waits with writes.

use std::ops::Range;

use super::Disks;
use super::snapshot::no_snapshot;
use crate::chain::lookup::{Chain, REGION};
use crate::error::Result;
use crate::inode::map::EXTENT;
use crate::lock::table::{ReadGuard, WriteGuard};
use crate::types::FileId;

/// A disk as it is now, or as it was at one of its snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Moment<'a> {
    /// Which disk.
    pub disk: FileId,
    /// The name of the snapshot.
    pub snapshot: Option<&'a [u8]>,
}

/// Runs of a disk from some byte on, as many as fit one answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// In their order.
    pub runs: Vec<T>,
    /// Where the next answer begins; `None`: this is all.
    pub next: Option<u64>,
    /// Bytes of the disk at that moment.
    pub size: u64,
    /// The origins of the snapshots that were looked at: until the next answer, others may have got
    /// their names.
    pub origins: Vec<FileId>,
}

/// All layers of a disk at a moment, from above.
pub(super) struct Still {
    pub chain: Chain,
    /// Bytes of the disk then.
    pub size: u64,
    /// Of a snapshot.
    pub origin: Option<FileId>,
}

/// Regions of a map that are looked at for one answer, and runs after which it ends. Meanwhile the
/// guest of the disk cannot write: that is some dozen reads, and memory is bounded, too.
const LOOKS_MAX: u32 = 16;
const RUNS_MAX: usize = 1024;

/// Goes through the extents of a disk, region by region, for one answer.
pub(super) struct Walk {
    /// The next extent.
    pub next: u64,
    end: u64,
    looks: u32,
}

impl Walk {
    /// From one byte on, of so many.
    pub fn new(from: u64, size: u64) -> Walk {
        Walk { next: from / EXTENT, end: size.div_ceil(EXTENT), looks: LOOKS_MAX }
    }

    /// The next region, after so many runs; `None`: this answer ends.
    pub fn region(&mut self, runs: usize) -> Option<Range<u64>> {
        if self.next >= self.end || self.looks == 0 || runs >= RUNS_MAX {
            return None;
        }
        self.looks -= 1;
        let from = self.next;
        self.next = ((from / REGION + 1) * REGION).min(self.end);
        Some(from..self.next)
    }

    /// Nothing is to be looked for before this extent; `None`: nor behind it.
    pub fn skip_to(&mut self, next: Option<u64>) {
        self.next = next.unwrap_or(self.end).clamp(self.next, self.end);
    }

    /// Where the next answer begins.
    pub fn rest(&self) -> Option<u64> {
        (self.next < self.end).then_some(self.next * EXTENT)
    }
}

/// A run of bytes of a disk.
pub(super) trait Run {
    /// The byte behind its last.
    fn end(&self) -> u64;
    /// Becomes longer by the run behind it, if that says the same.
    fn take_in(&mut self, next: &Self) -> bool;
}

/// The runs of an answer, as they are found.
pub(super) struct Runs<T> {
    bytes: Range<u64>,
    pub list: Vec<T>,
}

impl<T: Run> Runs<T> {
    /// Those from one byte on, of a disk of so many.
    pub fn new(from: u64, size: u64) -> Runs<T> {
        Runs { bytes: from..size, list: Vec::new() }
    }

    /// Adds some bytes, as far as they are asked for. `run`: by its first byte and its length.
    pub fn add(&mut self, from: u64, to: u64, run: impl FnOnce(u64, u64) -> T) {
        let (at, to) = (from.max(self.bytes.start), to.min(self.bytes.end));
        if at >= to {
            return;
        }
        let run = run(at, to - at);
        let last = self.list.last_mut().filter(|last| last.end() == at);
        if !last.is_some_and(|last| last.take_in(&run)) {
            self.list.push(run);
        }
    }
}

impl Disks {
    /// The layers of a disk at a moment, and of another one at a snapshot. What was written to the
    /// disk and answered is in its map then.
    pub(super) async fn hold_moment(
        &self,
        moment: Moment<'_>,
        other: Option<(FileId, &[u8])>,
    ) -> Result<(Vec<ReadGuard>, Still, Option<Still>)> {
        let disks = [Some(moment.disk), other.map(|(disk, _)| disk)];
        let (guards, still) = match moment.snapshot {
            Some(name) => {
                let lock_ids: Vec<_> = disks.into_iter().flatten().map(Into::into).collect();
                let guards = self.locks.acquire_all(&lock_ids).await?;
                (guards, self.moment_of(moment.disk, name).await?)
            }
            None => {
                let (guards, top) = self.chains.lock_disk_and(moment.disk, disks[1]).await?;
                self.chains.become_user(moment.disk).await?;
                for guard in guards.iter().filter(|guard| guard.entry.addr == top.addr) {
                    self.inodes.write_back(guard).await?;
                }
                let (chain, size) =
                    (self.chains.chain_with_top(top).await?, self.inodes.current(top).size);
                (guards, Still { chain, size, origin: None })
            }
        };
        let other = match other {
            Some((disk, name)) => Some(self.moment_of(disk, name).await?),
            None => None,
        };
        Ok((guards.into_iter().map(WriteGuard::downgrade).collect(), still, other))
    }

    async fn moment_of(&self, disk: FileId, name: &[u8]) -> Result<Still> {
        self.chains.top_of(disk)?;
        let found = self.snapshot_held(disk, name).await?;
        let found = found.ok_or_else(|| no_snapshot(name))?;
        let chain = self.stack_of_snapshot(disk, found.layer, found.size).await?;
        // For itself: a look at all of a disk must not push out what its guest needs.
        let chain = Chain::default().part(chain.layers());
        Ok(Still { chain, size: found.size, origin: Some(found.origin.into()) })
    }

    /// The first extent from one on of which any of these stacks says something.
    pub(super) async fn next_said(&self, cached: &[&Chain], from: u64) -> Result<Option<u64>> {
        let mut first = None;
        for chain in cached {
            let next = self.chains.backing_extents(chain, from, 1).await?.first().copied();
            first = first.into_iter().chain(next).min();
        }
        Ok(first)
    }
}
