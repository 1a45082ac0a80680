//! The block allocator: reserves space in the groups that this host holds, and acquires free
//! groups.
//!
//! Invariants:
//! - Blocks are reserved only in held groups. A reservation keeps a read guard until it is
//!   committed or dropped, so the group cannot be released meanwhile.
//! - A block is in use, reserved, quarantined or free. A freed block leaves quarantine only when
//!   the record that frees it is durable and no checkpoint write is in flight.
//!
//! | file | contents |
//! |---|---|
//! | `summary` | free block counts per group and in total |
//! | `figure` | keeping those counts true while other hosts change the groups |
//! | `ahead` | acquiring the next group before a guest needs it |
//! | `bulk` | acquiring and releasing many groups at once, and long reservations |
//! | `headroom` | space withheld for metadata, root and journals |
//! | `limit` | initialising more groups |
//! | `loan` | lending blocks to the thread of a guest |
//! | `reclaim` | getting space from orphans and other hosts |
//! | `unmap` | giving free space back to the storage |

mod ahead;
mod bulk;
pub(super) mod figure;
mod headroom;
mod limit;
pub(crate) mod loan;
pub(super) mod reclaim;
mod summary;
#[cfg(test)]
mod tests;
pub(super) mod unmap;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{Bitmap, BlockNo, Geometry, Group, Lock, LockObject};

use self::headroom::Headroom;
use self::summary::{GroupSpace, RunRequest, Summary, Totals};
use super::Store;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::suspects::group_at;
use crate::lock::table::{LockId, LockKind, ReadGuard};
pub(crate) use crate::placement::Purpose;

/// Groups read per search, and concurrently.
const SEARCH_MAX: usize = 4096;
pub(crate) const PEEK_BATCH: usize = 32;
/// A failed search is not repeated for this long, unless more groups are initialised. Meanwhile
/// callers request space from other hosts.
const SEARCH_BACKOFF: Duration = Duration::from_secs(1);
/// Groups that one extension of the initialised limit initialises at least, and at once.
const INIT_LIMIT_STEP: u64 = 64;

struct HeldGroup {
    /// Distinguishes acquisitions of this group. The header already reflects runs freed in earlier
    /// epochs.
    epoch: u64,
    /// In use, reserved or quarantined.
    busy: Bitmap,
    /// Start of the next search for a whole extent.
    next: u32,
}

/// Blocks per extent.
const EXTENT_BLOCKS: u32 = 64;

impl HeldGroup {
    /// Finds a run of `len` blocks. Small runs are packed together so that they do not fragment the
    /// space for whole extents.
    fn find_run(&mut self, len: u32) -> Option<u32> {
        let group = |from| self.busy.find_aligned_run(from);
        let whole = || group(self.next).or_else(|| group(0));
        let start = if len < EXTENT_BLOCKS {
            self.busy.find_in_partial_run(len).or_else(whole)
        } else {
            whole()
        };
        if len >= EXTENT_BLOCKS {
            self.next = start.map_or(0, |start| start + len);
        }
        start.or_else(|| self.busy.find_run(len, 0))
    }
}

/// This host's view of the free space.
pub struct Allocator {
    geometry: Geometry,
    held: BTreeMap<u64, HeldGroup>,
    summary: Summary,
    current: Option<u64>,
    /// The group that was current when the next one was last acquired ahead.
    ahead_of: Option<u64>,
    epochs: u64,
    /// Groups that count as full because of an error.
    unreadable: BTreeSet<u64>,
    /// The group at which searches start.
    home: u64,
    /// The last request that failed.
    missed: RunRequest,
    /// The last failed search for a free group: request, initialised limit and time.
    failed_search: Option<(RunRequest, u64, Instant)>,
    /// Held groups above which idle ones are released.
    held_max: usize,
    /// Blocks that were freed, but may not be used yet.
    quarantined: u64,
}

impl Allocator {
    /// Creates an empty allocator. Each slot starts its searches at a different group.
    pub fn new(geometry: Geometry, slot: u32) -> Allocator {
        let spread = u64::from(slot).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        Allocator {
            held: BTreeMap::new(),
            summary: Summary::new(&geometry),
            geometry,
            current: None,
            ahead_of: None,
            epochs: 0,
            unreadable: BTreeSet::new(),
            home: spread,
            missed: RunRequest { len: 1, headroom: Headroom::NONE },
            failed_search: None,
            held_max: bulk::HELD_MAX,
            quarantined: 0,
        }
    }

    /// Raises the number of groups to at least `count`.
    fn grow(&mut self, count: u64) {
        if count > self.geometry.group_count {
            self.geometry.group_count = count;
            self.summary.grow(&self.geometry);
        }
    }

