//! Names the waits that may be long, and counts those for locks of other hosts. No decision depends
//! on them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use lunfs_format::{BlockNo, Holder};

use crate::env::{Clock, Instant};

/// The name of the `tracing` span that exists during a wait, with the field `what`. It is never
/// entered. The subscriber has the clock and the thread to report one that lasts.
pub const WAIT_SPAN: &str = "waiting";

/// Ends a wait on drop.
#[must_use]
pub struct Wait {
    _span: tracing::Span,
}

/// Begins a wait. `what` completes the sentence "waiting for".
pub fn waiting_for(what: impl std::fmt::Display) -> Wait {
    Wait { _span: tracing::info_span!(WAIT_SPAN, %what) }
}

/// The waits of a mount for other hosts' locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockWaits {
    /// Waits that have begun since the mount.
    pub count: u64,
    /// Their total length, including those in progress.
    pub time: Duration,
    /// Those in progress, longest first.
    pub now: Vec<LockWait>,
}

/// A wait in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockWait {
    /// The lock.
    pub addr: BlockNo,
    /// Its holder when the wait began.
    pub holder: Holder,
    /// The length of the wait so far.
    pub time: Duration,
}

/// Records waits.
#[derive(Default)]
pub struct Waits {
    count: Cell<u64>,
    ended: Cell<Duration>,
    /// By number, and so by age.
    now: RefCell<BTreeMap<u64, (BlockNo, Holder, Instant)>>,
}

/// Ends a wait for a lock on drop.
pub struct Waiting<'a> {
    _wait: Wait,
    waits: &'a Waits,
    clock: &'a dyn Clock,
    number: u64,
}

impl Waits {
    /// Records a wait for `holder` to give up the lock at `addr`.
    pub fn begin<'a>(&'a self, clock: &'a dyn Clock, addr: BlockNo, holder: Holder) -> Waiting<'a> {
        let number = self.count.replace(self.count.get() + 1);
        self.now.borrow_mut().insert(number, (addr, holder, clock.now()));
        let slot = holder.slot;
        let _wait = waiting_for(format_args!(
            "the host in slot {slot} to release a lock, or to be taken over; see `lunfs hosts`"
        ));
        Waiting { _wait, waits: self, clock, number }
    }

    /// The statistics at time `at`.
    pub fn at(&self, at: Instant) -> LockWaits {
        let wait = |&(addr, holder, began)| LockWait { addr, holder, time: at.since(began) };
        let now: Vec<LockWait> = self.now.borrow().values().map(wait).collect();
        let time = self.ended.get() + now.iter().map(|wait| wait.time).sum();
        LockWaits { count: self.count.get(), time, now }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some((.., began)) = self.waits.now.borrow_mut().remove(&self.number) {
            self.waits.ended.set(self.waits.ended.get() + self.clock.now().since(began));
        }
    }
}
