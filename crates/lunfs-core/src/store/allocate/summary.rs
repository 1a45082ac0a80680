//! Free block counts, per group and in total.
//!
//! Invariant: the count of a held group is exact. Any other count is a hint from the last read.

use lunfs_format::{Bitmap, Geometry};

use super::headroom::Headroom;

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
    /// Free blocks of an empty group.
    per_group: u32,
    for_root: Headroom,
    for_users: Headroom,
    totals: Totals,
    /// Groups that are empty or were never read.
    empty: u64,
}

impl Summary {
    /// Creates a summary in which no group has been read.
    pub fn new(geometry: &Geometry) -> Summary {
        Summary {
            known: Vec::new(),
            per_group: geometry.group_blocks - 2,
            for_root: Headroom::for_root(geometry),
            for_users: Headroom::for_users(geometry),
            totals: Totals::default(),
            empty: geometry.group_count,
        }
    }

    /// Adds groups that were never read. `geometry` has them.
    pub fn grow(&mut self, geometry: &Geometry, groups: u64) {
        self.empty += groups;
        (self.for_root, self.for_users) =
            (Headroom::for_root(geometry), Headroom::for_users(geometry));
    }

    /// Whether the request may use this group. The last empty groups are withheld for journals.
    pub fn allows(&self, avail: GroupSpace, request: RunRequest) -> bool {
        let is_withheld = avail.free == self.per_group && self.empty <= request.headroom.groups;
        avail.may_satisfy(request) && !is_withheld
    }

    /// Whether a group may be empty besides those for journals.
    pub fn has_spare_groups(&self) -> bool {
        self.empty > self.for_root.groups
    }

    /// The last known free space of a group.
    pub fn get(&self, index: u64) -> Option<GroupSpace> {
        self.known.get(usize::try_from(index).ok()?).copied().flatten()
    }

    /// One more than the highest group that is known.
    pub fn end(&self) -> u64 {
        self.known.len() as u64
    }

    /// Updates a group and the totals.
    pub fn set(&mut self, index: u64, avail: GroupSpace) {
        let index = usize::try_from(index).expect("a group index fits in usize");
        if index >= self.known.len() {
            self.known.resize(index + 1, None);
        }
        let old = self.known[index].replace(avail);
        self.empty -= u64::from(old.is_none_or(|old| old.free == self.per_group));
        self.empty += u64::from(avail.free == self.per_group);
        let (old, new) = (old.map_or(Totals::default(), |old| self.of(old)), self.of(avail));
        self.totals.free = self.totals.free - old.free + new.free;
        self.totals.for_root = self.totals.for_root - old.for_root + new.for_root;
        self.totals.for_users = self.totals.for_users - old.for_users + new.for_users;
    }

    fn of(&self, avail: GroupSpace) -> Totals {
        Totals {
            free: u64::from(avail.free),
            for_root: self.for_root.available_of(avail.free),
            for_users: self.for_users.available_of(avail.free),
        }
    }

    /// The totals of the groups read so far.
    pub fn seen(&self) -> Totals {
        self.totals
    }

    /// The totals including `untouched` uninitialised groups. Groups withheld for journals do not
    /// count as available.
    pub fn totals(&self, untouched: u64) -> Totals {
        let empty = self.of(GroupSpace::new(self.per_group));
        let headroom = self.empty.min(self.for_root.groups);
        let with = |seen: u64, each: u64, headroom: u64| {
            (seen + untouched * each).saturating_sub(headroom * each)
        };
        Totals {
            free: with(self.totals.free, empty.free, 0),
            for_root: with(self.totals.for_root, empty.for_root, headroom),
            for_users: with(self.totals.for_users, empty.for_users, headroom),
        }
    }
}
