//! The guest thread: one per connection. It takes requests from the virtqueues and completes them.
//! After the event loop, the functions follow in the order in which a write passes through them.
//!
//! ```text
//!  start_request --> the direct path (direct.rs) -------------------> finish
//!       |                 | no grant, too late, short I/O               ^
//!       +-----------------+--> forward_to_core --> Op::Write, ... (core)+
//! ```
//!
//! Invariants:
//! - Only this thread touches guest memory. A page fault there may block indefinitely, and the core
//!   thread must keep sending heartbeats.
//! - Input from the client or guest can at worst end this thread with an error.
//! - Requests in flight are bounded in number and bytes; the rest wait in their rings.
//! - A queue is reported as stopped only when it has nothing in flight, so that no old request
//!   lands after its resubmission.
//! - A grant pins the file's lock. While it holds one, this thread blocks only on the LUN and the
//!   core: all shared memory is local RAM, and client messages are deferred. An eventfd can block
//!   it until the core thread interrupts it.
//! - A grant is returned before the request's next command and before its completion, and the core
//!   sees commands in order. Otherwise a flush could miss a write, and a copied write could queue
//!   after an operation that waits for the grant.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;

use super::core_thread::{Command, Failure, Mailbox, Op, Outcome, Reply};
use super::dirty_log::DirtyLog;
use super::events::Waits;
use super::gate::Gate;
use super::in_flight::{ActiveRequest, COPIED_MAX, InFlight};
use super::memory::{Lost, Memory};
use super::setup::{Header, MessageSocket};
use super::uring::GuestUring;
use super::virtio_blk::{Action, BlkDevice, Request, Status, encode_serial};
use super::virtqueue::{ProtocolError, Queue};
use crate::export::file::pieces;
use crate::lun::Buffer;

/// Requests of each queue in one batch.
const STARTS_MAX: usize = 16;
/// Interval between retries of a request that waits for space.
const SPACE_RETRY: Duration = Duration::from_secs(2);

/// The state of one connection.
pub struct GuestThread {
    pub(super) socket: MessageSocket,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) commands: UnboundedSender<Command>,
    pub(super) device: BlkDevice,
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
    /// `None` if direct I/O is unavailable. Dropped before the grants in `in_flight`.
    pub(super) uring: Option<GuestUring>,
    pub(super) in_flight: InFlight,
    /// Writes in a row that got no grant.
    pub(super) declined_writes: u32,
    pub(super) dirty_log: DirtyLog,
    pub(super) waits: Waits,
    /// When to retry a request that waits for space.
    pub(super) retry_at: Option<Instant>,
    /// Queue and head of the request that was retried last.
    pub(super) retried: Option<(usize, u16)>,
}

impl GuestThread {
    pub fn new(
        client: UnixStream,
        mailbox: Arc<Mailbox>,
        commands: UnboundedSender<Command>,
        (device, serial): (BlkDevice, String),
        uring: Option<GuestUring>,
    ) -> GuestThread {
        GuestThread {
            socket: MessageSocket(client),
            mailbox,
            commands,
            queues: (0..device.rings).map(|_| Queue::default()).collect(),
            device,
            serial,
            memory: Memory::default(),
            queues_used: 0,
            declined_writes: 0,
            dirty_log: DirtyLog::default(),
            waits: Waits::default(),
            protocol_features: 0,
            back_channel: None,
            reported_sectors: None,
            gate: Gate::Closed,
            stopping: None,
            message_pending: false,
            in_flight: InFlight::default(),
            uring,
            retry_at: None,
            retried: None,
        }
    }

    /// Serves until the client disconnects. Operations already sent to the core still complete.
    pub fn run(mut self) -> io::Result<()> {
        let result = self.event_loop();
        self.drain_direct();
        result
    }

    fn event_loop(&mut self) -> io::Result<()> {
        loop {
            self.message_pending |= self.wait_for_event()?;
            if self.mailbox.is_closed() {
                return Ok(());
            }
            self.handle_replies()?;
            self.reap_direct()?;
            self.notify_guest();
            self.finish_stopping()?;
            let may_block = self.stopping.is_none() && !self.in_flight.has_direct();
            if may_block && std::mem::take(&mut self.message_pending) && !self.handle_message()? {
                return Ok(());
            }
            self.retry_parked();
            self.start_requests()?;
            self.uring.as_mut().map_or(Ok(()), GuestUring::submit)?;
            self.finish_stopping()?;
            self.ask_for_admission();
            self.mark_used_rings()?;
            self.notify_guest();
        }
    }

    fn notify_guest(&mut self) {
        self.queues[..self.queues_used].iter_mut().for_each(Queue::notify_guest);
    }

    /// Runs in each round and before a queue stops, so the client sends the final state of a ring.
    pub(super) fn mark_used_rings(&mut self) -> io::Result<()> {
        Ok(self.dirty_log.mark(self.queues.iter().filter_map(Queue::used_ring))?)
    }

    fn handle_replies(&mut self) -> io::Result<()> {
        for reply in self.mailbox.take() {
            match reply {
                Reply::Done(tag, outcome) => self.finish(tag, outcome)?,
                Reply::Grant(tag, grant) => self.queue_direct(tag, grant)?,
                Reply::Gate(Ok(is_admitted)) => self.move_gate(is_admitted)?,
                Reply::Gate(Err(_)) => return Err(ErrorKind::ConnectionAborted.into()),
                Reply::Size(Some(size)) => self.resize(size),
                Reply::Size(None) => {}
            }
        }
        self.start_waiting_copies()
    }

