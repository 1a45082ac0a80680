//! The device of one connection: it takes requests from the virtqueues, passes them to the
//! pipeline, and completes them.
//!
//! Invariants:
//! - Only a guest thread touches guest memory. A page fault there may block indefinitely, and the
//!   core thread must keep sending heartbeats.
//! - Input from the client or guest can at worst end this connection with an error.
//! - A queue is reported as stopped only when it has nothing in flight, so that no old request
//!   lands after its resubmission.
//! - A permit holds the file's lock, and the thread has other guests. So memory other than local
//!   RAM is used only without permits, and on a thread of its own. An eventfd can block a shared
//!   thread for one round, until the core thread interrupts it.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::dirty_log::DirtyLog;
use super::gate::Gate;
use super::memory::{Lost, Memory, Span, are_direct};
use super::session::{Answer, RingEvent, Shared};
use super::setup::Header;
use super::socket::{MessageSocket, Received};
use super::virtio_blk::{BlkDevice, Request, Status, encode_serial};
use super::virtqueue::{ProtocolError, Queue};
use crate::export::file::pieces;
use crate::export::guest::{Failure, Finished, GuestRequest, Pipeline, Round, Vector};
use crate::lun::Buffer;

/// Requests of each queue in one batch.
const STARTS_MAX: usize = 16;
/// Interval between retries of a request that waits for space.
const SPACE_RETRY: Duration = Duration::from_secs(2);

/// A request that was taken from its queue.
pub struct Started {
    queue: usize,
    pub head: u16,
    request: Request,
    /// A message waits for the direct I/O to end.
    must_copy: bool,
}

// SAFETY: the spans of the request keep their mappings alive.
unsafe impl GuestRequest for Started {
    type Message = RingEvent;
    type Answer = Answer;

    fn is_direct(&self, is_write: bool, len: usize, unit: usize) -> bool {
        !self.must_copy && are_direct(&self.request.data(is_write, 0, len), unit)
    }

    fn vectors(&mut self, is_write: bool, from: usize, len: usize) -> io::Result<Vec<Vector>> {
        self.request.data(is_write, from, len).iter().map(|it| Ok(it.vector(is_write)?)).collect()
    }

    fn zero(&mut self, from: usize, len: usize) -> io::Result<()> {
        Ok(self.request.data(false, from, len).iter().try_for_each(Span::zero)?)
    }

    fn copy_data(&self, to: &mut [u8]) -> io::Result<()> {
        Ok(self.request.read_payload(0, to)?)
    }

    fn take_data(&mut self, at: u64, len: u32) -> io::Result<Vec<Buffer>> {
        Ok(self.request.copy_payload(pieces(at, len).map(|(_, len)| len))?)
    }
}

/// The state of one connection.
pub struct Device {
    /// Dropped before the socket: a disconnected client takes guest memory for unused.
    pub(super) pipeline: Pipeline<Started>,
    pub(super) socket: MessageSocket,
    pub(super) shared: Arc<Shared>,
    pub(super) disk: BlkDevice,
    pub(super) serial: String,
    pub(super) memory: Memory,
    pub(super) queues: Vec<Queue>,
    /// The queues from this index on have never run.
    pub(super) queues_used: usize,
    pub(super) protocol_features: u64,
    pub(super) back_channel: Option<File>,
    /// The capacity last reported to the client, if any.
    pub(super) reported_sectors: Option<u64>,
    pub(super) gate: Gate,
    /// A queue that is draining, and the message to reply to afterwards.
    pub(super) stopping: Option<(usize, Header)>,
    /// The socket has an unread message.
    pub(super) message_pending: bool,
    has_own_thread: bool,
    pub(super) dirty_log: DirtyLog,
    /// When to retry a request that waits for space.
    pub(super) retry_at: Option<Instant>,
    /// Queue and head of the request that was retried last.
    pub(super) retried: Option<(usize, u16)>,
}

impl Device {
    pub fn new(
        client: UnixStream,
        pipeline: Pipeline<Started>,
        disk: BlkDevice,
        serial: String,
        shared: Arc<Shared>,
    ) -> Device {
        Device {
            pipeline,
            socket: MessageSocket::new(client),
            shared,
            queues: (0..disk.rings).map(|_| Queue::default()).collect(),
            disk,
            serial,
            memory: Memory::default(),
            queues_used: 0,
            dirty_log: DirtyLog::default(),
            protocol_features: 0,
            back_channel: None,
            reported_sectors: None,
            gate: Gate::Closed,
            stopping: None,
            message_pending: false,
            has_own_thread: false,
            retry_at: None,
            retried: None,
        }
    }

    pub(super) fn round(&mut self) -> io::Result<Round> {
        let received = self.is_message_due().then(|| self.socket.receive()).transpose()?;
        if self.needs_own_thread() {
            self.has_own_thread = true;
            return Ok(Round::MayBlock);
        }
        self.message_pending &= received.is_none();
        match received {
            Some(Received::Disconnect) => return Ok(Round::Ended),
            Some(Received::Message) => {
                self.handle_message()?;
                let counts = &self.pipeline.mailbox.counts;
                counts.has_small_pages.store(self.memory.has_small_pages(), Ordering::Relaxed);
            }
            Some(Received::Part) | None => {}
        }
        self.handle_results()?;
        self.notify_guest();
        self.retry_parked();
        self.start_requests()?;
        self.pipeline.submit()?;
        self.finish_stopping()?;
        self.ask_for_admission();
        self.mark_used_rings()?;
        self.notify_guest();
        Ok(Round::Worked)
    }

