//! Interrupting an operation that waits for another host.
//!
//! An interrupted operation must have no later effect, or it could overwrite newer data. So its
//! future is never dropped. It fails while waiting for an inode lock, before changing anything
//! under that lock, and the caller gets its reply only after the operation has ended.
//!
//! Waits for a group lock or a running takeover are not interruptible; they have their own bounds.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use tokio::sync::Notify;

use crate::error::{Kind, Result};
use crate::lifecycle::Lifecycle;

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
}

impl Lifecycle {
    /// Runs an operation that `interrupt` may end while it waits.
    pub async fn interruptible<T>(
        &self,
        interrupt: &Rc<Interrupt>,
        operation: impl Future<Output = T>,
    ) -> T {
        let mut operation = pin!(operation);
        poll_fn(|context| {
            // The interrupt is installed only while this operation is polled.
            let outer = self.interrupt.replace(Some(Rc::clone(interrupt)));
            let polled = operation.as_mut().poll(context);
            self.interrupt.replace(outer);
            polled
        })
        .await
    }

    /// Awaits `future`, which must be cancel-safe, unless the operation is interrupted first.
    pub async fn unless_interrupted<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let interrupt = self.interrupt.borrow().clone();
        let Some(interrupt) = interrupt else { return Ok(future.await) };
        match select(pin!(future), pin!(interrupt.wait())).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right(_) => Err(Kind::Interrupted.into()),
        }
    }

    /// Whether the current operation has been interrupted.
    pub fn is_interrupted(&self) -> bool {
        self.interrupt.borrow().as_ref().is_some_and(|interrupt| interrupt.is_raised.get())
    }
}
