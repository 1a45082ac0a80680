//! Space: which blocks of the groups this host holds are free, reserved or in use. `seek` looks
//! for more where there is none left.
//!
//! Invariants:
//! - A block is reserved only in a group whose lock this host holds, under a read guard that
//!   lasts until the reservation is committed or dropped: the lock cannot leave meanwhile.
//! - A block is in use or reserved or quarantined, or free; a freed block leaves quarantine only
//!   when the record that frees it is durable and no in-place write is under way.

pub(crate) mod reclaim;
pub(crate) mod rooms;
pub(crate) mod shares;

use std::collections::BTreeMap;
use std::rc::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{Bitmap, BlockNo, Geometry, Group, Lock, LockObject, RECORD};

use self::rooms::{Room, Rooms, Sums, Wanted};
use self::shares::Kept;
use super::Store;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::table::{LockId, LockKind, ReadGuard};

/// Groups read in one search for a free one, and at once.
const SEARCH_MAX: usize = 4096;
pub(crate) const PEEK_BATCH: usize = 32;
/// How long a search in vain is not repeated, unless there are more groups. Who needs space asks
/// the hosts that have it meanwhile.
const VAIN: Duration = Duration::from_secs(1);
/// Groups of other hosts whose free space is read again each time it is asked for.
const RENEWED: u64 = 64;
/// Groups that one extension of the initialised limit initialises.
const INIT_LIMIT_STEP: u64 = 64;

struct Space {
    /// Which time of holding this group it is; frees of an earlier time are in its header
    /// already.
    epoch: u64,
    /// In use, reserved or quarantined.
    busy: Bitmap,
    /// Where the next search for a whole group begins.
    next: u32,
}

/// Blocks of a group, which is what an extent takes.
const GROUP: u32 = 64;

impl Space {
    /// Where `len` blocks go. What is small goes beside what is small, so that groups of 64 stay
    /// whole for extents while many small things come and go.
    fn place(&mut self, len: u32) -> Option<u32> {
        let group = |from| self.busy.find_group(from);
        let whole = || group(self.next).or_else(|| group(0));
        let start = if len < GROUP { self.busy.find_beside(len).or_else(whole) } else { whole() };
        if len >= GROUP {
            self.next = start.map_or(0, |start| start + len);
        }
        start.or_else(|| self.busy.find_run(len, 0))
    }
}

/// What this host knows about free space.
pub struct Allocator {
    geometry: Geometry,
    held: BTreeMap<u64, Space>,
    rooms: Rooms,
    current: Option<u64>,
    epochs: u64,
    /// Where the next renewal of what was seen begins.
    renewed: u64,
    /// Where this host begins to look for groups.
    home: u64,
    /// What there was no space for when last somebody looked.
    missed: Wanted,
    /// The last search for a free group in vain: for what, among how many, and when.
    vain: Option<(Wanted, u64, Instant)>,
}

impl Allocator {
    /// Knows nothing yet; hosts of different slots begin at different places.
    pub fn new(geometry: Geometry, slot: u32) -> Allocator {
        let spread = u64::from(slot).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        Allocator {
            held: BTreeMap::new(),
            rooms: Rooms::new(&geometry),
            geometry,
            current: None,
            epochs: 0,
            renewed: 0,
            home: spread,
            missed: Wanted { len: 1, kept: Kept::NOTHING },
            vain: None,
        }
    }

    /// A group's lock was taken.
    pub fn held(&mut self, group: &Group) {
        self.rooms.set(group.index, Room::new(group.bitmap.count_free()));
        self.epochs += 1;
        let space = Space { epoch: self.epochs, busy: group.bitmap.clone(), next: 0 };
        self.held.insert(group.index, space);
    }

    /// A group's lock was given up.
    pub fn gave(&mut self, lock: BlockNo) {
        if let Some(index) = self.geometry.group_of(lock) {
            self.held.remove(&index);
            if self.current == Some(index) {
                self.current = None;
            }
        }
    }

    /// Blocks free as last seen.
    pub fn free_seen(&self) -> Sums {
        self.rooms.seen()
    }

