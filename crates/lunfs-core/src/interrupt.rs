//! Signals to programs: what ends the wait of an operation for other hosts.
//!
//! An operation that gives up must not have an effect later: whoever comes after its program would
//! lose what it writes. So it is never dropped. It gives up where it waits for a lock of a file or
//! directory, before it has changed anything under it, and its program is told when it has ended.
//!
//! The wait for a group has a bound of its own, and so has a takeover that is under way.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use tokio::sync::Notify;

use crate::error::{Kind, Result};
use crate::lifecycle::Lifecycle;

/// Whether the program that waits for an operation has a signal.
#[derive(Default)]
pub struct Interrupt {
    is_raised: Cell<bool>,
    raised: Notify,
}

impl Interrupt {
    /// Has the operation give up where it waits.
    pub fn raise(&self) {
        self.is_raised.set(true);
        self.raised.notify_waiters();
    }

    /// Ends when it is raised.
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
            // Whatever is polled in here belongs to this operation, and nothing else does.
            let outer = self.interrupt.replace(Some(Rc::clone(interrupt)));
            let polled = operation.as_mut().poll(context);
            self.interrupt.replace(outer);
            polled
        })
        .await
    }

    /// Waits for a turn, unless the operation is interrupted before. Dropping `turn` gives it up.
    pub async fn unless_interrupted<T>(&self, turn: impl Future<Output = T>) -> Result<T> {
        let interrupt = self.interrupt.borrow().clone();
        let Some(interrupt) = interrupt else { return Ok(turn.await) };
        match select(pin!(turn), pin!(interrupt.wait())).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right(_) => Err(Kind::Interrupted.into()),
        }
    }

    /// Is the operation that runs now to give up?
    pub fn is_interrupted(&self) -> bool {
        self.interrupt.borrow().as_ref().is_some_and(|interrupt| interrupt.is_raised.get())
    }
}
