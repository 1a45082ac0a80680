//! What is known of the free space of each group, and the sums of it.
//!
//! Invariant: of a group that this host holds it is what is free now. Of any other one it is what
//! was free when somebody last looked: a hint.

use lunfs_format::{Bitmap, Geometry};

use super::shares::Kept;

/// A run of blocks that is looked for, and what is to stay free beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Blocks in a row.
    pub len: u32,
    /// What stays.
    pub kept: Kept,
}

/// Blocks of all groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sums {
    /// Those that are free.
    pub free: u64,
    /// Those that contents of root may take.
    pub for_root: u64,
    /// Those that contents of anybody may take.
    pub for_users: u64,
}

/// The free space of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Blocks that are free.
    pub free: u32,
    /// So many in a row were not found.
    missed: u32,
}

impl Room {
    /// So many blocks, and nobody knows how they lie.
    pub fn new(free: u32) -> Room {
        Room { free, missed: u32::MAX }
    }

    /// That of a group in which somebody looks for a run.
    pub fn of(bitmap: &Bitmap, len: u32) -> Room {
        let room = Room::new(bitmap.count_free());
        if bitmap.find_run(len, 0).is_some() { room } else { room.without(len) }
    }

    /// Of a search for a run that failed: none is looked for again that is as long.
    pub fn without(self, len: u32) -> Room {
        Room { missed: self.missed.min(len), ..self }
    }

    /// So many of its blocks are free no more.
    pub fn less(self, len: u32) -> Room {
        Room { free: self.free - len, ..self }
    }

    /// May there be a place for this?
    pub fn may_have(self, wanted: Wanted) -> bool {
        self.free >= wanted.len + wanted.kept.blocks && wanted.len < self.missed
    }
}

/// That of all groups.
pub struct Rooms {
    /// By the number of the group; `None`: it was never looked at.
    known: Vec<Option<Room>>,
    /// As many are free in a group that has nothing.
    per_group: u32,
    from_root: Kept,
    from_users: Kept,
    sums: Sums,
    /// Groups that have nothing, and those of which nobody knows that they have something.
    empty: u64,
}

impl Rooms {
    /// Of a volume that was never looked at.
    pub fn new(geometry: &Geometry) -> Rooms {
        Rooms {
            known: Vec::new(),
            per_group: geometry.group_blocks - 2,
            from_root: Kept::from_root(geometry),
            from_users: Kept::from_users(geometry),
            sums: Sums::default(),
            empty: geometry.group_count,
        }
    }

    /// Whether something may be looked for in a group with this room: not in one of the last that
    /// have nothing, if those are kept.
    pub fn allow(&self, room: Room, wanted: Wanted) -> bool {
        let is_kept = room.free == self.per_group && self.empty <= wanted.kept.groups;
        room.may_have(wanted) && !is_kept
    }

    /// What is known of a group.
    pub fn get(&self, index: u64) -> Option<Room> {
        self.known.get(usize::try_from(index).ok()?).copied().flatten()
    }

    /// Remembers it.
    pub fn set(&mut self, index: u64, room: Room) {
        let index = usize::try_from(index).expect("a volume has fewer clusters");
        if index >= self.known.len() {
            self.known.resize(index + 1, None);
        }
        let old = self.known[index].replace(room);
        self.empty -= u64::from(old.is_none_or(|old| old.free == self.per_group));
        self.empty += u64::from(room.free == self.per_group);
        let (old, new) = (old.map_or(Sums::default(), |old| self.of(old)), self.of(room));
        self.sums.free = self.sums.free - old.free + new.free;
        self.sums.for_root = self.sums.for_root - old.for_root + new.for_root;
        self.sums.for_users = self.sums.for_users - old.for_users + new.for_users;
    }

    fn of(&self, room: Room) -> Sums {
        Sums {
            free: u64::from(room.free),
            for_root: self.from_root.available_of(room.free),
            for_users: self.from_users.available_of(room.free),
        }
    }

    /// What is known to be free.
    pub fn seen(&self) -> Sums {
        self.sums
    }

    /// The same with `untouched` groups that were never initialised, and without those that are
    /// kept for journals.
    pub fn sums(&self, untouched: u64) -> Sums {
        let empty = self.of(Room::new(self.per_group));
        let kept = self.empty.min(self.from_root.groups);
        let with =
            |seen: u64, each: u64, kept: u64| (seen + untouched * each).saturating_sub(kept * each);
        Sums {
            free: with(self.sums.free, empty.free, 0),
            for_root: with(self.sums.for_root, empty.for_root, kept),
            for_users: with(self.sums.for_users, empty.for_users, kept),
        }
    }
}
