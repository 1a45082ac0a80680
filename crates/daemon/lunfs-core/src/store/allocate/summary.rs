//! Free block counts, per group and in total.
//!
//! Invariants:
//! - The count of a held group is exact. Any other count is a hint from the last read.
//! - A region of the saved summary counts with its sums until all of its groups have been read.
//!   Any other group that was never read counts as empty.

use std::collections::BTreeMap;
use std::ops::Range;

use lunfs_format::{Bitmap, BoardCursor, Geometry, RegionSpace, SUMMARY_REGIONS, SpaceSummary};

use super::headroom::Headroom;

/// The least groups of a region.
const REGION_MIN: u64 = 16;

/// A request for a run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunRequest {
    /// Contiguous blocks.
    pub len: u32,
    /// The space that must remain free.
    pub headroom: Headroom,
}

/// Block counts over all groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Totals {
    /// Free blocks.
    pub free: u64,
    /// Blocks available to root.
    pub for_root: u64,
    /// Blocks available to any user.
    pub for_users: u64,
}

/// The sums over some groups.
#[derive(Clone, Copy, Default)]
struct Sums {
    totals: Totals,
    empty: u64,
    groups: u64,
}

impl Sums {
    fn combine(self, other: Sums, op: fn(u64, u64) -> u64) -> Sums {
        let (a, b) = (self.totals, other.totals);
        let totals = Totals {
            free: op(a.free, b.free),
            for_root: op(a.for_root, b.for_root),
            for_users: op(a.for_users, b.for_users),
        };
        Sums { totals, empty: op(self.empty, other.empty), groups: op(self.groups, other.groups) }
    }

    fn plus(self, other: Sums) -> Sums {
        self.combine(other, |a, b| a + b)
    }

    fn minus(self, other: Sums) -> Sums {
        self.combine(other, |a, b| a - b)
    }
}

/// A region of the saved summary.
#[derive(Clone, Copy)]
struct Region {
    sums: Sums,
    /// Its groups that were never read.
    unread: u64,
}

/// The free space of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupSpace {
    /// Blocks that are free.
    pub free: u32,
    /// The shortest run length for which a search failed.
    missed: u32,
}

impl GroupSpace {
    /// A group with `free` blocks and unknown fragmentation.
    pub fn new(free: u32) -> GroupSpace {
        GroupSpace { free, missed: u32::MAX }
    }

    /// Summarises a bitmap, noting whether it has a run of `len` blocks.
    pub fn of(bitmap: &Bitmap, len: u32) -> GroupSpace {
        let avail = GroupSpace::new(bitmap.count_free());
        if bitmap.find_run(len, 0).is_some() { avail } else { avail.without_run(len) }
    }

    /// Notes that the group has no run of `len` or more blocks.
    pub fn without_run(self, len: u32) -> GroupSpace {
        GroupSpace { missed: self.missed.min(len), ..self }
    }

    /// Subtracts `len` allocated blocks.
    pub fn less(self, len: u32) -> GroupSpace {
        GroupSpace { free: self.free - len, ..self }
    }

    /// Whether the group may satisfy the request.
    pub fn may_satisfy(self, request: RunRequest) -> bool {
        self.free >= request.len + request.headroom.blocks && request.len < self.missed
    }
}

/// The free space of all groups.
pub struct Summary {
    /// Indexed by group; `None` if never read.
    known: Vec<Option<GroupSpace>>,
    /// By their numbers.
    inherited: Vec<Option<Region>>,
    region_groups: u64,
    /// Free blocks of an empty group.
    per_group: u32,
    for_root: Headroom,
    for_users: Headroom,
    /// Over the inherited regions, and the groups outside them that were read.
    counted: Sums,
    groups: u64,
}

