//! Merges the layer of a deleted snapshot with its only child (docs/protocol.md#disks).
//!
//! | file | contents |
//! |---|---|
//! | `trigger` | which disks are scanned, and when |
//! | `private` | the layers reachable through one disk only |
//! | `join` | combining two entries of one extent |
//! | `step` | moving a batch of entries between the maps |
//! | `end` | replacing both layers by one |
//! | `report` | progress and result, for an observer |
//!
//! ```text
//!   T --> U --> L --> M         L has no name, and U is its only child
//!   T ----> U or L ---> M       whichever has the larger map
//! ```
//!
//! Invariants:
//! - Only the holder of the disk's lock merges, and only layers private to that disk.
//! - The chain reads the same after every transaction. A merge therefore has no persistent
//!   state, and any later holder can resume it.
//! - A copy overwrites only blocks that are durably hidden, so no crash can expose them.
//! - A guest waits for at most one extent copy, and only if its top is being merged.

mod end;
mod join;
mod private;
mod report;
mod step;
mod trigger;

use std::collections::BTreeSet;
use std::time::Duration;

use lunfs_format::BlockNo;

use self::join::BlockCopy;
use self::private::PrivateChain;
pub use self::report::RunningMerge;
use self::report::{Report, Share};
use super::Disks;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::interrupt::Progress;
use crate::lock::table::WriteGuard;
use crate::types::FileId;

/// How long this host does not merge a disk in the background after a cancellation.
pub const MERGE_POSTPONEMENT: Duration = Duration::from_secs(3600);
/// Scans of one disk per round. A concurrent change to its layers forces a rescan.
const SCANS_MAX: u32 = 4;
const EXTENT_BLOCKS: u64 = 64;
/// How often a merge looks whether the array's pool accepts metadata again.
const POOL_PAUSE: Duration = Duration::from_secs(1);

/// A merge of two adjacent layers in progress.
struct Merge<'a> {
    private: &'a PrivateChain,
    /// The top of the disk; it may be the upper layer.
    top: FileId,
    upper: FileId,
    /// It has no name, and the upper layer is its only child.
    lower: FileId,
    /// The snapshot that names the upper layer.
    name: Option<&'a [u8]>,
    /// Entries that may still move down. A guest keeps adding entries to its top, so at zero the
    /// direction reverses: the lower layer does not grow.
    down: u64,
    /// The copies already made for the next batch.
    copied: Vec<BlockCopy>,
    progress: &'a Progress,
    share: Share,
    /// The blocks of the upper and the lower layer at the start.
    blocks: [u64; 2],
}

/// The outcome of a merge step.
enum Step {
    /// There is more to do.
    More,
    /// This layer has replaced both.
    Done(FileId),
    /// The disk or its layers changed concurrently and must be rescanned.
    Changed,
}

impl Merge<'_> {
    /// The source layer, which is removed, and the target layer.
    fn direction(&self) -> (FileId, FileId) {
        if self.down > 0 { (self.upper, self.lower) } else { (self.lower, self.upper) }
    }

    /// Reports that the source layer has `left` blocks.
    fn report(&self, left: u64) {
        let [above, below] = self.blocks;
        let initial = if self.direction().0 == self.upper { above } else { below };
        self.progress.reach(self.share.reached(initial, left));
    }
}

impl Disks {
    /// Merges all mergeable layers of a disk, unless another host uses it. Returns the chain
    /// length.
    async fn merge_disk(&self, disk: FileId, report: Report) -> Result<usize> {
        let merged = self.scan_and_merge(disk, &report).await;
        if merged.as_ref().is_err_and(|e| e.kind == Kind::Interrupted) {
            self.postpone_merge(disk);
        }
        report.end(match &merged {
            Ok((_, true)) => Ok(()),
            Ok((_, false)) => Err(Error::new(Kind::Busy, "its layers keep changing")),
            Err(e) => Err(e.clone()),
        });
        merged.map(|(depth, _)| depth)
    }

    fn postpone_merge(&self, disk: FileId) {
        let until = self.device.now() + MERGE_POSTPONEMENT;
        self.chains.merge_schedule.borrow_mut().postponed.insert(disk, until);
    }

    /// Returns the chain length, and whether nothing is left to merge.
    async fn scan_and_merge(&self, disk: FileId, report: &Report) -> Result<(usize, bool)> {
        let mut depth = 0;
        for _ in 0..SCANS_MAX {
            let Some(private) = self.private_layers(disk).await? else { return Ok((0, true)) };
            depth = private.depth;
            if !private.is_mergeable() {
                return Ok((depth, true));
            }
            report.progress.begin("merging", private.mergeable_bytes());
            self.announce(report);
            // The snapshot's deletion may be uncommitted. A crash would then restore the snapshot,
            // so commit before changing its layer.
            self.store.journal().commit(&self.device).await?;
            if self.merge_private(&private, &report.progress).await? {
                return Ok((depth, true));
            }
        }
        Ok((depth, false))
    }

