//! The requests of one connection on its guest thread, from their start to their result.
//!
//! ```text
//!  start --> the direct path (direct.rs) ---------------------------> finish
//!    |                    | no permit, too late, short I/O              ^
//!    +--------------------+--> forward_to_core --> Op::Write, ... (core)+
//! ```
//!
//! Invariants:
//! - Requests in flight are bounded in number and bytes; the rest wait with their client.
//! - A permit is returned before the request's next command and before its completion, and the core
//!   sees commands in order. Otherwise a flush could miss a write, and a copied write could queue
//!   after an operation that waits for the permit.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use lunfs_sys::boottime;
use tokio::sync::mpsc::UnboundedSender;

use super::direct::io_range;
use super::flush::Flusher;
use super::in_flight::{ActiveRequest, COPIED_MAX, InFlight};
use super::mailbox::{Command, Failure, Mailbox, Op, Outcome, Reply};
use super::records::Records;
use super::uring::{GuestUring, Vector};
use crate::export::counts::IoKind;
use crate::export::file::PIECE;
use crate::export::log_file::LogMemory;
use crate::lun::Buffer;

/// What a validated request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Read {
        at: u64,
        len: u32,
    },
    Write {
        at: u64,
        len: u32,
    },
    /// Makes all completed writes durable.
    Flush,
    /// With `allocate`, the zeroed range has space allocated afterwards.
    Zero {
        at: u64,
        len: u64,
        allocate: bool,
    },
}

/// A request of some protocol, with the memory of its data.
///
/// # Safety
///
/// The memory that `vectors` returns stays valid, also if the request moves, until the request is
/// dropped or `take_data` is called.
pub unsafe trait GuestRequest: Send + 'static {
    /// What the protocol sends to the core thread besides I/O.
    type Message: Send;
    /// What it gets back.
    type Answer: Send;

    /// Whether the data is fit for direct I/O on a LUN with blocks of `unit` bytes.
    fn is_direct(&self, is_write: bool, len: usize, unit: usize) -> bool;
    /// A part of the data. That of a write is resident afterwards.
    fn vectors(&mut self, is_write: bool, from: usize, len: usize) -> io::Result<Vec<Vector>>;
    /// Zeroes a part of the data of a read.
    fn zero(&mut self, from: usize, len: usize) -> io::Result<()>;
    /// Copies the data of a write.
    fn copy_data(&self, to: &mut [u8]) -> io::Result<()>;
    /// The data of a write, in pieces for the core.
    fn take_data(&mut self, at: u64, len: u32) -> io::Result<Vec<Buffer>>;
}

/// A request that its protocol must now complete.
pub struct Finished<R> {
    pub request: R,
    pub outcome: Outcome,
    /// The bytes that direct I/O has read into the request's own memory.
    pub read_in_place: u32,
}

/// The data path of one connection.
pub struct Pipeline<R: GuestRequest> {
    pub mailbox: Arc<Mailbox<R>>,
    commands: UnboundedSender<Command<R>>,
    /// `None` if direct I/O is unavailable. Dropped before the memory and permits below.
    pub(super) uring: Option<GuestUring>,
    /// `None`: the core executes all flushes.
    pub(super) flusher: Option<Flusher>,
    pub(super) in_flight: InFlight<R>,
    pub(super) records: Records,
    finished: VecDeque<Finished<R>>,
    /// A write has got an entry in the redo log since the last `submit`.
    pub(super) has_logged: bool,
}

impl<R: GuestRequest> Pipeline<R> {
    pub fn new(
        mailbox: Arc<Mailbox<R>>,
        commands: UnboundedSender<Command<R>>,
        uring: Option<GuestUring>,
    ) -> Pipeline<R> {
        let (flusher, in_flight, records, finished, has_logged) = Default::default();
        Pipeline { mailbox, commands, uring, flusher, in_flight, records, finished, has_logged }
    }

    pub(super) fn with_flusher(self, flusher: Flusher) -> Pipeline<R> {
        Pipeline { flusher: Some(flusher), ..self }
    }

    /// Whether another request may start.
    pub fn has_room(&self) -> bool {
        self.in_flight.has_room()
    }

    /// Whether every request that has started was taken by `next_finished`.
    pub fn is_empty(&self) -> bool {
        self.in_flight.count() == 0 && self.finished.is_empty()
    }

    /// Whether a permit may be held or on its way.
    pub fn has_direct(&self) -> bool {
        self.in_flight.direct + self.records.count() > 0
    }

    /// Copies all requests from now on.
    pub fn disable_direct(&mut self) {
        assert!(!self.has_direct(), "the ring outlives all permits");
        self.uring = None;
    }

    /// Starts a request. With `is_durable`, a flush precedes the completion of a change.
    pub fn start(&mut self, request: R, action: Action, is_durable: bool) -> io::Result<()> {
        self.start_with(request, action, is_durable, None)
    }

    /// Memory into which a protocol may receive its next request, while writes are being logged.
    pub fn memory_in_log(&self, len: u64) -> Option<LogMemory> {
        self.mailbox.cache.reserve_ahead(len).map(LogMemory).filter(LogMemory::is_resident)
    }

