//! The phase of a mount, and its operations and background tasks in flight.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::Poll;

use futures_util::future::{Either, LocalBoxFuture, select};
use tokio::sync::{Notify, mpsc};

use crate::error::{Error, Kind, Result};
use crate::interrupt::Interrupt;
use crate::waits::Waits;

/// A background task.
pub type Task = LocalBoxFuture<'static, ()>;

/// The phase of a mount. It only advances:
///
/// ```text
/// Serving --unmount--> Closing --none in flight--> Drained --checkpoint--> Leaving --> Ended
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Operations run.
    Serving,
    /// New operations are refused; those in flight complete.
    Closing,
    /// Nothing is in flight, and requests of other hosts are no longer served.
    Drained,
    /// The slot is being freed; no new heartbeat starts.
    Leaving,
    /// The slot is free; no further write reaches the LUN.
    Ended,
}

/// The phase of a mount, its operations and its tasks.
pub struct Lifecycle {
    /// The current phase.
    pub phase: Cell<Phase>,
    /// Operations in flight.
    pub operations: Cell<u64>,
    /// Tasks in flight.
    pub tasks: Cell<u64>,
    /// Notified when an operation or task ends.
    pub tasks_done: Notify,
    /// Notified when the mount ends.
    pub ending: Notify,
    /// Waits for locks of other hosts.
    pub waits: Waits,
    spawned: mpsc::UnboundedSender<Task>,
    /// Spawned tasks; `Volume::serve` takes the receiver and runs them.
    pub task_queue: RefCell<Option<mpsc::UnboundedReceiver<Task>>>,
    /// The interrupt of the operation being polled, if it has one.
    interrupt: RefCell<Option<Rc<Interrupt>>>,
}

/// Counts an operation as in flight until dropped.
pub struct Operation(Rc<Lifecycle>);

impl Drop for Operation {
    fn drop(&mut self) {
        self.0.operations.set(self.0.operations.get() - 1);
        self.0.tasks_done.notify_waiters();
    }
}

impl Lifecycle {
    /// Starts in the phase `Serving`.
    pub fn new() -> Rc<Lifecycle> {
        let (spawned, task_queue) = mpsc::unbounded_channel();
        Rc::new(Lifecycle {
            phase: Cell::new(Phase::Serving),
            operations: Cell::new(0),
            tasks: Cell::new(0),
            tasks_done: Notify::new(),
            ending: Notify::new(),
            waits: Waits::default(),
            spawned,
            task_queue: RefCell::new(Some(task_queue)),
            interrupt: RefCell::default(),
        })
    }

    /// Counts an operation while it lasts; refused once unmount has begun.
    pub fn operation(self: &Rc<Self>) -> Result<Operation> {
        if self.is_closing() {
            return Err(Error::new(Kind::Stopped, "the volume is being unmounted"));
        }
        self.operations.set(self.operations.get() + 1);
        Ok(Operation(self.clone()))
    }

    /// Advances to `phase`, never back: a failed unmount can be retried, but does not resume
    /// service.
    pub fn advance_to(&self, phase: Phase) {
        self.phase.set(self.phase.get().max(phase));
    }

    /// Whether unmount has begun.
    pub fn is_closing(&self) -> bool {
        self.phase.get() >= Phase::Closing
    }

    /// Spawns a background task, or drops it if unmount has begun.
    pub fn spawn<T, F>(self: &Rc<Self>, owner: &Weak<T>, task: impl FnOnce(Rc<T>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        if !self.is_closing() {
            self.spawn_service(owner, task);
        }
    }

    /// Spawns a task that other hosts may wait for, even while unmount drains operations: those may
    /// wait for hosts that in turn wait for our locks.
    pub fn spawn_service<T, F>(self: &Rc<Self>, owner: &Weak<T>, task: impl FnOnce(Rc<T>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let Some(owner) = owner.upgrade() else { return };
        if self.phase.get() >= Phase::Drained {
            return;
        }
        self.tasks.set(self.tasks.get() + 1);
        let (work, lifecycle) = (task(owner), self.clone());
        let counted = async move {
            work.await;
            lifecycle.tasks.set(lifecycle.tasks.get() - 1);
            lifecycle.tasks_done.notify_waiters();
        };
        // The receiver lives as long as the volume; without it nothing is served any more.
        let _ = self.spawned.send(Box::pin(counted));
    }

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
        self.interruptibly(false, future).await
    }

    /// The same, perhaps for a wait for a source.
    pub async fn interruptibly<T>(
        &self,
        is_for_source: bool,
        future: impl Future<Output = T>,
    ) -> Result<T> {
        let interrupt =
            self.interrupt.borrow().clone().filter(|it| is_for_source || !it.spares_locks);
        let Some(interrupt) = interrupt else { return Ok(future.await) };
        match select(pin!(future), pin!(interrupt.wait())).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right(_) => Err(Kind::Interrupted.into()),
        }
    }

    /// Whether the current operation has been interrupted.
    pub fn is_interrupted(&self) -> bool {
        self.interrupt.borrow().as_ref().is_some_and(|it| it.is_raised() && !it.spares_locks)
    }
}

/// Yields to the other tasks of this thread.
pub async fn yield_now() {
    let mut is_first = true;
    poll_fn(|context| {
        if std::mem::replace(&mut is_first, false) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}

/// The volume behind a trait through which a layer calls upwards.
pub(crate) fn upcall<T: ?Sized>(volume: &Weak<T>) -> Rc<T> {
    volume.upgrade().expect("operations and tasks borrow the volume")
}
