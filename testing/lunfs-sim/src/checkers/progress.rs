//! R14: once faults have stopped, every operation ends within a bound.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::executor::{Executor, Owner};
use crate::lun::faults::SECOND;

/// Virtual time within which every operation must complete in the absence of faults.
pub const BOUND: u64 = 120 * SECOND;
/// What the last outage adds to that on an array, where silent hosts then get more time, and
/// their takeovers may wait for late writes.
pub const AFTER_OUTAGE: u64 =
    (lunfs_core::OUTAGE_SILENCE.as_secs() + lunfs_format::LATE_WRITES_DEFAULT.as_secs()) * SECOND;

#[derive(Clone, Debug)]
struct Running {
    by: Owner,
    what: &'static str,
    since: u64,
}

/// All operations in flight.
pub struct Progress {
    executor: Rc<Executor>,
    running: RefCell<BTreeMap<u64, Running>>,
    next: Cell<u64>,
    quiet_since: Cell<Option<u64>>,
}

/// Tracks one operation until dropped.
pub struct RunningOperation {
    progress: Rc<Progress>,
    number: u64,
}

impl Drop for RunningOperation {
    fn drop(&mut self) {
        self.progress.running.borrow_mut().remove(&self.number);
    }
}

impl Progress {
    /// Creates an empty tracker.
    pub fn new(executor: &Rc<Executor>) -> Rc<Progress> {
        Rc::new(Progress {
            executor: Rc::clone(executor),
            running: RefCell::default(),
            next: Cell::new(0),
            quiet_since: Cell::new(None),
        })
    }

    /// Starts tracking an operation.
    pub fn begin(self: &Rc<Self>, by: Owner, what: &'static str) -> RunningOperation {
        let number = self.next.get();
        self.next.set(number + 1);
        let since = self.executor.now();
        self.running.borrow_mut().insert(number, Running { by, what, since });
        RunningOperation { progress: Rc::clone(self), number }
    }

    /// Records that faults have stopped or resumed.
    pub fn set_quiet(&self, is_quiet: bool) {
        self.quiet_since.set(is_quiet.then(|| self.executor.now()));
    }

    /// Whether faults have stopped.
    pub fn is_quiet(&self) -> bool {
        self.quiet_since.get().is_some()
    }

    /// An operation that has exceeded the bound. `grace`: how long past faults may still delay it.
    pub fn overdue(&self, grace: u64) -> Option<(Owner, String)> {
        let quiet = self.quiet_since.get()? + grace;
        let now = self.executor.now();
        let running = self.running.borrow();
        let late = running.values().find(|step| now > step.since.max(quiet) + BOUND)?;
        let seconds = (now - late.since) / SECOND;
        Some((late.by, format!("R14: {} has not ended for {seconds} s", late.what)))
    }

    /// Describes the operations in flight.
    pub fn list(&self) -> Vec<String> {
        let line = |step: &Running| {
            let since = crate::trace::seconds(step.since);
            format!("{} {} since{since}", step.by, step.what)
        };
        self.running.borrow().values().map(line).collect()
    }
}
