//! The state of one read, write or flush, shared by both I/O engines.
//!
//! ```text
//!  new -> check deadline -> submitted -> all done -> completed
//!           ^       |            | short I/O or EAGAIN
//!           |       +-> failed   |
//!           +--------------------+
//! ```
//!
//! Invariant: the deadline is checked before each submission, also of a remainder (R1).

use lunfs_core::env::IoError;
use lunfs_format::{INTENTS_START, SUMMARY_START};
use lunfs_sys::boottime;
use tokio::sync::oneshot;

use super::buffer::Buffer;
use super::errno::{Op, Storage, translate};
use super::source::Source;

/// Most resubmissions of one request after EAGAIN or EINTR.
const ATTEMPTS_MAX: u32 = 100;

/// The buffer of a completed request, and its result.
pub type Completion = (Buffer, Result<(), IoError>);

/// A request with its buffer and progress.
pub struct Request {
    op: Op,
    buffer: Buffer,
    at: u64,
    len: usize,
    done: usize,
    attempts: u32,
    reply: oneshot::Sender<Completion>,
}

impl Request {
    /// A request that reads or writes all of `buffer`.
    pub fn new(op: Op, at: u64, buffer: Buffer, reply: oneshot::Sender<Completion>) -> Request {
        let (len, buffer) = (buffer.len(), buffer.into_aligned());
        Request { op, buffer, at, len, done: 0, attempts: 0, reply }
    }

    /// The operation, and the LUN offset and memory of its remaining part.
    pub fn rest(&self) -> (Op, u64, &[u8]) {
        (self.op, self.at + self.done as u64, &self.buffer[self.done..])
    }

    /// The memory of the remaining part of a read.
    pub fn unfilled(&mut self) -> &mut [u8] {
        &mut self.buffer[self.done..]
    }

    /// Sends the reply.
    pub fn complete(self, source: &Source, outcome: Result<(), IoError>) {
        // Hints may be lost, and no flush follows them. An idle host would have them outstanding.
        let is_hint = (SUMMARY_START.offset()..INTENTS_START.offset()).contains(&self.at);
        if let (Op::Write { fua: false, .. }, Ok(()), false) = (self.op, &outcome, is_hint) {
            source.count_cached_write();
        }
        let outcome = match self.op {
            // The kernel reports a failed flush within a FUA write only here, so latch it.
            Op::Write { .. } if matches!(outcome, Err(IoError::Unflushed(_))) => {
                source.latch_flush(outcome)
            }
            Op::Read | Op::Write { .. } => outcome,
            // A refused flush was not executed, and has lost nothing.
            Op::Flush if matches!(outcome, Err(IoError::Refused(_))) => {
                source.ensure_no_flush_error().and(outcome)
            }
            Op::Flush => source.latch_flush(outcome),
        };
        // The caller may have stopped waiting.
        drop(self.reply.send((self.buffer, outcome)));
    }

    /// The error for a write whose deadline has passed.
    pub fn deadline_error(&self) -> Option<IoError> {
        let Op::Write { until, .. } = self.op else { return None };
        if boottime() < until {
            return None;
        }
        Some(match self.done + self.attempts as usize {
            0 => IoError::LeaseExpired,
            _ => self.error("the lease expired before the rest was submitted"),
        })
    }

    /// Applies the kernel's result. `None` means that the remainder must be resubmitted.
    pub fn advance(
        &mut self,
        result: i32,
        unit: usize,
        storage: impl FnOnce() -> Storage,
    ) -> Option<Result<(), IoError>> {
        if result < 0 {
            let again = matches!(-result, libc::EAGAIN | libc::EINTR);
            if again && self.attempts < ATTEMPTS_MAX {
                self.attempts += 1;
                return None;
            }
            return Some(Err(translate(-result, self.op, &self.name(), storage())));
        }
        // Direct I/O must resume at a unit boundary, so a partial unit is repeated.
        let count = usize::try_from(result).expect("not negative");
        let done = self.done + count;
        if done == self.len {
            return Some(Ok(()));
        }
        let whole = done / unit * unit;
        if whole <= self.done {
            return Some(Err(self.error(&format!("only {done} of {} bytes", self.len))));
        }
        self.done = whole;
        None
    }

    /// The error of a request that ended early. A read has no effect; a write may have landed.
    fn error(&self, why: &str) -> IoError {
        let why = format!("{}: {why}", self.name());
        match self.op {
            Op::Read => IoError::Failed(why),
            Op::Write { .. } => IoError::InDoubt(why),
            Op::Flush => IoError::Unflushed(why),
        }
    }

    fn name(&self) -> String {
        let Request { at, len, .. } = self;
        match self.op {
            Op::Read => format!("read of {len} bytes at {at}"),
            Op::Write { .. } => format!("write of {len} bytes at {at}"),
            Op::Flush => "flush".into(),
        }
    }
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
