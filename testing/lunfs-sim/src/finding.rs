//! Rule violations found during a run.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::executor::{Executor, Owner};
use crate::trace::seconds;

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// World time in nanoseconds.
    pub time: u64,
    /// The process that encountered it.
    pub by: Owner,
    /// The description.
    pub what: String,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "at {} s, {}: {}", seconds(self.time).trim_start(), self.by, self.what)
    }
}

/// All findings of one world.
pub struct Findings {
    executor: Rc<Executor>,
    list: RefCell<Vec<Finding>>,
    /// Prefixes of the findings that are still reported; `None`: all.
    only: Cell<Option<&'static [&'static str]>>,
    is_closed: Cell<bool>,
}

impl Findings {
    /// Creates an empty list.
    pub fn new(executor: &Rc<Executor>) -> Rc<Findings> {
        Rc::new(Findings {
            executor: Rc::clone(executor),
            list: RefCell::default(),
            only: Cell::default(),
            is_closed: Cell::default(),
        })
    }

    /// Reports a finding.
    pub fn add(&self, by: Owner, what: impl Into<String>) {
        let what = what.into();
        let counts = |only: &[&str]| only.iter().any(|start| what.starts_with(start));
        if self.is_closed() || !self.only.get().is_none_or(counts) {
            return;
        }
        let finding = Finding { time: self.executor.now(), by, what };
        self.list.borrow_mut().push(finding);
    }

    /// Reports only findings with these prefixes from now on: the LUN has broken its contract, so
    /// fewer guarantees hold.
    pub fn only(&self, starts: &'static [&'static str]) {
        self.only.set(Some(starts));
    }

    /// Ends the run without a verdict: its unfinished steps are no findings.
    pub fn close(&self) {
        self.is_closed.set(true);
    }

    /// Whether the run was ended by [`Findings::close`].
    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Whether the run is over: there is a finding, or the list is closed.
    pub fn is_final(&self) -> bool {
        self.is_closed() || !self.list.borrow().is_empty()
    }

    /// All so far.
    pub fn all(&self) -> Vec<Finding> {
        self.list.borrow().clone()
    }
}
