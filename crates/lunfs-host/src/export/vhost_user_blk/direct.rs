//! The direct path of a guest thread: I/O between guest memory and the LUN, without a copy.
//!
//! ```text
//!  try_direct --map cache--------------------> queue_direct --> finish_direct --> finish
//!       +-----miss--> Op::Map (core) --grant------^   |               |
//!                         | no grant                  | ring full     | late, short I/O
//!                         +---------------------------+---------------+--> the copying path
//! ```

use std::io;

use lunfs_core::env::{Instant, IoError};
use lunfs_core::{CachedIo, DirectEnd, Segment};

use super::core_thread::Op;
use super::guest_thread::GuestThread;
use super::memory::Span;
use super::uring::{GuestUring, RUN_MAX, Run};
use super::virtio_blk::{Action, Request};
use crate::export::file::{BLOCK, DIRECT_MAX};
use crate::sys::clock::boottime;

/// After this many writes in a row got no grant, those that miss the cache are copied at once. That
/// spares first writes a round trip to the core.
const DECLINED_MAX: u32 = 4;

/// Permission for direct I/O.
#[derive(Debug)]
pub enum Grant {
    /// The core keeps the file's guards until `Op::EndDirect`.
    FromCore {
        segments: Vec<Segment>,
        until: Instant,
    },
    FromCache(CachedIo),
}

impl Grant {
    /// The LUN ranges, and the lease deadline for submitting I/O to them.
    fn parts(&self) -> (&[Segment], Instant) {
        match self {
            Grant::FromCore { segments, until } => (segments, *until),
            Grant::FromCache(cached) => (&cached.segments, cached.until),
        }
    }
}

impl GuestThread {
    /// Whether a request qualifies for direct I/O.
    pub(super) fn qualifies(&self, request: &Request, action: &Action) -> bool {
        let (Some((at, len, is_write)), Some(uring)) = (io_range(action), &self.uring) else {
            return false;
        };
        let no_setup_pending = !self.message_pending && self.stopping.is_none();
        let is_whole = [at, len.into()].iter().all(|n| n.is_multiple_of(BLOCK));
        no_setup_pending
            && len <= DIRECT_MAX
            && (is_whole || !is_write)
            && uring.supports(&request.data(is_write, 0, len as usize))
    }

    /// Starts a request that qualifies.
    pub(super) fn try_direct(&mut self, tag: usize) -> io::Result<()> {
        let (at, len, is_write) = io_range(&self.in_flight.get(tag).action).expect("it qualifies");
        match self.mailbox.cache.begin(at..at + u64::from(len), is_write, boottime()) {
            Some(cached) => self.queue_direct(tag, Some(Grant::FromCache(cached))),
            None if is_write && self.declined_writes >= DECLINED_MAX => {
                self.fall_back_to_copying(tag)
            }
            None => {
                self.send_to_core(tag, Op::Map { at, len, is_write });
                Ok(())
            }
        }
    }

    /// Queues the I/O for the next batch, or falls back to copying if there is no grant.
    pub(super) fn queue_direct(&mut self, tag: usize, grant: Option<Grant>) -> io::Result<()> {
        let active = self.in_flight.get_mut(tag);
        let is_write = matches!(active.action, Action::Write { .. });
        if is_write {
            self.declined_writes = grant.as_ref().map_or(self.declined_writes + 1, |_| 0);
        }
        active.grant = grant;
        if self.mailbox.is_closed() {
            // The socket may be closed already, and the client then considers guest memory unused.
            self.return_grant(tag, DirectEnd::Repeat);
            return Ok(());
        }
        let Some((segments, until)) = active.grant.as_ref().map(Grant::parts) else {
            return self.fall_back_to_copying(tag);
        };
        let runs = runs_of(&active.request, is_write, segments)?;
        if runs.is_empty() {
            return self.finish_direct(tag, &[]);
        }
        let uring = self.uring.as_mut().expect("the ring outlives all grants");
        if uring.queue(tag, is_write, runs, until)? {
            return Ok(());
        }
        self.return_grant(tag, DirectEnd::Repeat);
        self.fall_back_to_copying(tag)
    }

    /// Handles the completions of the LUN.
    pub(super) fn reap_direct(&mut self) -> io::Result<()> {
        let completed = self.uring.as_mut().map(GuestUring::reap).unwrap_or_default();
        // Handle all of them even if one fails, because a later one may be in doubt.
        let outcomes: Vec<_> =
            completed.into_iter().map(|(tag, errors)| self.finish_direct(tag, &errors)).collect();
        outcomes.into_iter().collect()
    }

    fn finish_direct(&mut self, tag: usize, errors: &[IoError]) -> io::Result<()> {
        let is_write = matches!(self.in_flight.get(tag).action, Action::Write { .. });
        match self.end_direct(tag, errors) {
            // Disconnect, as for `Failure::Stopped`.
            DirectEnd::InDoubt(_) => Err(io::ErrorKind::ConnectionAborted.into()),
            DirectEnd::Repeat => self.fall_back_to_copying(tag),
            DirectEnd::Complete if is_write && self.device.is_write_through() => {
                self.send_to_core(tag, Op::Flush);
                Ok(())
            }
            DirectEnd::Complete => self.finish(tag, Ok(Vec::new())),
        }
    }

    /// Judges a request that has no submission left in flight, and returns its grant.
    fn end_direct(&mut self, tag: usize, errors: &[IoError]) -> DirectEnd {
        let active = self.in_flight.get(tag);
        let is_write = matches!(active.action, Action::Write { .. });
        let (_, until) = active.grant.as_ref().expect("direct I/O has a grant").parts();
        let end = DirectEnd::decide(is_write, errors, || boottime() >= until);
        self.return_grant(tag, end.clone());
        end
    }

    fn return_grant(&mut self, tag: usize, end: DirectEnd) {
        if end == DirectEnd::Complete {
            self.mailbox.direct_count.raise();
        }
        match (self.in_flight.get_mut(tag).grant.take(), end) {
            (Some(Grant::FromCore { .. }), end) => self.send_to_core(tag, Op::EndDirect(end)),
            (Some(Grant::FromCache(write)), end @ DirectEnd::InDoubt(_)) => {
                self.send_to_core(tag, Op::EndCached(write, end));
            }
            (Some(Grant::FromCache(_)) | None, _) => {}
        }
    }

    /// Waits for the direct I/O in flight and returns its grants, without completing requests.
    pub(super) fn drain_direct(&mut self) {
        while self.uring.as_ref().is_some_and(GuestUring::wait) {
            let completed = self.uring.as_mut().map(GuestUring::reap).unwrap_or_default();
            for (tag, errors) in completed {
                self.end_direct(tag, &errors);
            }
        }
    }
}

/// Pairs the segments with the request's memory, and zeroes that of holes.
fn runs_of(request: &Request, is_write: bool, segments: &[Segment]) -> io::Result<Vec<Run>> {
    let (mut runs, mut from) = (Vec::new(), 0);
    for segment in segments {
        let end = from + segment.len;
        while from < end {
            let len = RUN_MAX.min(end - from);
            let memory = request.data(is_write, from as usize, len as usize);
            match segment.at {
                Some(at) => runs.push(Run { at: at + segment.len - (end - from), memory }),
                None => memory.iter().try_for_each(Span::zero)?,
            }
            from += len;
        }
    }
    Ok(runs)
}

/// Offset, length and direction of a read or write.
fn io_range(action: &Action) -> Option<(u64, u32, bool)> {
    match *action {
        Action::Read { at, len } => Some((at, len, false)),
        Action::Write { at, len } => Some((at, len, true)),
        _ => None,
    }
}