impl Summary {
    /// Creates a summary in which no group has been read.
    pub fn new(geometry: &Geometry) -> Summary {
        Summary {
            known: Vec::new(),
            inherited: Vec::new(),
            region_groups: REGION_MIN,
            per_group: geometry.group_blocks - 2,
            for_root: Headroom::for_root(geometry),
            for_users: Headroom::for_users(geometry),
            counted: Sums::default(),
            groups: geometry.group_count,
        }
    }

    /// Adds the groups of a growth, which were never read.
    pub fn grow(&mut self, geometry: &Geometry) {
        self.groups = geometry.group_count;
        (self.for_root, self.for_users) =
            (Headroom::for_root(geometry), Headroom::for_users(geometry));
    }

    /// Groups that are empty or were never read.
    fn empty(&self) -> u64 {
        self.counted.empty + self.groups.saturating_sub(self.counted.groups)
    }

    /// Whether the request may use this group. The last empty groups are withheld for journals.
    pub fn allows(&self, avail: GroupSpace, request: RunRequest) -> bool {
        let is_withheld = avail.free == self.per_group && self.empty() <= request.headroom.groups;
        avail.may_satisfy(request) && !is_withheld
    }

    /// Whether a group may be empty besides those for journals.
    pub fn has_spare_groups(&self) -> bool {
        self.empty() > self.for_root.groups
    }

    /// The last known free space of a group.
    pub fn get(&self, index: u64) -> Option<GroupSpace> {
        self.known.get(usize::try_from(index).ok()?).copied().flatten()
    }

    /// Updates a group and the totals.
    pub fn set(&mut self, index: u64, avail: GroupSpace) {
        let at = usize::try_from(index).expect("a group index fits in usize");
        if at >= self.known.len() {
            self.known.resize(at + 1, None);
        }
        let (old, number) = (self.known[at].replace(avail), index / self.region_groups);
        match self.inherited.get_mut(number as usize) {
            Some(Some(region)) => {
                region.unread -= u64::from(old.is_none());
                let Region { sums, unread: 0 } = *region else { return };
                self.inherited[number as usize] = None;
                self.counted = self.counted.minus(sums).plus(self.read_in(number));
            }
            _ => {
                let old = old.map_or(Sums::default(), |old| self.of(old.free));
                self.counted = self.counted.minus(old).plus(self.of(avail.free));
            }
        }
    }

    fn of(&self, free: u32) -> Sums {
        let totals = Totals {
            free: u64::from(free),
            for_root: self.for_root.available_of(free),
            for_users: self.for_users.available_of(free),
        };
        Sums { totals, empty: u64::from(free == self.per_group), groups: 1 }
    }

    /// The totals of the groups that were read or inherited.
    pub fn seen(&self) -> Totals {
        self.counted.totals
    }

    /// The totals of all groups. Those withheld for journals do not count as available.
    pub fn totals(&self) -> Totals {
        let (seen, empty) = (self.seen(), self.of(self.per_group).totals);
        let untouched = self.groups.saturating_sub(self.counted.groups);
        let headroom = self.empty().min(self.for_root.groups);
        let with = |seen: u64, each: u64, headroom: u64| {
            (seen + untouched * each).saturating_sub(headroom * each)
        };
        Totals {
            free: with(seen.free, empty.free, 0),
            for_root: with(seen.for_root, empty.for_root, headroom),
            for_users: with(seen.for_users, empty.for_users, headroom),
        }
    }

    fn groups_of(&self, region: u64) -> Range<u64> {
        region * self.region_groups..(region + 1) * self.region_groups
    }

    /// The sums over the groups of a region that were read.
    fn read_in(&self, region: u64) -> Sums {
        let read = self.groups_of(region).filter_map(|index| self.get(index));
        read.fold(Sums::default(), |sums, avail| sums.plus(self.of(avail.free)))
    }

    fn region(&self, number: u64) -> Option<Region> {
        self.inherited.get(number as usize).copied().flatten()
    }

