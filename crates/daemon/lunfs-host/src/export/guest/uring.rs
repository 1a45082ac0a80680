//! Direct I/O between the memory of requests and the LUN, on an `io_uring` for each connection.
//!
//! Invariants:
//! - R1: the clock is read immediately before each batch is submitted. The pages of a write are
//!   faulted in before that, and entries that the kernel did not accept are never resubmitted.
//! - R50: after a sign of a break, requests are left to the core, also those that have completed.
//! - Guest memory and LUN ranges are in use until the kernel completes the I/O; `drop` waits.
//! - Guest memory is not a registered buffer. A balloon discards pages without notifying the back
//!   end, and the ring would keep using the old ones.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;

use io_uring::squeue::Entry;
use io_uring::{IoUring, opcode, types};
use lunfs_core::env::{Instant, IoError};
use lunfs_sys::boottime;
use lunfs_sys::latency::Timer;
use rustix::event::{PollFd, PollFlags, poll};

use super::runs::Run;
use crate::lun::{Limits, Op, Source, Storage, translate};
use crate::sys::polling::LunSpeed;

/// Submissions in flight. A large read of scattered blocks needs dozens.
const SUBMISSIONS_MAX: usize = 1024;
/// The smallest batch that is submitted while more requests may follow.
const BATCH_MIN: usize = 8;
/// The buffers of a request that qualifies for direct I/O.
pub const BUFFERS_MAX: usize = 128;
/// `IORING_ENTER_GETEVENTS`.
const GET_EVENTS: u32 = 1;
/// The ring's only registered file.
const LUN: types::Fixed = types::Fixed(0);

/// A range of memory that a request owns.
#[derive(Debug)]
#[repr(transparent)]
pub struct Vector(pub libc::iovec);

// SAFETY: this is only an address range, which no code but the kernel's dereferences.
unsafe impl Send for Vector {}

impl Vector {
    pub fn of(bytes: &mut [u8]) -> Vector {
        Vector(libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() })
    }

    /// Its address and its length.
    pub fn range(&self) -> (u64, u64) {
        (self.0.iov_base.addr() as u64, self.0.iov_len as u64)
    }
}

struct Submission {
    tag: usize,
    is_write: bool,
    until: Instant,
    run: Run,
    timer: Timer,
}

/// The direct I/O of one guest.
pub struct GuestUring {
    ring: IoUring,
    source: Arc<Source>,
    /// Prepared for the next `submit`.
    queued: Vec<Submission>,
    submissions: BTreeMap<u64, Submission>,
    next: u64,
    /// Requests that have ended since the last `reap`.
    ended: Vec<(usize, Vec<IoError>)>,
    /// By tag: the number of outstanding submissions, and the errors so far.
    requests: BTreeMap<usize, (usize, Vec<IoError>)>,
    pub speed: LunSpeed,
}

impl GuestUring {
    pub fn new(source: Arc<Source>) -> io::Result<GuestUring> {
        let entries = u32::try_from(SUBMISSIONS_MAX).expect("a small number");
        // Since Linux 5.19 a completion need not interrupt a thread that polls for it.
        let ring = IoUring::builder().setup_coop_taskrun().setup_taskrun_flag().build(entries);
        let ring = ring.or_else(|_| IoUring::new(entries))?;
        ring.submitter().register_files(&[source.as_fd().as_raw_fd()])?;
        let (queued, submissions, ended, requests, speed) = Default::default();
        Ok(GuestUring { ring, source, queued, submissions, next: 0, ended, requests, speed })
    }

    /// The alignment that direct I/O requires of addresses and lengths.
    pub fn unit(&self) -> usize {
        self.source.capabilities().logical_block as usize
    }

    pub fn limits(&self) -> Limits {
        self.source.limits
    }

