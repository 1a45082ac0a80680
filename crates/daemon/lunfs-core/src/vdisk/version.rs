//! Locks a version of a disk (its current state or a snapshot) and pages through its extents, for
//! `diff` and `map`.
//!
//! While the guards returned with a [`LockedVersion`] are held, no layer is frozen or merged.
//! They are shared guards: exclusive operations wait, but a guest may still write the top layer.

use std::ops::Range;

use super::Disks;
use super::snapshot::no_snapshot;
use crate::chain::lookup::Chain;
use crate::error::Result;
use crate::inode::map::EXTENT;
use crate::lock::table::{ReadGuard, WriteGuard};
use crate::types::FileId;
use crate::units::REGION;

/// The current state of a disk, or one of its snapshots.
#[derive(Clone, Copy, Debug)]
pub struct DiskVersion<'a> {
    /// The disk.
    pub disk: FileId,
    /// The snapshot name; `None` for the current state.
    pub snapshot: Option<&'a [u8]>,
}

impl<'a> DiskVersion<'a> {
    /// The current state of a disk.
    pub fn current(disk: FileId) -> Self {
        DiskVersion { disk, snapshot: None }
    }

    /// A snapshot of a disk.
    pub fn snapshot(disk: FileId, name: &'a [u8]) -> Self {
        DiskVersion { disk, snapshot: Some(name) }
    }
}

/// One page of a listing of byte ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The ranges, in ascending order.
    pub runs: Vec<T>,
    /// Offset of the next page; `None` on the last.
    pub next: Option<u64>,
    /// Size of this version in bytes.
    pub size: u64,
    /// Identities of the snapshots involved, to detect the reuse of a name between pages.
    pub origins: Vec<FileId>,
}

/// All layers of a version, top down.
pub(super) struct LockedVersion {
    pub chain: Chain,
    /// Size in bytes.
    pub size: u64,
    /// The identity of the snapshot, if it is one.
    pub origin: Option<FileId>,
}

/// Regions and runs per page. They bound memory, and the stall of guest writes to a few dozen
/// reads.
const REGIONS_MAX: u32 = 16;
const RUNS_MAX: usize = 1024;

/// Iterates over the regions of one page.
pub(super) struct Cursor {
    /// The next extent.
    pub next: u64,
    end: u64,
    regions_left: u32,
}

impl Cursor {
    /// Starts at byte `from` of a disk of `size` bytes.
    pub fn new(from: u64, size: u64) -> Cursor {
        Cursor { next: from / EXTENT, end: size.div_ceil(EXTENT), regions_left: REGIONS_MAX }
    }

    /// The next region, given the number of runs so far. `None` ends the page.
    pub fn region(&mut self, runs: usize) -> Option<Range<u64>> {
        if self.next >= self.end || self.regions_left == 0 || runs >= RUNS_MAX {
            return None;
        }
        self.regions_left -= 1;
        let from = self.next;
        self.next = ((from / REGION + 1) * REGION).min(self.end);
        Some(from..self.next)
    }

    /// Skips to extent `next`, or to the end for `None`.
    pub fn skip_to(&mut self, next: Option<u64>) {
        self.next = next.unwrap_or(self.end).clamp(self.next, self.end);
    }

    /// Offset of the next page.
    pub fn rest(&self) -> Option<u64> {
        (self.next < self.end).then_some(self.next * EXTENT)
    }
}

/// A byte range of a disk.
pub(super) trait Run {
    /// End offset, exclusive.
    fn end(&self) -> u64;
    /// Absorbs the adjacent run `next` if it is compatible.
    fn try_extend(&mut self, next: &Self) -> bool;
}

/// Collects and coalesces the runs of a page.
pub(super) struct Runs<T> {
    bytes: Range<u64>,
    pub list: Vec<T>,
}

impl<T: Run> Runs<T> {
    /// Accepts runs within `from..size`.
    pub fn new(from: u64, size: u64) -> Runs<T> {
        Runs { bytes: from..size, list: Vec::new() }
    }

    /// Adds `from..to`, clipped. `run` builds the item from offset and length.
    pub fn add(&mut self, from: u64, to: u64, run: impl FnOnce(u64, u64) -> T) {
        let (at, to) = (from.max(self.bytes.start), to.min(self.bytes.end));
        if at >= to {
            return;
        }
        let run = run(at, to - at);
        let last = self.list.last_mut().filter(|last| last.end() == at);
        if !last.is_some_and(|last| last.try_extend(&run)) {
            self.list.push(run);
        }
    }
}

impl Disks {
    /// Locks `version` and optionally a second snapshot. Acknowledged writes are in the map on
    /// return.
    pub(super) async fn lock_version(
        &self,
        version: DiskVersion<'_>,
        other: Option<(FileId, &[u8])>,
    ) -> Result<(Vec<ReadGuard>, LockedVersion, Option<LockedVersion>)> {
        let disks = [Some(version.disk), other.map(|(disk, _)| disk)];
        let (guards, locked) = match version.snapshot {
            Some(name) => {
                let lock_ids: Vec<_> = disks.into_iter().flatten().map(Into::into).collect();
                let guards = self.locks.acquire_all(&lock_ids).await?;
                (guards, self.snapshot_version(version.disk, name).await?)
            }
            None => {
                let (guards, top) = self.chains.lock_disk_and(version.disk, disks[1]).await?;
                self.chains.admit_use(&self.inodes.current(version.disk)).await?;
                for guard in guards.iter().filter(|guard| guard.entry.addr == top.addr) {
                    self.inodes.write_back(guard).await?;
                }
                (guards, self.top_version(top).await?)
            }
        };
        let other = match other {
            Some((disk, name)) => Some(self.snapshot_version(disk, name).await?),
            None => None,
        };
        Ok((guards.into_iter().map(WriteGuard::downgrade).collect(), locked, other))
    }

    /// The caller holds the guards of the disk and this top, and has written that back.
    pub(super) async fn top_version(&self, top: FileId) -> Result<LockedVersion> {
        self.locks.assert_guarded(top);
        assert!(self.inodes.abandoned_flush_log(top).is_none(), "R53: its map has all its writes");
        let chain = self.chains.chain_with_top(top).await?;
        Ok(LockedVersion { chain, size: self.inodes.current(top).size, origin: None })
    }

    pub(super) async fn snapshot_version(
        &self,
        disk: FileId,
        name: &[u8],
    ) -> Result<LockedVersion> {
        self.chains.top_of(disk)?;
        let found = self.find_snapshot(disk, name).await?;
        let found = found.ok_or_else(|| no_snapshot(name))?;
        let chain = self.snapshot_chain(disk, found.layer, found.size).await?;
        // Use a separate cache, so that a full scan does not evict the guest's working set.
        let chain = Chain::default().part(chain.layers());
        Ok(LockedVersion { chain, size: found.size, origin: Some(found.origin.into()) })
    }

    /// The first extent at or after `from` that any of `chains` maps.
    pub(super) async fn next_mapped(&self, chains: &[&Chain], from: u64) -> Result<Option<u64>> {
        let mut first = None;
        for chain in chains {
            let next = self.chains.backing_extents(chain, from, 1).await?.first().copied();
            first = first.into_iter().chain(next).min();
        }
        Ok(first)
    }
}
