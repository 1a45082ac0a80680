//! This host's lock owners: their locks, waiting requests and pending releases.
//!
//! The state mirrors this host's entries in the lock tables, which no other host removes while it
//! is alive. So a close without locks and local deadlock detection need no I/O.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{BlockNo, Holder, LockOwner, RangeLock, RangeState};
use tokio::sync::Notify;

use super::table::{self, ClosedOwner, RangeLocks, conflict};
use crate::types::FileId;

/// State of a request.
///
/// ```text
/// Pending --lock acquired--> Acquired
///    \
///     `--caller cancels--> Cancelled
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Pending,
    Acquired,
    Cancelled,
}

/// The caller's handle to a lock request, through which it can cancel.
pub struct LockWaiter {
    /// Whether the request blocks on a conflict.
    pub blocking: bool,
    state: Cell<State>,
    number: Cell<Option<u64>>,
    changed: Notify,
}

impl LockWaiter {
    /// Creates a pending request.
    pub fn new(blocking: bool) -> Rc<LockWaiter> {
        let (state, number) = (Cell::new(State::Pending), Cell::new(None));
        Rc::new(LockWaiter { blocking, state, number, changed: Notify::new() })
    }

    /// Cancels the request. Returns `false` if it has already acquired the lock.
    pub fn cancel(&self) -> bool {
        if self.state.get() == State::Pending {
            self.state.set(State::Cancelled);
            self.changed.notify_one();
        }
        self.is_cancelled()
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.state.get() == State::Cancelled
    }

    pub(super) fn set_acquired(&self) {
        assert!(!self.is_cancelled(), "a cancelled request must not acquire a lock");
        self.state.set(State::Acquired);
    }

    /// The number of its table entry, once queued.
    pub(super) fn number(&self) -> Option<u64> {
        self.number.get()
    }

    pub(super) fn set_number(&self, number: u64) {
        self.number.set(Some(number));
    }

    /// Waits until the request is cancelled or may have been granted.
    pub(super) async fn woken(&self) {
        self.changed.notified().await;
    }
}

/// This host's state for one file.
#[derive(Default)]
struct LocalLocks {
    own: Vec<(u64, RangeLock)>,
    waiters: Vec<(Rc<LockWaiter>, RangeLock)>,
    /// Closed owners whose locks may still be in the table.
    closed: Vec<ClosedOwner>,
}

impl LocalLocks {
    fn is_empty(&self) -> bool {
        self.own.is_empty() && self.waiters.is_empty() && self.closed.is_empty()
    }

    fn has_waiter(&self, number: u64) -> bool {
        self.waiters.iter().any(|(waiter, _)| waiter.number() == Some(number))
    }

    /// Whether the entry is a request without a waiter.
    fn is_abandoned(&self, number: u64, lock: &RangeLock) -> bool {
        lock.state != RangeState::Held && !self.has_waiter(number)
    }
}

/// The lock state of this host, by file.
#[derive(Default)]
pub(crate) struct LockOwners {
    files: BTreeMap<FileId, LocalLocks>,
}

impl LockOwners {
    /// Registers a request.
    pub fn begin(&mut self, file: FileId, lock: &RangeLock, waiter: &Rc<LockWaiter>) {
        self.files.entry(file).or_default().waiters.push((waiter.clone(), *lock));
    }

    /// Unregisters a finished request. Returns whether the table has an abandoned entry.
    pub fn end(&mut self, file: FileId, waiter: &Rc<LockWaiter>) -> bool {
        let Some(local) = self.files.get_mut(&file) else { return false };
        local.waiters.retain(|(other, _)| !Rc::ptr_eq(other, waiter));
        let has_abandoned =
            local.own.iter().any(|(number, lock)| local.is_abandoned(*number, lock));
        self.remove_if_empty(file);
        has_abandoned
    }

    /// Queues the release of a closed owner's locks. Returns whether it held any.
    pub fn close(&mut self, file: FileId, closed: ClosedOwner) -> bool {
        let Some(local) = self.files.get_mut(&file) else { return false };
        let has_any = local.own.iter().any(|(_, lock)| closed.releases(lock));
        local.closed.extend(has_any.then_some(closed));
        has_any
    }

    /// The locks that this host holds on a file, without those of closed owners.
    pub fn held(&self, file: FileId) -> Vec<RangeLock> {
        let Some(local) = self.files.get(&file) else { return Vec::new() };
        let held =
            local.own.iter().map(|(_, lock)| *lock).filter(|it| it.state == RangeState::Held);
        held.filter(|lock| !local.closed.iter().any(|closed| closed.releases(lock))).collect()
    }

