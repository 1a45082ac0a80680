//! The direct path of a guest thread: I/O between a request's memory and the LUN, without the core.
//! A write that needs an entry in the redo log goes to the LUN from there. A large one goes from
//! its own memory, and is copied into the log while the LUN works.
//!
//! ```text
//!  try_direct --map cache--------------------> queue_direct --> finish_direct --> finish
//!       +-----miss--> Command::Map ---permit------^   |               |
//!                         | no permit          log or | ring full     | late, short I/O
//!                         +---------------------------+---------------+--> the copying path
//! ```

use std::io;

use lunfs_core::env::{Instant, IoError};
use lunfs_core::{CachedIo, DirectEnd, FileIo, RECORDED_MAX, Route, Segment};
use lunfs_sys::boottime;

use super::in_flight::ActiveRequest;
use super::mailbox::Command;
use super::pipeline::{Action, GuestRequest, Pipeline};
use super::runs::{RequestMemory, runs};
use super::uring::{GuestUring, Vector};
use crate::export::file::DIRECT_MAX;
use crate::export::log_file::LogMemory;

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
        let range = at..at + u64::from(len);
        match self.mailbox.cache.route(range.clone(), is_write, boottime()) {
            Route::Cached(cached) => self.queue_direct(tag, Some(Permit::FromCache(cached))),
            Route::Core => self.queue_direct(tag, None),
            Route::LookUp => {
                self.send(Command::Map(tag, FileIo { range, is_write }));
                Ok(())
            }
        }
    }

    /// Queues the I/O for the next batch, or falls back to copying if there is no permit.
    pub(super) fn queue_direct(&mut self, tag: usize, permit: Option<Permit>) -> io::Result<()> {
        let active = self.in_flight.get_mut(tag);
        let is_write = matches!(active.action, Action::Write { .. });
        let mut permit = permit;
        if let Some(Permit::FromCache(write)) = &mut permit
            && write.needs_entry()
        {
            if !active.begin_entry(write)? {
                permit = None;
            }
            self.has_logged = true;
            if self.mailbox.cache.begin_replenishing() {
                self.send(Command::Replenish);
            }
        }
        let active = self.in_flight.get_mut(tag);
        active.is_declined = permit.is_none();
        let Some(permit) = permit else { return self.fall_back_to_copying(tag) };
        let uring = self.uring.as_mut().expect("the ring outlives all permits");
        let (segments, until) = permit.parts();
        let runs = runs(active, segments, is_write.then(|| uring.limits()));
        active.permit = Some(permit);
        let runs = runs?;
        if runs.is_empty() {
            return self.finish_direct(tag, &[]);
        }
        // SAFETY: the request stays in `in_flight`, untouched, until the ring has returned its tag.
        if unsafe { uring.queue(tag, is_write, runs, until) } {
            return match active.is_log_empty {
                true => uring.submit().and_then(|()| active.fill_log()),
                false => uring.submit_if_due(),
            };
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
        outcomes.into_iter().collect::<io::Result<()>>()?;
        self.advance_flushes();
        Ok(())
    }

    fn finish_direct(&mut self, tag: usize, errors: &[IoError]) -> io::Result<()> {
        if self.records.has(tag) {
            return match self.end_record(tag, errors) {
                DirectEnd::InDoubt(_) => Err(io::ErrorKind::ConnectionAborted.into()),
                DirectEnd::Complete | DirectEnd::Repeat => Ok(()),
            };
        }
        let is_write = matches!(self.in_flight.get(tag).action, Action::Write { .. });
        match self.end_direct(tag, errors) {
            // Disconnect, as for `Reply::Stopped`.
            DirectEnd::InDoubt(_) => Err(io::ErrorKind::ConnectionAborted.into()),
            DirectEnd::Repeat => self.fall_back_to_copying(tag),
            DirectEnd::Complete if is_write && self.in_flight.get(tag).is_durable => {
                self.flush(tag)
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
        let end = match DirectEnd::decide(is_write, errors, || boottime() >= until) {
            // R23: the copy has failed, so a replay of the entry would write an earlier one's data.
            DirectEnd::Complete if active.is_log_empty => DirectEnd::Repeat,
            end => end,
        };
        self.return_permit(tag, end)
    }

    /// Returns what follows now.
    fn return_permit(&mut self, tag: usize, end: DirectEnd) -> DirectEnd {
        let end = match (self.in_flight.get_mut(tag).permit.take(), end) {
            (Some(Permit::FromCore { .. }), end) => {
                self.send(Command::EndDirect(tag, end.clone()));
                end
            }
            (Some(Permit::FromCache(write)), end @ DirectEnd::InDoubt(_)) => {
                self.send(Command::EndCached(write, end.clone()));
                end
            }
            (Some(Permit::FromCache(cached)), end) => end.of_cached(cached),
            (None, end) => end,
        };
        if end == DirectEnd::Complete {
            self.mailbox.counts.direct.add(1);
        }
        end
    }

    /// Returns the permits of completed I/O, without finishing requests, and whether that was all.
    pub(super) fn drain_direct(&mut self) -> bool {
        if self.uring.as_mut().is_some_and(GuestUring::has_completions) {
            for (tag, errors) in self.uring.as_mut().map(GuestUring::reap).unwrap_or_default() {
                match self.records.has(tag) {
                    true => self.end_record(tag, &errors),
                    false => self.end_direct(tag, &errors),
                };
            }
        }
        self.uring.as_ref().is_none_or(GuestUring::is_idle)
    }
}

impl<R: GuestRequest> ActiveRequest<R> {
    /// Gives the data memory in the redo log, unless it lies there. `false`: the log has no room.
    fn begin_entry(&mut self, write: &mut CachedIo) -> io::Result<bool> {
        if self.in_log.is_none() {
            self.in_log = write.reserve().map(LogMemory);
            self.is_log_empty = self.in_log.is_some();
            if self.in_log.as_ref().is_some_and(|memory| memory.len() as u64 <= RECORDED_MAX) {
                self.fill_log()?;
            }
        }
        Ok(self.in_log.as_mut().is_some_and(|LogMemory(space)| write.begin_entry(space)))
    }

    fn fill_log(&mut self) -> io::Result<()> {
        self.request.copy_data(self.in_log.as_mut().expect("the data has memory in the log"))?;
        self.is_log_empty = false;
        Ok(())
    }
}

impl<R: GuestRequest> RequestMemory for ActiveRequest<R> {
    fn vectors(&mut self, from: u64, len: u64) -> io::Result<Vec<Vector>> {
        let (from, len) = (from as usize, len as usize);
        let is_write = matches!(self.action, Action::Write { .. });
        match &mut self.in_log {
            Some(memory) if !self.is_log_empty => {
                Ok(vec![Vector::of(&mut memory[from..from + len])])
            }
            _ => self.request.vectors(is_write, from, len),
        }
    }

    fn zero(&mut self, from: u64, len: u64) -> io::Result<()> {
        self.request.zero(from as usize, len as usize)
    }
}

/// Offset, length and direction of a read or write.
pub(super) fn io_range(action: &Action) -> Option<(u64, u32, bool)> {
    match *action {
        Action::Read { at, len } => Some((at, len, false)),
        Action::Write { at, len } => Some((at, len, true)),
        _ => None,
    }
}