    /// Adds a group whose lock was acquired.
    pub fn add_group(&mut self, group: &Group) {
        // Another host may have used a growth that this one has yet to count.
        self.grow(group.index + 1);
        self.summary.set(group.index, GroupSpace::new(group.bitmap.count_free()));
        self.unreadable.remove(&group.index);
        self.epochs += 1;
        let space = HeldGroup { epoch: self.epochs, busy: group.bitmap.clone(), next: 0 };
        self.held.insert(group.index, space);
    }

    /// Removes a group whose lock was released.
    pub fn remove_group(&mut self, lock: BlockNo) {
        if let Some(index) = self.geometry.group_of(lock) {
            self.held.remove(&index);
            // Equivalent mutation (with false): `reserve_in` refuses a group that is not held.
            if self.current == Some(index) {
                self.current = None;
            }
        }
    }

    /// Like `remove_group`. The last header also counts the blocks that are still quarantined.
    pub fn remove_released(&mut self, header: &Group) {
        self.remove_group(self.geometry.group_start(header.index));
        self.summary.set(header.index, GroupSpace::new(header.bitmap.count_free()));
    }

    /// Blocks free as last seen.
    pub fn free_seen(&self) -> Totals {
        self.summary.seen()
    }

    /// Updates the hint for a group that was read without its lock.
    pub fn update_hint(&mut self, index: u64, avail: GroupSpace) {
        // The group may have been acquired since the read.
        if !self.held.contains_key(&index) {
            self.summary.set(index, avail);
            self.unreadable.remove(&index);
        }
    }

    /// Counts an unreadable group as full. Returns `true` unless it already counted as full.
    pub fn mark_unreadable(&mut self, index: u64) -> bool {
        let is_new = self.summary.get(index).is_none_or(|avail| avail.free > 0);
        self.update_hint(index, GroupSpace::new(0));
        self.unreadable.extend((!self.held.contains_key(&index)).then_some(index));
        is_new
    }

    fn take(&mut self, index: u64, request: RunRequest) -> Option<u32> {
        let avail = self.summary.get(index).filter(|avail| self.summary.allows(*avail, request))?;
        let space = self.held.get_mut(&index)?;
        let start = space.find_run(request.len);
        let avail = match start {
            Some(start) => {
                assert!(
                    space.busy.is_run(start, request.len, false),
                    "a block has one owner (R12)"
                );
                space.busy.set_run(start, request.len, true);
                avail.less(request.len)
            }
            None => avail.without_run(request.len),
        };
        self.summary.set(index, avail);
        start
    }

    /// The epoch of the group that contains `start`; 0 if it is not held.
    pub fn epoch_of(&self, start: BlockNo) -> u64 {
        let index = self.geometry.group_of(start);
        index.and_then(|i| self.held.get(&i)).map_or(0, |space| space.epoch)
    }

    /// Counts runs that a transaction has freed.
    pub fn quarantine(&mut self, runs: &[Freed]) {
        self.quarantined += runs.iter().map(|run| run.len).sum::<u64>();
    }

    /// Ends the quarantine of a run. If the group was released and reacquired meanwhile, its header
    /// already showed the run as free, and it may be in use again.
    pub fn end_quarantine(&mut self, run: Freed) {
        self.quarantined = self.quarantined.saturating_sub(run.len);
        if self.epoch_of(run.start) == run.epoch {
            self.unreserve(run.start, run.len);
        }
    }

    /// Makes unreferenced blocks allocatable again.
    pub fn unreserve(&mut self, start: BlockNo, len: u64) {
        let Some(index) = self.geometry.group_of(start) else { return };
        let first = start.0 - self.geometry.group_start(index).0;
        if let Some(space) = self.held.get_mut(&index) {
            let (first, len) = (first as u32, len as u32);
            assert!(space.busy.is_run(first, len, true), "a block is given back once (R12)");
            space.busy.set_run(first, len, false);
            space.next = space.next.min(first);
            let free = self.summary.get(index).map_or(0, |avail| avail.free);
            self.summary.set(index, GroupSpace::new(free + len));
        }
    }

    fn may_satisfy(&self, index: u64, request: RunRequest) -> bool {
        match self.summary.get(index) {
            Some(avail) => self.summary.allows(avail, request),
            None => self.summary.may_allow_unread(index, request.headroom),
        }
    }

    /// Held groups that may satisfy the request.
    fn held_candidates(&self, request: RunRequest) -> Vec<u64> {
        self.held.keys().copied().filter(|index| self.may_satisfy(*index, request)).collect()
    }

