//! Interrupting an operation that waits for another host, and following or cancelling long work.
//!
//! An interrupted operation must have no later effect, or it could overwrite newer data. So its
//! future is never dropped. It fails while waiting for an inode lock, before changing anything
//! under that lock, and the caller gets its reply only after the operation has ended.
//!
//! Waits for a group lock or a running takeover are not interruptible; they have their own bounds.

use std::cell::Cell;

use tokio::sync::Notify;

use crate::error::{Error, Kind, Result};

/// Raised when the process waiting for an operation receives a signal.
#[derive(Default)]
pub struct Interrupt {
    /// It ends only waits for a source.
    pub(crate) spares_locks: bool,
    is_raised: Cell<bool>,
    raised: Notify,
}

impl Interrupt {
    /// One that ends only waits for the source of a disk.
    pub fn of_sources() -> Interrupt {
        Interrupt { spares_locks: true, ..Interrupt::default() }
    }

    /// Makes the operation fail at its next interruptible wait.
    pub fn raise(&self) {
        self.is_raised.set(true);
        self.raised.notify_waiters();
    }

    /// Waits until the interrupt is raised.
    pub(crate) async fn wait(&self) {
        let raised = self.raised.notified();
        if !self.is_raised.get() {
            raised.await;
        }
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.get()
    }
}

/// Shared by long work and its observer. The work reports how far it is, and looks for a
/// cancellation wherever it can stop.
#[derive(Default)]
pub struct Progress {
    step: Cell<&'static str>,
    done: Cell<u64>,
    total: Cell<u64>,
    pub(crate) cancellation: Interrupt,
}

impl Progress {
    /// Begins a step of `total` bytes; zero if it cannot be measured.
    pub fn begin(&self, step: &'static str, total: u64) {
        self.step.set(step);
        self.done.set(0);
        self.total.set(total);
    }

    /// Adds `bytes` to the size of the step.
    pub fn extend(&self, bytes: u64) {
        self.total.update(|total| total.saturating_add(bytes));
    }

    /// Reports that `done` bytes of the step are complete. An estimate never goes back.
    pub fn reach(&self, done: u64) {
        self.done.set(done.clamp(self.done.get(), self.total.get()));
    }

    /// The name of the current step, for people.
    pub fn step(&self) -> &'static str {
        self.step.get()
    }

    /// The bytes of the step that are complete, and all of them.
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.get(), self.total.get())
    }

    /// Asks the work to stop.
    pub fn cancel(&self) {
        self.cancellation.raise();
    }

    /// Waits until the work is cancelled.
    pub async fn until_cancelled(&self) {
        self.cancellation.wait().await;
    }

    /// Fails with `Interrupted` once the work is cancelled.
    pub fn ensure_not_cancelled(&self) -> Result<()> {
        match self.cancellation.is_raised() {
            true => Err(Error::new(Kind::Interrupted, "cancelled")),
            false => Ok(()),
        }
    }
}