    /// What is free and available on a volume of which so many groups are initialised.
    pub fn space(&self, initialised: u64) -> Sums {
        self.rooms.sums(self.geometry.group_count.saturating_sub(initialised))
    }

    /// Remembers what a group had free when it was read.
    pub fn saw(&mut self, index: u64, room: Room) {
        // Its lock may have been taken since.
        if !self.held.contains_key(&index) {
            self.rooms.set(index, room);
        }
    }

    /// Remembers that a group could not be read, which counts as full; `true`: that is new.
    pub fn could_not_see(&mut self, index: u64) -> bool {
        let is_new = self.rooms.get(index).is_none_or(|room| room.free > 0);
        self.saw(index, Room::new(0));
        is_new
    }

    /// Groups never read so far, and the next few whose reading is to be renewed.
    pub fn unread(&mut self, initialised: u64) -> Vec<u64> {
        let (from, to) = (self.renewed, self.renewed + RENEWED.min(initialised));
        self.renewed = if initialised == 0 { 0 } else { to % initialised };
        let due = |i: &u64| (from..to).contains(i) || (from..to).contains(&(i + initialised));
        (0..initialised)
            .filter(|i| self.rooms.get(*i).is_none() || due(i))
            .filter(|i| !self.held.contains_key(i))
            .collect()
    }

    fn take(&mut self, index: u64, wanted: Wanted) -> Option<u32> {
        let room = self.rooms.get(index).filter(|room| self.rooms.allow(*room, wanted))?;
        let space = self.held.get_mut(&index)?;
        let start = space.place(wanted.len);
        let room = match start {
            Some(start) => {
                space.busy.set_run(start, wanted.len, true);
                room.less(wanted.len)
            }
            None => room.without(wanted.len),
        };
        self.rooms.set(index, room);
        start
    }

    /// The time of holding the group of this block.
    pub fn epoch_of(&self, start: BlockNo) -> u64 {
        let index = self.geometry.group_of(start);
        index.and_then(|i| self.held.get(&i)).map_or(0, |space| space.epoch)
    }

    /// A freed run whose record is durable may be handed out again. If the group was given away
    /// meanwhile and came back, its header had the run free already, and it may be in use again.
    pub fn give_back_freed(&mut self, run: Freed) {
        if self.epoch_of(run.start) == run.epoch {
            self.give_back(run.start, run.len);
        }
    }

    /// Blocks that nobody refers to may be handed out again.
    pub fn give_back(&mut self, start: BlockNo, len: u64) {
        let Some(index) = self.geometry.group_of(start) else { return };
        let first = start.0 - self.geometry.group_start(index).0;
        if let Some(space) = self.held.get_mut(&index) {
            let (first, len) = (first as u32, len as u32);
            space.busy.set_run(first, len, false);
            space.next = space.next.min(first);
            let free = self.rooms.get(index).map_or(0, |room| room.free);
            self.rooms.set(index, Room::new(free + len));
        }
    }

    fn may_have(&self, index: u64, wanted: Wanted) -> bool {
        self.rooms.get(index).is_none_or(|room| self.rooms.allow(room, wanted))
    }

    /// The groups here that may have a place for this.
    fn here(&self, wanted: Wanted) -> Vec<u64> {
        self.held.keys().copied().filter(|index| self.may_have(*index, wanted)).collect()
    }

    /// The same of those that are not here, from where the last one was found.
    fn elsewhere(&self, wanted: Wanted, initialised: u64) -> Vec<u64> {
        self.all_from_home(initialised)
            .filter(|index| self.may_have(*index, wanted) && !self.held.contains_key(index))
            .take(SEARCH_MAX)
            .collect()
    }

    fn all_from_home(&self, initialised: u64) -> impl Iterator<Item = u64> + use<> {
        let home = self.home;
        (0..initialised).map(move |step| (home + step) % initialised)
    }

