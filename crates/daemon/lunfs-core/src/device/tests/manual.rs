//! An environment in which the test completes each request and polls each task.
//!
//! Unit tests cannot use the testkit, which implements the traits of another build of this crate.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture, TryFutureExt};
use lunfs_format::{BLOCK, Heartbeat, SlotNo, Timestamp};
use tokio::sync::oneshot;

use crate::device::Device;
use crate::env::{
    Capabilities, Clock, Compared, Env, Fence, FenceError, Instant, IoError, IoFuture, Lun,
    ProcessState, Rng,
};

/// A request. Writes carry their first block and their length in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Read,
    Write(u64, u64),
    WriteFua(u64, u64),
    Flush,
    Compare,
    Sleep(Duration),
}

/// The data of a read. For a compare-and-write, any data means a miscompare.
pub type Reply = Result<Vec<u8>, IoError>;

pub const DONE: Reply = Ok(Vec::new());
pub const FAILED: Reply = Err(IoError::Failed(String::new()));
pub const LEASE: Duration = Duration::from_secs(1000);

#[derive(Default)]
pub struct ManualEnv {
    now: Cell<Instant>,
    in_flight: RefCell<Vec<(Op, Vec<u8>, oneshot::Sender<Reply>)>>,
    /// The lease expiry that came with the last write.
    pub until: Cell<Instant>,
    /// The value that the RNG returns.
    pub random: Cell<u64>,
}

/// A device whose lease is open for `LEASE`.
pub fn leased_device() -> (Device, Rc<ManualEnv>) {
    let env = Rc::new(ManualEnv::default());
    let traits = Env {
        lun: env.clone(),
        fence: env.clone(),
        clock: env.clone(),
        rng: env.clone(),
        on_takeover: None,
    };
    let device = Device::new(traits, 512);
    device.set_lease(device.now() + LEASE);
    (device, env)
}

impl ManualEnv {
    pub fn advance(&self, by: Duration) {
        self.now.set(self.now.get() + by);
    }

    /// The requests in flight, oldest first.
    pub fn in_flight(&self) -> Vec<Op> {
        self.in_flight.borrow().iter().map(|(op, ..)| *op).collect()
    }

    /// Completes one of the requests in flight and returns the data that it wrote.
    pub fn complete(&self, index: usize, reply: Reply) -> Vec<u8> {
        let (op, data, sender) = self.in_flight.borrow_mut().remove(index);
        if let Op::Sleep(duration) = op {
            self.advance(duration);
        }
        sender.send(reply).expect("the request is awaited");
        data
    }

    /// Runs `task`, asserts that `op` is the only request in flight, and completes it.
    #[track_caller]
    pub fn serve<T>(&self, task: &mut Task<'_, T>, op: Op, reply: Reply) -> Vec<u8> {
        assert!(task.is_waiting(), "the task ended before {op:?}");
        assert_eq!(self.in_flight(), [op]);
        self.complete(0, reply)
    }

    /// Runs `future` on a healthy LUN; returns its output and its requests.
    pub fn serve_all<T>(&self, future: impl Future<Output = T>) -> (T, Vec<Op>) {
        let (mut task, mut ops) = (Task::start(future), Vec::new());
        while task.is_waiting() {
            ops.push(self.in_flight()[0]);
            self.complete(0, DONE);
        }
        (task.finish(), ops)
    }

    fn submit(&self, op: Op, data: Vec<u8>) -> IoFuture<Reply> {
        let (sender, receiver) = oneshot::channel();
        self.in_flight.borrow_mut().push((op, data, sender));
        Box::pin(receiver.map(|reply| reply.expect("the environment outlives its tasks")))
    }
}

impl Lun for ManualEnv {
    fn capabilities(&self) -> Capabilities {
        unreachable!()
    }
    fn read(&self, _: u64, _: usize) -> IoFuture<Reply> {
        self.submit(Op::Read, Vec::new())
    }
    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        self.until.set(until);
        let op = if fua { Op::WriteFua } else { Op::Write };
        Box::pin(self.submit(op(at / BLOCK as u64, (data.len() / BLOCK) as u64), data).map_ok(drop))
    }
    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        Box::pin(self.submit(Op::Flush, Vec::new()).map_ok(drop))
    }
    fn compare_and_write(
        &self,
        _: u64,
        _: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        self.until.set(until);
        let compared =
            |data: Vec<u8>| if data.is_empty() { Compared::Written } else { Compared::Miscompare };
        Box::pin(self.submit(Op::Compare, new).map_ok(compared))
    }
    fn unmap(&self, _: u64, _: u64, _: Instant) -> IoFuture<Result<(), IoError>> {
        unreachable!()
    }
}

impl Clock for ManualEnv {
    fn now(&self) -> Instant {
        self.now.get()
    }
    fn sleep_until(&self, at: Instant) -> IoFuture<()> {
        Box::pin(self.submit(Op::Sleep(at.since(self.now())), Vec::new()).map(drop))
    }
    fn wall(&self) -> Timestamp {
        Timestamp::default()
    }
}

impl Rng for ManualEnv {
    fn next(&self) -> u64 {
        self.random.get()
    }
}

impl Fence for ManualEnv {
    fn acquire_liveness_lock(&self, _: SlotNo) -> Result<bool, FenceError> {
        unreachable!()
    }
    fn release_liveness_lock(&self, _: SlotNo) {}
    fn process_state(&self, _: SlotNo) -> ProcessState {
        unreachable!()
    }
    fn fence(&self, _: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        unreachable!()
    }
    fn wait_for_exit(&self, _: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        unreachable!()
    }
    fn method(&self) -> &'static str {
        unreachable!()
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A future that is polled only after a wake-up, so that a lost wake-up fails the test.
pub struct Task<'f, T> {
    future: LocalBoxFuture<'f, T>,
    woken: Arc<Woken>,
    output: Poll<T>,
}

impl<'f, T> Task<'f, T> {
    /// Runs `future` until it first waits.
    pub fn start(future: impl Future<Output = T> + 'f) -> Task<'f, T> {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let mut task = Task { future: Box::pin(future), woken, output: Poll::Pending };
        task.is_waiting();
        task
    }

    /// Runs the task as far as it gets; returns whether it is unfinished.
    pub fn is_waiting(&mut self) -> bool {
        let waker = Waker::from(self.woken.clone());
        while self.output.is_pending() && self.woken.0.swap(false, Ordering::Relaxed) {
            self.output = self.future.poll_unpin(&mut Context::from_waker(&waker));
        }
        self.output.is_pending()
    }

    /// Runs the task, which must end without a further event.
    #[track_caller]
    pub fn finish(mut self) -> T {
        self.is_waiting();
        let Poll::Ready(output) = self.output else { panic!("the task is still waiting") };
        output
    }
}
