//! The direct path of a guest thread: I/O between a request's memory and the LUN, without a copy.
//!
//! ```text
//!  try_direct --map cache--------------------> queue_direct --> finish_direct --> finish
//!       +-----miss--> Command::Map ---permit------^   |               |
//!                         | no permit                 | ring full     | late, short I/O
//!                         +---------------------------+---------------+--> the copying path
//! ```

use std::io;

use lunfs_core::env::{Instant, IoError};
use lunfs_core::{CachedIo, DirectEnd, Route, Segment};
use lunfs_sys::boottime;

use super::mailbox::Command;
use super::pipeline::{Action, GuestRequest, Pipeline};
use super::uring::{GuestUring, RUN_MAX, Run};
use crate::export::file::DIRECT_MAX;
use crate::lun::Limits;

/// Permission for direct I/O.
#[derive(Debug)]
pub enum Permit {
    /// The core keeps the file's guards until `Command::EndDirect`.
    FromCore {
        segments: Vec<Segment>,
        until: Instant,
    },
    FromCache(CachedIo),
}

impl Permit {
    /// The LUN ranges, and the lease deadline for submitting I/O to them.
    fn parts(&self) -> (&[Segment], Instant) {
        match self {
            Permit::FromCore { segments, until } => (segments, *until),
            Permit::FromCache(cached) => (&cached.segments, cached.until),
        }
    }
}

impl<R: GuestRequest> Pipeline<R> {
    /// Whether a request qualifies for direct I/O.
    pub(super) fn qualifies(&self, request: &R, action: &Action) -> bool {
        let (Some((at, len, is_write)), Some(uring)) = (io_range(action), &self.uring) else {
            return false;
        };
        let is_whole = [at, len.into()].iter().all(|n| n.is_multiple_of(uring.unit() as u64));
        len <= DIRECT_MAX
            && (is_whole || !is_write)
            && request.is_direct(is_write, len as usize, uring.unit())
    }

    /// Starts a request that qualifies.
    pub(super) fn try_direct(&mut self, tag: usize) -> io::Result<()> {
        let (at, len, is_write) = io_range(&self.in_flight.get(tag).action).expect("it qualifies");
        match self.mailbox.cache.route(at..at + u64::from(len), is_write, boottime()) {
            Route::Cached(cached) => self.queue_direct(tag, Some(Permit::FromCache(cached))),
            Route::Logged => self.queue_direct(tag, None),
            Route::LookUp => {
                self.send(Command::Map { tag, at, len, is_write });
                Ok(())
            }
        }
    }

    /// Queues the I/O for the next batch, or falls back to copying if there is no permit.
    pub(super) fn queue_direct(&mut self, tag: usize, permit: Option<Permit>) -> io::Result<()> {
        let active = self.in_flight.get_mut(tag);
        let is_write = matches!(active.action, Action::Write { .. });
        active.is_declined = permit.is_none();
        active.permit = permit;
        let Some((segments, until)) = active.permit.as_ref().map(Permit::parts) else {
            return self.fall_back_to_copying(tag);
        };
        let uring = self.uring.as_mut().expect("the ring outlives all permits");
        let runs = runs_of(&mut active.request, is_write, segments, uring.limits())?;
        if runs.is_empty() {
            return self.finish_direct(tag, &[]);
        }
        // SAFETY: the request stays in `in_flight`, untouched, until the ring has returned its tag.
        if unsafe { uring.queue(tag, is_write, runs, until) } {
            return uring.submit_if_due();
        }
        self.return_permit(tag, DirectEnd::Repeat);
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
            // Disconnect, as for `Reply::Stopped`.
            DirectEnd::InDoubt(_) => Err(io::ErrorKind::ConnectionAborted.into()),
            DirectEnd::Repeat => self.fall_back_to_copying(tag),
            DirectEnd::Complete if is_write && self.in_flight.get(tag).is_durable => {
                self.flush(tag);
                Ok(())
            }
            DirectEnd::Complete => {
                self.finish(tag, Ok(Vec::new()));
                Ok(())
            }
        }
    }

    /// Judges a request that has no submission left in flight, and returns its permit.
    fn end_direct(&mut self, tag: usize, errors: &[IoError]) -> DirectEnd {
        let active = self.in_flight.get(tag);
        let is_write = matches!(active.action, Action::Write { .. });
        let (_, until) = active.permit.as_ref().expect("direct I/O has a permit").parts();
        let end = DirectEnd::decide(is_write, errors, || boottime() >= until);
        self.return_permit(tag, end.clone());
        end
    }

    fn return_permit(&mut self, tag: usize, end: DirectEnd) {
        if end == DirectEnd::Complete {
            self.mailbox.counts.direct.add(1);
        }
        match (self.in_flight.get_mut(tag).permit.take(), end) {
            (Some(Permit::FromCore { .. }), end) => self.send(Command::EndDirect(tag, end)),
            (Some(Permit::FromCache(write)), end @ DirectEnd::InDoubt(_)) => {
                self.send(Command::EndCached(write, end));
            }
            (Some(Permit::FromCache(_)) | None, _) => {}
        }
    }

    /// Returns the permits of completed I/O, without finishing requests, and whether that was all.
    pub(super) fn drain_direct(&mut self) -> bool {
        if self.uring.as_mut().is_some_and(GuestUring::has_completions) {
            for (tag, errors) in self.uring.as_mut().map(GuestUring::reap).unwrap_or_default() {
                self.end_direct(tag, &errors);
            }
        }
        self.uring.as_ref().is_none_or(GuestUring::is_idle)
    }
}

/// Pairs the segments with the request's memory, and zeroes that of holes.
fn runs_of(
    request: &mut impl GuestRequest,
    is_write: bool,
    segments: &[Segment],
    limits: Limits,
) -> io::Result<Vec<Run>> {
    let (mut runs, mut from) = (Vec::new(), 0);
    for segment in segments {
        let end = from + segment.len;
        while from < end {
            let at = segment.at.map(|at| at + segment.len - (end - from));
            let limit = at.filter(|_| is_write).map_or(RUN_MAX, |at| limits.len_at(at));
            let len = RUN_MAX.min(limit).min(end - from);
            match at {
                Some(at) => {
                    let memory = request.vectors(is_write, from as usize, len as usize)?;
                    runs.push(Run { at, memory });
                }
                None => request.zero(from as usize, len as usize)?,
            }
            from += len;
        }
    }
    Ok(runs)
}

/// Offset, length and direction of a read or write.
pub(super) fn io_range(action: &Action) -> Option<(u64, u32, bool)> {
    match *action {
        Action::Read { at, len } => Some((at, len, false)),
        Action::Write { at, len } => Some((at, len, true)),
        _ => None,
    }
}
