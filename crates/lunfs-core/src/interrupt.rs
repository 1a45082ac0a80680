//! Interrupting an operation that waits for another host.
//!
//! An interrupted operation must have no later effect, or it could overwrite newer data. So its
//! future is never dropped. It fails while waiting for an inode lock, before changing anything
//! under that lock, and the caller gets its reply only after the operation has ended.
//!
//! Waits for a group lock or a running takeover are not interruptible; they have their own bounds.

use std::cell::Cell;

use tokio::sync::Notify;

/// Raised when the process waiting for an operation receives a signal.
#[derive(Default)]
pub struct Interrupt {
    is_raised: Cell<bool>,
    raised: Notify,
}

impl Interrupt {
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
