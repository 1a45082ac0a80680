//! Storage whose write unit is larger than a sector: a compare-and-write covers a whole slot.
//!
//! Processes lock the unit, as lunfs-host does. The update of a sector stays atomic here, so the
//! lock has one effect: a process that is paused while holding it blocks the others.

use std::ops::Range;
use std::rc::Rc;

use lunfs_core::env::IoError;

use super::SharedLun;
use super::faults::{MILLISECOND, SECOND};
use crate::executor::Owner;
use crate::rng::SeededRng;

/// Bytes of such a unit.
const UNIT: u64 = 4096;
/// How long a process waits for a lock.
const WAIT_MAX: u64 = 2 * SECOND;

/// The lock of a unit, held until dropped.
pub struct UnitLock {
    lun: Rc<SharedLun>,
    unit: u64,
    owner: Owner,
}

impl Drop for UnitLock {
    fn drop(&mut self) {
        let mut locks = self.lun.unit_locks.borrow_mut();
        if let Some(at) = locks.iter().position(|lock| *lock == (self.unit, self.owner)) {
            locks.swap_remove(at);
        }
    }
}

impl SharedLun {
    /// Makes compare-and-writes lock whole units.
    pub fn share_units(&self) {
        self.shares_units.set(self.unit < UNIT);
    }

    /// Stalls writes until `until`; reads continue.
    pub fn stall_writes(&self, until: u64) {
        self.writes_stalled_until.set(until);
    }

    /// Enables large units for some seeds.
    pub fn draw_units(&self, seed: u64) {
        if SeededRng::stream(seed, "units").percent(30) {
            self.share_units();
        }
    }

    /// Locks the unit around `at`, if units are enabled.
    ///
    /// # Errors
    /// `Held` if another process holds it until the timeout.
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
                return Err(IoError::Held("another simulated process holds the unit".to_owned()));
            }
            self.executor.sleep(MILLISECOND).await;
        }
        self.unit_locks.borrow_mut().push((unit, owner));
        Ok(Some(UnitLock { lun: Rc::clone(self), unit, owner }))
    }

    /// Whether another process holds the unit around `at` while `victim` holds none in `slots`.
    pub fn is_blocked(&self, victim: Option<Owner>, at: u64, slots: &Range<u64>) -> bool {
        let locks = self.unit_locks.borrow();
        let is_own = |(_, by): &(u64, Owner)| Some(*by) == victim;
        let is_held = locks.iter().any(|lock| lock.0 == at / UNIT && !is_own(lock));
        is_held && !locks.iter().any(|lock| is_own(lock) && slots.contains(&(lock.0 * UNIT)))
    }
}