    /// Returns `false` after a concurrent change.
    async fn merge_private(&self, private: &PrivateChain, progress: &Progress) -> Result<bool> {
        let (mut top, mut upper, mut name) = (private.top, private.top, None);
        let mut start = 0;
        for layer in &private.below {
            if layer.name.is_some() {
                (upper, name) = (layer.id, layer.name.as_deref());
                continue;
            }
            let merge = Merge {
                private,
                top,
                upper,
                lower: layer.id,
                name,
                down: 0,
                copied: Vec::new(),
                progress,
                share: Share { start, len: layer.bytes },
                blocks: [0; 2],
            };
            let Some(survivor) = self.merge_two(merge).await? else { return Ok(false) };
            top = if upper == top { survivor } else { top };
            upper = survivor;
            start = start.saturating_add(layer.bytes);
            progress.reach(start);
        }
        Ok(true)
    }

    /// Merges two layers and returns the survivor, or `None` after a concurrent change.
    async fn merge_two(&self, mut merge: Merge<'_>) -> Result<Option<FileId>> {
        let Merge { private, top, upper, lower, .. } = merge;
        let Some(guards) = self.lock_layers(&[upper, lower]).await? else { return Ok(None) };
        let [above, below] = [upper, lower].map(|id| self.inodes.current(id).blocks);
        drop(guards);
        merge.blocks = [above, below];
        merge.down = self.downward_budget(upper == top, above, below).await;
        loop {
            if self.lifecycle.is_closing() {
                return Err(Error::new(Kind::Stopped, "the volume is being unmounted"));
            }
            merge.progress.ensure_not_cancelled()?;
            if self.device.is_metadata_held() {
                // A step would wait for the pool under its guards, and the disk's guest with it.
                self.device.sleep(POOL_PAUSE).await;
                self.device.wait_for_lease().await?;
                continue;
            }
            let began = self.device.now();
            match self.merge_step(&mut merge).await? {
                Step::More => self.throttle(private.disk, began).await,
                Step::Changed => return Ok(None),
                Step::Done(survivor) => {
                    self.device.count(|c| c.layers_merged += 1);
                    return Ok(Some(survivor));
                }
            }
        }
    }

    /// The number of entries that may move down, given the block counts of both layers. The smaller
    /// map moves; zero moves the lower layer up.
    async fn downward_budget(&self, is_top: bool, above: u64, below: u64) -> u64 {
        if above >= below {
            return 0;
        }
        if !is_top {
            return u64::MAX;
        }
        // Until the merge ends, a guest write to an extent that moved down allocates again, so the
        // top moves only with ample space. Allow for one fragmented extent per group and for other
        // allocations.
        let space = self.store.space().await.map_or(0, |space| space.available_to_root);
        let runs = space.saturating_sub(EXTENT_BLOCKS * self.sb.group_count);
        // A guest may add entries as fast as they move.
        if runs / 2 > above { 2 * (above / EXTENT_BLOCKS + 1) } else { 0 }
    }

    /// Locks the given inodes. `None` if one was deleted.
    async fn lock_layers(&self, ids: &[FileId]) -> Result<Option<Vec<WriteGuard>>> {
        let lock_ids: Vec<_> = ids.iter().map(|id| (*id).into()).collect();
        match self.locks.acquire_all(&lock_ids).await {
            Err(e) if e.kind == Kind::Stale => Ok(None),
            held => held.map(Some),
        }
    }

    /// Notes layers changed by a merge. The next holder of the disk reads them unlocked, so they
    /// must be checkpointed before its lock is released. The caller holds the disk's guard.
    fn note_merged(&self, disk: FileId, layers: impl IntoIterator<Item = FileId>) {
        let mut merged = self.merged.borrow_mut();
        merged.entry(disk.addr).or_default().extend(layers.into_iter().map(|id| id.addr));
    }

    /// A clone reads its source's merged layers, and its lock may be released first. That release
    /// must checkpoint them too.
    pub(super) fn share_merged(&self, source: FileId, clone: FileId) {
        let mut merged = self.merged.borrow_mut();
        if let Some(below) = merged.get(&source.addr).cloned() {
            merged.entry(clone.addr).or_default().extend(below);
        }
    }

    /// The lock of a disk was released, so the layers merged below it are checkpointed.
    pub(crate) fn forget_merged(&self, lock: BlockNo) {
        self.merged.borrow_mut().remove(&lock);
    }

    /// Extends `locks` by the merged layers of the disks among them.
    pub(crate) fn add_merged(&self, locks: &mut BTreeSet<BlockNo>) {
        let merged = self.merged.borrow();
        let below: Vec<_> = locks.iter().filter_map(|lock| merged.get(lock)).flatten().collect();
        locks.extend(below);
    }

    /// Pauses in proportion to the last step, in favour of foreground I/O.
    async fn throttle(&self, disk: FileId, began: Instant) {
        let is_used = self.inodes.is_open(disk) || self.lifecycle.operations.get() > 0;
        self.device.pace(began, is_used).await;
    }
}
