//! An io_uring that keeps many reads, writes and flushes in flight.
//!
//! ```text
//!  waiting --check deadline--> in flight --> completed
//!     ^                           |
//!     +-------- remainder --------+   after short I/O or EAGAIN
//! ```
//!
//! Invariants:
//! - A request owns its buffer until the kernel completes it. A ring that is dropped earlier leaks
//!   the buffer rather than free memory that a device may still access.
//! - Nothing is copied or awaited between the deadline check and the submission (R1).

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;

use io_uring::squeue::Entry;
use io_uring::{IoUring, Probe, opcode, types};
use lunfs_core::env::Instant;
use lunfs_sys::boottime;

use super::arena;
use super::errno::{Op, Storage};
use super::request::Request;
use super::source::Source;
use crate::sys::polling::LunSpeed;

/// Requests in flight; more wait.
const DEPTH: usize = 256;
/// `user_data` of the poll that `watch` arms.
const WATCHED: u64 = u64::MAX;

/// The ring and its requests. Only the thread that made it may use it.
pub struct Ring {
    ring: IoUring,
    source: Arc<Source>,
    waiting: VecDeque<Request>,
    /// Each with the time of its submission.
    in_flight: Vec<Option<(Request, Instant)>>,
    vacant: Vec<usize>,
    /// The earliest deadline of the writes that the kernel has not accepted yet.
    until: Instant,
    /// The arena is the registered buffer.
    has_arena: bool,
    pub speed: LunSpeed,
}

/// What `reap` has found.
#[derive(Default)]
pub struct Reaped {
    pub has_completions: bool,
    pub is_watched_readable: bool,
}

impl Ring {
    pub fn new(source: Arc<Source>) -> io::Result<Ring> {
        Ok(Ring {
            ring: new_ring()?,
            source,
            waiting: VecDeque::new(),
            in_flight: (0..DEPTH).map(|_| None).collect(),
            vacant: (0..DEPTH).rev().collect(),
            until: Instant::FAR,
            has_arena: false,
            speed: LunSpeed::default(),
        })
    }

    /// Queues a request for the next `submit`.
    pub fn push(&mut self, request: Request) {
        self.waiting.push_back(request);
    }

    pub fn is_idle(&self) -> bool {
        self.vacant.len() == DEPTH && self.waiting.is_empty()
    }

    /// Registers the region of `arena::prepare_for_registration`. Fails if the process may not
    /// lock that much memory.
    pub fn register_arena(&mut self, region: Range<usize>) -> io::Result<()> {
        let iov_base = std::ptr::with_exposed_provenance_mut(region.start);
        let region = libc::iovec { iov_base, iov_len: region.len() };
        // SAFETY: the arena is never unmapped.
        unsafe { self.ring.submitter().register_buffers(&[region]) }?;
        self.has_arena = true;
        Ok(())
    }

    /// Whether `submit` has something to do.
    pub fn can_submit(&mut self) -> bool {
        !(self.waiting.is_empty() || self.vacant.is_empty()) || !self.ring.submission().is_empty()
    }

    /// Submits the waiting requests in one system call, then waits for `completions` events.
    pub fn submit(&mut self, completions: usize) {
        let now = boottime();
        // Entries that the kernel has left cannot be withdrawn, so the process must end.
        assert!(now < self.until, "the kernel refused writes until the lease expired");
        while !self.vacant.is_empty()
            && let Some(request) = self.waiting.pop_front()
        {
            match request.deadline_error() {
                Some(late) => request.complete(&self.source, Err(late)),
                None => self.start(request, now),
            }
        }
        match self.ring.submit_and_wait(completions).map_err(|e| e.raw_os_error()) {
            Ok(_) | Err(Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)) => {}
            Err(e) => panic!("io_uring_enter failed: {e:?}"),
        }
        if self.ring.submission().is_empty() {
            self.until = Instant::FAR;
        }
    }

    fn start(&mut self, mut request: Request, now: Instant) {
        let index = self.vacant.pop().expect("the caller has checked");
        let entry = entry(&mut request, &self.source, self.has_arena).user_data(index as u64);
        if let (Op::Write { until, .. }, ..) = request.rest() {
            self.until = self.until.min(until);
        }
        self.in_flight[index] = Some((request, now));
        self.push_entry(&entry);
    }

    fn push_entry(&mut self, entry: &Entry) {
        // SAFETY: the entry points into the buffer of a request that stays in `in_flight` until its
        // completion is reaped, or is leaked. A poll has no buffer.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.expect("the ring is larger than all that is in flight");
    }

    /// Makes `reap` report once that a descriptor is readable.
    pub fn watch(&mut self, descriptor: BorrowedFd<'_>) {
        let readable = u32::from(libc::POLLIN.unsigned_abs());
        let poll = opcode::PollAdd::new(types::Fd(descriptor.as_raw_fd()), readable);
        self.push_entry(&poll.build().user_data(WATCHED));
    }

    /// Replies to completed requests, and queues the remainders of others.
    pub fn reap(&mut self) -> Reaped {
        let (mut reaped, unit) = (Reaped::default(), self.source.capabilities().logical_block);
        let (now, depth) = (boottime(), DEPTH - self.vacant.len());
        for completion in self.ring.completion() {
            if completion.user_data() == WATCHED {
                reaped.is_watched_readable = true;
                continue;
            }
            reaped.has_completions = true;
            let index = usize::try_from(completion.user_data()).expect("user_data is an index");
            let (mut request, began) =
                self.in_flight[index].take().expect("each request completes once");
            self.vacant.push(index);
            self.speed.note(now.since(began), depth);
            match request.advance(completion.result(), unit as usize, || Storage::of(&self.source))
            {
                Some(outcome) => request.complete(&self.source, outcome),
                None => self.waiting.push_front(request),
            }
        }
        reaped
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        if self.vacant.len() < DEPTH {
            std::mem::take(&mut self.in_flight).leak();
        }
    }
}

/// Readable when a completion is available.
impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.ring.as_raw_fd()
    }
}

fn entry(request: &mut Request, source: &Source, has_arena: bool) -> Entry {
    let file = types::Fd(source.as_fd().as_raw_fd());
    let (op, at, rest) = request.rest();
    let is_registered = has_arena && arena::contains(rest);
    let (memory, len) = (rest.as_ptr(), u32::try_from(rest.len()));
    let len = len.expect("no request is as large as 4 GiB");
    match op {
        Op::Read => {
            let memory = request.unfilled().as_mut_ptr();
            match is_registered {
                true => opcode::ReadFixed::new(file, memory, len, 0).offset(at).build(),
                false => opcode::Read::new(file, memory, len).offset(at).build(),
            }
        }
        Op::Write { fua, .. } => {
            let flags = if fua { libc::RWF_DSYNC } else { 0 };
            match is_registered {
                true => {
                    opcode::WriteFixed::new(file, memory, len, 0).offset(at).rw_flags(flags).build()
                }
                false => opcode::Write::new(file, memory, len).offset(at).rw_flags(flags).build(),
            }
        }
        Op::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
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
