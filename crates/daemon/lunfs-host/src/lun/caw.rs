//! Emulated compare-and-write: lock, read, compare, write, flush.
//!
//! One thread locks for all requests of this process, because OFD locks do not exclude threads that
//! share a description. Concurrent requests share one flush:
//!
//! ```text
//! pending --try lock--> batch: read, compare and write each -> one fdatasync
//!     ^                    |                                -> unlock all -> replies
//!     +-- lock is held ----+   retried every millisecond, for at most LOCK_TIMEOUT
//! ```
//!
//! The thread never waits for a lock while holding another, so hosts cannot deadlock.
//!
//! If the storage's write unit is larger than the block, the whole [`Window`] is rewritten,
//! including the neighbouring sectors. The lock then covers the window and excludes hosts that
//! change a neighbour, whatever unit they use:
//!
//! ```text
//!  CAW_BASE + offset   0        512       1024                4096
//!  window of 4096      |===================================|
//!  block at 512                  |=======|                       excluded
//! ```
//!
//! A failed write of a window may land later and revert the neighbours. Its lock is therefore
//! retained until this process rewrites the window or exits.
//!
//! A crash between write and flush leaves the new image visible but perhaps not durable. The caller
//! got no reply, and any host that acts on the image does so with its own compare-and-write, whose
//! flush makes both durable.
//!
//! A failed flush affects all completed writes of this process. It is reported as `Unflushed`, and
//! every later compare-and-write fails.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use lunfs_core::env::{Compared, Instant, IoError};
use lunfs_sys::{boottime, ofd};
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::arena::ALIGNMENT;
use super::buffer::AlignedBuffer;
use super::errno::explain;
use super::source::Source;
use super::unit::Window;

/// How long a request waits for a lock that another process holds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a contended lock is retried.
const LOCK_RETRY: Duration = Duration::from_millis(1);
/// Requests that share a flush.
const BATCH_MAX: usize = 64;
/// Requests of a batch that one thread executes in sequence.
const PER_THREAD: usize = 8;

type Outcome = Result<Compared, IoError>;

/// One compare-and-write.
pub struct Exchange {
    /// Byte offset of the block.
    pub at: u64,
    /// The expected contents.
    pub expect: Vec<u8>,
    /// The new contents.
    pub new: Vec<u8>,
    /// Deadline for submitting the write.
    pub until: Instant,
}

impl Exchange {
    /// The range that is actually written.
    fn window(&self, unit: usize) -> Window {
        Window::around(self.at, self.expect.len(), unit)
    }
}

/// A compare-and-write and its reply channel.
pub struct Request {
    pub exchange: Exchange,
    pub reply: oneshot::Sender<Outcome>,
}

struct Pending {
    request: Request,
    since: Instant,
}

/// Serves requests until their senders are gone.
pub fn serve(source: &Source, requests: &Receiver<Request>) {
    let mut pending: Vec<Pending> = Vec::new();
    // Windows whose last write failed.
    let mut retained = BTreeSet::new();
    let mut pause = Duration::ZERO;
    while gather(requests, &mut pending, pause) {
        let unit = source.write_unit();
        let batch = lock_batch(source, unit, &mut pending);
        // The remaining requests wait for other processes, or for this batch.
        pause = if batch.is_empty() { LOCK_RETRY } else { Duration::ZERO };
        execute_batch(source, unit, batch, &mut retained);
        expire_pending(&mut pending);
    }
}

/// Performs one compare-and-write synchronously, for processes that run no core.
pub fn compare_and_write_blocking(source: &Source, exchange: &Exchange) -> Outcome {
    let since = boottime();
    loop {
        let unit = source.write_unit();
        if let Some(_lock) = WindowLock::take(source, exchange.window(unit))? {
            return exchange_all(source, unit, &[exchange])
                .pop()
                .expect("one exchange, one outcome");
        }
        if boottime().since(since) > LOCK_TIMEOUT {
            return Err(lock_timeout(exchange.at));
        }
        thread::sleep(LOCK_RETRY);
    }
}

/// Collects queued requests, waiting up to `pause`, or indefinitely if none is pending. Returns
/// `false` once nothing is pending and the channel is closed.
fn gather(requests: &Receiver<Request>, pending: &mut Vec<Pending>, pause: Duration) -> bool {
    let first = match pending.is_empty() {
        true => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
        false => requests.recv_timeout(pause),
    };
    match first {
        Ok(request) => pending.push(Pending { request, since: boottime() }),
        Err(RecvTimeoutError::Timeout) => {}
        Err(RecvTimeoutError::Disconnected) if pending.is_empty() => return false,
        Err(RecvTimeoutError::Disconnected) => thread::sleep(pause),
    }
    while let Ok(request) = requests.try_recv() {
        pending.push(Pending { request, since: boottime() });
    }
    true
}

