//! Hands a submitted request to the device, which draws its fate.

use std::rc::Rc;

use lunfs_format::{kind, kind_of};

use super::faults::{Execution, Fate, MILLISECOND, Request};
use super::plan::{self, RequestStep};
use super::{Inner, SharedLun, bad_blocks};

impl SharedLun {
    /// Dispatches a held request to the device.
    pub(super) fn dispatch(self: &Rc<Self>, number: u64) {
        let mut inner = self.inner.borrow_mut();
        let Inner { ops, stalled_until, .. } = &mut *inner;
        let Some(op) = ops.get_mut(&number).filter(|op| op.held) else { return };
        op.held = false;
        if self.machine_of(op.owner).is_some() {
            // The stall of one machine lies before the array, that of the whole LUN inside it.
            let sent = self.executor.now().max(stalled_until.get(&op.owner).copied().unwrap_or(0));
            op.steps = vec![(sent + self.rng.below(MILLISECOND / 20), RequestStep::Arrive)];
            drop(inner);
        } else {
            drop(inner);
            self.plan(number);
        }
        self.schedule(number, 0);
    }

    /// Draws the fate and the steps of a request that has reached the device.
    pub(super) fn plan(&self, number: u64) {
        let mut inner = self.inner.borrow_mut();
        let Some(stall_end) = inner.ops.get(&number).map(|op| inner.stall_end(op.owner)) else {
            return;
        };
        let Inner { ops, rates, latency, bad_blocks, degraded, medium, .. } = &mut *inner;
        let Some(op) = ops.get_mut(&number) else { return };
        let (request, fua) = (op.command.request, op.command.fua);
        let is_bad =
            request == Request::Write && bad_blocks::hits(bad_blocks, op.owner, op.blocks());
        let fate = match is_bad {
            true => Fate::InDoubt(Execution::draw(&self.rng)),
            false => request.fate(rates, &self.rng),
        };
        let now = self.executor.now();
        let fate = degraded.and_then(|path| path.fate(op, medium, now, &self.rng)).unwrap_or(fate);
        let fate =
            if op.command.path.is_some() && fate == Fate::Doubled { Fate::Usual } else { fate };
        let writes = if request == Request::Read { 0 } else { self.writes_stalled_until.get() };
        let is_node = !fua && kind_of(&op.command.data) == Some(kind::NODE);
        let is_late = is_node && self.rng.hits(rates.slow_node);
        let delay = if is_late { self.rng.below(256 * MILLISECOND) } else { 0 };
        let start = now.max(stall_end).max(writes) + delay;
        let timing = plan::Timing { now, start, latency: *latency, rates: *rates };
        let count = if request == Request::Compare { 1 } else { op.count };
        op.steps = plan::plan(request, count, fua, fate, timing, &self.rng);
        op.steps.reverse();
    }
}