    /// Was the same, or less, just looked for in vain?
    fn is_vain(&self, wanted: Wanted, initialised: u64, now: Instant) -> bool {
        self.vain.is_some_and(|(missed, among, at)| {
            let (kept, more) = (missed.kept, wanted.kept);
            let is_less = missed.len <= wanted.len
                && kept.blocks <= more.blocks
                && kept.groups <= more.groups;
            is_less && among == initialised && now.since(at) < VAIN
        })
    }
}

/// A run that a transaction freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Freed {
    /// First block.
    pub start: BlockNo,
    /// Blocks.
    pub len: u64,
    /// Time of holding its group when it was freed.
    pub epoch: u64,
}

/// Blocks set aside for one use. Dropped without being committed, they are free again.
pub struct Reservation {
    /// First block.
    pub start: BlockNo,
    /// Blocks.
    pub len: u64,
    /// Version that what is stored there starts above.
    pub birth: u64,
    /// Keeps the group's lock here.
    pub guard: ReadGuard,
    store: Weak<Store>,
    committed: bool,
}

impl Reservation {
    /// The blocks are in use by a finished transaction.
    pub fn commit(mut self) {
        self.committed = true;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.committed
            && let Some(store) = self.store.upgrade()
        {
            store.alloc.borrow_mut().give_back(self.start, self.len);
        }
    }
}

/// What the space is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// What somebody asks for and may be refused: contents, files, names, attributes. Leaves a
    /// reserve.
    New,
    /// Metadata that something accepted needs, or something given up: may use the reserve.
    Metadata,
}

impl Store {
    /// Sets a run of blocks aside, without waiting for another host.
    pub(crate) async fn reserve(&self, len: u32, purpose: Purpose) -> Result<Reservation> {
        let wanted = Wanted { len, kept: self.kept_from(purpose) };
        loop {
            if let Some(reservation) = self.reserve_held(wanted) {
                return self.refuse_known(reservation);
            }
            if !self.take_group(wanted).await? {
                self.alloc.borrow_mut().missed = wanted;
                return Err(Error::new(Kind::NoSpace, "no run of free blocks is left"));
            }
        }
    }

    /// Refuses space that only a damaged bitmap can call free: this host knows an object there. It
    /// stays set aside as long as the group is here, so that the next try goes elsewhere.
    fn refuse_known(&self, reserved: Reservation) -> Result<Reservation> {
        let run = reserved.start..reserved.start.plus(reserved.len);
        let known = self.cache.borrow().first_in(run.clone());
        let Some(known) = known.or_else(|| self.locks.table.first_held_in(run)) else {
            return Ok(reserved);
        };
        let header = reserved.guard.entry.addr.plus(1);
        reserved.commit();
        let why = format!("block {known} is in use, and the bitmap says that it is free");
        Err(Error::damaged(header, why))
    }

    fn reserve_held(&self, wanted: Wanted) -> Option<Reservation> {
        let current = self.alloc.borrow().current;
        if let Some(reserved) = current.and_then(|index| self.reserve_in(index, wanted)) {
            return Some(reserved);
        }
        let here = self.alloc.borrow().here(wanted);
        here.into_iter().find_map(|index| self.reserve_in(index, wanted))
    }

    fn reserve_in(&self, index: u64, wanted: Wanted) -> Option<Reservation> {
        let lock = self.members.geometry().group_start(index);
        let guard = self.locks.table.get(lock)?.try_read()?;
        let offset = self.alloc.borrow_mut().take(index, wanted)?;
        self.alloc.borrow_mut().current = Some(index);
        let birth = {
            let cache = self.cache.borrow();
            let header = cache.get(lock.plus(1)).expect("the header of a held cluster");
            header.version.count + 1
        };
        Some(Reservation {
            start: lock.plus(u64::from(offset)),
            len: u64::from(wanted.len),
            birth,
            guard,
            store: self.weak.clone(),
            committed: false,
        })
    }

    /// Refuses a run that a damaged block names and that no allocation can have given.
    pub(crate) fn check_run(&self, start: BlockNo, len: u64) -> Result<()> {
        let blocks = u64::from(self.sb.group_blocks);
        let offset = self
            .members
            .geometry()
            .group_of(start)
            .map(|index| start.0 - self.members.geometry().group_start(index).0);
        match offset {
            // A group's first two blocks are its lock and its header.
            Some(offset) if offset >= 2 && offset.saturating_add(len) <= blocks => Ok(()),
            _ => {
                let what = format!("{len} blocks at {start} are not blocks of a cluster");
                Err(Error::damage(what))
            }
        }
    }

