//! What programs lock of a file with `fcntl` and `flock`: decisions without I/O.
//!
//! ```text
//!            nobody in the way
//!   asked ----------------------> Held --unlocked, closed, end of its host's life--> gone
//!     |                            ^
//!     | somebody in the way        | its host takes it
//!     v                            |
//!   Waiting --they are gone--> Granted --given up--> gone
//! ```
//!
//! Invariants:
//! - No two lock owners have conflicting locks, held or granted. Locks of `fcntl` and of `flock` do not
//!   see each other.
//! - What one lock owner holds does not overlap. What touches, in one mode and through one open file,
//!   is one entry.
//! - Nobody waits who could be granted: whoever takes something out grants (`grant`).

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{
    DecodeError, Entry, Holder, LockCall, LockOwner, RangeLock, RangeMode, RangeState,
};

/// Who is gone, with what it had locked of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// A process has closed the file, through whichever handle: its locks of `fcntl`.
    Process(u64),
    /// An open file: all that is left of what was locked through it. The kernel tells of it late,
    /// and may have given its number as a lock owner to another open file by then.
    Handle(u64),
}

impl Gone {
    /// Does it take this with it?
    pub fn has(self, lock: &RangeLock) -> bool {
        let is_its = match self {
            Gone::Process(id) => (lock.lock_owner.id, lock.call) == (id, LockCall::Fcntl),
            Gone::Handle(handle) => lock.handle == handle,
        };
        is_its && lock.state == RangeState::Held
    }
}

/// The range locks of one file, by number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeLocks {
    entries: BTreeMap<u64, RangeLock>,
}

/// May these two not be held at the same time?
pub fn conflict(a: &RangeLock, b: &RangeLock) -> bool {
    a.call == b.call
        && a.lock_owner != b.lock_owner
        && overlap(a, b)
        && (a.mode, b.mode) != (RangeMode::Read, RangeMode::Read)
}

fn overlap(a: &RangeLock, b: &RangeLock) -> bool {
    a.first <= b.last && b.first <= a.last
}

/// Do they touch or overlap, so that both can be one?
fn touch(a: &RangeLock, b: &RangeLock) -> bool {
    a.first <= b.last + 1 && b.first <= a.last + 1
}

impl RangeLocks {
    /// Puts together what lies under the keys of range locks.
    pub fn decode<'a>(
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<RangeLocks, DecodeError> {
        let decode =
            |(key, value): &Entry| Ok((RangeLock::number_of(key)?, RangeLock::decode(value)?));
        Ok(RangeLocks { entries: entries.into_iter().map(decode).collect::<Result<_, _>>()? })
    }

