//! Holds writes back while this host's registration with the array is in question (R15).
//!
//! ```text
//!  open --a request is refused, a key is missing, a path is new--> held
//!    ^                                                              | writes drain
//!    +-------- paths registered, then the slot is still ours -------+
//! ```
//!
//! Any path may register at any time, also that of a fenced host, whose queued writes would then
//! land. So every write is counted from the gate to its completion, and `membership/array`
//! registers only while the gate is held and the count is zero.

use std::cell::Cell;
use std::rc::Rc;

use tokio::sync::Notify;

use super::Device;
use crate::env::IoFuture;
use crate::error::Result;

/// The state of the hold.
#[derive(Default)]
pub(super) struct Hold {
    is_held: Cell<bool>,
    writes: Rc<Writes>,
}

#[derive(Default)]
struct Writes {
    in_flight: Cell<usize>,
    /// The caller of a write stopped waiting, so its completion will never be seen.
    is_abandoned: Cell<bool>,
    drained: Notify,
}

/// A write between the gate and its completion.
pub struct InFlight {
    writes: Rc<Writes>,
    /// Dropping this value now would not mean that the write has completed.
    is_pending: bool,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let writes = &self.writes;
        writes.is_abandoned.set(writes.is_abandoned.get() || self.is_pending);
        writes.in_flight.set(writes.in_flight.get() - 1);
        // Equivalent mutation (with true): the waiter checks the count again.
        if writes.in_flight.get() == 0 {
            writes.drained.notify_waiters();
        }
    }
}

impl Device {
    /// Counts a write that has just passed the gate, until the result is dropped.
    pub fn begin_write(&self) -> InFlight {
        let writes = self.hold.writes.clone();
        writes.in_flight.set(writes.in_flight.get() + 1);
        InFlight { writes, is_pending: false }
    }

    /// Runs a write that has just passed the gate.
    pub(super) async fn track<T>(&self, write: IoFuture<T>) -> T {
        let mut in_flight = self.begin_write();
        in_flight.is_pending = true;
        let result = write.await;
        in_flight.is_pending = false;
        result
    }

    /// Closes the gate until `end_hold`, whatever the lease.
    pub fn hold(&self) {
        self.hold.is_held.set(true);
        self.map_caches.suspend();
        self.changed.notify_waiters();
    }

    /// Lets the lease decide again.
    pub fn end_hold(&self) {
        self.hold.is_held.set(false);
        // Equivalent mutation (delete): the heartbeat that follows wakes them too.
        self.changed.notify_waiters();
    }

    /// Whether the gate is held closed.
    pub fn is_held(&self) -> bool {
        self.hold.is_held.get()
    }

    /// Waits until the gate is held closed.
    pub async fn until_held(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_held() {
                return;
            }
            changed.await;
        }
    }

    /// Waits until no write is in flight; the gate must be held. Self-fences if that is unknowable.
    pub async fn drain_writes(&self) -> Result<()> {
        assert!(self.is_held(), "writes drain only behind a closed gate");
        self.map_caches.drain_all_writes().await;
        let writes = &self.hold.writes;
        loop {
            let drained = writes.drained.notified();
            if writes.in_flight.get() == 0 {
                break;
            }
            drained.await;
        }
        if writes.is_abandoned.get() {
            let why = "this host cannot register again: a write that it gave up may be queued";
            return Err(self.self_fence(why));
        }
        Ok(())
    }
}
