//! The guest thread: one per connection. It takes requests from the virtqueues and completes them.
//! After the event loop, the functions follow in the order in which a write passes through them.
//!
//! ```text
//!  1 request         2 map lookup       3 device         4, 5 completion
//!  start_request --> Op::Map (core) --> submit_direct --> finish_direct --> finish
//!       |                 | no grant         | too late       | short I/O     ^
//!       +-----------------+------------------+----------------+               |
//!       +--> start_copying --> Op::Write, Op::Flush, ... (core) --------------+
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

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::mpsc::UnboundedSender;

use super::core_thread::{Command, DirectEnd, Failure, Grant, Mailbox, Op, Outcome, Reply};
use super::memory::{Lost, Memory, Span};
use super::setup::{Header, MessageSocket};
use super::uring::{GuestUring, IoStatus, RUN_MAX, Run};
use super::virtio_blk::{Action, BYTES_MAX, BlkDevice, Request, Status, encode_serial};
use super::virtqueue::{ProtocolError, Queue};
use crate::clock::boottime;
use crate::export::file::{BLOCK, DIRECT_MAX, pieces};

/// Requests in flight.
const REQUESTS_MAX: usize = 256;
/// No request starts while copied data exceeds this. One request may overshoot it.
const COPIED_MAX: usize = 2 * BYTES_MAX;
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
    pub(super) protocol_features: u64,
    pub(super) back_channel: Option<File>,
    /// The capacity last reported to the client, if any.
    pub(super) reported_sectors: Option<u64>,
    /// A queue that is draining, and the message to reply to afterwards.
    pub(super) stopping: Option<(usize, Header)>,
    /// The socket has an unread message.
    pub(super) message_pending: bool,
    pub(super) in_flight: InFlight,
    /// `None` if direct I/O is unavailable.
    pub(super) uring: Option<GuestUring>,
    /// When to retry a request that waits for space.
    pub(super) retry_at: Option<Instant>,
    /// Queue and head of the request that was retried last.
    pub(super) retried: Option<(usize, u16)>,
}

