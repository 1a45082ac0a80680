//! The io_uring thread, which keeps many reads, writes and flushes in flight.
//!
//! ```text
//!  channel -> waiting -> ready --check deadline--> in flight --> completed
//!                          ^                           |
//!                          +-------- remainder --------+   after short I/O or EAGAIN
//! ```
//!
//! Invariants:
//! - A request owns its buffer until the kernel completes it. If this thread fails, the process
//!   aborts rather than free memory that a device may still access.
//! - Nothing is copied or awaited between the deadline check and the submission (R1).

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use io_uring::squeue::Entry;
use io_uring::{IoUring, Probe, opcode, types};
use lunfs_core::env::IoError;

use super::buffer::BufferPool;
use super::request::{Command, Op, Request};
use super::source::Source;
use crate::wakeup::Wakeup;

/// Requests in flight; more wait.
const DEPTH: usize = 256;
/// `user_data` of the poll on the wake-up eventfd.
const WAKEUP: u64 = u64::MAX;

/// The state of the thread.
pub struct Driver {
    ring: IoUring,
    source: Arc<Source>,
    wakeup: Arc<Wakeup>,
    commands: Receiver<Command>,
    waiting: VecDeque<Command>,
    ready: Vec<Request>,
    in_flight: Vec<Option<Request>>,
    vacant: Vec<usize>,
    pool: BufferPool,
    is_closed: bool,
}

impl Driver {
    /// A driver for `source`; must be made on the thread that runs it.
    pub fn new(
        source: Arc<Source>,
        wakeup: Arc<Wakeup>,
        commands: Receiver<Command>,
    ) -> io::Result<Driver> {
        Ok(Driver {
            ring: new_ring()?,
            source,
            wakeup,
            commands,
            waiting: VecDeque::new(),
            ready: Vec::new(),
            in_flight: (0..DEPTH).map(|_| None).collect(),
            vacant: (0..DEPTH).rev().collect(),
            pool: BufferPool::default(),
            is_closed: false,
        })
    }

    /// Runs until the channel is closed and all requests have completed.
    pub fn run(mut self) {
        let _guard = AbortOnPanic;
        self.arm_wakeup();
        loop {
            self.take_commands();
            self.prepare();
            self.submit_ready();
            if self.is_closed && self.is_idle() {
                return;
            }
            self.wait();
            self.reap();
        }
    }

    fn is_idle(&self) -> bool {
        self.vacant.len() == DEPTH && self.waiting.is_empty() && self.ready.is_empty()
    }

    /// Drains the channel. Returns whether it had new commands or was just closed.
    fn take_commands(&mut self) -> bool {
        let before = self.waiting.len();
        loop {
            match self.commands.try_recv() {
                Ok(command) => self.waiting.push_back(command),
                Err(TryRecvError::Empty) => return self.waiting.len() > before,
                Err(TryRecvError::Disconnected) => {
                    let changed = !self.is_closed || self.waiting.len() > before;
                    self.is_closed = true;
                    return changed;
                }
            }
        }
    }

    /// Turns commands into requests, copying write data, while the queue depth allows.
    fn prepare(&mut self) {
        while self.ready.len() < self.vacant.len() {
            let Some(command) = self.waiting.pop_front() else { return };
            let request = Request::new(command, |len| self.pool.take(len));
            self.ready.push(request);
        }
    }

    fn submit_ready(&mut self) {
        for request in std::mem::take(&mut self.ready) {
            match request.deadline_error() {
                Some(late) => self.finish(request, Err(late)),
                None => self.push(request),
            }
        }
    }

    fn push(&mut self, mut request: Request) {
        let index = self.vacant.pop().expect("ready requests fit the queue depth");
        let entry = entry(&mut request, &self.source).user_data(index as u64);
        self.in_flight[index] = Some(request);
        self.push_entry(&entry);
    }

    fn push_entry(&mut self, entry: &Entry) {
        // SAFETY: the entry points into the buffer of a request that stays in `in_flight` until its
        // completion is reaped (the poll has no buffer); run() aborts rather than drop it.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.expect("the ring is larger than all that is in flight");
    }

    /// Submits the queued entries and sleeps until a completion or a wake-up.
    fn wait(&mut self) {
        self.wakeup.prepare_wait();
        // Commands queued before this point did not signal the eventfd.
        let entered = match self.take_commands() {
            true => self.ring.submit(),
            false => self.ring.submit_and_wait(1),
        };
        self.wakeup.finish_wait();
        match entered.map_err(|e| e.raw_os_error()) {
            Ok(_) | Err(Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)) => {}
            Err(e) => panic!("io_uring_enter failed: {e:?}"),
        }
    }

    /// Arms the poll on the wake-up eventfd.
    fn arm_wakeup(&mut self) {
        let event = types::Fd(self.wakeup.as_fd().as_raw_fd());
        let readable = u32::from(libc::POLLIN.unsigned_abs());
        self.push_entry(&opcode::PollAdd::new(event, readable).build().user_data(WAKEUP));
    }

    fn reap(&mut self) {
        let done: Vec<(u64, i32)> =
            self.ring.completion().map(|c| (c.user_data(), c.result())).collect();
        for (index, result) in done {
            if index == WAKEUP {
                self.wakeup.reset();
                self.arm_wakeup();
                continue;
            }
            let index = usize::try_from(index).expect("user_data is an index");
            let request = self.in_flight[index].take().expect("each request completes once");
            self.vacant.push(index);
            self.on_completion(request, result);
        }
    }

    fn on_completion(&mut self, mut request: Request, result: i32) {
        match request.advance(result, self.source.capabilities().logical_block as usize) {
            Some(outcome) => self.finish(request, outcome),
            None => self.ready.push(request),
        }
    }

    fn finish(&mut self, request: Request, outcome: Result<(), IoError>) {
        let buffer = request.complete(&self.source, outcome);
        self.pool.put(buffer);
    }
}

fn entry(request: &mut Request, source: &Source) -> Entry {
    let file = types::Fd(source.as_fd().as_raw_fd());
    let (op, at, rest) = request.rest();
    let (memory, len) = (rest.as_mut_ptr(), u32::try_from(rest.len()));
    let len = len.expect("no request is as large as 4 GiB");
    match op {
        Op::Read { .. } => opcode::Read::new(file, memory, len).offset(at).build(),
        Op::Write { fua, .. } => {
            let flags = if *fua { libc::RWF_DSYNC } else { 0 };
            opcode::Write::new(file, memory, len).offset(at).rw_flags(flags).build()
        }
        Op::Flush { .. } => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
    }
}

/// Creates a single-issuer ring, or a plain one before Linux 6.0. DEFER_TASKRUN is not used: it
/// posts completions only while we sleep, which never happens under steady load.
fn new_ring() -> io::Result<IoUring> {
    let entries = u32::try_from(2 * DEPTH).expect("a small number");
    let mut builder = IoUring::builder();
    builder.setup_single_issuer().setup_coop_taskrun();
    let ring = builder.build(entries).or_else(|_| IoUring::new(entries))?;
    let mut known = Probe::new();
    // Linux before 5.6 supports neither the probe nor non-vectored reads and writes.
    ring.submitter().register_probe(&mut known)?;
    let needed =
        [opcode::Read::CODE, opcode::Write::CODE, opcode::Fsync::CODE, opcode::PollAdd::CODE];
    match needed.iter().all(|code| known.is_supported(*code)) {
        true => Ok(ring),
        false => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Aborts the process if an I/O thread panics: the device may still access its buffers.
pub struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort();
        }
    }
}
