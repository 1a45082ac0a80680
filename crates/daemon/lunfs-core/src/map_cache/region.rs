//! The cached map of `REGION` extents, in 16 bytes for each run.

use std::ops::Range;

use lunfs_format::{BlockNo, MapEntry, MapRun};

use super::{Segment, add_segment};
use crate::units::{BLOCK_SIZE, ExtentRange, REGION};

/// The map of an extent, as the core has found it.
pub(crate) struct KnownExtent {
    pub index: u64,
    /// Its entry in the file or top layer.
    pub top: MapEntry,
    /// The visible blocks of the backing chain.
    pub backing: Vec<MapRun>,
    /// The entry is durable.
    pub is_committed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// Visible blocks of the backing chain.
    Backing,
    /// Blocks of the top that have data.
    Valid,
    /// Blocks of the top that have none yet. Backing blocks may have the same place in the extent.
    Spare,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    /// The number of the extent in its region.
    extent: u8,
    first: u8,
    len: u8,
    role: Role,
    start: BlockNo,
}

impl Run {
    fn of(index: u64, role: Role, MapRun { first, len, start }: MapRun) -> Run {
        Run { extent: number(index), first: first as u8, len: len as u8, role, start }
    }

    fn unpacked(&self) -> MapRun {
        MapRun { first: self.first.into(), len: self.len.into(), start: self.start }
    }
}

fn number(index: u64) -> u8 {
    (index % REGION) as u8
}

fn bit(index: u64) -> u64 {
    1 << number(index)
}

/// The blocks of the top in an extent.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnBlocks {
    pub valid: u64,
    pub allocated: u64,
    /// All of them that the redo log does not name are durably in the map.
    pub is_committed: bool,
}

/// Extents are given by their number in the file.
#[derive(Debug, Default)]
pub(super) struct Region {
    /// A bit for each extent that is cached. Its blocks without a run are holes.
    known: u64,
    committed: u64,
    /// In the order of their extents and first blocks.
    runs: Vec<Run>,
}

impl Region {
    pub fn bytes(&self) -> usize {
        self.runs.capacity() * size_of::<Run>()
    }

    pub fn knows(&self, index: u64) -> bool {
        self.known & bit(index) != 0
    }

    /// The positions of an extent's runs.
    fn positions(&self, index: u64) -> Range<usize> {
        let from = self.runs.partition_point(|run| run.extent < number(index));
        from..from + self.runs[from..].iter().take_while(|run| run.extent == number(index)).count()
    }

    fn runs_of(&self, index: u64) -> &[Run] {
        &self.runs[self.positions(index)]
    }

    fn replace(&mut self, index: u64, mut runs: Vec<Run>) {
        runs.sort_unstable_by_key(|run| (run.role, run.first));
        runs.dedup_by(|next, last| {
            let end = (last.role, last.first + last.len, last.start.plus(last.len.into()));
            let follows = (next.role, next.first, next.start) == end;
            last.len += if follows { next.len } else { 0 };
            follows
        });
        runs.sort_unstable_by_key(|run| run.first);
        self.runs.splice(self.positions(index), runs);
    }

    pub fn insert(&mut self, KnownExtent { index, top, backing, is_committed }: KnownExtent) {
        assert!(backing.iter().all(|run| run.mask() & top.mask == 0), "the top hides these blocks");
        let mut runs =
            Vec::from_iter(backing.into_iter().map(|run| Run::of(index, Role::Backing, run)));
        runs.extend(top.parts(top.mask).map(|run| Run::of(index, Role::Valid, run)));
        runs.extend(top.parts(!top.mask).map(|run| Run::of(index, Role::Spare, run)));
        self.replace(index, runs);
        self.known |= bit(index);
        self.committed = self.committed & !bit(index) | if is_committed { bit(index) } else { 0 };
    }

    pub fn forget(&mut self, index: u64) {
        self.known &= !bit(index);
        self.runs.drain(self.positions(index));
    }

    /// Appends the blocks that a read gets, or with `is_write` those that the top has allocated.
    /// Returns whether the extent is known.
    pub fn locate(&self, part: &ExtentRange, is_write: bool, segments: &mut Vec<Segment>) -> bool {
        let (hidden, mut next) = (if is_write { Role::Backing } else { Role::Spare }, part.from);
        for run in self.runs_of(part.index).iter().filter(|run| run.role != hidden) {
            let start = u64::from(run.first) * BLOCK_SIZE;
            let (from, to) =
                (start.max(part.from), part.to.min(start + u64::from(run.len) * BLOCK_SIZE));
            // Equivalent mutation (< with <=): a run that only touches the part adds no byte.
            if from < to {
                add_segment(segments, None, from - next);
                add_segment(segments, Some(run.start.offset() + from - start), to - from);
                next = to;
            }
        }
        add_segment(segments, None, part.to - next);
        self.knows(part.index)
    }

