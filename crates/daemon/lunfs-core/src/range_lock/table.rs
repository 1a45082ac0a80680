//! The `fcntl` and `flock` locks of one file. No I/O.
//!
//! ```text
//!              no conflict
//!   request ---------------------> Held --unlock, close, end of incarnation--> removed
//!     |                             ^
//!     | conflict                    | accepted by its host
//!     v                             |
//!   Waiting --conflict ends----> Granted --cancelled--> removed
//! ```
//!
//! Invariants:
//! - Held and granted locks never conflict. `fcntl` and `flock` locks are independent.
//! - The held locks of one owner do not overlap. Adjacent ones with the same mode and handle are
//!   merged.
//! - No grantable request stays waiting: every update ends with `mark_granted`.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{
    DecodeError, Entry, Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState,
};

/// A close that releases locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosedOwner {
    /// A process closed any descriptor of the file, which releases its `fcntl` locks.
    Process(u64),
    /// An open file was released, with all remaining locks taken through it. It is identified by
    /// handle: the kernel reports this late and may already have reused the lock owner ID.
    Handle(u64),
}

impl ClosedOwner {
    /// Whether this close releases `lock`.
    pub fn releases(self, lock: &RangeLock) -> bool {
        let matches = match self {
            ClosedOwner::Process(id) => (lock.lock_owner.id, lock.call) == (id, LockCall::Fcntl),
            ClosedOwner::Handle(handle) => lock.handle & !super::GIVES_UP == handle,
        };
        matches && lock.state == RangeState::Held
    }
}

/// The byte-range locks of one file, by entry number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeLocks {
    entries: BTreeMap<u64, RangeLock>,
}

/// Whether two locks exclude each other.
pub fn conflict(a: &RangeLock, b: &RangeLock) -> bool {
    a.call == b.call
        && a.lock_owner != b.lock_owner
        && overlap(a, b)
        && !(super::is_snapshot_marker(a) || super::is_snapshot_marker(b))
        && (a.mode, b.mode) != (RangeMode::Read, RangeMode::Read)
}

fn overlap(a: &RangeLock, b: &RangeLock) -> bool {
    a.first <= b.last && b.first <= a.last
}

/// Whether two ranges are adjacent or overlap.
fn touch(a: &RangeLock, b: &RangeLock) -> bool {
    a.first <= b.last + 1 && b.first <= a.last + 1
}

impl RangeLocks {
    /// Decodes the table from its entries in the xattr tree.
    pub fn decode<'a>(
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<RangeLocks, DecodeError> {
        let decode =
            |(key, value): &Entry| Ok((RangeLock::number_of(key)?, RangeLock::decode(value)?));
        Ok(RangeLocks { entries: entries.into_iter().map(decode).collect::<Result<_, _>>()? })
    }