    /// Other groups that may satisfy it, starting at the last one acquired.
    fn other_candidates(&self, request: RunRequest, initialised: u64) -> Vec<u64> {
        self.all_from_home(initialised)
            .filter(|index| self.may_satisfy(*index, request) && !self.held.contains_key(index))
            .take(SEARCH_MAX)
            .collect()
    }

    fn all_from_home(&self, initialised: u64) -> impl Iterator<Item = u64> + use<> {
        let home = self.home;
        (0..initialised).map(move |step| (home + step) % initialised)
    }

    /// Whether a search for the same or a smaller request failed recently.
    fn failed_recently(&self, request: RunRequest, initialised: u64, now: Instant) -> bool {
        self.failed_search.is_some_and(|(missed, among, at)| {
            let (headroom, more) = (missed.headroom, request.headroom);
            let is_less = missed.len <= request.len
                && headroom.blocks <= more.blocks
                && headroom.groups <= more.groups;
            is_less && among == initialised && now.since(at) < SEARCH_BACKOFF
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
    /// The epoch of its group when it was freed.
    pub epoch: u64,
}

/// Reserved blocks. Dropping the reservation without committing it frees them.
pub struct Reservation {
    /// First block.
    pub start: BlockNo,
    /// Blocks.
    pub len: u64,
    /// The birth of an object that is stored in these blocks.
    pub birth: u64,
    /// Blocks the release of the group.
    pub guard: Rc<ReadGuard>,
    store: Weak<Store>,
    committed: bool,
}

impl Reservation {
    /// The blocks are in use by a finished transaction.
    pub fn commit(mut self) {
        self.committed = true;
    }

    /// Keeps the first `len` blocks, and returns the others.
    fn split_off(&mut self, len: u64) -> Reservation {
        assert!(0 < len && len < self.len && !self.committed);
        let (start, rest) = (self.start.plus(len), std::mem::replace(&mut self.len, len) - len);
        let (guard, store) = (Rc::clone(&self.guard), self.store.clone());
        Reservation { start, len: rest, birth: self.birth, guard, store, committed: false }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.committed
            && let Some(store) = self.store.upgrade()
        {
            store.alloc.borrow_mut().unreserve(self.start, self.len);
        }
    }
}

impl Store {
    /// Reserves a run of blocks without waiting for another host.
    pub(crate) async fn reserve(&self, len: u32, purpose: Purpose) -> Result<Reservation> {
        let request = RunRequest { len, headroom: self.headroom_for(purpose) };
        loop {
            if let Some(reservation) = self.reserve_held(request) {
                return self.ensure_unused(reservation);
            }
            let unmap = self.unmap_in_flight();
            if !Box::pin(self.acquire_group(request)).await? {
                if let Some(unmap) = unmap {
                    Box::pin(unmap).await;
                    continue;
                }
                self.alloc.borrow_mut().missed = request;
                return Err(Error::new(Kind::NoSpace, "no run of free blocks is left"));
            }
        }
    }

    /// Fails if the run contains a known object, which means that the bitmap is damaged. The run
    /// then stays reserved while the group is held, so that a retry gets other blocks.
    fn ensure_unused(&self, reserved: Reservation) -> Result<Reservation> {
        let run = reserved.start..reserved.start.plus(reserved.len);
        match self.ensure_no_object_in(run, reserved.guard.entry.addr) {
            Ok(()) => Ok(reserved),
            Err(e) => {
                reserved.commit();
                Err(e)
            }
        }
    }

    fn ensure_no_object_in(&self, free: Range<BlockNo>, group: BlockNo) -> Result<()> {
        let known = self.cache.borrow().first_in(free.clone());
        let Some(known) = known.or_else(|| self.locks.table.first_held_in(free)) else {
            return Ok(());
        };
        Err(Error::damaged(
            group.plus(1),
            format!("block {known} is in use, but free in the bitmap"),
        ))
    }

    fn reserve_held(&self, request: RunRequest) -> Option<Reservation> {
        let current = self.alloc.borrow().current;
        if let Some(reserved) = current.and_then(|index| self.reserve_in(index, request)) {
            return Some(reserved);
        }
        let held_candidates = self.alloc.borrow().held_candidates(request);
        held_candidates.into_iter().find_map(|index| self.reserve_in(index, request))
    }

    fn reserve_in(&self, index: u64, request: RunRequest) -> Option<Reservation> {
        let lock = self.members.geometry().group_start(index);
        let guard = self.locks.table.get(lock)?.try_read()?;
        let offset = self.alloc.borrow_mut().take(index, request)?;
        self.alloc.borrow_mut().current = Some(index);
        let birth = {
            let cache = self.cache.borrow();
            let header = cache.get(lock.plus(1)).expect("the header of a held group");
            header.version.count + 1
        };
        Some(Reservation {
            start: lock.plus(u64::from(offset)),
            len: u64::from(request.len),
            birth,
            guard: Rc::new(guard),
            store: self.weak.clone(),
            committed: false,
        })
    }

    /// Rejects a run, read from the LUN, that no allocation can have produced.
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
                let what = format!("{len} blocks at {start} are not within an allocation group");
                Err(Error::damage(what))
            }
        }
    }