    /// How many there are, those that wait included.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Is there none?
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// All of them with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &RangeLock)> {
        self.entries.iter().map(|(number, lock)| (*number, lock))
    }

    /// The one with this number.
    pub fn get(&self, number: u64) -> Option<&RangeLock> {
        self.entries.get(&number)
    }

    /// What has to be written where these are, so that `new` is: an entry, or none any more.
    pub fn changes_to(&self, new: &RangeLocks) -> Vec<(u64, Option<RangeLock>)> {
        let gone = self.entries.keys().filter(|number| !new.entries.contains_key(number));
        let changed = new.iter().filter(|(number, lock)| self.get(*number) != Some(lock));
        let changed = changed.map(|(number, lock)| (number, Some(*lock)));
        gone.map(|number| (*number, None)).chain(changed).collect()
    }

    /// What a request has to wait for.
    pub fn in_the_way<'a>(&'a self, request: &'a RangeLock) -> impl Iterator<Item = &'a RangeLock> {
        let settled = self.entries.values().filter(|lock| lock.state != RangeState::Waiting);
        settled.filter(|lock| conflict(lock, request))
    }

    /// Before anything is asked for: `flock` gives up the lock that it changes, as everywhere, so
    /// that two that both want to raise theirs do not wait for each other.
    pub fn prepare(&mut self, request: &RangeLock) {
        let is_changed = |lock: &RangeLock| is_held_by(lock, request) && lock.mode != request.mode;
        if request.call == LockCall::Flock {
            self.entries.retain(|_, lock| !is_changed(lock));
        }
    }

    /// A lock owner has the lock from now on, in place of what it had there.
    pub fn lock(&mut self, request: &RangeLock) {
        self.unlock(request);
        let mut lock = RangeLock { state: RangeState::Held, ..*request };
        let is_one = |other: &RangeLock| {
            let is_alike = (other.mode, other.handle) == (request.mode, request.handle);
            is_held_by(other, request) && is_alike && touch(other, request)
        };
        let mut number = None;
        for (joined, other) in self.entries.extract_if(.., |_, other| is_one(other)) {
            lock.first = lock.first.min(other.first);
            lock.last = lock.last.max(other.last);
            number = number.or(Some(joined));
        }
        let number = number.unwrap_or_else(|| self.next_number());
        self.entries.insert(number, lock);
    }

    /// A lock owner has nothing in the range any more. Locks that go beyond it keep the rest.
    pub fn unlock(&mut self, range: &RangeLock) {
        let is_cut = |lock: &RangeLock| is_held_by(lock, range) && overlap(lock, range);
        let cut: Vec<_> = self.entries.extract_if(.., |_, lock| is_cut(lock)).collect();
        for (number, lock) in cut {
            let before =
                (lock.first < range.first).then(|| RangeLock { last: range.first - 1, ..lock });
            let behind =
                (lock.last > range.last).then(|| RangeLock { first: range.last + 1, ..lock });
            // The first part keeps the number, so that little has to be written.
            let mut number = Some(number);
            for rest in [before, behind].into_iter().flatten() {
                let number = number.take().unwrap_or_else(|| self.next_number());
                self.entries.insert(number, rest);
            }
        }
    }

    /// Somebody on a host is gone. What was waited for is not touched.
    pub fn leave(&mut self, host: Holder, gone: Gone) {
        self.entries.retain(|_, lock| lock.lock_owner.host != host || !gone.has(lock));
    }

    /// A request that has to wait; returns its number.
    pub fn queue(&mut self, request: &RangeLock) -> u64 {
        let number = self.next_number();
        self.entries.insert(number, RangeLock { state: RangeState::Waiting, ..*request });
        number
    }

    /// A request is given up, whatever became of it.
    pub fn withdraw(&mut self, number: u64) {
        self.entries.remove(&number);
    }

    /// Makes a lock of a request that was granted; `false`: it was not.
    pub fn take(&mut self, number: u64) -> bool {
        let Some(request) = self.get(number).filter(|lock| lock.state == RangeState::Granted)
        else {
            return false;
        };
        let request = *request;
        self.withdraw(number);
        self.lock(&request);
        true
    }

    /// Grants what nobody is in the way of any more, first come first served. Returns the numbers.
    pub fn grant(&mut self) -> Vec<u64> {
        let waits = |(_, lock): &(u64, &RangeLock)| lock.state == RangeState::Waiting;
        let waiting: Vec<(u64, RangeLock)> =
            self.iter().filter(waits).map(|(number, lock)| (number, *lock)).collect();
        let mut granted = Vec::new();
        for (number, request) in waiting {
            if self.in_the_way(&request).next().is_none() {
                self.entries.insert(number, RangeLock { state: RangeState::Granted, ..request });
                granted.push(number);
            }
        }
        granted
    }

    /// Forgets all of hosts whose life is over.
    pub fn forget(&mut self, is_over: impl Fn(Holder) -> bool) {
        self.entries.retain(|_, lock| !is_over(lock.lock_owner.host));
    }

    fn next_number(&self) -> u64 {
        match self.entries.last_key_value() {
            None => 0,
            Some((last, _)) if *last < RangeLock::NUMBER_MAX => last + 1,
            // Only damage leads there.
            Some(_) => (0..).find(|number| !self.entries.contains_key(number)).unwrap_or(0),
        }
    }
}

/// Does the lock owner of `of` hold this, by the same call?
fn is_held_by(lock: &RangeLock, of: &RangeLock) -> bool {
    lock.state == RangeState::Held && (lock.lock_owner, lock.call) == (of.lock_owner, of.call)
}

/// Would somebody who begins to wait for `others` wait for itself? `waits_for`: for whom each one
/// waits now.
pub fn is_circle(
    lock_owner: LockOwner,
    others: Vec<LockOwner>,
    waits_for: impl Fn(LockOwner) -> Vec<LockOwner>,
) -> bool {
    let mut to_see = others;
    let mut seen = BTreeSet::new();
    while let Some(other) = to_see.pop() {
        if other == lock_owner {
            return true;
        }
        if seen.insert(other) {
            to_see.extend(waits_for(other));
        }
    }
    false
}

#[cfg(test)]
mod tests;
