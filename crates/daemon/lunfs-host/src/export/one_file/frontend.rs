//! A file export on its guest thread. I/O goes to the pipeline, all else to the session.
//!
//! ```text
//!  open --a request that changes handles, locks or the size--> draining --> asked --answer--> open
//! ```
//!
//! Invariants:
//! - Such a request runs alone. So they keep their order, and no write is in flight when a process
//!   gives the disk up. But the I/O of an anchored disk goes on beside it, since it may wait for
//!   the lock of a hung host.
//! - I/O starts only within the size, and through a handle that the session has allowed it.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use lunfs_core::{Fallocate, Space};
use lunfs_sys::process::{is_killed, process_of};
use rustix::event::PollFlags;
use rustix::io::Errno;

use super::receive::{COPY_MAX, Payload, Received, receive};
use super::session::{Answer, Message, View};
use crate::export::guest::{
    Action, Descriptor, Failure, Finished, Frontend, GuestRequest, Pipeline, Round, Vector,
};
use crate::export::log_file::LogMemory;
use crate::fuse_wire::channel::WRITE_MAX;
use crate::fuse_wire::request::{Operation, Request, WriteHead};
use crate::fuse_wire::{channel, encode};
use crate::lun::Buffer;

/// Requests and bytes that start in one round, and so reach the LUN in one system call.
const STARTS_MAX: usize = 32;
const STARTED_BYTES_MAX: usize = 1 << 20;
/// Bytes that complete in one round. The LUN must not idle while a whole queue is copied out.
const COMPLETED_BYTES_MAX: usize = 1 << 20;
/// No request starts while the data of those in flight exceeds this.
const BYTES_MAX: usize = 16 << 20;
/// Unanswered messages.
const ASKED_MAX: usize = 16;
/// The same for an anchored disk, whose I/O must go on while all processes wait for a hung host.
const ASKED_ANCHORED_MAX: usize = 1024;
/// After a large write, this many requests may be received into the redo log.
const STREAM_GAP: u32 = 16;

/// A request for the pipeline.
pub struct Io {
    unique: u64,
    handle: u64,
    action: Action,
    /// The data of a write, or that of a read once it needs memory.
    data: Option<Buffer>,
    /// Instead of that, until the write starts.
    in_log: Option<LogMemory>,
    is_durable: bool,
    /// Beyond the end of the file, it extends that.
    may_grow: bool,
}

impl Io {
    fn new(unique: u64, handle: u64, action: Action) -> Io {
        Io { unique, handle, action, data: None, in_log: None, is_durable: false, may_grow: false }
    }

    fn len(&self) -> usize {
        match self.action {
            Action::Read { len, .. } | Action::Write { len, .. } => len as usize,
            Action::Flush | Action::Zero { .. } => 0,
        }
    }

    fn end(&self) -> u64 {
        match self.action {
            Action::Read { at, len } | Action::Write { at, len } => at.saturating_add(len.into()),
            Action::Zero { at, len, .. } => at.saturating_add(len),
            Action::Flush => 0,
        }
    }

    fn part(&mut self, from: usize, len: usize) -> &mut [u8] {
        let whole = self.len();
        &mut self.data.get_or_insert_with(|| Buffer::unfilled(whole))[from..from + len]
    }
}

// SAFETY: the memory of a buffer does not move with it.
unsafe impl GuestRequest for Io {
    type Message = Message;
    type Answer = Answer;

    fn is_direct(&self, _is_write: bool, len: usize, unit: usize) -> bool {
        len.is_multiple_of(unit)
    }

    fn vectors(&mut self, _is_write: bool, from: usize, len: usize) -> io::Result<Vec<Vector>> {
        Ok(vec![Vector::of(self.part(from, len))])
    }

    fn zero(&mut self, from: usize, len: usize) -> io::Result<()> {
        self.part(from, len).fill(0);
        Ok(())
    }

    fn copy_data(&self, to: &mut [u8]) -> io::Result<()> {
        to.copy_from_slice(self.data.as_ref().expect("a write has its data"));
        Ok(())
    }

    fn take_data(&mut self, _at: u64, _len: u32) -> io::Result<Vec<Buffer>> {
        Ok(vec![self.data.take().expect("a write is forwarded once")])
    }
}

/// See the module's diagram.
enum Gate {
    Open,
    Draining(Message),
    Asked,
}

pub struct FileFrontend {
    pipeline: Pipeline<Io>,
    fuse: Arc<File>,
    view: View,
    gate: Gate,
    /// The I/O that waits for the answer to its `Message::Prepare`.
    prepared: Vec<Io>,
    asked: usize,
    bytes: usize,
    /// The requests since the last large write, up to `STREAM_GAP`.
    since_large: u32,
    /// A change has started since the last flush.
    is_unflushed: bool,
}

impl Frontend for FileFrontend {
    type Request = Io;

    fn pipeline(&self) -> &Pipeline<Io> {
        &self.pipeline
    }

