//! Events that abort requests or revert writes: process exits, power losses and cache losses.

use std::rc::Rc;

use super::faults::Request;
use super::medium::Medium;
use super::plan::{RequestStep, Verdict};
use super::reads::Reads;
use super::{Inner, SharedLun, index, plan};
use crate::executor::Owner;

impl SharedLun {
    /// Dispatches the requests that were held during a pause of `owner`.
    pub fn resume(self: &Rc<Self>, owner: Owner) {
        let held: Vec<u64> = {
            let inner = self.inner.borrow();
            let held = inner.ops.iter().filter(|(_, op)| op.owner == owner && op.held);
            held.map(|(&number, _)| number).collect()
        };
        for number in held {
            self.dispatch(number);
        }
    }

    /// Drains the requests of a dead process: each lands fully, partly or not within the drain
    /// time. Those to an array take their course.
    pub fn orphan(self: &Rc<Self>, owner: Owner) {
        let drained = self.executor.now() + self.rng.below(self.drain_max.get());
        let mut schedules = Vec::new();
        {
            let mut inner = self.inner.borrow_mut();
            inner.triggers.remove(&owner);
            inner.stalled_until.remove(&owner);
            inner.ops.retain(|_, op| op.owner != owner || (op.may_change() && !op.held));
            let Inner { ops, reads, .. } = &mut *inner;
            reads.forget(|number| !ops.contains_key(&number));
            if self.is_array() {
                return self.note_exit(owner);
            }
            for (&number, op) in inner.ops.iter_mut().filter(|(_, op)| op.owner == owner) {
                op.epoch += 1;
                let now = self.executor.now();
                op.steps = plan::last_steps(&op.untouched(), now, drained, &self.rng);
                op.steps.reverse();
                schedules.push((number, op.epoch));
            }
        }
        for (number, epoch) in schedules {
            self.schedule(number, epoch);
        }
    }

    /// Whether no write of `owner` can land any more; on an array, whether none is in its kernel.
    pub fn is_drained(&self, owner: Owner) -> bool {
        let (inner, is_array) = (self.inner.borrow(), self.is_array());
        let mut writes = inner.ops.values().filter(|op| op.owner == owner && op.may_change());
        writes.all(|op| is_array && op.reply.is_none())
    }

    /// The processes that have a plain write in flight.
    pub fn writers(&self) -> Vec<Owner> {
        let inner = self.inner.borrow();
        let writes = inner.ops.values().filter(|op| op.command.request == Request::Write);
        writes.map(|op| op.owner).collect()
    }

    /// Simulates a power loss: writes in flight are torn, and any version of each unflushed block
    /// may survive. All processes must be dead. Returns the number of blocks that lost a write.
    pub fn lose_power(&self) -> u64 {
        let mut inner = self.inner.borrow_mut();
        let ops = std::mem::take(&mut inner.ops);
        inner.reads = Reads::default();
        for op in ops.into_values() {
            let is_outside = self.is_array() && !op.may_land();
            if !op.may_change() || op.command.expect.is_some() || is_outside {
                continue;
            }
            for unit in op.untouched() {
                if self.rng.percent(50) {
                    let from = unit as usize * index(self.unit);
                    inner.medium.land(
                        op.unit + u64::from(unit),
                        &op.command.data,
                        from,
                        &op.completed_at,
                    );
                }
            }
        }
        if self.is_array() {
            self.restart_array();
        }
        inner.stalled_until.clear();
        inner.triggers.clear();
        let percent = *self.rng.pick(&[0, 10, 50, 90, 100]);
        let lost = inner.medium.lose_power(&self.rng, percent);
        drop(inner);
        self.trace(Owner::WORLD, "power", lost, u64::from(percent), "lost");
        lost
    }

    /// Drops the volatile cache while hosts keep running. Started writes end in doubt; completed
    /// ones are lost silently. Returns the number of blocks that lost a write.
    pub fn lose_cache(&self) -> u64 {
        let percent = *self.rng.pick(&[0, 50, 90]);
        let mut inner = self.inner.borrow_mut();
        for op in inner.ops.values_mut().filter(|op| op.may_change() && !op.touched.is_empty()) {
            for (_, step) in &mut op.steps {
                if *step == RequestStep::Complete(Verdict::Actual) {
                    *step = RequestStep::Complete(Verdict::InDoubt);
                }
            }
        }
        inner.buffer_reads();
        let lost = inner.medium.lose_power(&self.rng, percent);
        drop(inner);
        self.trace(Owner::WORLD, "cache", lost, u64::from(percent), "lost");
        lost
    }

    /// Captures the contents for a later rollback.
    pub fn snapshot(&self) -> Medium {
        self.inner.borrow().medium.clone()
    }

    /// Reverts the LUN to a snapshot while hosts and their requests keep running.
    pub fn roll_back(&self, to: Medium) {
        let mut inner = self.inner.borrow_mut();
        inner.buffer_reads();
        inner.medium = to;
        drop(inner);
        self.trace(Owner::WORLD, "rolls back", 0, 0, "");
    }
}