    /// Prepares a request for the next `submit`. Returns `false` if the ring is full, the kernel
    /// would split a write, or the paths have yet to be identified.
    ///
    /// # Safety
    ///
    /// The memory stays valid until `reap` has returned the tag, or the ring is dropped.
    pub unsafe fn queue(
        &mut self,
        tag: usize,
        is_write: bool,
        runs: Vec<Run>,
        until: Instant,
    ) -> bool {
        let is_whole = |run: &Run| self.limits().can_gather(run.memory.iter().map(Vector::range));
        if runs.len() > SUBMISSIONS_MAX - self.submissions.len() - self.queued.len()
            || (is_write && !runs.iter().all(is_whole))
            || self.source.breaks.is_in_doubt()
        {
            return false;
        }
        self.requests.insert(tag, (runs.len(), Vec::new()));
        let timer = || Timer::start_transfer(is_write);
        let submission = |run| Submission { tag, is_write, until, run, timer: timer() };
        self.queued.extend(runs.into_iter().map(submission));
        true
    }

    /// Submits a batch before it is complete, if it is as large as what the LUN is working on. The
    /// LUN then need not wait while the rest of a deep queue is prepared.
    pub fn submit_if_due(&mut self) -> io::Result<()> {
        let is_due = self.queued.len() >= BATCH_MIN.max(self.submissions.len());
        if is_due { self.submit() } else { Ok(()) }
    }

    /// Submits the queued requests in one system call, in which the kernel merges adjacent ones.
    /// Those whose deadline has passed fail.
    pub fn submit(&mut self) -> io::Result<()> {
        if self.queued.is_empty() {
            return Ok(());
        }
        let (first, mut queued, now) = (self.next, std::mem::take(&mut self.queued), boottime());
        for submission in queued.drain(..) {
            match now < submission.until {
                true => self.push(submission),
                false => self.end(submission.tag, Some(IoError::LeaseExpired)),
            }
        }
        self.queued = queued;
        let submitted = self.ring.submit();
        // Entries that the kernel did not accept would go out with the next submission, possibly
        // after the deadline. The error ends the connection and drops the ring, so there is no next
        // one.
        let accepted = first + submitted.as_ref().map_or(0, |count| *count as u64);
        for submission in self.submissions.split_off(&accepted).into_values() {
            self.end(submission.tag, Some(IoError::Failed("not submitted".into())));
        }
        submitted?;
        if accepted == self.next { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
    }

    fn push(&mut self, submission: Submission) {
        let entry = Self::entry(&submission).user_data(self.next);
        // SAFETY: the entry points into a submission that lives until its completion is reaped.
        // Moving the submission does not move its vectors.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the submission queue was empty and has room for all entries");
        self.submissions.insert(self.next, submission);
        self.next += 1;
    }

    fn entry(submission: &Submission) -> Entry {
        let (vectors, at) = (submission.run.memory.as_ptr().cast(), submission.run.at);
        let count = u32::try_from(submission.run.memory.len()).expect("few buffers");
        match submission.is_write {
            true => opcode::Writev::new(LUN, vectors, count).offset(at).build(),
            false => opcode::Readv::new(LUN, vectors, count).offset(at).build(),
        }
    }

    /// The number of requests that have not ended.
    pub fn count(&self) -> usize {
        self.requests.len()
    }

    /// Whether the kernel has no submission.
    pub fn is_idle(&self) -> bool {
        self.submissions.is_empty()
    }

    /// Whether `reap` has something to do.
    pub fn has_completions(&mut self) -> bool {
        if self.ring.submission().taskrun() {
            // SAFETY: nothing is submitted and no argument is passed. A failure only delays the
            // completions until the next system call.
            let _ =
                unsafe { self.ring.submitter().enter::<libc::sigset_t>(0, 0, GET_EVENTS, None) };
        }
        !self.ended.is_empty() || !self.ring.completion().is_empty()
    }

    /// Reaps completions, and returns the requests that have no submission left in flight, with
    /// their errors.
    pub fn reap(&mut self) -> Vec<(usize, Vec<IoError>)> {
        let depth = self.submissions.len();
        while let Some(completion) = { self.ring.completion().next() } {
            let submission = self.submissions.remove(&completion.user_data());
            let submission = submission.expect("each submission completes once");
            let latency = submission.timer.finish(u64::try_from(completion.result()).ok());
            self.speed.note(latency, depth);
            if submission.is_write {
                self.source.count_cached_write();
            }
            let error = submission.error(completion.result(), &self.source);
            self.source.breaks.note_request(latency, is_error_of_lun(completion.result()));
            let doubt = || IoError::Failed("the paths may lead to another LUN".into());
            self.end(
                submission.tag,
                error.or_else(|| self.source.breaks.is_in_doubt().then(doubt)),
            );
        }
        std::mem::take(&mut self.ended)
    }

    /// Ends one submission of a request.
    fn end(&mut self, tag: usize, error: Option<IoError>) {
        let request = self.requests.get_mut(&tag);
        let (outstanding, errors) = request.expect("a request outlives its submissions");
        *outstanding -= 1;
        errors.extend(error);
        if *outstanding == 0 {
            self.ended.extend(self.requests.remove(&tag).map(|(_, errors)| (tag, errors)));
        }
    }

    /// Waits for a completion. Returns `false` if nothing is left to reap.
    fn wait(&self) -> bool {
        if self.submissions.is_empty() {
            return !self.ended.is_empty();
        }
        // The caller retries after any wake-up. Unlike entering the ring, polling submits nothing.
        let _ = poll(&mut [PollFd::new(self, PollFlags::IN)], None);
        true
    }
}

impl Drop for GuestUring {
    fn drop(&mut self) {
        while self.wait() {
            self.reap();
        }
        // The kernel closes a ring in the background, and would keep the liveness lock until then.
        let _ = self.ring.submitter().unregister_files();
    }
}

/// Readable when a completion is available.
impl AsFd for GuestUring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring keeps the descriptor open as long as `self` lives.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }
}