    fn pipeline_mut(&mut self) -> &mut Pipeline<Io> {
        &mut self.pipeline
    }

    fn run(&mut self) -> io::Result<Round> {
        let has_results = self.pipeline.has_results();
        if has_results {
            self.handle_results()?;
        }
        let round = self.start_requests()?;
        self.pipeline.submit()?;
        self.ask_if_drained();
        Ok(if has_results && round == Round::Idle { Round::Worked } else { round })
    }

    fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>) {
        all.extend(self.has_room().then(|| (self.fuse.as_fd(), PollFlags::IN)));
    }
}

impl FileFrontend {
    pub fn new(pipeline: Pipeline<Io>, fuse: Arc<File>, view: View) -> FileFrontend {
        FileFrontend {
            pipeline,
            fuse,
            view,
            gate: Gate::Open,
            prepared: Vec::new(),
            asked: 0,
            bytes: 0,
            since_large: STREAM_GAP,
            is_unflushed: false,
        }
    }

    fn has_room(&self) -> bool {
        matches!(self.gate, Gate::Open)
            && self.pipeline.has_room()
            && self.bytes < BYTES_MAX
            && self.asked < if self.view.is_anchored { ASKED_ANCHORED_MAX } else { ASKED_MAX }
    }

    fn start_requests(&mut self) -> io::Result<Round> {
        let (mut round, bytes_max) = (Round::Idle, self.bytes + STARTED_BYTES_MAX);
        for _ in 0..STARTS_MAX {
            if !self.has_room() || self.bytes >= bytes_max {
                break;
            }
            let is_stream = self.since_large < STREAM_GAP;
            let in_log = is_stream.then(|| self.pipeline.memory_in_log(WRITE_MAX.into())).flatten();
            let io = match receive(&self.fuse, in_log)? {
                Received::Nothing => break,
                Received::Unmounted => return Ok(Round::Ended),
                Received::Write(unique, WriteHead { handle, at, len, kind }, data) => {
                    let mut io = Io::new(unique, handle, Action::Write { at, len });
                    match data {
                        Payload::Own(buffer) => io.data = Some(buffer),
                        Payload::InLog(memory) => io.in_log = Some(memory),
                    }
                    if len as usize > COPY_MAX {
                        self.since_large = 0;
                    }
                    Some(Io { is_durable: kind.durable, may_grow: true, ..io })
                }
                Received::Other(request) => self.route(request),
            };
            io.map_or(Ok(()), |io| self.prepare_and_start(io))?;
            (round, self.since_large) = (Round::Worked, STREAM_GAP.min(self.since_large + 1));
        }
        Ok(round)
    }

    /// Returns a request that is I/O, and handles or passes on any other.
    fn route(&mut self, request: Request) -> Option<Io> {
        let io = |handle, action| Io::new(request.unique, handle, action);
        match request.operation {
            // QEMU aligns its requests to the first size that succeeds.
            Ok(Operation::Read { len, may_probe: true, .. }) if len < self.view.least_write => {
                self.reply(request.unique, Err(Errno::INVAL));
            }
            Ok(Operation::Read { handle, at, len, .. }) => {
                return Some(io(handle, Action::Read { at, len }));
            }
            Ok(Operation::Fsync { handle, .. }) => return Some(io(handle, Action::Flush)),
            // QEMU then ignores discards, and zeroes by the other mode.
            Ok(Operation::Fallocate { mode: Fallocate::PunchHole, .. })
                if self.view.is_anchored =>
            {
                self.reply(request.unique, Err(Errno::OPNOTSUPP));
            }
            Ok(Operation::Fallocate { handle, at, len, mode })
                if !matches!(mode, Fallocate::Allocate { .. }) =>
            {
                let zero = Action::Zero { at, len, allocate: mode != Fallocate::PunchHole };
                let may_grow = mode == Fallocate::ZeroRange { keep_size: false };
                return Some(Io { may_grow, ..io(handle, zero) });
            }
            Ok(Operation::Forget { .. } | Operation::Interrupt { .. }) => {}
            // Without blocks, `df` does not list it.
            Ok(Operation::Statfs) => {
                self.reply(request.unique, Ok(&encode::space(&Space::default())));
            }
            // The session flushes before it releases the locks of a writer.
            Ok(Operation::Flush { handle, lock_owner }) if !self.view.has_locks(lock_owner) => {
                if self.must_flush_at_close(handle, request.thread) {
                    return Some(io(handle, Action::Flush));
                }
                self.reply(request.unique, Ok(&[]));
            }
            // The kernel asks during a `chown`, while it holds all writes back.
            Ok(Operation::Getxattr { .. }) => self.reply(request.unique, Err(Errno::NOSYS)),
            Err(error) => self.reply(request.unique, Err(error)),
            Ok(_) => self.pass_on(Message::Request(Box::new(request))),
        }
        None
    }

