//! R12: every used block has exactly one reference, and the bitmaps agree.

use lunfs_format::{Bitmap, BlockNo, Geometry, Group};

use super::groups::{GroupUse, Groups, RESERVED_BLOCKS};
use super::media::Media;
use super::references::blocks;
use super::suspects::{Basis, Suspects};
use super::walk::Walk;

/// Leaked runs that a finding names.
const RUNS_NAMED: usize = 8;

/// Block counts of the initialised groups, according to their bitmaps.
#[derive(Default)]
pub(super) struct BlockCounts {
    pub used: u64,
    pub free: u64,
    /// Used blocks that need a reference: all except group locks, headers and journals.
    pub allocated: u64,
}

/// Counts the blocks of the initialised groups.
pub(super) fn count(media: &Media<'_>, groups: &Groups) -> BlockCounts {
    let per_group = u64::from(media.geometry.group_blocks);
    let mut counted = BlockCounts::default();
    for group in &groups.uses {
        match group {
            GroupUse::Files(Some(bitmap)) => {
                let free = u64::from(bitmap.unpack(media.geometry.group_blocks).count_free());
                counted.free += free;
                counted.used += per_group - free;
                counted.allocated += per_group - free - RESERVED_BLOCKS;
            }
            GroupUse::Journal => counted.used += per_group,
            GroupUse::Files(None) => {}
        }
    }
    counted
}

/// The stored bitmap of a group and the one computed from the references.
pub(super) struct GroupBitmaps {
    pub group: u64,
    /// `None`: the lock or header is damaged.
    pub stored: Option<Bitmap>,
    pub expected: Bitmap,
}

impl GroupBitmaps {
    /// Runs of blocks that are in use, or may be, and that nothing refers to.
    pub fn leaked(&self, geometry: &Geometry) -> Vec<(u64, u64)> {
        let first = geometry.group_start(self.group).0;
        let is_used = |i: &u32| self.stored.as_ref().is_none_or(|stored| stored.get(*i));
        let leaked = (0..geometry.group_blocks).filter(|i| is_used(i) && !self.expected.get(*i));
        merged(leaked.map(|i| first + u64::from(i)))
    }
}

/// The groups whose bitmap differs from the references. Requires an idle volume.
pub(super) fn mismatches<'w>(walk: &'w Walk<'_, '_>) -> impl Iterator<Item = GroupBitmaps> + 'w {
    counted(walk).filter(|found| found.stored.as_ref() != Some(&found.expected))
}

/// All groups of files.
fn counted<'w>(walk: &'w Walk<'_, '_>) -> impl Iterator<Item = GroupBitmaps> + 'w {
    let geometry = walk.media.geometry;
    (0u64..).zip(&walk.groups.uses).filter_map(move |(group, group_use)| {
        let GroupUse::Files(stored) = group_use else { return None };
        let (first, end) = (geometry.group_start(group), geometry.group_start(group + 1));
        let mut expected = Group::new(group, geometry.group_blocks).bitmap;
        for run in walk.references.within(first, end) {
            expected.set_run(offset_in(first, run.start.0), offset_in(run.start, run.end()), true);
        }
        let stored = stored.as_ref().map(|packed| packed.unpack(geometry.group_blocks));
        Some(GroupBitmaps { group, stored, expected })
    })
}

/// Compares the references with the bitmaps. Requires an idle volume.
pub(super) fn compare(walk: &Walk<'_, '_>, suspects: &mut Suspects) {
    let geometry = &walk.media.geometry;
    let mut leaked = Leaked::default();
    for found in mismatches(walk) {
        let GroupBitmaps { group, stored: Some(stored), .. } = &found else { continue };
        let (first, end) = (geometry.group_start(*group), geometry.group_start(group + 1));
        for run in walk.references.within(first, end) {
            let missing = (run.start.0..run.end()).filter(|at| !stored.get(offset_in(first, *at)));
            for (start, len) in merged(missing) {
                let (blocks, purpose) = (blocks(start, len), run.purpose.name());
                let what = format!(
                    "{blocks}, {purpose} of {}, is free in the bitmap of group {group}: it will be \
                     handed out again and overwritten; do not mount the volume before `lunfs check \
                     --repair`",
                    walk.path(run.owner),
                );
                suspects.error(BlockNo(start), Basis::Volume, what);
            }
        }
        leaked.add(found.leaked(geometry));
    }
    leaked.report(walk.is_intact(), suspects);
}

/// Blocks in use that nothing refers to.
#[derive(Default)]
struct Leaked {
    blocks: u64,
    runs: u64,
    first: Vec<(u64, u64)>,
}

impl Leaked {
    fn add(&mut self, runs: Vec<(u64, u64)>) {
        for (start, len) in runs {
            self.blocks += len;
            self.runs += 1;
            if self.first.len() < RUNS_NAMED {
                self.first.push((start, len));
            }
        }
    }

    fn report(&self, is_intact: bool, suspects: &mut Suspects) {
        let Some((start, _)) = self.first.first() else { return };
        let named: Vec<String> =
            self.first.iter().map(|(start, len)| blocks(*start, *len)).collect();
        let more = match self.runs - self.first.len() as u64 {
            0 => String::new(),
            more => format!(" and {more} more runs"),
        };
        let why = if is_intact {
            "no data is in danger, the space is lost"
        } else {
            "the damaged objects above may refer to them"
        };
        suspects.error(
            BlockNo(*start),
            Basis::Volume,
            format!(
                "leaked: {} blocks are in use but nothing refers to them: {}{more}; {why}",
                self.blocks,
                named.join(", "),
            ),
        );
    }
}

/// Runs of consecutive numbers: first and count.
fn merged(numbers: impl Iterator<Item = u64>) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for number in numbers {
        match runs.last_mut() {
            Some((start, len)) if *start + *len == number => *len += 1,
            _ => runs.push((number, 1)),
        }
    }
    runs
}

fn offset_in(first: BlockNo, at: u64) -> u32 {
    u32::try_from(at - first.0).expect("a run ends within its group")
}
