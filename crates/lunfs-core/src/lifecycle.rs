//! How far a mount has come, and what is under way: operations of programs and tasks of its own.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::Poll;

use futures_util::future::LocalBoxFuture;
use tokio::sync::{Notify, mpsc};

use crate::error::{Error, Kind, Result};
use crate::interrupt::Interrupt;

/// A task of the volume itself.
pub type Task = LocalBoxFuture<'static, ()>;

/// How far a mount has come. It only goes on:
///
/// ```text
/// Serving --unmount--> Closing --nothing under way--> Drained --in place--> Leaving --> Ended
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Operations run.
    Serving,
    /// New operations are refused, and those under way end.
    Closing,
    /// None is under way: requests of others are not served any more.
    Drained,
    /// The slot becomes free: no heartbeat begins any more.
    Leaving,
    /// It is free, and nothing of ours reaches the disk.
    Ended,
}

/// The phase of a mount, its operations and its tasks.
pub struct Lifecycle {
    /// How far it has come.
    pub phase: Cell<Phase>,
    /// Operations under way.
    pub operations: Cell<u64>,
    /// Tasks under way.
    pub tasks: Cell<u64>,
    /// An operation or a task has ended.
    pub tasks_done: Notify,
    /// The mount has ended.
    pub ending: Notify,
    spawned: mpsc::UnboundedSender<Task>,
    /// Where whoever serves the volume gets its tasks from.
    pub to_run: RefCell<Option<mpsc::UnboundedReceiver<Task>>>,
    /// Of the operation that is polled now, if its program can interrupt it.
    pub(crate) interrupt: RefCell<Option<Rc<Interrupt>>>,
}

/// An operation under way.
pub struct Operation(Rc<Lifecycle>);

impl Drop for Operation {
    fn drop(&mut self) {
        self.0.operations.set(self.0.operations.get() - 1);
        self.0.tasks_done.notify_waiters();
    }
}

impl Lifecycle {
    /// That of a new mount.
    pub fn new() -> Rc<Lifecycle> {
        let (spawned, to_run) = mpsc::unbounded_channel();
        Rc::new(Lifecycle {
            phase: Cell::new(Phase::Serving),
            operations: Cell::new(0),
            tasks: Cell::new(0),
            tasks_done: Notify::new(),
            ending: Notify::new(),
            spawned,
            to_run: RefCell::new(Some(to_run)),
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

    /// A mount that could not be left is left again, and does not serve meanwhile.
    pub fn reach(&self, phase: Phase) {
        self.phase.set(self.phase.get().max(phase));
    }

    /// Has unmount begun?
    pub fn is_closing(&self) -> bool {
        self.phase.get() >= Phase::Closing
    }

    /// Runs a task of the volume's own beside the operations. After unmount began it is dropped.
    pub fn spawn<T, F>(self: &Rc<Self>, of: &Weak<T>, task: impl FnOnce(Rc<T>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        if !self.is_closing() {
            self.spawn_service(of, task);
        }
    }

    /// Runs a task that other hosts may wait for, also while unmount waits for operations: those
    /// may wait for other hosts, which wait for locks of ours.
    pub fn spawn_service<T, F>(self: &Rc<Self>, of: &Weak<T>, task: impl FnOnce(Rc<T>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let Some(of) = of.upgrade() else { return };
        if self.phase.get() >= Phase::Drained {
            return;
        }
        self.tasks.set(self.tasks.get() + 1);
        let (work, lifecycle) = (task(of), self.clone());
        let counted = async move {
            work.await;
            lifecycle.tasks.set(lifecycle.tasks.get() - 1);
            lifecycle.tasks_done.notify_waiters();
        };
        // The receiver lives as long as the volume; without it nothing is served any more.
        let _ = self.spawned.send(Box::pin(counted));
    }
}

/// Gives all other tasks of this thread a turn.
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
