//! Merging: what a deleted snapshot left below a disk becomes one with the layer above it
//! (docs/protocol.md#disks).
//!
//! | module | what it holds |
//! |---|---|
//! | `when` | which disks are looked at, and when |
//! | `lone` | the layers that one disk has for itself |
//! | `join` | what becomes of an extent that both have |
//! | `step` | moving some entries from one map to the other |
//! | `end` | the last step: one layer takes the place of both |
//!
//! ```text
//!   T --> U --> L --> M         L has no name, and U is its only child
//!   T ----> U or L ---> M       whichever has the larger map
//! ```
//!
//! Invariants:
//! - Only who holds the disk merges, and only layers that nobody reaches but through that disk.
//! - After each transaction the stack is one that reads as before. So a merge has no state on the
//!   volume: whoever may go on with it finds what is left.
//! - What a copy writes over shows in no state that a crash can leave: what hides it is durable.
//! - A guest waits for the copy of one extent at most, and only for that of its own layer.

pub(crate) mod end;
pub(crate) mod join;
pub(crate) mod lone;
pub(crate) mod step;
pub(crate) mod trigger;

use std::collections::BTreeSet;
use std::time::Duration;

use lunfs_format::BlockNo;

use self::join::Copy;
use self::lone::Lone;
use super::Disks;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::types::FileId;

/// Looks at the layers of one disk in one round. One ends early when somebody else changed them.
const LOOKS_MAX: u32 = 4;
/// How much longer a merge rests than it worked, while somebody uses the volume here.
const REST: u32 = 3;
/// The longest rest.
const REST_MAX: Duration = Duration::from_millis(200);
/// Blocks of an extent.
const RUN: u64 = 64;

/// Two layers that become one, and what this host knows of them.
struct Merge<'a> {
    lone: &'a Lone,
    /// The top of the disk; it may be the upper layer.
    top: FileId,
    upper: FileId,
    /// It has no name, and the upper layer is its only child.
    lower: FileId,
    /// The snapshot that names the upper one.
    name: Option<&'a [u8]>,
    /// Entries that may still go down. A guest makes new ones in its top all the time: then the
    /// lower layer, which does not grow, goes up.
    down: u64,
    /// What was copied for the next entries.
    copied: Option<Copy>,
}

/// What a step did.
enum Step {
    /// There is more to do.
    More,
    /// This layer has taken the place of both.
    Done(FileId),
    /// Somebody else changed the disk or its layers: they have to be looked at again.
    Changed,
}

impl Merge<'_> {
    /// Which layer goes, and which one stays.
    fn way(&self) -> (FileId, FileId) {
        if self.down > 0 { (self.upper, self.lower) } else { (self.lower, self.upper) }
    }
}

impl Disks {
    /// Merges all that can be merged below a disk, if no other host uses it. Returns how many
    /// layers it has.
    async fn merge_disk(&self, disk: FileId) -> Result<usize> {
        let mut depth = 0;
        for _ in 0..LOOKS_MAX {
            let Some(lone) = self.lone_layers(disk).await? else { return Ok(0) };
            depth = lone.depth;
            if !lone.is_mergeable() {
                break;
            }
            // What left a layer without a name may be in no record yet. A crash would bring the
            // name back, and it must find what it had.
            self.store.journal().commit(&self.device).await?;
            if self.merge_lone(&lone).await? {
                break;
            }
        }
        Ok(depth)
    }

    /// `false`: somebody else changed them.
    async fn merge_lone(&self, lone: &Lone) -> Result<bool> {
        let (mut top, mut upper, mut name) = (lone.top, lone.top, None);
        for layer in &lone.below {
            if layer.name.is_some() {
                (upper, name) = (layer.id, layer.name.as_deref());
                continue;
            }
            let merge = Merge { lone, top, upper, lower: layer.id, name, down: 0, copied: None };
            let Some(one) = self.merge_two(merge).await? else { return Ok(false) };
            top = if upper == top { one } else { top };
            upper = one;
        }
        Ok(true)
    }

    /// Merges two layers into the one that is returned; `None`: somebody else changed something.
    async fn merge_two(&self, mut merge: Merge<'_>) -> Result<Option<FileId>> {
        let Merge { lone, top, upper, lower, .. } = merge;
        let Some(guards) = self.hold_layers(&[upper, lower]).await? else { return Ok(None) };
        let [above, below] = [upper, lower].map(|id| self.inodes.current(id).blocks);
        drop(guards);
        merge.down = self.entries_to_go_down(upper == top, above, below).await;
        loop {
            if self.lifecycle.is_closing() {
                return Err(Error::new(Kind::Stopped, "the volume is being unmounted"));
            }
            let began = self.device.now();
            match self.merge_some(&mut merge).await? {
                Step::More => self.rest(lone.disk, began).await,
                Step::Changed => return Ok(None),
                Step::Done(one) => {
                    self.device.count(|c| c.layers_merged += 1);
                    return Ok(Some(one));
                }
            }
        }
    }

    /// How many entries may go down from a layer with so many blocks to one with so many: the
    /// smaller map moves. Where nothing goes down, the lower layer goes up.
    async fn entries_to_go_down(&self, is_top: bool, above: u64, below: u64) -> u64 {
        if above >= below {
            return 0;
        }
        if !is_top {
            return u64::MAX;
        }
        // What has gone down is not the guest's own any more: until the merge ends, it takes new
        // places for what it writes there again. Without space for that its top stays as it is. Of
        // each group up to a run is left in pieces, and others take some of the rest meanwhile.
        let space = self.store.space().await.map_or(0, |space| space.available_to_root);
        let runs = space.saturating_sub(RUN * self.sb.group_count);
        // A guest may make entries of its top as fast as they go.
        if runs / 2 > above { 2 * (above / RUN + 1) } else { 0 }
    }

    /// The guards of some objects; `None`: one of them is gone.
    async fn hold_layers(&self, ids: &[FileId]) -> Result<Option<Vec<WriteGuard>>> {
        let lock_ids: Vec<_> = ids.iter().map(|id| (*id).into()).collect();
        match self.locks.acquire_all(&lock_ids).await {
            Err(e) if e.kind == Kind::Stale => Ok(None),
            held => held.map(Some),
        }
    }

    /// Merges changed these layers below a disk, whose guard the caller has. Who gets its lock
    /// reads them without theirs: before that they must be in place.
    fn note_merged(&self, disk: FileId, layers: impl IntoIterator<Item = FileId>) {
        let mut merged = self.merged.borrow_mut();
        merged.entry(disk.addr).or_default().extend(layers.into_iter().map(|id| id.addr));
    }

    /// A clone shows what merges changed below its source, too: before others get its lock, that
    /// must be in place, and the source may keep its own.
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

    /// Adds what merges changed below the disks among these.
    pub(crate) fn add_merged(&self, locks: &mut BTreeSet<BlockNo>) {
        let merged = self.merged.borrow();
        let below: Vec<_> = locks.iter().filter_map(|lock| merged.get(lock)).flatten().collect();
        locks.extend(below);
    }

    /// Leaves the disk to those who use it, for longer than it was taken from them.
    async fn rest(&self, disk: FileId, began: Instant) {
        let is_used = self.inodes.is_open(disk) || self.lifecycle.operations.get() > 0;
        if is_used {
            self.device.sleep_about((self.device.now().since(began) * REST).min(REST_MAX)).await;
        }
    }
}