/// Moves requests whose window could be locked from `pending` into a batch, one per window.
fn lock_batch<'s>(
    source: &'s Source,
    unit: usize,
    pending: &mut Vec<Pending>,
) -> Vec<(Request, WindowLock<'s>)> {
    let mut batch: Vec<(Request, WindowLock)> = Vec::new();
    let mut left: Vec<Pending> = Vec::new();
    for waiting in pending.drain(..) {
        let window = waiting.request.exchange.window(unit);
        let overlaps = |request: &Request| request.exchange.window(unit).overlaps(&window);
        let busy = batch.len() == BATCH_MAX
            || batch.iter().any(|(request, _)| overlaps(request))
            || left.iter().any(|other| overlaps(&other.request));
        let lock = if busy { Ok(None) } else { WindowLock::take(source, window) };
        match lock {
            Ok(Some(lock)) => batch.push((waiting.request, lock)),
            Ok(None) => left.push(waiting),
            Err(e) => complete(waiting.request, Err(e)),
        }
    }
    *pending = left;
    batch
}

fn execute_batch(
    source: &Source,
    unit: usize,
    batch: Vec<(Request, WindowLock)>,
    retained: &mut BTreeSet<u64>,
) {
    let exchanges: Vec<&Exchange> = batch.iter().map(|(request, _)| &request.exchange).collect();
    let outcomes = exchange_all(source, unit, &exchanges);
    let mut requests: Vec<Request> = Vec::new();
    for ((request, mut lock), outcome) in batch.into_iter().zip(&outcomes) {
        match outcome {
            Err(IoError::StrayUnit(_)) => drop(retained.insert(lock.byte)),
            Ok(Compared::Written) => drop(retained.remove(&lock.byte)),
            Ok(Compared::Miscompare) | Err(_) => {}
        }
        lock.is_retained = retained.contains(&lock.byte);
        requests.push(request);
    }
    // The locks are released before the replies: a caller may at once ring another host's doorbell
    // about this block.
    for (request, outcome) in requests.into_iter().zip(outcomes) {
        complete(request, outcome);
    }
}

fn expire_pending(pending: &mut Vec<Pending>) {
    let now = boottime();
    for old in pending.extract_if(.., |waiting| now.since(waiting.since) > LOCK_TIMEOUT) {
        let at = old.request.exchange.at;
        complete(old.request, Err(lock_timeout(at)));
    }
}

fn complete(request: Request, outcome: Outcome) {
    // The caller may have stopped waiting.
    drop(request.reply.send(outcome));
}

fn lock_timeout(at: u64) -> IoError {
    let wait = LOCK_TIMEOUT.as_secs();
    IoError::Held(format!(
        "another process has held the write lock of the block at {at} for {wait} s; \
         is it stopped in the middle of a compare-and-write?"
    ))
}

/// Compares and writes blocks whose windows the caller has locked, with one flush for all.
fn exchange_all(source: &Source, unit: usize, exchanges: &[&Exchange]) -> Vec<Outcome> {
    if let Err(unflushed) = source.ensure_no_flush_error() {
        return exchanges.iter().map(|_| Err(unflushed.clone())).collect();
    }
    let mut outcomes = exchange_concurrently(source, unit, exchanges);
    if !outcomes.contains(&Ok(Compared::Written)) {
        return outcomes;
    }
    if let Err(unflushed) = source.flush_blocking() {
        for outcome in outcomes.iter_mut().filter(|outcome| **outcome == Ok(Compared::Written)) {
            *outcome = Err(unflushed.clone());
        }
    }
    outcomes
}

/// Spreads a large batch over threads, so that its reads and writes overlap.
fn exchange_concurrently(source: &Source, unit: usize, exchanges: &[&Exchange]) -> Vec<Outcome> {
    let execute = |part: &[&Exchange]| -> Vec<Outcome> {
        let mut buffer = AlignedBuffer::new(ALIGNMENT);
        part.iter().map(|exchange| exchange_one(source, unit, exchange, &mut buffer)).collect()
    };
    let (first, rest) = exchanges.split_at(exchanges.len().min(PER_THREAD));
    thread::scope(|scope| {
        let spawn = |part| thread::Builder::new().spawn_scoped(scope, move || execute(part));
        let threads: Vec<_> = rest.chunks(PER_THREAD).map(|part| (part, spawn(part))).collect();
        let mut outcomes = execute(first);
        for (part, thread) in threads {
            outcomes.extend(match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(_) => execute(part),
            });
        }
        outcomes
    })
}