    fn group_lock(&self, index: u64) -> LockId {
        let addr = self.members.geometry().group_start(index);
        LockId { addr, birth: 0, kind: LockKind::Group }
    }

    /// Acquires a free group that satisfies the request, or initialises more groups.
    async fn acquire_group(&self, request: RunRequest) -> Result<bool> {
        let initialised = self.read_init_limit().await?;
        if !self.alloc.borrow().failed_recently(request, initialised, self.device.now()) {
            if self.acquire_candidate(request, initialised).await? {
                return Ok(true);
            }
            self.alloc.borrow_mut().failed_search = Some((request, initialised, self.device.now()));
        }
        self.extend_init_limit(false).await
    }

    async fn acquire_candidate(&self, request: RunRequest, initialised: u64) -> Result<bool> {
        let found = self.alloc.borrow().other_candidates(request, initialised);
        // The first candidate is usually free. Otherwise read in growing batches.
        let (mut rest, mut count) = (found.as_slice(), 1);
        while !rest.is_empty() {
            let (batch, remaining) = rest.split_at(count.min(rest.len()));
            let hints = batch.iter().map(|index| self.appears_free(*index, request));
            for (index, hint) in batch.iter().zip(join_all(hints).await) {
                if self.acquire_if_free(*index, hint).await? {
                    return Ok(true);
                }
            }
            (rest, count) = (remaining, (2 * count).min(PEEK_BATCH));
        }
        Ok(false)
    }

    /// Tries to acquire a group if `hint` shows it as free.
    async fn acquire_if_free(&self, index: u64, hint: Result<bool>) -> Result<bool> {
        let taken = match hint {
            Ok(true) => self
                .locks
                .try_acquire_shared(self.group_lock(index))
                .await
                .map(|guard| guard.is_some()),
            hint => hint,
        };
        let mut alloc = self.alloc.borrow_mut();
        match taken {
            Ok(true) => {
                (alloc.current, alloc.home) = (Some(index), index);
                return Ok(true);
            }
            // A joining host has made it a journal since; this is not a stale file.
            Err(e) if e.kind == Kind::Stale => alloc.update_hint(index, GroupSpace::new(0)),
            // One bad block must not end the search.
            Err(e) if matches!(e.kind, Kind::Io | Kind::Corrupt) => {
                tracing::warn!(event = "cluster", index, error = %e, "skipping the group");
                alloc.mark_unreadable(index);
            }
            other => return other,
        }
        Ok(false)
    }

    /// Reads a group's header without its lock: a hint.
    async fn appears_free(&self, index: u64, request: RunRequest) -> Result<bool> {
        let Some((lock, group)) = self.peek_group(index).await? else {
            self.alloc.borrow_mut().update_hint(index, GroupSpace::new(0));
            return Ok(false);
        };
        let Some(group) = group else { return Ok(false) };
        let avail = GroupSpace::of(&group.bitmap, request.len);
        self.alloc.borrow_mut().update_hint(index, avail);
        let is_allowed = self.alloc.borrow().summary.allows(avail, request);
        let held = lock.holder.is_some_and(|h| {
            self.members.known_incarnation(h.slot).is_none_or(|now| h.incarnation.0 >= now)
        });
        Ok(is_allowed && !held)
    }

    /// Reads the lock and header of a group as a hint. Returns `None` for a journal,
    /// and no header if that cannot be decoded.
    async fn peek_group(&self, index: u64) -> Result<Option<(Lock, Option<Group>)>> {
        let start = self.members.geometry().group_start(index);
        let (lock, block) = self.locks.read_lock(start).await?;
        let header = || Group::decode(&block, self.sb.volume, start.plus(1)).ok();
        let seen = lock.filter(|lock| lock.object == LockObject::Group).map(|it| (it, header()));
        if lock.is_none() || matches!(seen, Some((_, None))) {
            self.locks.suspects.add(group_at(start));
        }
        lock.map(|_| seen).ok_or_else(|| Error::damaged(start, "a permanent lock is missing"))
    }
}