    /// Whether the owner of `range` holds a lock on any of its bytes.
    pub fn holds_any(&self, file: FileId, range: &RangeLock) -> bool {
        let matches = |lock: &RangeLock| {
            (lock.lock_owner.id, lock.call) == (range.lock_owner.id, range.call)
                && lock.state == RangeState::Held
                && lock.first <= range.last
                && range.first <= lock.last
        };
        self.files.get(&file).is_some_and(|local| local.own.iter().any(|(_, lock)| matches(lock)))
    }

    /// Removes abandoned requests and the locks of closed owners from the table. Returns those
    /// owners for `requeue`.
    pub fn purge(&mut self, file: FileId, me: Holder, table: &mut RangeLocks) -> Vec<ClosedOwner> {
        let local = self.files.entry(file).or_default();
        let own = table.iter().filter(|(_, lock)| lock.lock_owner.host == me);
        let abandoned: Vec<u64> = own
            .filter(|(number, lock)| local.is_abandoned(*number, lock))
            .map(|(n, _)| n)
            .collect();
        abandoned.into_iter().for_each(|number| table.withdraw(number));
        let closed = std::mem::take(&mut local.closed);
        closed.iter().for_each(|closed| table.close(me, *closed));
        closed
    }

    /// Queues releases again after the table could not be stored.
    pub fn requeue(&mut self, file: FileId, closed: Vec<ClosedOwner>) {
        self.files.entry(file).or_default().closed.extend(closed);
        self.remove_if_empty(file);
    }

    fn remove_if_empty(&mut self, file: FileId) {
        if self.files.get(&file).is_some_and(LocalLocks::is_empty) {
            self.files.remove(&file);
        }
    }

    /// Mirrors this host's entries of a table that was just stored.
    pub fn mirror(&mut self, file: FileId, me: Holder, table: &RangeLocks) {
        let local = self.files.entry(file).or_default();
        let own = table.iter().filter(|(_, lock)| lock.lock_owner.host == me);
        local.own = own.map(|(number, lock)| (number, *lock)).collect();
        self.remove_if_empty(file);
    }

    /// Drops the state of a freed file.
    pub fn forget(&mut self, file: FileId) {
        self.files.remove(&file);
    }

    /// Wakes all waiters on the file. Returns `false` if there are none.
    pub fn wake(&self, file: FileId) -> bool {
        let Some(local) = self.files.get(&file) else { return false };
        let waiting = local.waiters.iter().filter(|(waiter, _)| waiter.number().is_some());
        waiting.map(|(waiter, _)| waiter.changed.notify_one()).count() > 0
    }

    /// The tracked files whose inode locks are at these addresses.
    pub fn files_at(&self, locks: &[BlockNo]) -> Vec<FileId> {
        self.files.keys().filter(|file| locks.contains(&file.addr)).copied().collect()
    }

    /// All locks and waiting requests of this host.
    pub fn all(&self) -> Vec<(FileId, RangeLock)> {
        let local = self.files.iter();
        local.flat_map(|(file, local)| local.own.iter().map(|(_, lock)| (*file, *lock))).collect()
    }

    /// Whether waiting for `lock` would deadlock. Only local owners are considered, because a
    /// remote waiter may have just cancelled.
    pub fn would_deadlock(&self, lock: &RangeLock, table: &RangeLocks) -> bool {
        let others = table.conflicts(lock).map(|other| other.lock_owner).collect();
        table::would_deadlock(lock.lock_owner, others, |lock_owner| self.waits_for(lock_owner))
    }

    fn waits_for(&self, lock_owner: LockOwner) -> Vec<LockOwner> {
        let mut others = Vec::new();
        for local in self.files.values() {
            let blocking = |(waiter, request): &&(Rc<LockWaiter>, RangeLock)| {
                request.lock_owner == lock_owner
                    && waiter.number().is_some()
                    && waiter.state.get() == State::Pending
            };
            for (_, request) in local.waiters.iter().filter(blocking) {
                let held = local.own.iter().filter(|(_, lock)| lock.state == RangeState::Held);
                let blocks = held.filter(|(_, lock)| conflict(lock, request));
                others.extend(blocks.map(|(_, lock)| lock.lock_owner));
            }
        }
        others
    }
}