fn exchange_one(
    source: &Source,
    unit: usize,
    exchange: &Exchange,
    buffer: &mut AlignedBuffer,
) -> Outcome {
    let Exchange { at, expect, new, until } = exchange;
    // The window fits: neither unit nor block exceeds the buffer, and blocks are naturally aligned.
    let window = exchange.window(unit);
    let whole = &mut buffer.bytes_mut()[..window.len];
    if let Err(e) = source.read_into(window.start, whole) {
        return Err(IoError::Failed(format!("cannot read the block at {at} to compare it: {e}")));
    }
    let block = &mut whole[window.inner(*at, expect.len())];
    if block != expect.as_slice() {
        return Ok(Compared::Miscompare);
    }
    block.copy_from_slice(new);
    loop {
        // R1: check the deadline immediately before every submission.
        if boottime() >= *until {
            return Err(IoError::LeaseExpired);
        }
        return match rustix::io::pwrite(source, whole, window.start) {
            Ok(count) if count == whole.len() => Ok(Compared::Written),
            Ok(count) => Err(stray(exchange, whole, &format!("only {count} bytes were written"))),
            Err(Errno::INTR) => continue,
            Err(e) => Err(stray(exchange, whole, &explain(&e.into()))),
        };
    }
}

/// Classifies a failed write of the `whole` window, which may land later without any comparison.
fn stray(exchange: &Exchange, whole: &[u8], why: &str) -> IoError {
    let Exchange { at, new, .. } = exchange;
    let why = format!("compare-and-write of the block at {at}: {why}");
    let own = Window::around(*at, new.len(), whole.len()).inner(*at, new.len());
    let (before, after) = (&whole[..own.start], &whole[own.end..]);
    match before.iter().chain(after).any(|byte| *byte != 0) {
        true => IoError::StrayUnit(why),
        false => IoError::Stray(why),
    }
}

/// The OFD lock on one window, held until dropped.
struct WindowLock<'s> {
    source: &'s Source,
    byte: u64,
    count: u64,
    /// Keep the lock after the drop.
    is_retained: bool,
}

impl WindowLock<'_> {
    /// Returns `None` if another process holds an overlapping lock.
    fn take(source: &Source, window: Window) -> Result<Option<WindowLock<'_>>, IoError> {
        let (byte, count) = (ofd::CAW_BASE + window.start, window.len as u64);
        match ofd::try_lock_range(source, byte, count) {
            Ok(true) => Ok(Some(WindowLock { source, byte, count, is_retained: false })),
            Ok(false) => Ok(None),
            Err(e) => {
                Err(IoError::Failed(format!("cannot lock the block at {}: {e}", window.start)))
            }
        }
    }
}

impl Drop for WindowLock<'_> {
    fn drop(&mut self) {
        if self.is_retained {
            return;
        }
        if let Err(e) = ofd::unlock_range(self.source, self.byte, self.count) {
            // Other hosts will time out and report it. The kernel releases the lock when we exit.
            tracing::error!(event = "mark_stuck", byte = self.byte, "cannot release a lock: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lun::{Access, Source};
    use crate::scratch::Scratch;

    /// Hosts may use different units: a reflink copy enlarges the unit of an image, and older
    /// versions lock only the first byte.
    #[test]
    fn a_window_lock_excludes_overlapping_writers() {
        let scratch = Scratch::image("window", 1 << 20);
        let [a, b] = [(); 2].map(|()| Source::open(scratch.path(), Access::ReadWrite).unwrap());
        let take =
            |source, at, unit| WindowLock::take(source, Window::around(at, 512, unit)).unwrap();
        let small = take(&a, 4096 + 1024, 512);
        assert!(small.is_some() && take(&b, 4096, 4096).is_none());
        assert!(take(&b, 4096, 512).is_some() && take(&b, 8192, 4096).is_some());
        drop(small);
        let large = take(&b, 4096, 4096);
        assert!(large.is_some() && take(&a, 4096 + 3584, 512).is_none());
        assert!(!ofd::try_lock(&a, ofd::CAW_BASE + 4096 + 512).unwrap());
        drop(large);
        assert!(ofd::try_lock(&a, ofd::CAW_BASE + 4096 + 512).unwrap());
    }
}