    pub fn own_blocks(&self, index: u64) -> Option<OwnBlocks> {
        let runs = self.runs_of(index);
        let mask = |role| {
            let of_role = runs.iter().filter(|run| run.role == role);
            of_role.fold(0, |mask, run| mask | run.unpacked().mask())
        };
        let (valid, is_committed) = (mask(Role::Valid), self.committed & bit(index) != 0);
        let allocated = valid | mask(Role::Spare);
        self.knows(index).then_some(OwnBlocks { valid, allocated, is_committed })
    }

    fn allocated(&self, index: u64) -> u64 {
        self.own_blocks(index).expect("only a cached extent changes").allocated
    }

    /// The entry of the top, without the blocks that only hide the backing chain.
    pub fn top(&self, index: u64) -> MapEntry {
        let mut entry = MapEntry::default();
        for run in self.runs_of(index).iter().filter(|run| run.role != Role::Backing) {
            entry.add_run(run.unpacked());
            entry.mask |= if run.role == Role::Valid { run.unpacked().mask() } else { 0 };
        }
        entry
    }

    /// Adds blocks that have no data yet.
    pub fn add_space(&mut self, index: u64, run: MapRun) {
        assert_eq!(self.allocated(index) & run.mask(), 0, "R12: no block gets space twice");
        let positions = self.positions(index);
        let before = self.runs[positions.clone()]
            // Equivalent mutation (< with <=): no request sees both a backing and a spare run.
            .partition_point(|known| u64::from(known.first) < run.first);
        self.runs.insert(positions.start + before, Run::of(index, Role::Spare, run));
    }

    /// Makes allocated blocks visible.
    pub fn set_valid(&mut self, index: u64, mask: u64) {
        assert_eq!(mask & !self.allocated(index), 0, "R10: a written block has space");
        let old = self.runs_of(index);
        let mut runs = Vec::with_capacity(old.len() + 2);
        for run in old {
            let mut add = |role, mask| {
                runs.extend(run.unpacked().parts(mask).map(|part| Run::of(index, role, part)));
            };
            add(run.role, !mask);
            if run.role != Role::Backing {
                add(Role::Valid, mask);
            }
        }
        self.replace(index, runs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u64, len: u64, start: u64) -> MapRun {
        MapRun { first, len, start: BlockNo(start) }
    }

    /// The address and length of each segment of the first eight blocks of extent 70, in blocks.
    fn located(region: &Region, is_write: bool) -> Vec<(Option<u64>, u64)> {
        let (part, mut segments) = (ExtentRange { index: 70, from: 0, to: 8 * BLOCK_SIZE }, vec![]);
        assert!(region.locate(&part, is_write, &mut segments));
        let in_blocks = |Segment { at, len }| (at.map(|at| at / BLOCK_SIZE), len / BLOCK_SIZE);
        segments.into_iter().map(in_blocks).collect()
    }

    #[test]
    fn new_blocks_hide_the_backing_ones_only_once_they_are_valid() {
        let mut region = Region::default();
        for index in [71, 70, 69] {
            let (top, backing) = (MapEntry::default(), vec![run(1, 6, 100)]);
            region.insert(KnownExtent { index, top, backing, is_committed: true });
        }
        region.add_space(70, run(2, 3, 500));
        assert_eq!(located(&region, false), [(None, 1), (Some(100), 6), (None, 1)]);
        assert_eq!(located(&region, true), [(None, 2), (Some(500), 3), (None, 3)]);
        assert_eq!(region.top(70).mask, 0);
        region.set_valid(70, 0b1000);
        let read = [(None, 1), (Some(100), 2), (Some(501), 1), (Some(103), 3), (None, 1)];
        assert_eq!(located(&region, false), read);
        region.set_valid(70, 0b1_0100);
        assert_eq!(region.runs_of(70).len(), 3, "adjacent valid blocks are one run");
        assert_eq!(
            region.top(70),
            MapEntry { runs: vec![run(2, 3, 500)], mask: 0b1_1100, zeroes: 0 }
        );
        assert_eq!(region.bytes(), 16 * region.runs.capacity());
        region.forget(70);
        assert!(region.own_blocks(70).is_none() && region.runs.len() == 2);
    }
}