    /// Whether a writer closes the file after changes, which must be durable then as on the mount.
    /// Its children close their copies too, and a killed VM must not wait for the LUN.
    fn must_flush_at_close(&self, handle: u64, thread: u32) -> bool {
        let handle = self.view.table.handles.get(&handle);
        let writer = handle.filter(|handle| handle.may_write && !handle.is_refused);
        let opener = writer.and_then(|writer| writer.client).filter(|_| self.is_unflushed);
        opener.is_some_and(|opener| process_of(thread).map(u64::from) == Some(opener.pid))
            && !is_killed(thread.cast_signed())
    }

    fn prepare_and_start(&mut self, mut io: Io) -> io::Result<()> {
        let Some(handle) = self.view.table.handles.get(&io.handle).filter(|it| !it.is_refused)
        else {
            self.reply(io.unique, Err(Errno::IO));
            return Ok(());
        };
        let is_change = matches!(io.action, Action::Write { .. } | Action::Zero { .. });
        if (handle.may_write || !is_change) && io.end() <= self.view.size {
            return self.start(io);
        }
        // The core may need the log's memory for this message.
        io.data = io.in_log.take().map(|memory| Buffer::copy_of(&memory)).or(io.data);
        let writer = is_change.then_some(io.handle);
        let size_min = if io.may_grow { io.end() } else { 0 };
        let message = Message::Prepare { unique: io.unique, writer, size_min };
        self.prepared.push(io);
        self.pass_on(message);
        Ok(())
    }

    /// Starts the part of a request that lies within the file.
    fn start(&mut self, mut io: Io) -> io::Result<()> {
        let within = |at, len: u64| len.min(self.view.size.saturating_sub(at));
        match &mut io.action {
            Action::Read { at, len } => *len = within(*at, u64::from(*len)) as u32,
            Action::Zero { at, len, .. } => *len = within(*at, *len),
            Action::Write { .. } | Action::Flush => {}
        }
        if matches!(io.action, Action::Read { len: 0, .. } | Action::Zero { len: 0, .. }) {
            self.reply(io.unique, Ok(&[]));
            return Ok(());
        }
        self.bytes += io.len();
        match io.action {
            Action::Write { .. } | Action::Zero { .. } => self.is_unflushed = true,
            Action::Flush => self.is_unflushed = false,
            Action::Read { .. } => {}
        }
        let (action, is_durable, in_log) = (io.action, io.is_durable, io.in_log.take());
        self.pipeline.start_with(io, action, is_durable, in_log)
    }

    fn pass_on(&mut self, message: Message) {
        match message.is_query() || self.view.is_anchored {
            true => self.ask(message),
            false => self.gate = Gate::Draining(message),
        }
    }

    fn ask(&mut self, message: Message) {
        self.asked += 1;
        self.pipeline.ask(message);
    }

    fn ask_if_drained(&mut self) {
        if matches!(self.gate, Gate::Draining(..))
            && self.asked == 0
            && self.pipeline.is_empty()
            && let Gate::Draining(message) = std::mem::replace(&mut self.gate, Gate::Asked)
        {
            self.ask(message);
        }
    }

    fn handle_results(&mut self) -> io::Result<()> {
        for answer in self.pipeline.receive()? {
            self.take_answer(answer)?;
        }
        let before = self.bytes;
        while before - self.bytes < COMPLETED_BYTES_MAX
            && let Some(finished) = self.pipeline.next_finished()
        {
            self.complete(finished);
        }
        Ok(())
    }

    fn take_answer(&mut self, Answer { unique, result, view }: Answer) -> io::Result<()> {
        (self.view, self.asked) = (view, self.asked - 1);
        if matches!(self.gate, Gate::Asked) {
            self.gate = Gate::Open;
        }
        let prepared = self.prepared.extract_if(.., |io| io.unique == unique).next();
        if let (Some(io), Ok(_)) = (prepared, &result) {
            return self.start(io);
        }
        self.reply(unique, result.as_deref().map_err(|error| *error));
        Ok(())
    }

    fn complete(&mut self, Finished { request: mut io, outcome, read_in_place }: Finished<Io>) {
        self.bytes -= io.len();
        match (outcome.as_deref(), io.action) {
            (Err(Failure::NoSpace), _) => self.reply(io.unique, Err(Errno::NOSPC)),
            (Err(Failure::Io), _) => self.reply(io.unique, Err(Errno::IO)),
            (Ok(_), Action::Write { len, .. }) => self.reply(io.unique, Ok(&encode::size(len))),
            (Ok(_), _) if read_in_place > 0 => {
                self.reply(io.unique, Ok(io.part(0, read_in_place as usize)));
            }
            (Ok([piece]), _) => self.reply(io.unique, Ok(piece)),
            (Ok(pieces), _) => self.reply(io.unique, Ok(&pieces.concat())),
        }
    }

    fn reply(&self, unique: u64, result: Result<&[u8], Errno>) {
        channel::reply(&self.fuse, unique, result);
    }
}
