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

use std::io;

use lunfs_core::env::{Instant, IoError};
use tokio::sync::oneshot;

use super::buffer::AlignedBuffer;
use super::source::Source;
use crate::clock::boottime;

/// Most resubmissions of one request after EAGAIN or EINTR.
const ATTEMPTS_MAX: u32 = 100;

/// A command for the I/O engine.
pub enum Command {
    Read { at: u64, len: usize, reply: oneshot::Sender<Result<Vec<u8>, IoError>> },
    Write { at: u64, data: Vec<u8>, fua: bool, until: Instant, reply: Completion },
    Flush { reply: Completion },
}

/// The reply channel of a write or flush.
pub type Completion = oneshot::Sender<Result<(), IoError>>;

/// The operation of a request, with its reply channel.
pub enum Op {
    Read { reply: oneshot::Sender<Result<Vec<u8>, IoError>> },
    Write { fua: bool, until: Instant, reply: Completion },
    Flush { reply: Completion },
}

/// A command with its buffer and progress.
pub struct Request {
    op: Op,
    buffer: AlignedBuffer,
    at: u64,
    len: usize,
    done: usize,
    attempts: u32,
}

impl Request {
    /// Copies write data into a buffer from `take`, which must have at least the requested length.
    pub fn new(command: Command, take: impl FnOnce(usize) -> AlignedBuffer) -> Request {
        let (op, at, len, data) = match command {
            Command::Read { at, len, reply } => (Op::Read { reply }, at, len, None),
            Command::Write { at, data, fua, until, reply } => {
                (Op::Write { fua, until, reply }, at, data.len(), Some(data))
            }
            Command::Flush { reply } => (Op::Flush { reply }, 0, 0, None),
        };
        let mut buffer = take(len);
        if let Some(data) = data {
            buffer.bytes_mut()[..len].copy_from_slice(&data);
        }
        Request { op, buffer, at, len, done: 0, attempts: 0 }
    }

    /// The operation, and the LUN offset and memory of its remaining part.
    pub fn rest(&mut self) -> (&Op, u64, &mut [u8]) {
        let rest = &mut self.buffer.bytes_mut()[self.done..self.len];
        (&self.op, self.at + self.done as u64, rest)
    }

    /// Sends the reply and returns the buffer.
    pub fn complete(self, source: &Source, outcome: Result<(), IoError>) -> AlignedBuffer {
        // The caller may have stopped waiting.
        match self.op {
            Op::Read { reply } => {
                let data = outcome.map(|()| self.buffer.bytes()[..self.len].to_vec());
                drop(reply.send(data));
            }
            // The kernel reports a failed flush within a FUA write only here, so latch it.
            Op::Write { reply, .. } if matches!(outcome, Err(IoError::Unflushed(_))) => {
                drop(reply.send(source.latch_flush(outcome)));
            }
            Op::Write { reply, .. } => drop(reply.send(outcome)),
            // A refused flush was not executed, and has lost nothing.
            Op::Flush { reply } if matches!(outcome, Err(IoError::Refused(_))) => {
                drop(reply.send(source.ensure_no_flush_error().and(outcome)));
            }
            Op::Flush { reply } => drop(reply.send(source.latch_flush(outcome))),
        }
        self.buffer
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
    pub fn advance(&mut self, result: i32, unit: usize) -> Option<Result<(), IoError>> {
        if result < 0 {
            let again = matches!(-result, libc::EAGAIN | libc::EINTR);
            if again && self.attempts < ATTEMPTS_MAX {
                self.attempts += 1;
                return None;
            }
            // The block layer's code for a reservation conflict. It tries no other path.
            if -result == libc::EBADE {
                let (at, len) = (self.at, self.len);
                return Some(Err(IoError::Refused(format!("a request of {len} bytes at {at}"))));
            }
            let error = self.error(&io::Error::from_raw_os_error(-result).to_string());
            return Some(Err(match (&self.op, error) {
                // The kernel writes, then flushes, and does not report which step failed.
                (Op::Write { fua: true, .. }, IoError::InDoubt(why)) => IoError::Unflushed(why),
                (_, error) => error,
            }));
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

    /// A failed read has no effect. A failed write may have landed, or may still land.
    fn error(&self, why: &str) -> IoError {
        let Request { at, len, .. } = self;
        match self.op {
            Op::Read { .. } => IoError::Failed(format!("read of {len} bytes at {at}: {why}")),
            Op::Write { .. } => IoError::InDoubt(format!("write of {len} bytes at {at}: {why}")),
            Op::Flush { .. } => IoError::Unflushed(why.to_owned()),
        }
    }
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