/// A request in flight.
pub struct ActiveRequest {
    pub queue: usize,
    pub head: u16,
    pub request: Request,
    pub action: Action,
    /// Size of its copied data.
    bytes: usize,
    is_direct: bool,
    pub grant: Option<Grant>,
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
            protocol_features: 0,
            back_channel: None,
            reported_sectors: None,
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
            self.finish_stopping()?;
            let may_block = self.stopping.is_none() && !self.in_flight.has_direct();
            if may_block && std::mem::take(&mut self.message_pending) && !self.handle_message()? {
                return Ok(());
            }
            self.retry_parked();
            self.start_requests()?;
            self.queues.iter_mut().for_each(Queue::notify_guest);
        }
    }

    /// Waits for an event. Returns `true` if the client has sent a message.
    fn wait_for_event(&mut self) -> io::Result<bool> {
        let has_room = self.in_flight.has_room();
        self.mailbox.bell.prepare_wait();
        // An event that came before notifications were enabled has not signalled its eventfd.
        let kicked = has_room && self.queues.iter().any(Queue::enable_kick);
        let timeout = match kicked || self.mailbox.has_replies() || self.mailbox.is_closed() {
            true => Some(Duration::ZERO),
            false => self.retry_at.map(|at| at.saturating_duration_since(Instant::now())),
        };
        let timeout = timeout.map(|left| Timespec {
            tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: left.subsec_nanos().into(),
        });
        // The socket is polled for hang-up even while messages are deferred.
        let accepts_message = self.stopping.is_none() && !self.message_pending;
        let wanted = if accepts_message { PollFlags::IN } else { PollFlags::empty() };
        let mut polled = vec![
            PollFd::new(&self.socket.0, wanted),
            PollFd::from_borrowed_fd(self.mailbox.bell.as_fd(), PollFlags::IN),
        ];
        let kicks = self.queues.iter().filter(|queue| has_room && queue.is_running());
        let kicks = kicks.filter_map(|queue| Some((queue, queue.kick.as_ref()?)));
        let kicks: Vec<_> = kicks.collect();
        polled.extend(kicks.iter().map(|(_, kick)| PollFd::new(*kick, PollFlags::IN)));
        polled.extend(self.uring.as_ref().map(|uring| PollFd::new(uring, PollFlags::IN)));
        match poll(&mut polled, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
        self.mailbox.bell.finish_wait();
        let events: Vec<PollFlags> = polled.iter().map(PollFd::revents).collect();
        if !events[1].is_empty() {
            self.mailbox.bell.reset();
        }
        for ((queue, _), _) in
            kicks.iter().zip(&events[2..]).filter(|(_, events)| !events.is_empty())
        {
            queue.clear_kick();
        }
        if events[0].intersects(PollFlags::HUP | PollFlags::ERR)
            && !events[0].contains(PollFlags::IN)
        {
            return Err(ErrorKind::ConnectionReset.into());
        }
        Ok(!events[0].is_empty())
    }

    fn handle_replies(&mut self) -> io::Result<()> {
        for reply in self.mailbox.take() {
            match reply {
                Reply::Done(tag, outcome) => self.finish(tag, outcome)?,
                Reply::Grant(tag, grant) => self.submit_direct(tag, grant)?,
                Reply::Size(Some(size)) => self.resize(size),
                Reply::Size(None) => {}
            }
        }
        self.start_waiting_copies()
    }

    /// Starts available requests, round robin over the queues, up to the limits.
    pub(super) fn start_requests(&mut self) -> io::Result<()> {
        loop {
            let mut has_started = false;
            for queue in 0..self.queues.len() {
                if !self.in_flight.has_room() {
                    return Ok(());
                }
                if let Some(head) = self.queues[queue].next()? {
                    self.start_request(queue, head)?;
                    has_started = true;
                }
            }
            if !has_started {
                return Ok(());
            }
        }
    }

    fn start_request(&mut self, queue: usize, head: u16) -> io::Result<()> {
        let request = Request::decode(self.queues[queue].chain(&self.memory, head)?)?;
        let action = match request.validate(&self.device) {
            Err(status) => return self.complete(queue, head, (&request, status, &[])),
            Ok(Action::GetId) => {
                let serial = [encode_serial(&self.serial)];
                return self.complete(queue, head, (&request, Status::Ok, &serial));
            }
            Ok(action) => action,
        };
        let lookup = self.map_lookup(&request, &action);
        let is_direct = lookup.is_some();
        let active =
            ActiveRequest { queue, head, request, action, bytes: 0, is_direct, grant: None };
        let tag = self.in_flight.add(active);
        self.queues[queue].in_flight += 1;
        match lookup {
            Some(lookup) => self.send_to_core(tag, lookup),
            None => self.forward_to_core(tag)?,
        }
        Ok(())
    }

    /// The map lookup to request, if the request qualifies for direct I/O.
    fn map_lookup(&self, request: &Request, action: &Action) -> Option<Op> {
        let (at, len, is_write) = io_range(action)?;
        let uring = self.uring.as_ref()?;
        let no_setup_pending = !self.message_pending && self.stopping.is_none();
        let is_whole = [at, len.into()].iter().all(|n| n.is_multiple_of(BLOCK));
        let qualifies = no_setup_pending
            && len <= DIRECT_MAX
            && (is_whole || !is_write)
            && uring.supports(&request.data(is_write, 0, len as usize));
        qualifies.then_some(Op::Map { at, len, is_write })
    }

    /// Submits the I/O to the LUN, or falls back to copying if there is no grant.
    fn submit_direct(&mut self, tag: usize, grant: Option<Grant>) -> io::Result<()> {
        if self.mailbox.is_closed() {
            // The socket may be closed already, and the client then considers guest memory unused.
            grant.into_iter().for_each(|_| self.return_grant(tag, DirectEnd::Unused));
            return Ok(());
        }
        let Some(grant) = grant else { return self.fall_back_to_copying(tag) };
        let ActiveRequest { request, action, .. } = self.in_flight.get(tag);
        let is_write = matches!(action, Action::Write { .. });
        let (mut runs, mut from) = (Vec::new(), 0);
        for piece in &grant.pieces {
            let end = from + piece.len;
            while from < end {
                let len = RUN_MAX.min(end - from);
                let memory = request.data(is_write, from as usize, len as usize);
                match piece.at {
                    Some(at) => runs.push(Run { at: at + piece.len - (end - from), memory }),
                    None => memory.iter().try_for_each(Span::zero)?,
                }
                from += len;
            }
        }
        let until = grant.until;
        self.in_flight.get_mut(tag).grant = Some(grant);
        if runs.is_empty() {
            return self.finish_direct(tag, IoStatus::Complete);
        }
        let uring = self.uring.as_mut().expect("the ring outlives all grants");
        if !uring.submit(tag, is_write, runs, until)? {
            self.return_grant(tag, DirectEnd::Unused);
            return self.fall_back_to_copying(tag);
        }
        Ok(())
    }

    /// Handles the completions of the LUN.
    fn reap_direct(&mut self) -> io::Result<()> {
        let completed = self.uring.as_mut().map(GuestUring::reap).unwrap_or_default();
        // Handle all of them even if one fails, because a later one may be in doubt.
        let outcomes: Vec<_> =
            completed.into_iter().map(|(tag, status)| self.finish_direct(tag, status)).collect();
        outcomes.into_iter().collect()
    }

    fn finish_direct(&mut self, tag: usize, status: IoStatus) -> io::Result<()> {
        let ActiveRequest { action, grant, .. } = self.in_flight.get(tag);
        let is_write = matches!(action, Action::Write { .. });
        let grant = grant.as_ref().expect("direct I/O has a grant");
        let is_late = boottime() >= grant.until;
        if !is_write && status == IoStatus::Complete && is_late {
            self.send_to_core(tag, Op::CheckLease);
            return Ok(());
        }
        let is_whole = status == IoStatus::Complete;
        let is_in_doubt = matches!(status, IoStatus::InDoubt(_));
        self.return_grant(tag, direct_end(is_write, status));
        match is_whole {
            // Disconnect, as for `Failure::Stopped`.
            false if is_in_doubt => Err(io::ErrorKind::ConnectionAborted.into()),
            false => self.fall_back_to_copying(tag),
            true if is_write && self.device.is_write_through() => {
                self.send_to_core(tag, Op::Flush);
                Ok(())
            }
            true => self.finish(tag, Ok(Vec::new())),
        }
    }

    fn return_grant(&self, tag: usize, end: DirectEnd) {
        self.send_to_core(tag, Op::EndDirect(end));
    }

    /// Moves a request from the direct path to the copying path, once there is buffer space.
    fn fall_back_to_copying(&mut self, tag: usize) -> io::Result<()> {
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

    fn send_to_core(&self, tag: usize, op: Op) {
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
        Ok(self.queues[active.queue].complete(active.head, written)?)
    }

    /// Stores the status and any data read, and puts the request on the used ring.
    fn complete(
        &mut self,
        queue: usize,
        head: u16,
        (request, status, read): (&Request, Status, &[Vec<u8>]),
    ) -> io::Result<()> {
        let written = request.write_response(status, read)?;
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

    /// Waits for the direct I/O in flight and reports it to the core, without completing requests.
    fn drain_direct(&mut self) {
        while self.uring.as_ref().is_some_and(GuestUring::wait) {
            let completed = self.uring.as_mut().map(GuestUring::reap).unwrap_or_default();
            for (tag, status) in completed {
                let is_write = matches!(self.in_flight.get(tag).action, Action::Write { .. });
                self.return_grant(tag, direct_end(is_write, status));
            }
        }
    }
}

/// The requests in flight, indexed by tag.
pub struct InFlight {
    active: Vec<Option<ActiveRequest>>,
    vacant: Vec<usize>,
    bytes: usize,
    /// Requests on the direct path, including those that wait for their grant.
    direct: usize,
    /// Requests that fell back to copying and wait for buffer space.
    waiting: VecDeque<usize>,
}

impl Default for InFlight {
    fn default() -> InFlight {
        let active = (0..REQUESTS_MAX).map(|_| None).collect();
        let vacant = (0..REQUESTS_MAX).rev().collect();
        InFlight { active, vacant, bytes: 0, direct: 0, waiting: VecDeque::new() }
    }
}

impl InFlight {
    pub fn has_room(&self) -> bool {
        !self.vacant.is_empty() && self.waiting.is_empty() && self.bytes < COPIED_MAX
    }

    /// Whether a grant may be held or on its way.
    pub fn has_direct(&self) -> bool {
        self.direct > 0
    }

    pub fn get(&self, tag: usize) -> &ActiveRequest {
        self.active[tag].as_ref().expect("the tag is in flight")
    }

    pub fn get_mut(&mut self, tag: usize) -> &mut ActiveRequest {
        self.active[tag].as_mut().expect("the tag is in flight")
    }

    fn add(&mut self, active: ActiveRequest) -> usize {
        let tag = self.vacant.pop().expect("the caller has checked has_room");
        self.direct += usize::from(active.is_direct);
        self.active[tag] = Some(active);
        tag
    }

    fn remove(&mut self, tag: usize) -> ActiveRequest {
        let active = self.active[tag].take().expect("each request ends once");
        self.bytes -= active.bytes;
        self.direct -= usize::from(active.is_direct);
        self.vacant.push(tag);
        active
    }
}

/// Offset, length and direction of a read or write.
fn io_range(action: &Action) -> Option<(u64, u32, bool)> {
    match *action {
        Action::Read { at, len } => Some((at, len, false)),
        Action::Write { at, len } => Some((at, len, true)),
        _ => None,
    }
}

fn direct_end(is_write: bool, status: IoStatus) -> DirectEnd {
    match status {
        IoStatus::InDoubt(why) => DirectEnd::InDoubt(why),
        IoStatus::Complete if is_write => DirectEnd::Wrote,
        IoStatus::Partial if is_write => DirectEnd::Torn,
        IoStatus::Complete => DirectEnd::Read,
        IoStatus::Partial => DirectEnd::Unused,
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