    /// Starts available requests, round robin over the queues, up to the limits.
    pub(super) fn start_requests(&mut self) -> io::Result<()> {
        // Bounded, since requests may complete at once while the guest adds more.
        for _ in 0..STARTS_MAX {
            let mut has_started = false;
            for queue in 0..self.queues_used {
                if !self.in_flight.has_room() {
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
        let action = match request.validate(&self.device) {
            Err(status) => return self.complete(queue, head, (&request, status, &[])),
            Ok(Action::GetId) => {
                let serial = [encode_serial(&self.serial).into()];
                return self.complete(queue, head, (&request, Status::Ok, &serial));
            }
            Ok(action) => action,
        };
        if action == Action::Flush {
            // It commits the blocks that were declined.
            self.declined_writes = 0;
        }
        let is_direct = self.qualifies(&request, &action);
        let active =
            ActiveRequest { queue, head, request, action, bytes: 0, is_direct, grant: None };
        let tag = self.in_flight.add(active);
        self.queues[queue].in_flight += 1;
        if is_direct { self.try_direct(tag) } else { self.forward_to_core(tag) }
    }

    /// Moves a request from the direct path to the copying path, once there is buffer space.
    pub(super) fn fall_back_to_copying(&mut self, tag: usize) -> io::Result<()> {
        self.in_flight.get_mut(tag).is_direct = false;
        self.in_flight.direct -= 1;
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

    /// The copying path: hands the whole request to the core thread. Flushes, discards and zeroing
    /// always take it.
    fn forward_to_core(&mut self, tag: usize) -> io::Result<()> {
        let is_durable = self.device.is_write_through();
        let ActiveRequest { request, action, .. } = self.in_flight.get(tag);
        let (op, bytes) = match *action {
            Action::GetId | Action::Flush => (Op::Flush, 0),
            Action::Read { at, len } => (Op::Read { at, len }, len),
            Action::Write { at, len } => {
                let pieces = request.copy_payload(pieces(at, len).map(|(_, len)| len))?;
                (Op::Write { at, pieces, is_durable }, len)
            }
            Action::Discard { at, len } => (Op::Zero { at, len, allocate: false, is_durable }, 0),
            Action::Zero { at, len, allocate } => (Op::Zero { at, len, allocate, is_durable }, 0),
        };
        self.in_flight.get_mut(tag).bytes = bytes as usize;
        self.in_flight.bytes += bytes as usize;
        self.send_to_core(tag, op);
        Ok(())
    }

    pub(super) fn send_to_core(&self, tag: usize, op: Op) {
        // The receiver outlives this thread.
        drop(self.commands.send(Command { tag, op }));
    }

    /// Completes a request of either path, or parks it until there is space.
    pub(super) fn finish(&mut self, tag: usize, outcome: Outcome) -> io::Result<()> {
        let active = self.in_flight.remove(tag);
        self.queues[active.queue].in_flight -= 1;
        let ActiveRequest { queue, head, ref request, .. } = active;
        let is_no_space = matches!(outcome, Err(Failure::NoSpace));
        if !is_no_space && self.retried == Some((queue, head)) {
            self.retried = None;
            self.queues.iter_mut().for_each(Queue::retry_all);
        }
        match outcome {
            Ok(_) if active.is_direct => self.complete_direct(&active),
            Ok(read) => self.complete(queue, head, (request, Status::Ok, &read)),
            Err(Failure::Io) => self.complete(queue, head, (request, Status::IoError, &[])),
            // An I/O error would be final, whereas a client that reconnects resubmits the request.
            Err(Failure::Stopped) => Err(io::ErrorKind::ConnectionAborted.into()),
            // virtio-blk has no ENOSPC, and an I/O error would make the guest abort its file
            // system.
            Err(Failure::NoSpace) => {
                self.queues[queue].wait_for_space(head);
                self.retry_at.get_or_insert_with(|| Instant::now() + SPACE_RETRY);
                Ok(())
            }
        }
    }

    /// Completes a request whose data went by direct I/O.
    fn complete_direct(&mut self, active: &ActiveRequest) -> io::Result<()> {
        let read = match active.action {
            Action::Read { len, .. } => len,
            _ => 0,
        };
        let written = read + active.request.write_response(Status::Ok, &[])?;
        self.dirty_log.mark(active.request.response(written))?;
        Ok(self.queues[active.queue].complete(active.head, written)?)
    }

    /// Stores the status and any data read, and puts the request on the used ring.
    fn complete(
        &mut self,
        queue: usize,
        head: u16,
        (request, status, read): (&Request, Status, &[Buffer]),
    ) -> io::Result<()> {
        let written = request.write_response(status, read)?;
        self.dirty_log.mark(request.response(written))?;
        Ok(self.queues[queue].complete(head, written)?)
    }

    /// Completes a request with an I/O error, without executing it.
    pub(super) fn fail_request(&mut self, queue: usize, head: u16) -> io::Result<()> {
        let request = Request::decode(self.queues[queue].chain(&self.memory, head)?)?;
        self.complete(queue, head, (&request, Status::IoError, &[]))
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
