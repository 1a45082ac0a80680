//! Locks of ranges on files that everybody uses.

use std::pin::pin;

use futures_util::future::{Either, select};
use lunfs_core::range_lock::Gone;
use lunfs_core::{FileId, Kind, RangeRequest, Turn};
use lunfs_format::{Heartbeat, Incarnation, LOCK_LAST, LockCall, RECORD, RangeMode, SlotNo};

use super::{Next, Worker};
use crate::disk::faults::{MILLISECOND, SECOND};
use crate::model::ranges::{LockOwner, UNITS, bytes};

impl Worker {
    /// Locks some ranges of a common file, has them for a while, and gives them up; or its host
    /// leaves with them.
    pub(super) async fn use_ranges(&self) -> Next {
        // Most of the time the same file, so that they meet.
        let first = self.places.common.first().copied().filter(|_| self.chance.percent(70));
        let Some((number, file)) = first.or_else(|| self.pick_common()) else { return Next::Go };
        let mut next = Next::Go;
        for round in 0..self.chance.between(1, 4) {
            let wish = self.draw_range();
            next = if self.chance.percent(15) {
                self.ask_about_range(number, file, &wish).await
            } else {
                self.lock_range(number, file, &wish, round > 0).await
            };
            if let Next::Stop = next {
                return next;
            }
            self.rest().await;
        }
        if self.chance.percent(10) {
            let pause = self.world.executor.sleep(self.chance.below(3 * SECOND));
            if let Either::Right(_) = select(pin!(pause), pin!(self.program.leave.wait())).await {
                return next;
            }
        }
        self.give_up_ranges(number, file).await
    }

    fn draw_range(&self) -> RangeRequest {
        let is_flock = self.chance.percent(25);
        let (a, b) = (self.chance.below(UNITS), self.chance.below(UNITS));
        let (first, last) = if is_flock { (0, LOCK_LAST) } else { bytes(a.min(b), a.max(b)) };
        RangeRequest {
            first,
            last,
            id: self.index as u64,
            handle: self.index as u64,
            pid: 1,
            call: if is_flock { LockCall::Flock } else { LockCall::Fcntl },
            mode: *self.chance.pick(&[RangeMode::Read, RangeMode::Write]),
        }
    }

    /// Is this life over, as the disk says it?
    fn is_life_over(&self, (slot, incarnation): (u32, u64)) -> bool {
        let Some((volume, geometry)) = self.world.checkers.volume() else { return false };
        let slot = SlotNo(slot);
        let decode = |bytes: &[u8]| Heartbeat::decode(&bytes[..RECORD], volume, slot);
        let heartbeat = self.world.disk.look(geometry.slot_offset(slot), decode);
        heartbeat.is_ok_and(|heartbeat| heartbeat.incarnation > Incarnation(incarnation))
    }

    async fn lock_range(
        &self,
        number: u64,
        file: FileId,
        wish: &RangeRequest,
        may_be_in_a_circle: bool,
    ) -> Next {
        let lock_owner = LockOwner::of(self.volume.me(), wish);
        self.say(|| format!("worker {} locks of file {number}: {wish:?}", self.index));
        self.world.model.with_ranges(|ranges| ranges.ask(number, lock_owner, wish));
        let turn = Turn::new(self.chance.percent(60));
        let _step = self.world.progress.begin(self.owner, "lock_range");
        let mut locking = pin!(self.volume.lock_range(file, wish, &turn));
        // Who has something and waits for more may wait for somebody who waits for him.
        let is_impatient = may_be_in_a_circle || self.chance.percent(25);
        let patience = self.chance.below(400 * MILLISECOND);
        let patience = self.world.executor.sleep(if is_impatient { patience } else { u64::MAX });
        // A host that leaves ends its programs, and one that is gone may have what others want.
        let (patience, leaves) = (pin!(patience), pin!(self.program.leave.wait()));
        let mut is_given_up = false;
        let result = match select(&mut locking, select(patience, leaves)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => {
                is_given_up = turn.give_up();
                locking.await
            }
        };
        if is_given_up && result.is_ok() {
            self.world.findings.add(self.owner, "a request that was given up got its lock");
        }
        match result {
            Ok(()) => {
                let is_over = |life| self.is_life_over(life);
                let had = |ranges: &mut crate::model::ranges::Ranges| {
                    ranges.had(number, lock_owner, wish, is_over)
                };
                match self.world.model.with_ranges(had) {
                    Ok(dead) => self.world.meet(|met| met.ranges_of_the_dead += dead),
                    Err(what) => self.world.findings.add(self.owner, what),
                }
                self.world.meet(|met| met.ranges_locked += 1);
                self.done()
            }
            Err(e) if e.kind == Kind::Locked && !turn.waits => self.range_refused(),
            Err(e) if e.kind == Kind::Interrupted && is_given_up => self.range_refused(),
            Err(e) if e.kind == Kind::Deadlock && may_be_in_a_circle => self.range_refused(),
            // A volume that is full has no room for a table that is large.
            Err(e) if e.kind == Kind::NoLocks => Next::Go,
            Err(error) => self.trouble("lock_range", &error),
        }
    }

    fn range_refused(&self) -> Next {
        self.world.meet(|met| met.ranges_refused += 1);
        Next::Go
    }

    /// Who has a lock all the time while somebody asks is found, or somebody else.
    async fn ask_about_range(&self, number: u64, file: FileId, wish: &RangeRequest) -> Next {
        let lock_owner = LockOwner::of(self.volume.me(), wish);
        let against = || self.world.model.with_ranges(|all| all.against(number, lock_owner, wish));
        let before = against();
        let _step = self.world.progress.begin(self.owner, "find_range_lock");
        match self.volume.find_range_lock(file, wish).await {
            Ok(None) => {
                let after = against();
                let is_lost = |other: &&(LockOwner, u64)| {
                    after.contains(other) && !self.is_life_over(other.0.life)
                };
                if let Some((other, _)) = before.iter().find(is_lost) {
                    let text = format!("{other:?} has locked file {number} and is not found");
                    self.world.findings.add(self.owner, text);
                }
                self.done()
            }
            Ok(Some(_)) => self.done(),
            Err(error) => self.trouble("find_range_lock", &error),
        }
    }

    async fn give_up_ranges(&self, number: u64, file: FileId) -> Next {
        let _step = self.world.progress.begin(self.owner, "unlock_range");
        let all = RangeRequest { first: 0, last: LOCK_LAST, ..self.draw_range() };
        let both = [LockCall::Fcntl, LockCall::Flock].map(|call| RangeRequest { call, ..all });
        for wish in &both {
            let lock_owner = LockOwner::of(self.volume.me(), wish);
            self.world.model.with_ranges(|ranges| ranges.unlock(number, lock_owner, wish));
        }
        if self.chance.percent(50) {
            self.volume.leave_ranges(file, Gone::Handle(all.handle)).await;
            return self.done();
        }
        for wish in &both {
            if let Err(error) = self.volume.unlock_range(file, wish).await
                && let Next::Stop = self.trouble("unlock_range", &error)
            {
                return Next::Stop;
            }
        }
        self.done()
    }
}