    /// Like `start`, for a write whose data may lie in such memory.
    pub fn start_with(
        &mut self,
        request: R,
        action: Action,
        is_durable: bool,
        in_log: Option<LogMemory>,
    ) -> io::Result<()> {
        if let Some((at, len, is_write)) = io_range(&action) {
            self.mailbox.boot_trace.note(at..at + u64::from(len), is_write, boottime);
        }
        let (is_direct, began) = (self.qualifies(&request, &action), Instant::now());
        let active = ActiveRequest {
            request,
            action,
            is_durable,
            began,
            bytes: 0,
            is_direct,
            is_declined: false,
            permit: None,
            in_log,
            is_log_empty: false,
            record_flush: None,
        };
        let tag = self.in_flight.add(active);
        if is_direct { self.try_direct(tag) } else { self.forward_to_core(tag) }
    }

    /// Submits the direct I/O that has started since the last call, as one batch.
    pub fn submit(&mut self) -> io::Result<()> {
        let has_logged = std::mem::take(&mut self.has_logged);
        if has_logged {
            self.queue_records()?;
        }
        self.uring.as_mut().map_or(Ok(()), GuestUring::submit)?;
        if has_logged {
            self.mailbox.cache.grow_log_ahead();
        }
        Ok(())
    }

    /// Moves a request from the direct path to the copying path, once there is buffer space.
    pub(super) fn fall_back_to_copying(&mut self, tag: usize) -> io::Result<()> {
        self.in_flight.get_mut(tag).is_direct = false;
        self.in_flight.direct -= 1;
        if self.in_flight.get(tag).in_log.is_some() {
            // The requests that it would wait for may need its memory in the log.
            return self.forward_to_core(tag);
        }
        self.in_flight.waiting.push_back(tag);
        self.start_waiting_copies()
    }

    fn start_waiting_copies(&mut self) -> io::Result<()> {
        while self.in_flight.bytes < COPIED_MAX
            && let Some(tag) = self.in_flight.waiting.pop_front()
        {
            self.forward_to_core(tag)?;
        }
        Ok(())
    }

    /// The copying path: hands the whole request to the core thread. Zeroing always takes it.
    fn forward_to_core(&mut self, tag: usize) -> io::Result<()> {
        let active = self.in_flight.get_mut(tag);
        let is_durable = active.is_durable;
        let (op, bytes) = match active.action {
            Action::Flush => return self.flush(tag),
            Action::Read { at, len } => (Op::Read { at, len }, len),
            Action::Write { at, len } => {
                let pieces = match active.in_log.take().filter(|_| !active.is_log_empty) {
                    Some(data) => data.chunks(PIECE as usize).map(Buffer::copy_of).collect(),
                    None => active.request.take_data(at, len)?,
                };
                (Op::Write { at, pieces, is_durable, is_declined: active.is_declined }, len)
            }
            Action::Zero { at, len, allocate } => (Op::Zero { at, len, allocate, is_durable }, 0),
        };
        active.bytes = bytes as usize;
        self.in_flight.bytes += bytes as usize;
        self.send(Command::Io(tag, op));
        Ok(())
    }

    /// Sends a message, whose answer `receive` returns. It follows all permits returned so far.
    pub fn ask(&self, message: R::Message) {
        self.send(Command::Message(message));
    }

    pub(super) fn send(&self, command: Command<R>) {
        // The receiver outlives the connection.
        drop(self.commands.send(command));
    }

    /// Whether `receive` or `next_finished` has something to do.
    pub fn has_results(&mut self) -> bool {
        self.uring.as_mut().is_some_and(GuestUring::has_completions)
            || !self.finished.is_empty()
            || self.mailbox.has_replies()
    }

    /// Takes the results of the core and the LUN, and returns the answers to messages.
    pub fn receive(&mut self) -> io::Result<Vec<R::Answer>> {
        let mut answers = Vec::new();
        for reply in self.mailbox.take() {
            match reply {
                Reply::Done(tag, outcome) => self.finish(tag, outcome),
                Reply::Permit(tag, permit) => self.queue_direct(tag, permit)?,
                Reply::Flushed(tag, has_counted) => self.end_flush(tag, has_counted),
                Reply::Answer(answer) => answers.push(answer),
                // An I/O error would be final, whereas the next daemon gets the request again.
                Reply::Stopped => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
        self.start_waiting_copies()?;
        self.reap_direct()?;
        Ok(answers)
    }

    /// Ends a request of either path.
    pub fn finish(&mut self, tag: usize, outcome: Outcome) {
        let ActiveRequest { request, action, began, is_direct, .. } = self.in_flight.remove(tag);
        let (kind, bytes) = match action {
            Action::Read { len, .. } => (IoKind::Read, len.into()),
            Action::Write { len, .. } => (IoKind::Write, len.into()),
            Action::Flush => (IoKind::Flush, 0),
            Action::Zero { len, .. } => (IoKind::Zero, len),
        };
        // A guest repeats a request that found no space.
        if !matches!(outcome, Err(Failure::NoSpace)) {
            self.mailbox.counts.record(kind, began, outcome.is_ok().then_some(bytes));
        }
        let read_in_place = match action {
            Action::Read { len, .. } if is_direct && outcome.is_ok() => len,
            _ => 0,
        };
        self.finished.push_back(Finished { request, outcome, read_in_place });
    }

    pub fn next_finished(&mut self) -> Option<Finished<R>> {
        self.finished.pop_front()
    }

    /// The requests in flight, with their tags.
    #[cfg(test)]
    pub fn requests(&self) -> impl Iterator<Item = (usize, &R)> {
        let all = self.in_flight.active.iter().enumerate();
        all.filter_map(|(tag, active)| Some((tag, &active.as_ref()?.request)))
    }
}