    /// Adopts a saved summary, once. Returns the groups that it covers: none if it does not fit a
    /// volume with this initialised limit.
    pub fn inherit(&mut self, saved: &SpaceSummary, limit: u64) -> u64 {
        assert!(self.inherited.is_empty(), "only the first query reads the summary");
        let groups = saved.region_groups;
        let covered = groups.saturating_mul(saved.regions.len() as u64);
        let is_possible = |it: &RegionSpace| {
            [it.for_users, it.for_root, it.free].is_sorted()
                && u64::from(it.free) <= groups * u64::from(self.per_group)
                && u64::from(it.empty) <= groups
        };
        if covered > limit || !saved.regions.iter().all(is_possible) {
            return 0;
        }
        self.region_groups = groups;
        for (number, space) in (0..).zip(&saved.regions) {
            let [free, for_root, for_users, empty] =
                [space.free, space.for_root, space.for_users, space.empty].map(u64::from);
            let sums = Sums { totals: Totals { free, for_root, for_users }, empty, groups };
            let read = self.read_in(number);
            let region =
                (read.groups < groups).then_some(Region { sums, unread: groups - read.groups });
            self.counted = region.map_or(self.counted, |_| self.counted.minus(read).plus(sums));
            self.inherited.push(region);
        }
        covered
    }

    /// Whether a group that was never read may have room. An inherited region without room for
    /// root's data still has the reserves.
    pub fn may_allow_unread(&self, index: u64, headroom: Headroom) -> bool {
        let region = self.region(index / self.region_groups);
        headroom == Headroom::NONE
            || headroom.groups < self.for_root.groups
            || region.is_none_or(|region| region.sums.totals.for_root > 0)
    }

    /// The groups of the inherited regions that were read in part, or overlap `stale`.
    pub fn outdated_regions(&self, stale: &[Range<u64>]) -> Vec<Range<u64>> {
        let (size, count) = (self.region_groups, self.inherited.len() as u64);
        let overlapping =
            stale.iter().flat_map(|it| it.start / size..it.end.div_ceil(size).min(count));
        let begun = (0..count).filter(|it| self.region(*it).is_some_and(|it| it.unread < size));
        let inherited = overlapping.chain(begun).filter(|it| self.region(*it).is_some());
        inherited.map(|number| self.groups_of(number)).collect()
    }

    /// The summary of the whole regions below `limit`, given the free blocks in the headers of the
    /// held groups. `None` if it would have none, or lack a change.
    pub fn to_save(
        &self,
        limit: u64,
        held: &BTreeMap<u64, u32>,
        cursors: Vec<BoardCursor>,
    ) -> Option<SpaceSummary> {
        let size = self.region_groups;
        let region_groups = limit.div_ceil(SUMMARY_REGIONS as u64).next_power_of_two().max(size);
        let group = |index: u64| {
            let free = held.get(&index).copied().or(self.get(index).map(|avail| avail.free));
            self.of(free.unwrap_or(self.per_group))
        };
        let part = |number: u64| match self.region(number) {
            Some(region) => region.sums,
            None => self.groups_of(number).map(group).fold(Sums::default(), Sums::plus),
        };
        let region = |number: u64| {
            let parts = (0..region_groups / size).map(|n| part(number * region_groups / size + n));
            let Sums { totals, empty, .. } = parts.fold(Sums::default(), Sums::plus);
            let [free, for_root, for_users, empty] =
                [totals.free, totals.for_root, totals.for_users, empty].map(u32::try_from);
            let (for_root, for_users) = (for_root.ok()?, for_users.ok()?);
            Some(RegionSpace { free: free.ok()?, for_root, for_users, empty: empty.ok()? })
        };
        let regions = (0..limit / region_groups).map(region).collect::<Option<Vec<_>>>()?;
        let is_whole = !regions.is_empty() && self.outdated_regions(&[]).is_empty();
        is_whole.then_some(SpaceSummary { region_groups, cursors, regions })
    }
}