    fn group_lock(&self, index: u64) -> LockId {
        let addr = self.members.geometry().group_start(index);
        LockId { addr, birth: 0, kind: LockKind::Group }
    }

    /// Takes one more group that nobody holds, with a place for this.
    async fn take_group(&self, wanted: Wanted) -> Result<bool> {
        let initialised = self.initialised().await?;
        if !self.alloc.borrow().is_vain(wanted, initialised, self.device.now()) {
            if self.take_elsewhere(wanted, initialised).await? {
                return Ok(true);
            }
            self.alloc.borrow_mut().vain = Some((wanted, initialised, self.device.now()));
        }
        self.extend_init_limit(false).await
    }

    async fn take_elsewhere(&self, wanted: Wanted, initialised: u64) -> Result<bool> {
        let found = self.alloc.borrow().elsewhere(wanted, initialised);
        // Mostly the first one is free. Where it is not, more and more are looked at side by side.
        let (mut rest, mut count) = (found.as_slice(), 1);
        while !rest.is_empty() {
            let (some, behind) = rest.split_at(count.min(rest.len()));
            let looks = some.iter().map(|index| self.looks_free(*index, wanted));
            for (index, look) in some.iter().zip(join_all(looks).await) {
                if self.take_if_free(*index, look).await? {
                    return Ok(true);
                }
            }
            (rest, count) = (behind, (2 * count).min(PEEK_BATCH));
        }
        Ok(false)
    }

    /// Takes a group after a look at it, if nobody was faster.
    async fn take_if_free(&self, index: u64, look: Result<bool>) -> Result<bool> {
        let taken = match look {
            Ok(true) => self
                .locks
                .try_acquire_shared(self.group_lock(index))
                .await
                .map(|guard| guard.is_some()),
            look => look,
        };
        let mut alloc = self.alloc.borrow_mut();
        match taken {
            Ok(true) => {
                (alloc.current, alloc.home) = (Some(index), index);
                return Ok(true);
            }
            // A new host made it its journal behind that look. No file is gone.
            Err(e) if e.kind == Kind::Stale => {}
            // One bad block is no reason to find no space elsewhere.
            Err(e) if matches!(e.kind, Kind::Io | Kind::Corrupt) => {
                tracing::warn!(event = "cluster", index, error = %e, "is left alone");
            }
            other => return other,
        }
        alloc.saw(index, Room::new(0));
        Ok(false)
    }

    /// Reads a group's header without its lock: a hint.
    async fn looks_free(&self, index: u64, wanted: Wanted) -> Result<bool> {
        let Some((lock, group)) = self.peek_group(index).await? else {
            self.alloc.borrow_mut().saw(index, Room::new(0));
            return Ok(false);
        };
        let Some(group) = group else { return Ok(false) };
        let room = Room::of(&group.bitmap, wanted.len);
        self.alloc.borrow_mut().saw(index, room);
        let is_allowed = self.alloc.borrow().rooms.allow(room, wanted);
        let held = lock.holder.is_some_and(|h| {
            self.members.known_incarnation(h.slot).is_none_or(|now| h.incarnation.0 >= now)
        });
        Ok(is_allowed && !held)
    }

    /// Lock and header of a group for files as they are on the disk: a hint. The header may be
    /// one that cannot be decoded.
    async fn peek_group(&self, index: u64) -> Result<Option<(Lock, Option<Group>)>> {
        let start = self.members.geometry().group_start(index);
        let (lock, body) = self.locks.read_lock(start).await?;
        let header = || Group::decode(&body, self.sb.volume, start.plus(1)).ok();
        Ok(lock.filter(|lock| lock.object == LockObject::Group).map(|lock| (lock, header())))
    }