/// Short I/O, lost or unsuitable memory and transient errors do not come from the LUN.
fn is_error_of_lun(result: i32) -> bool {
    result < 0 && ![libc::EAGAIN, libc::EINTR, libc::EFAULT, libc::EINVAL].contains(&-result)
}

impl Submission {
    fn error(&self, result: i32, source: &Source) -> Option<IoError> {
        let len = self.run.memory.iter().map(|vector| vector.0.iov_len).sum();
        if usize::try_from(result) == Ok(len) {
            return None;
        }
        if !is_error_of_lun(result) {
            return Some(IoError::Failed(format!("io_uring returned {result}")));
        }
        let (op, name) = match self.is_write {
            true => (Op::Write { fua: false, until: self.until }, "write"),
            false => (Op::Read, "read"),
        };
        let what = format!("a guest's {name} of {len} bytes at {}", self.run.at);
        Some(translate(-result, op, &what, Storage::of(source)))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use lunfs_core::DirectEnd;
    use rustix::fs::{FallocateFlags, MemfdFlags};

    use super::*;
    use crate::export::vhost_user_blk::memory::{Span, are_direct};
    use crate::lun::Access;
    use crate::scratch::Scratch;

    const LEN: usize = 1 << 20;
    const FAR: Instant = Instant(u64::MAX);

    fn memory() -> (Span, File) {
        let file = File::from(rustix::fs::memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(LEN as u64).unwrap();
        (Span::map(&file, 0, LEN).unwrap(), file)
    }

    fn uring(image: &Scratch, access: Access) -> GuestUring {
        GuestUring::new(Arc::new(Source::open(image.path(), access).unwrap())).unwrap()
    }

    fn run(at: u64, memory: &Span, parts: &[(usize, usize)]) -> Run {
        let memory = parts
            .iter()
            .map(|(from, len)| Vector(memory.part(*from, *len).unwrap().iovec()))
            .collect();
        Run::new(at, memory)
    }

    fn submit(
        uring: &mut GuestUring,
        tag: usize,
        is_write: bool,
        runs: Vec<Run>,
        until: Instant,
    ) -> io::Result<bool> {
        // SAFETY: each test declares its memory before its ring.
        let has_room = unsafe { uring.queue(tag, is_write, runs, until) };
        uring.submit().map(|()| has_room)
    }

    /// Judges each request as a write.
    fn reap_all(uring: &mut GuestUring) -> Vec<(usize, DirectEnd)> {
        let mut ended = Vec::new();
        while uring.wait() {
            ended.extend(uring.reap());
        }
        let judge = |(tag, errors): (_, Vec<_>)| (tag, DirectEnd::decide(true, &errors, || false));
        ended.into_iter().map(judge).collect()
    }

    fn bytes_at(file: &File, at: u64) -> [u8; 4096] {
        let mut bytes = [0; 4096];
        file.read_exact_at(&mut bytes, at).unwrap();
        bytes
    }

    #[test]
    fn after_a_sign_of_a_break_all_requests_are_left_to_the_core() {
        let image = Scratch::image("break", 1 << 20);
        let (span, _file) = memory();
        let mut uring = uring(&image, Access::ReadWrite);
        let source = Arc::clone(&uring.source);
        source.breaks.enable();
        let runs = || vec![run(0, &span, &[(0, 4096)])];
        for is_write in [true, false] {
            assert!(submit(&mut uring, 1, is_write, runs(), FAR).unwrap());
            source.breaks.add();
            assert_eq!(reap_all(&mut uring), [(1, DirectEnd::Repeat)]);
            assert!(!submit(&mut uring, 2, is_write, runs(), FAR).unwrap());
            assert!(!source.flush_beside_core(false));
            source.breaks.clear(source.breaks.last());
        }
        assert!(submit(&mut uring, 3, true, runs(), FAR).unwrap());
        std::thread::sleep(std::time::Duration::from_secs(1));
        assert_eq!(reap_all(&mut uring), [(3, DirectEnd::Repeat)], "a slow request is a sign");
    }

    #[test]
    fn io_is_submitted_only_before_the_deadline() {
        let image = Scratch::image("mover", 1 << 20);
        let (span, file) = memory();
        let mut uring = uring(&image, Access::ReadWrite);
        file.write_all_at(&[1; 4096], 0).unwrap();
        file.write_all_at(&[2; 4096], 40960).unwrap();
        let runs = || {
            let both = run(8192, &span, &[(40960, 4096), (0, 4096)]);
            vec![both, run(65536, &span, &[(0, 4096)])]
        };
        assert!(submit(&mut uring, 7, true, runs(), boottime()).unwrap());
        assert_eq!(reap_all(&mut uring), [(7, DirectEnd::Repeat)], "the deadline has passed");
        assert_eq!(bytes_at(&image.open(), 8192), [0; 4096], "nothing was written");
        assert!(submit(&mut uring, 7, true, runs(), FAR).unwrap());
        assert_eq!(reap_all(&mut uring), [(7, DirectEnd::Complete)], "one result for both runs");
        let found = [8192, 12288, 65536].map(|at| bytes_at(&image.open(), at)[9]);
        assert_eq!(found, [2, 1, 1]);
        assert_eq!(uring.source.cached_writes(), 2, "a restart of the array can lose them");
        assert!(
            submit(&mut uring, 8, false, vec![run(12288, &span, &[(8192, 4096)])], FAR).unwrap()
        );
        assert_eq!(reap_all(&mut uring), [(8, DirectEnd::Complete)]);
        assert_eq!(bytes_at(&file, 8192), [1; 4096]);
    }

    #[test]
    fn early_batches_grow_with_what_the_lun_is_working_on() {
        let image = Scratch::image("mover-batches", 1 << 20);
        let (span, _file) = memory();
        let mut uring = uring(&image, Access::ReadWrite);
        let mut ends = Vec::new();
        for tag in 1..=40 {
            // SAFETY: the memory is declared before the ring.
            assert!(unsafe { uring.queue(tag, false, vec![run(0, &span, &[(0, 4096)])], FAR) });
            uring.submit_if_due().unwrap();
            ends.extend(uring.queued.is_empty().then_some(tag));
        }
        assert_eq!(ends, [8, 16, 32]);
    }

    #[test]
    fn lost_memory_is_never_written_as_zeroes() {
        let image = Scratch::image("mover-gone", 1 << 20);
        image.open().write_all_at(&[5; 8192], 0).unwrap();
        let (span, file) = memory();
        let mut uring = uring(&image, Access::ReadWrite);
        file.set_len(4096).unwrap();
        let gone = || run(0, &span, &[(8192, 4096)]);
        assert!(submit(&mut uring, 1, false, vec![gone()], FAR).unwrap());
        assert_eq!(reap_all(&mut uring), [(1, DirectEnd::Repeat)], "falls back to copying");
        assert!(span.part(8192, 4096).unwrap().vector(true).is_err());
        // The trapped mapping now holds zeroes, but the direct I/O mapping must not.
        let iovec = gone().memory[0].0;
        let entry = opcode::Writev::new(types::Fd(uring.source.as_fd().as_raw_fd()), &iovec, 1);
        // SAFETY: the vector lives until the completion is reaped.
        unsafe { uring.ring.submission().push(&entry.build()) }.unwrap();
        uring.ring.submit_and_wait(1).unwrap();
        assert_eq!(uring.ring.completion().next().unwrap().result(), -libc::EFAULT);
        assert_eq!(bytes_at(&image.open(), 0), [5; 4096]);
    }

    #[test]
    fn io_follows_memory_that_a_balloon_has_discarded() {
        let image = Scratch::image("mover-balloon", 1 << 20);
        let (span, file) = memory();
        let mut uring = uring(&image, Access::ReadWrite);
        for byte in [1, 2] {
            file.write_all_at(&[byte; 4096], 0).unwrap();
            assert!(submit(&mut uring, 1, true, vec![run(0, &span, &[(0, 4096)])], FAR).unwrap());
            assert_eq!(reap_all(&mut uring), [(1, DirectEnd::Complete)]);
            assert_eq!(bytes_at(&image.open(), 0), [byte; 4096]);
            let discard = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, discard, 0, 4096).unwrap();
        }
    }

    #[test]
    fn failed_write_is_in_doubt_but_failed_read_is_not() {
        let image = Scratch::image("mover-doubt", 1 << 20);
        let (span, _file) = memory();
        let mut uring = uring(&image, Access::ReadOnly);
        assert!(submit(&mut uring, 1, true, vec![run(0, &span, &[(0, 4096)])], FAR).unwrap());
        assert!(matches!(&reap_all(&mut uring)[..], [(1, DirectEnd::InDoubt(_))]));
        assert!(
            submit(&mut uring, 2, false, vec![run(1 << 20, &span, &[(0, 4096)])], FAR).unwrap()
        );
        assert_eq!(reap_all(&mut uring), [(2, DirectEnd::Repeat)], "short read beyond the end");
    }

    #[test]
    fn direct_io_needs_aligned_local_ram() {
        let image = Scratch::image("mover-reach", 1 << 20);
        let uring = uring(&image, Access::ReadWrite);
        let (span, _file) = memory();
        let supports_all = |spans: &[Span]| are_direct(spans, uring.unit());
        let supports = |from, len| supports_all(&[span.part(from, len).unwrap()]);
        assert!(supports(4096, 4096));
        assert!(!supports(4097, 4096) && !supports(4096, 4095));
        assert!(!supports_all(&vec![span.part(0, 4096).unwrap(); BUFFERS_MAX + 1]));
        let elsewhere = File::options().read(true).write(true).open("/dev/zero").unwrap();
        assert!(!supports_all(&[Span::map(&elsewhere, 0, 4096).unwrap()]));
    }
}