    /// A message may change the memory, so it waits for direct I/O.
    pub(super) fn is_message_due(&self) -> bool {
        self.message_pending && self.stopping.is_none() && !self.pipeline.has_direct()
    }

    pub(super) fn needs_own_thread(&self) -> bool {
        let has_blocked = || self.queues[..self.queues_used].iter().any(|it| it.has_blocked.get());
        !self.has_own_thread && (self.socket.has_slow_file || has_blocked())
    }

    fn notify_guest(&mut self) {
        self.queues[..self.queues_used].iter_mut().for_each(Queue::notify_guest);
    }

    /// Runs in each round and before a queue stops, so the client sends the final state of a ring.
    pub(super) fn mark_used_rings(&mut self) -> io::Result<()> {
        Ok(self.dirty_log.mark(self.queues.iter().filter_map(Queue::used_ring))?)
    }

    pub(super) fn handle_results(&mut self) -> io::Result<()> {
        for answer in self.pipeline.receive()? {
            match answer {
                Answer::Gate(is_admitted) => self.move_gate(is_admitted)?,
                Answer::Size(size) => self.resize(size),
            }
        }
        while let Some(finished) = self.pipeline.next_finished() {
            self.finish(finished)?;
        }
        Ok(())
    }

    /// Starts available requests, round robin over the queues, up to the limits.
    pub(super) fn start_requests(&mut self) -> io::Result<()> {
        // Bounded, since requests may complete at once while the guest adds more.
        for _ in 0..STARTS_MAX {
            let mut has_started = false;
            for queue in 0..self.queues_used {
                if !self.pipeline.has_room() {
                    return Ok(());
                }
                if let Some(head) = self.queues[queue].next()? {
                    self.start_request(queue, head)?;
                    has_started = true;
                }
            }
            if !has_started {
                break;
            }
        }
        Ok(())
    }

    fn start_request(&mut self, queue: usize, head: u16) -> io::Result<()> {
        let request = Request::decode(self.queues[queue].chain(&self.memory, head)?)?;
        if request.is_get_id() {
            let serial = [encode_serial(&self.serial).into()];
            return self.complete(queue, head, &request, Status::Ok, &serial);
        }
        self.start_part(queue, head, request)
    }

    fn start_part(&mut self, queue: usize, head: u16, request: Request) -> io::Result<()> {
        let action = match request.validate(&self.disk) {
            Ok(action) => action,
            Err(status) => return self.complete(queue, head, &request, status, &[]),
        };
        self.queues[queue].in_flight += 1;
        let started = Started { queue, head, request, must_copy: self.message_pending };
        self.pipeline.start(started, action, self.disk.is_write_through())
    }

    /// Completes a request, or parks it until there is space.
    fn finish(&mut self, finished: Finished<Started>) -> io::Result<()> {
        let Finished { request: Started { queue, head, request, .. }, outcome, read_in_place } =
            finished;
        self.queues[queue].in_flight -= 1;
        let is_no_space = matches!(outcome, Err(Failure::NoSpace));
        if !is_no_space && self.retried == Some((queue, head)) {
            self.retried = None;
            self.queues.iter_mut().for_each(Queue::retry_all);
        }
        match outcome {
            Ok(read) if !request.is_at_last_part() => {
                request.write_data(&read)?;
                self.start_part(queue, head, request.next_part())
            }
            Ok(read) => {
                let written = read_in_place + request.write_response(Status::Ok, &read)?;
                self.push_used(queue, head, &request, written)
            }
            Err(Failure::Io) => self.complete(queue, head, &request, Status::IoError, &[]),
            // virtio-blk has no ENOSPC, and an I/O error would make the guest abort its file
            // system.
            Err(Failure::NoSpace) => {
                self.queues[queue].wait_for_space(head);
                self.retry_at.get_or_insert_with(|| Instant::now() + SPACE_RETRY);
                Ok(())
            }
        }
    }

    /// Stores the status and any data read, and puts the request on the used ring.
    fn complete(
        &mut self,
        queue: usize,
        head: u16,
        request: &Request,
        status: Status,
        read: &[Buffer],
    ) -> io::Result<()> {
        self.push_used(queue, head, request, request.write_response(status, read)?)
    }

    fn push_used(
        &mut self,
        queue: usize,
        head: u16,
        request: &Request,
        written: u32,
    ) -> io::Result<()> {
        self.dirty_log.mark(request.response(written))?;
        Ok(self.queues[queue].complete(head, written)?)
    }

    /// Completes a request with an I/O error, without executing it.
    pub(super) fn fail_request(&mut self, queue: usize, head: u16) -> io::Result<()> {
        let request = Request::decode(self.queues[queue].chain(&self.memory, head)?)?;
        self.complete(queue, head, &request, Status::IoError, &[])
    }

    /// Retries one parked request, round robin over the queues. A search for space involves all
    /// hosts, so the other requests are resubmitted only once this one gets through.
    pub(super) fn retry_parked(&mut self) {
        if self.retry_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        let (count, last) = (self.queues.len(), self.retried.map_or(0, |(queue, _)| queue));
        let mut order = (1..=count).map(|step| (last + step) % count);
        self.retried = order.find_map(|queue| Some((queue, self.queues[queue].retry_one()?)));
        // Rearm now, because its queue may stop before the request restarts.
        let is_waiting = self.queues.iter().any(Queue::waits_for_space);
        self.retry_at = is_waiting.then(|| Instant::now() + SPACE_RETRY);
    }
}

impl From<ProtocolError> for io::Error {
    fn from(ProtocolError(what): ProtocolError) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, what)
    }
}

impl From<Lost> for io::Error {
    fn from(lost: Lost) -> io::Error {
        ProtocolError::from(lost).into()
    }
}