    /// Groups that were ever initialised.
    pub(crate) async fn initialised(&self) -> Result<u64> {
        let at = lunfs_format::INIT_LIMIT_LOCK;
        let bytes = self.device.read_record(at.offset()).await?;
        let lock = Lock::decode(&bytes[..RECORD], self.sb.volume, at)
            .map_err(|e| Error::corrupt(at, &e))?;
        if lock.payload > self.sb.group_count {
            let why = format!("the frontier {} is behind the last cluster", lock.payload);
            return Err(Error::damaged(at, why));
        }
        Ok(lock.payload)
    }

    /// Initialises more groups under the initialised limit's lock, held exclusively on this host too: two
    /// tasks that both did it would write over groups that are in use already. `false`: the
    /// volume has no more, or another host is at it and `wait` is not allowed.
    pub(crate) async fn extend_init_limit(&self, wait: bool) -> Result<bool> {
        let at = lunfs_format::INIT_LIMIT_LOCK;
        let lock_id = LockId { addr: at, birth: 0, kind: LockKind::System };
        let seen = self.initialised().await?;
        if seen >= self.sb.group_count {
            return Ok(false);
        }
        let guard = if wait {
            self.locks.acquire(lock_id).await?
        } else {
            match self.locks.try_acquire(lock_id).await? {
                Some(guard) => guard,
                None => return Ok(false),
            }
        };
        let lock = guard.entry.held().expect("just taken");
        let from = lock.payload;
        let to = (from + INIT_LIMIT_STEP).min(self.sb.group_count);
        // Another task or host may have been faster: then there is more already.
        if from == seen {
            for index in from..to {
                for (block, bytes) in crate::format::empty_group(&self.sb, index) {
                    self.device.write(block, bytes, true).await?;
                }
            }
        }
        // A crash before this leaves groups initialised that nobody believes in: the next host
        // does it again. Nobody uses them before the initialised limit says so.
        let payload = if from == seen { to } else { from };
        let raised = Lock { payload, ..lock };
        let none = lunfs_format::Lvb::default();
        let new = crate::lock::state::released(
            &raised,
            self.members.me().slot,
            None,
            none,
            self.device.nonce(),
        );
        self.locks.swap_held(at, &lock, &new).await?;
        guard.entry.set_held(None);
        Ok(payload > seen)
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::Sizes;

    use super::*;

    const BLOCKS: u32 = 8192;

    fn one_group() -> Allocator {
        let small = Sizes { group_blocks: Some(BLOCKS), ..Sizes::default() };
        let geometry = Geometry::plan(1 << 32, 512, small).expect("fits");
        let mut alloc = Allocator::new(geometry, 0);
        alloc.held(&Group::new(0, BLOCKS));
        alloc
    }

    /// Large and small files of a busy volume come and go at four fifths full. When small runs
    /// went wherever the last search had ended, one extent of fourteen found no place though a
    /// fifth of the volume was free.
    #[test]
    fn what_is_small_leaves_whole_groups_to_extents() {
        let mut alloc = one_group();
        let mut there: Vec<(u32, u32)> = Vec::new();
        let (mut dice, mut tried, mut refused) = (0x9E37_79B9_7F4A_7C15_u64, 0, 0);
        let mut roll = |below: u32| {
            dice ^= dice << 13;
            dice ^= dice >> 7;
            dice ^= dice << 17;
            (dice % u64::from(below)) as u32
        };
        for _ in 0..200_000 {
            let used = BLOCKS - alloc.free_seen().free as u32;
            if used < BLOCKS / 5 * 4 {
                let large = roll(8) == 0;
                let len = if large { 64 } else { 1 + roll(8) };
                tried += u32::from(large);
                match alloc.take(0, Wanted { len, kept: Kept::NOTHING }) {
                    Some(start) => there.push((start, len)),
                    None => refused += u32::from(large),
                }
            } else {
                let (start, len) = there.swap_remove(roll(there.len() as u32) as usize);
                let first = alloc.geometry.group_start(0);
                alloc.give_back(first.plus(u64::from(start)), u64::from(len));
            }
        }
        assert!(refused * 1000 < tried, "{refused} of {tried} file blocks found no place");
    }
}
