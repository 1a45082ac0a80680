//! Frees the blocks of an unnamed fork that every branch above it hides.
//!
//! ```text
//!   disk  --> T  1 . 3 . --+
//!                          +--> F  x 2 3 x       the first and the last block of F are freed
//!   clone --> T  1 . . 4 --+                     once both have written or trimmed them
//! ```
//!
//! A scan without locks finds such extents, and each is decided again under the guards of all
//! readers.
//!
//! Invariant: what hides a block is logged before the block is freed, and stays: a trim of a top
//! zeroes whatever its chain shows at that time, and a rollback returns to a snapshot, which counts
//! as a branch.

use std::ops::Range;

use lunfs_format::{BLOCK, MapEntry};

use super::Work;
use super::step::Rewrite;
use crate::error::Result;
use crate::inode::map::lookup_entry;
use crate::inode::tree_of;
use crate::store::load::HeldTree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::family::maps::MapScan;
use crate::vdisk::family::needs::{Masks, Needs};
use crate::vdisk::family::{Family, Member};

/// Extents of all maps that one step reads, and the least and most that it decides.
const READ_MAX: u64 = 1 << 14;
const STEP: (u64, u64) = (64, 1024);
/// Unasked, guests on other hosts are stalled only for this many blocks for each reader: 1 MiB.
const WORTHWHILE: u64 = 256;

/// The result of a scan.
#[derive(Default)]
pub(super) struct Hidden {
    /// The extents of each step, with their hidden blocks.
    steps: Vec<(Range<u64>, u64)>,
    /// Nothing would be left of the fork.
    pub is_all: bool,
}

impl Hidden {
    fn blocks(&self) -> u64 {
        self.steps.iter().map(|(_, blocks)| blocks).sum()
    }

    pub fn bytes(&self) -> u64 {
        self.blocks().saturating_mul(BLOCK as u64)
    }

    pub fn is_worthwhile(&self, readers: usize, stalls_unasked: bool) -> bool {
        let is_enough = self.is_all || self.blocks() >= WORTHWHILE * readers as u64;
        !self.steps.is_empty() && (is_enough || !stalls_unasked)
    }
}

/// What is left of an entry of which only the blocks `needed` can be read.
fn reduced(masks: Masks, needed: u64) -> Masks {
    let hidden = masks.hidden(needed);
    let zeroes = masks.zeroes & needed & !masks.valid;
    assert_eq!(hidden & needed & masks.valid, 0, "a block that a branch reads is not freed");
    let allocated = masks.allocated & !hidden;
    let zeroes = if allocated == 0 && zeroes == 0 { 0 } else { masks.zeroes };
    Masks { allocated, valid: masks.valid & !hidden, zeroes }
}

impl Disks {
    pub(super) async fn find_hidden(&self, family: &Family, fork: FileId) -> Result<Hidden> {
        let layers = family.above(fork, Member::is_unnamed).len() as u64;
        let len = (READ_MAX / layers).clamp(STEP.0, STEP.1);
        let mut found = Hidden { steps: Vec::new(), is_all: true };
        self.each_entry(family, fork, 0..u64::MAX, false, |index, old, new| {
            found.is_all &= new == Masks::default();
            let blocks = u64::from((old.allocated & !new.allocated).count_ones());
            match found.steps.last_mut() {
                _ if new == old => {}
                Some((extents, sum)) if extents.contains(&index) => *sum += blocks,
                _ => found.steps.push((index..index + len, blocks)),
            }
        })
        .await?;
        Ok(found)
    }

    /// Calls `visit` with each extent of a fork, its entry, and what must stay of that.
    async fn each_entry(
        &self,
        family: &Family,
        fork: FileId,
        extents: Range<u64>,
        is_locked: bool,
        mut visit: impl FnMut(u64, Masks, Masks),
    ) -> Result<()> {
        let above = family.above(fork, Member::is_unnamed);
        let mut needs = Needs::new(family, |id| above.contains(id));
        let Some(own) = needs.layers.iter().position(|id| *id == fork) else { return Ok(()) };
        let mut maps = MapScan::new(self, family, &needs.layers, extents, is_locked);
        while let Some(extents) = Some(maps.next().await?).filter(|it| !it.is_empty()) {
            for (index, entries) in extents {
                if let Some((_, old)) = entries.iter().find(|(at, _)| *at == own) {
                    needs.load(index, &entries);
                    visit(index, *old, reduced(*old, needs.needed(own)));
                }
            }
        }
        Ok(())
    }

    /// Returns `false` after a concurrent change.
    pub(super) async fn free_hidden(
        &self,
        work: &mut Work<'_>,
        fork: FileId,
        hidden: &Hidden,
    ) -> Result<bool> {
        let mut done = 0;
        for (extents, blocks) in &hidden.steps {
            let began = self.begin_step(work).await?;
            // Snapshots may have come and gone under locks that this host has kept.
            work.readers.forget();
            let Some(exclusion) = self.exclude(work.readers, fork, &[]).await? else {
                return Ok(false);
            };
            let family = work.readers.family().expect("an exclusion has its proof");
            let rewrites = self.plan_reduction(family, fork, extents.clone()).await?;
            // The hiding entries and the removed names are in earlier records: a crash cannot keep
            // this change without them.
            self.rewrite(work.readers, &exclusion, [Some(fork), None], rewrites).await?;
            self.readmit_readers(work.readers, exclusion).await?;
            done += blocks;
            work.progress.reach(done.saturating_mul(BLOCK as u64));
            self.throttle(work, began).await;
        }
        Ok(true)
    }

    /// The caller has excluded the readers of the fork.
    async fn plan_reduction(
        &self,
        family: &Family,
        fork: FileId,
        extents: Range<u64>,
    ) -> Result<Vec<Rewrite>> {
        self.locks.assert_guarded(fork);
        let mut changed = Vec::new();
        let note = |index, old, new| changed.extend((new != old).then_some((index, new)));
        self.each_entry(family, fork, extents, true, note).await?;
        let (store, inode) =
            (HeldTree { store: &self.store, id: fork }, self.inodes.current_ref(fork));
        let mut rewrites = Vec::new();
        for (index, Masks { allocated, zeroes, .. }) in changed {
            let old = self
                .store
                .validate_entry(lookup_entry(&store, fork, tree_of(&inode), index).await?)?;
            let mut entry = MapEntry { zeroes, ..old.clone() };
            let freed = entry.deallocate(!allocated);
            rewrites.push(Rewrite { index, old_blocks: [old.blocks(), 0], entry, freed });
        }
        Ok(rewrites)
    }
}
