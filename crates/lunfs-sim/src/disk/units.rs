//! Storage whose unit is larger than a record: a compare-and-write takes all records of a slot.
//!
//! Programs exclude each other by a lock of the unit, as on real disks (lunfs-host, caw.rs). What
//! is done beneath it stays atomic for one record. So all that a lock can do here is to be held: by
//! a program that is paused between taking it and giving it back.

use std::ops::Range;
use std::rc::Rc;

use lunfs_core::env::IoError;

use super::SharedLun;
use super::faults::{MILLISECOND, SECOND};
use crate::chance::Chance;
use crate::executor::Owner;

/// Bytes of such a unit.
const UNIT: u64 = 4096;
/// How long a program waits for a lock.
const WAIT_MAX: u64 = 2 * SECOND;

/// The lock of a unit, held until dropped.
pub struct UnitLock {
    disk: Rc<SharedLun>,
    unit: u64,
    owner: Owner,
}

impl Drop for UnitLock {
    fn drop(&mut self) {
        let mut locks = self.disk.unit_locks.borrow_mut();
        if let Some(at) = locks.iter().position(|lock| *lock == (self.unit, self.owner)) {
            locks.swap_remove(at);
        }
    }
}

impl SharedLun {
    /// From now on compare-and-writes take larger units.
    pub fn share_units(&self) {
        self.shares_units.set(self.unit < UNIT);
    }

    /// Nothing is written before `until`; reads go on.
    pub fn stall_writes(&self, until: u64) {
        self.writes_stalled_until.set(until);
    }

    /// Some runs have a disk with such units.
    pub fn draw_units(&self, seed: u64) {
        if Chance::stream(seed, "units").percent(30) {
            self.share_units();
        }
    }

    /// Takes the lock of the unit around `at`, if there are any.
    ///
    /// # Errors
    /// `Held`: another program has had it all the time.
    pub async fn lock_unit(
        self: &Rc<Self>,
        owner: Owner,
        at: u64,
    ) -> Result<Option<UnitLock>, IoError> {
        if !self.shares_units.get() {
            return Ok(None);
        }
        let (unit, end) = (at / UNIT, self.executor.now() + WAIT_MAX);
        while self.unit_locks.borrow().iter().any(|(held, by)| *held == unit && *by != owner) {
            if self.executor.now() >= end {
                return Err(IoError::Held("another simulated program holds the unit".to_owned()));
            }
            self.executor.sleep(MILLISECOND).await;
        }
        self.unit_locks.borrow_mut().push((unit, owner));
        Ok(Some(UnitLock { disk: Rc::clone(self), unit, owner }))
    }

    /// Does a program other than `victim` hold the unit around `at`, and `victim` none of `slots`?
    pub fn is_blocked(&self, victim: Option<Owner>, at: u64, slots: &Range<u64>) -> bool {
        let locks = self.unit_locks.borrow();
        let is_own = |(_, by): &(u64, Owner)| Some(*by) == victim;
        let is_held = locks.iter().any(|lock| lock.0 == at / UNIT && !is_own(lock));
        is_held && !locks.iter().any(|lock| is_own(lock) && slots.contains(&(lock.0 * UNIT)))
    }
}
