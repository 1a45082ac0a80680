//! Byte-range locks on the common files.

use std::pin::pin;

use futures_util::future::{Either, select};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest};
use lunfs_format::{Heartbeat, Incarnation, LOCK_LAST, LockCall, RangeMode, SECTOR, SlotNo};

use super::{Next, Worker};
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::model::ranges::{LockOwner, UNITS, bytes};

impl Worker {
    /// Locks ranges of a common file, holds them for a while, and unlocks them unless the host
    /// unmounts.
    pub(super) async fn use_ranges(&self) -> Next {
        // Mostly the same file, for contention.
        let first = self.fixture.common.first().copied().filter(|_| self.rng.percent(70));
        let Some((number, file)) = first.or_else(|| self.pick_common()) else {
            return Next::Continue;
        };
        let mut next = Next::Continue;
        for round in 0..self.rng.between(1, 4) {
            let request = self.draw_range();
            next = if self.rng.percent(15) {
                self.query_range(number, file, &request).await
            } else {
                self.lock_range(number, file, &request, round > 0).await
            };
            if let Next::Stop = next {
                return next;
            }
            self.rest().await;
        }
        if self.rng.percent(10) {
            let pause = self.world.executor.sleep(self.rng.below(3 * SECOND));
            if let Either::Right(_) = select(pin!(pause), pin!(self.process.leave.wait())).await {
                return next;
            }
        }
        self.unlock_ranges(number, file).await
    }

    fn draw_range(&self) -> RangeRequest {
        let is_flock = self.rng.percent(25);
        let (a, b) = (self.rng.below(UNITS), self.rng.below(UNITS));
        let (first, last) = if is_flock { (0, LOCK_LAST) } else { bytes(a.min(b), a.max(b)) };
        RangeRequest {
            first,
            last,
            id: self.index as u64,
            handle: self.index as u64,
            pid: 1,
            call: if is_flock { LockCall::Flock } else { LockCall::Fcntl },
            mode: *self.rng.pick(&[RangeMode::Read, RangeMode::Write]),
        }
    }

    /// Whether this incarnation has ended, according to the LUN.
    fn has_ended(&self, host: (u32, u64)) -> bool {
        let (slot, incarnation) = host;
        let Some((volume, geometry)) = self.world.checkers.volume() else { return false };
        let slot = SlotNo(slot);
        let decode = |bytes: &[u8]| Heartbeat::decode(&bytes[..SECTOR], volume, slot);
        let heartbeat = self.world.lun.inspect(geometry.slot_offset(slot), decode);
        heartbeat.is_ok_and(|heartbeat| heartbeat.incarnation > Incarnation(incarnation))
    }

    async fn lock_range(
        &self,
        number: u64,
        file: FileId,
        request: &RangeRequest,
        may_deadlock: bool,
    ) -> Next {
        let lock_owner = LockOwner::of(self.volume.me(), request);
        self.log(|| format!("worker {} locks of file {number}: {request:?}", self.index));
        self.world.model.with_ranges(|ranges| ranges.ask(number, lock_owner, request));
        let wait = LockWaiter::new(self.rng.percent(60));
        let _step = self.world.progress.begin(self.owner, "lock_range");
        let mut locking = pin!(self.volume.file_locks.lock_range(file, request, &wait));
        // Waiting while holding a lock may deadlock.
        let is_impatient = may_deadlock || self.rng.percent(25);
        let patience = self.rng.below(400 * MILLISECOND);
        let patience = self.world.executor.sleep(if is_impatient { patience } else { u64::MAX });
        // An unmount cancels the wait: the lock may belong to a host that is gone.
        let (patience, leaves) = (pin!(patience), pin!(self.process.leave.wait()));
        let mut is_given_up = false;
        let result = match select(&mut locking, select(patience, leaves)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => {
                is_given_up = wait.cancel();
                locking.await
            }
        };
        if is_given_up && result.is_ok() {
            self.world.findings.add(self.owner, "a request that was given up got its lock");
        }
        match result {
            Ok(()) => {
                let is_over = |incarnation| self.has_ended(incarnation);
                let granted = |ranges: &mut crate::model::ranges::Ranges| {
                    ranges.granted(number, lock_owner, request, is_over)
                };
                match self.world.model.with_ranges(granted) {
                    Ok(dead) => self.world.count(|stats| stats.stale_range_locks += dead),
                    Err(what) => self.world.findings.add(self.owner, what),
                }
                self.world.count(|stats| stats.ranges_locked += 1);
                self.done()
            }
            Err(e) if e.kind == Kind::Locked && !wait.blocking => self.range_refused(),
            Err(e) if e.kind == Kind::Interrupted && is_given_up => self.range_refused(),
            Err(e) if e.kind == Kind::Deadlock && may_deadlock => self.range_refused(),
            // A full volume has no room for a large lock table.
            Err(e) if e.kind == Kind::NoLocks => Next::Continue,
            Err(error) => self.check_error("lock_range", &error),
        }
    }

    fn range_refused(&self) -> Next {
        self.world.count(|stats| stats.ranges_refused += 1);
        Next::Continue
    }

    /// A query must report a conflict if a conflicting lock is held throughout.
    async fn query_range(&self, number: u64, file: FileId, request: &RangeRequest) -> Next {
        let lock_owner = LockOwner::of(self.volume.me(), request);
        let conflicts =
            || self.world.model.with_ranges(|all| all.conflicts(number, lock_owner, request));
        let before = conflicts();
        let _step = self.world.progress.begin(self.owner, "find_range_lock");
        match self.volume.file_locks.find_range_lock(file, request).await {
            Ok(None) => {
                let after = conflicts();
                let is_lost = |other: &&(LockOwner, u64)| {
                    after.contains(other) && !self.has_ended(other.0.incarnation)
                };
                if let Some((other, _)) = before.iter().find(is_lost) {
                    let text = format!("{other:?} has locked file {number} and is not found");
                    self.world.findings.add(self.owner, text);
                }
                self.done()
            }
            Ok(Some(_)) => self.done(),
            Err(error) => self.check_error("find_range_lock", &error),
        }
    }

    async fn unlock_ranges(&self, number: u64, file: FileId) -> Next {
        let _step = self.world.progress.begin(self.owner, "unlock_range");
        let all = RangeRequest { first: 0, last: LOCK_LAST, ..self.draw_range() };
        let both = [LockCall::Fcntl, LockCall::Flock].map(|call| RangeRequest { call, ..all });
        for request in &both {
            let lock_owner = LockOwner::of(self.volume.me(), request);
            self.world.model.with_ranges(|ranges| ranges.unlock(number, lock_owner, request));
        }
        if self.rng.percent(50) {
            self.volume.file_locks.unlock_on_close(file, ClosedOwner::Handle(all.handle)).await;
            return self.done();
        }
        for request in &both {
            if let Err(error) = self.volume.file_locks.unlock_range(file, request).await
                && let Next::Stop = self.check_error("unlock_range", &error)
            {
                return Next::Stop;
            }
        }
        self.done()
    }
}