    /// The number of entries, including waiting requests.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All entries with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &RangeLock)> {
        self.entries.iter().map(|(number, lock)| (*number, lock))
    }

    pub fn get(&self, number: u64) -> Option<&RangeLock> {
        self.entries.get(&number)
    }

    /// The changes that turn this table into `new`. `None` removes an entry.
    pub fn changes_to(&self, new: &RangeLocks) -> Vec<(u64, Option<RangeLock>)> {
        let removed = self.entries.keys().filter(|number| !new.entries.contains_key(number));
        let changed = new.iter().filter(|(number, lock)| self.get(*number) != Some(lock));
        let changed = changed.map(|(number, lock)| (number, Some(*lock)));
        removed.map(|number| (*number, None)).chain(changed).collect()
    }

    /// The held and granted locks that conflict with a request.
    pub fn conflicts<'a>(&'a self, request: &'a RangeLock) -> impl Iterator<Item = &'a RangeLock> {
        let active = self.entries.values().filter(|lock| lock.state != RangeState::Waiting);
        active.filter(|lock| conflict(lock, request))
    }

    /// Runs before each new request. As on other systems, a `flock` conversion drops the old lock
    /// first, so that two upgrading owners do not deadlock.
    pub fn prepare(&mut self, request: &RangeLock) {
        let is_changed = |lock: &RangeLock| is_held_by(lock, request) && lock.mode != request.mode;
        if request.call == LockCall::Flock {
            self.entries.retain(|_, lock| !is_changed(lock));
        }
    }

    /// Adds a held lock, replacing the owner's previous locks in that range.
    pub fn lock(&mut self, request: &RangeLock) {
        self.unlock(request);
        let mut lock = RangeLock { state: RangeState::Held, ..*request };
        let can_merge = |other: &RangeLock| {
            let is_alike = (other.mode, other.handle) == (request.mode, request.handle);
            is_held_by(other, request) && is_alike && touch(other, request)
        };
        let mut number = None;
        for (joined, other) in self.entries.extract_if(.., |_, other| can_merge(other)) {
            lock.first = lock.first.min(other.first);
            lock.last = lock.last.max(other.last);
            number = number.or(Some(joined));
        }
        let number = number.unwrap_or_else(|| self.next_number());
        self.entries.insert(number, lock);
    }

    /// Unlocks a range, trimming or splitting the owner's locks that extend beyond it.
    pub fn unlock(&mut self, range: &RangeLock) {
        let is_cut = |lock: &RangeLock| is_held_by(lock, range) && overlap(lock, range);
        let cut: Vec<_> = self.entries.extract_if(.., |_, lock| is_cut(lock)).collect();
        for (number, lock) in cut {
            let before =
                (lock.first < range.first).then(|| RangeLock { last: range.first - 1, ..lock });
            let after =
                (lock.last > range.last).then(|| RangeLock { first: range.last + 1, ..lock });
            // The first part keeps the number, to minimise the changes to store.
            let mut number = Some(number);
            for rest in [before, after].into_iter().flatten() {
                let number = number.take().unwrap_or_else(|| self.next_number());
                self.entries.insert(number, rest);
            }
        }
    }

    /// Removes the locks that a close on `host` releases. Requests are not affected.
    pub fn close(&mut self, host: Holder, closed: ClosedOwner) {
        self.entries.retain(|_, lock| lock.lock_owner.host != host || !closed.releases(lock));
    }

    /// Queues a request and returns its entry number.
    pub fn queue(&mut self, request: &RangeLock) -> u64 {
        let number = self.next_number();
        self.entries.insert(number, RangeLock { state: RangeState::Waiting, ..*request });
        number
    }

    /// Removes a request, waiting or granted.
    pub fn withdraw(&mut self, number: u64) {
        self.entries.remove(&number);
    }

    /// Turns a granted request into a held lock. Returns `false` if it is not granted.
    pub fn accept_granted(&mut self, number: u64) -> bool {
        let Some(request) = self.get(number).filter(|lock| lock.state == RangeState::Granted)
        else {
            return false;
        };
        let request = *request;
        self.withdraw(number);
        self.lock(&request);
        true
    }

    /// Grants all unblocked requests in order of arrival and returns their numbers.
    pub fn mark_granted(&mut self) -> Vec<u64> {
        let waits = |(_, lock): &(u64, &RangeLock)| lock.state == RangeState::Waiting;
        let waiting: Vec<(u64, RangeLock)> =
            self.iter().filter(waits).map(|(number, lock)| (number, *lock)).collect();
        let mut granted = Vec::new();
        for (number, request) in waiting {
            if self.conflicts(&request).next().is_none() {
                self.entries.insert(number, RangeLock { state: RangeState::Granted, ..request });
                granted.push(number);
            }
        }
        granted
    }

    /// Removes all entries of ended incarnations.
    pub fn remove_dead_hosts(&mut self, is_over: impl Fn(Holder) -> bool) {
        self.entries.retain(|_, lock| !is_over(lock.lock_owner.host));
    }

    fn next_number(&self) -> u64 {
        match self.entries.last_key_value() {
            None => 0,
            Some((last, _)) if *last < RangeLock::NUMBER_MAX => last + 1,
            // Only a corrupt table reaches the largest number.
            Some(_) => (0..).find(|number| !self.entries.contains_key(number)).unwrap_or(0),
        }
    }
}

/// Whether `lock` is held by the owner of `of`, through the same kind of call.
fn is_held_by(lock: &RangeLock, of: &RangeLock) -> bool {
    lock.state == RangeState::Held && (lock.lock_owner, lock.call) == (of.lock_owner, of.call)
}

/// Whether waiting for `others` closes a cycle in the wait-for graph, whose edges `waits_for`
/// returns.
pub fn would_deadlock(
    lock_owner: LockOwner,
    others: Vec<LockOwner>,
    waits_for: impl Fn(LockOwner) -> Vec<LockOwner>,
) -> bool {
    let mut to_visit = others;
    let mut visited = BTreeSet::new();
    while let Some(other) = to_visit.pop() {
        if other == lock_owner {
            return true;
        }
        if visited.insert(other) {
            to_visit.extend(waits_for(other));
        }
    }
    false
}

#[cfg(test)]
mod tests;
