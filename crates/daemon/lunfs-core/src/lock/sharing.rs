//! Hints about the objects that other hosts use. They decide only whether a lock is worth taking.

use super::Locks;
use super::table::{CONTENDED, Entry, LockId, SHARED};

/// A reader that has requested no release for this long has ended.
pub(super) const READING: std::time::Duration = std::time::Duration::from_secs(1);

/// What is known about other hosts' use of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contention {
    /// Nothing, and this host has not had to request any lock lately.
    None,
    /// Nothing, but this host has lately read other objects that were in use.
    Nearby,
    /// It was just released for a reader.
    Released,
    /// It is also wanted by another host.
    Mutual,
}

impl Locks {
    pub(crate) fn contention(&self, lock_id: LockId) -> Contention {
        let now = self.device.now();
        match self.table.find_exact(lock_id).filter(|entry| now < entry.contended_until.get()) {
            Some(entry) if entry.was_requested(now + SHARED.saturating_sub(READING)) => {
                Contention::Mutual
            }
            Some(_) => Contention::Released,
            None if self.last_request.get().is_some_and(|at| now < at + SHARED) => {
                Contention::Nearby
            }
            None => Contention::None,
        }
    }

    /// Whether the lock has lately moved between this host and another.
    pub(crate) fn is_shared(&self, lock_id: LockId) -> bool {
        self.table.find_exact(lock_id).is_some_and(|entry| entry.is_shared(self.device.now()))
    }

    /// Whether the lock is likely to move again soon.
    pub(crate) fn is_moving(&self, lock_id: LockId) -> bool {
        let now = self.device.now();
        let is_moving =
            |entry: &Entry| entry.grants.are_paused(now) || now < entry.contended_until.get();
        self.table.find_exact(lock_id).is_some_and(|entry| is_moving(&entry))
    }

    /// Whether another host is reading objects that this one had locked until now.
    pub(crate) fn has_just_served_reader(&self) -> bool {
        self.last_served.get().is_some_and(|at| self.device.now() < at + READING)
    }

    /// Notes that readers on several hosts use the object.
    pub(super) fn mark_contended(&self, entry: &Entry) {
        entry.contended_until.set(self.device.now() + CONTENDED);
    }
}
