//! Split virtqueues: a queue's state, and its ring in guest memory.
//!
//! ```text
//!  stopped --kick fd--> running: popped -> in flight -> completed
//!     ^                    |                  |
//!     |                    |                  +-- no space: parked, then resubmitted
//!     +------ stop --------+  parked requests stay in the inflight log for the next start
//! ```
//!
//! Invariant: whatever the guest writes to a ring, no access leaves its memory and every walk of a
//! descriptor chain terminates.
//!
//! Layout: Virtual I/O Device 1.2, section 2.7.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, fence};

use lunfs_core::export::Origin;

use super::inflight_log::InflightLog;
use super::memory::{Lost, Memory, Span};

/// A virtqueue, running or stopped.
#[derive(Debug, Default)]
pub struct Queue {
    /// Set by the client before the queue starts.
    pub size: u16,
    pub addresses: RingAddresses,
    pub start: u16,
    pub is_enabled: bool,
    /// No further request starts.
    pub is_stopping: bool,
    /// It stops for a migration, which leaves the inflight log behind. So popped requests still
    /// start.
    pub is_migrating: bool,
    /// No request starts, because the guest is not admitted (gate.rs).
    pub is_held: bool,
    /// What the ring showed when it started.
    pub origin: Origin,
    /// Where it has stopped, while the guest's other rings follow.
    pub stopped_at: u16,
    pub kick: Option<File>,
    pub call: Option<File>,
    pub log: Option<InflightLog>,
    /// Requests that have started and not finished.
    pub in_flight: usize,
    /// The client has made one of its eventfds block.
    pub has_blocked: Cell<bool>,
    ring: Option<Ring>,
    /// Popped earlier, to be resubmitted now.
    resubmit: VecDeque<u16>,
    /// Popped, and parked until the volume has space.
    parked: VecDeque<u16>,
}

impl Queue {
    /// Starts the queue where the previous daemon left off.
    pub fn run(&mut self, memory: &Memory, has_event_index: bool) -> Result<(), ProtocolError> {
        if self.ring.is_some() {
            return Ok(());
        }
        let mut ring = Ring::open(memory, &self.addresses, self.size, has_event_index)?;
        ring.set_next_available(self.start);
        let origin = match &mut self.log {
            Some(log) if !log.fits(self.size) => {
                return Err(ProtocolError("inflight log smaller than its ring"));
            }
            Some(log) if log.is_new() && self.start == ring.next_used() => Origin::Migration,
            Some(log) if log.is_new() => Origin::MigrationWithoutRequests,
            Some(log) => {
                self.resubmit = log.recover(ring.next_used())?.into();
                // Every popped request is either in the used ring or in the log.
                let taken = u16::try_from(self.resubmit.len())
                    .map_err(|_| ProtocolError("log too long"))?;
                ring.set_next_available(ring.next_used().wrapping_add(taken));
                Origin::SameProcess
            }
            None => Origin::SameProcess,
        };
        let is_unused = (ring.next_available(), ring.next_used()) == (0, 0);
        self.origin = if is_unused { Origin::Boot } else { origin };
        self.ring = Some(ring);
        (self.is_stopping, self.is_migrating) = (false, false);
        Ok(())
    }

    /// Lets requests start. Until then a new log stays new, so that a refused guest does not look
    /// like an admitted one when it reconnects.
    pub fn release(&mut self) -> Result<(), Lost> {
        self.is_held = false;
        match (&self.ring, &mut self.log) {
            (Some(ring), Some(log)) if log.is_new() => log.recover(ring.next_used()).map(drop),
            _ => Ok(()),
        }
    }

    pub fn is_running(&self) -> bool {
        self.ring.is_some()
    }

    /// Drops the parked requests of a stopping queue. They stay in the inflight log. If there is
    /// none, or a migration leaves it behind, they are returned and the caller must fail them.
    pub fn drain_parked(&mut self) -> Vec<u16> {
        let parked = std::mem::take(&mut self.parked).into_iter().chain(self.resubmit.drain(..));
        if self.log.is_some() && !self.is_migrating { Vec::new() } else { parked.collect() }
    }

    /// Whether a request waits, even if it may not start.
    pub fn has_pending(&self) -> bool {
        !self.resubmit.is_empty() || self.ring.as_ref().is_some_and(Ring::has_available)
    }

    /// The index of its next request.
    pub fn position(&self) -> u16 {
        self.ring.as_ref().map_or(self.stopped_at, Ring::next_available)
    }

    /// Stops the queue and returns its next available index.
    pub fn stop(&mut self) -> u16 {
        self.kick = None;
        self.ring.take().map_or(self.start, |ring| ring.next_available())
    }

    fn is_active(&self) -> bool {
        self.is_enabled && !self.is_stopping && !self.is_held
    }

    /// The head of the next request to start.
    pub fn next(&mut self) -> Result<Option<u16>, ProtocolError> {
        let may_start = self.is_active() || self.must_resubmit();
        let Some(ring) = self.ring.as_mut().filter(|_| may_start) else { return Ok(None) };
        if let Some(head) = self.resubmit.pop_front() {
            return Ok(Some(head));
        }
        let head = ring.pop()?;
        if let (Some(head), Some(log)) = (head, &mut self.log) {
            log.log_start(head)?;
        }
        Ok(head)
    }

    /// Whether the inflight log, if any, is backed by local RAM.
    pub fn is_direct(&self) -> bool {
        self.log.as_ref().is_none_or(InflightLog::is_direct)
    }

    pub fn chain(&self, memory: &Memory, head: u16) -> Result<Chain, ProtocolError> {
        let ring = self.ring.as_ref().ok_or(ProtocolError("queue is not running"))?;
        ring.chain(memory, head)
    }

    /// Parks a request that failed for lack of space.
    pub fn wait_for_space(&mut self, head: u16) {
        self.parked.push_back(head);
    }

    pub fn waits_for_space(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Resubmits the oldest parked request.
    pub fn retry_one(&mut self) -> Option<u16> {
        let head = self.parked.pop_front()?;
        self.resubmit.push_back(head);
        Some(head)
    }

    /// Resubmits all parked requests.
    pub fn retry_all(&mut self) {
        self.resubmit.append(&mut self.parked);
    }

    /// Puts a request on the used ring.
    pub fn complete(&mut self, head: u16, written: u32) -> Result<(), Lost> {
        let Some(ring) = &mut self.ring else { return Ok(()) };
        if let Some(log) = &self.log {
            log.begin_completion(head);
        }
        ring.push_used(head, written)?;
        if let Some(log) = &self.log {
            log.end_completion(head, ring.next_used())?;
        }
        Ok(())
    }

    /// Replaces the call eventfd and signals it at once: the previous daemon may have died between
    /// completing a request and notifying the guest.
    pub fn set_call(&mut self, event: Option<File>) {
        self.call = event;
        if let Some(call) = &self.call {
            self.note_result(rustix::io::write(call, &1_u64.to_le_bytes()));
        }
    }

    /// Notifies the guest of completions, unless it has suppressed notifications.
    pub fn notify_guest(&mut self) {
        if let (Some(ring), Some(call)) = (&mut self.ring, &self.call)
            && ring.needs_notification()
        {
            // Fails only if a notification is already pending or the client has gone.
            self.note_result(rustix::io::write(call, &1_u64.to_le_bytes()));
        }
    }

    /// Whether `next` has a request.
    pub fn has_request(&self) -> bool {
        let has_request = |ring: &Ring| !self.resubmit.is_empty() || ring.has_available();
        (self.is_active() && self.ring.as_ref().is_some_and(has_request)) || self.must_resubmit()
    }

    /// Whether requests have to start before the queue stops.
    pub fn must_resubmit(&self) -> bool {
        self.is_migrating && !self.is_held && !self.resubmit.is_empty()
    }

    /// The guest memory that the daemon writes to drive the ring.
    pub fn used_ring(&self) -> Option<&Span> {
        self.ring.as_ref().map(|ring| &ring.used)
    }

    /// Called before the thread sleeps. Returns `true` if a request is already available.
    pub fn enable_kick(&self) -> bool {
        self.is_active() && self.ring.as_ref().is_some_and(Ring::enable_kick)
    }

    pub fn clear_kick(&self) {
        if let Some(kick) = &self.kick {
            // Fails if another reader has drained the eventfd.
            self.note_result(rustix::io::read(kick, &mut [0_u8; 8]));
        }
    }

    fn note_result(&self, result: rustix::io::Result<usize>) {
        self.has_blocked.set(self.has_blocked.get() || result == Err(rustix::io::Errno::INTR));
    }
}

pub fn is_eventfd(file: &File) -> bool {
    use std::os::fd::AsRawFd as _;
    let name = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    name.is_ok_and(|name| name.as_os_str() == "anon_inode:[eventfd]")
}

/// Accepts only an eventfd. With any other file the client could make the daemon read and write
/// with privileges that the client lacks.
pub fn ensure_eventfd(file: File) -> io::Result<File> {
    if !is_eventfd(&file) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "descriptor is not an eventfd"));
    }
    rustix::io::ioctl_fionbio(&file, true)?;
    Ok(file)
}

/// Maximum ring size.
pub const SIZE_MAX: u16 = 1024;
/// Descriptors per request.
const CHAIN_MAX: usize = 1024;
const DESCRIPTOR: usize = 16;

/// Descriptor flags.
const HAS_NEXT: u16 = 1 << 0;
const IS_WRITABLE: u16 = 1 << 1;
const IS_INDIRECT: u16 = 1 << 2;
/// Set by a guest without event indices to suppress notifications.
const NO_INTERRUPT: u16 = 1 << 0;

/// A violation of virtio or vhost-user. It ends the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub &'static str);

impl From<Lost> for ProtocolError {
    fn from(_: Lost) -> ProtocolError {
        ProtocolError("guest memory is no longer accessible")
    }
}

/// The client virtual addresses of a ring's three parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RingAddresses {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
}

/// The buffers of a request.
#[derive(Debug, Default)]
pub struct Chain {
    pub readable: Vec<Span>,
    pub writable: Vec<Span>,
}

/// A running ring: descriptor table, available ring (the guest's) and used ring (the daemon's).
#[derive(Debug)]
pub struct Ring {
    size: u16,
    descriptors: Span,
    available: Span,
    used: Span,
    next_available: u16,
    next_used: u16,
    /// `next_used` at the last call of `needs_notification`.
    called_at: u16,
    has_event_index: bool,
}

/// A private copy of a descriptor, so that the guest cannot change it after validation.
struct Descriptor {
    at: u64,
    len: u32,
    flags: u16,
    next: u16,
}

impl Ring {
    /// Opens a ring. The used index is read from it; the caller sets the available index.
    pub fn open(
        memory: &Memory,
        addresses: &RingAddresses,
        size: u16,
        has_event_index: bool,
    ) -> Result<Ring, ProtocolError> {
        if !size.is_power_of_two() || size > SIZE_MAX {
            return Err(ProtocolError("invalid ring size"));
        }
        let entries = usize::from(size);
        let span = |at, len, alignment| {
            let span = memory.translate_client(at, len).filter(|span| span.is_aligned(alignment));
            span.ok_or(ProtocolError("ring outside guest memory"))
        };
        let used = span(addresses.used, 6 + 8 * entries, 4)?;
        let next_used = used.load(2);
        Ok(Ring {
            size,
            descriptors: span(addresses.descriptors, DESCRIPTOR * entries, 16)?,
            available: span(addresses.available, 6 + 2 * entries, 2)?,
            used,
            next_available: next_used,
            next_used,
            called_at: next_used,
            has_event_index,
        })
    }

    /// The number of popped requests, modulo 2^16.
    pub fn next_available(&self) -> u16 {
        self.next_available
    }

    pub fn set_next_available(&mut self, next: u16) {
        self.next_available = next;
    }

    /// The number of completed requests, modulo 2^16.
    pub fn next_used(&self) -> u16 {
        self.next_used
    }

    /// Pops the head of the next available descriptor chain.
    pub fn pop(&mut self) -> Result<Option<u16>, ProtocolError> {
        let waiting = self.available.load(2).wrapping_sub(self.next_available);
        if waiting == 0 {
            return Ok(None);
        }
        if waiting > self.size {
            return Err(ProtocolError("more requests than ring entries"));
        }
        let head = self.available.load(4 + 2 * usize::from(self.next_available % self.size));
        if head >= self.size {
            return Err(ProtocolError("head index outside the ring"));
        }
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(head))
    }

    /// Requests a kick for the next request. Returns `true` if one has arrived in the meantime.
    pub fn enable_kick(&self) -> bool {
        if self.has_event_index {
            self.used.store(4 + 8 * usize::from(self.size), self.next_available);
        }
        // Each side stores its own index and then loads the other's, so at least one sees the
        // update.
        fence(Ordering::SeqCst);
        self.has_available()
    }

    fn has_available(&self) -> bool {
        self.available.load(2) != self.next_available
    }

    /// Completes a request. `written` counts the bytes stored in its buffers.
    pub fn push_used(&mut self, head: u16, written: u32) -> Result<(), Lost> {
        let offset = 4 + 8 * usize::from(self.next_used % self.size);
        let mut entry = [0; 8];
        entry[..4].copy_from_slice(&u32::from(head).to_le_bytes());
        entry[4..].copy_from_slice(&written.to_le_bytes());
        self.used.write(offset, &entry)?;
        self.next_used = self.next_used.wrapping_add(1);
        self.used.store(2, self.next_used);
        Ok(())
    }

    /// Whether the guest needs a notification for the completions since the last check.
    pub fn needs_notification(&mut self) -> bool {
        let (before, now) = (self.called_at, self.next_used);
        if before == now {
            return false;
        }
        self.called_at = now;
        // As in `enable_kick`: order the store of the used index before the loads below.
        fence(Ordering::SeqCst);
        if !self.has_event_index {
            return self.available.load(0) & NO_INTERRUPT == 0;
        }
        let used_event = self.available.load(4 + 2 * usize::from(self.size));
        now.wrapping_sub(used_event).wrapping_sub(1) < now.wrapping_sub(before)
    }

    /// Walks a descriptor chain.
    pub fn chain(&self, memory: &Memory, head: u16) -> Result<Chain, ProtocolError> {
        let mut chain = Chain::default();
        let (mut table, mut index) = (self.descriptors.clone(), usize::from(head));
        let mut is_indirect = false;
        for _ in 0..CHAIN_MAX {
            let descriptor = Descriptor::read(&table, index)?;
            let len =
                usize::try_from(descriptor.len).map_err(|_| ProtocolError("buffer too long"))?;
            if descriptor.flags & IS_INDIRECT != 0 {
                let mut found = Vec::new();
                memory.translate_guest(descriptor.at, len, &mut found).ok_or(UNMAPPED)?;
                let [only] = &found[..] else { return Err(ProtocolError("split indirect table")) };
                if std::mem::replace(&mut is_indirect, true) {
                    return Err(ProtocolError("nested indirect table"));
                }
                (table, index) = (only.clone(), 0);
                continue;
            }
            let is_writable = descriptor.flags & IS_WRITABLE != 0;
            let spans = if is_writable { &mut chain.writable } else { &mut chain.readable };
            memory.translate_guest(descriptor.at, len, spans).ok_or(UNMAPPED)?;
            if descriptor.flags & HAS_NEXT == 0 {
                return Ok(chain);
            }
            index = usize::from(descriptor.next);
        }
        Err(ProtocolError("descriptor chain too long"))
    }
}

const UNMAPPED: ProtocolError = ProtocolError("buffer outside guest memory");

impl Descriptor {
    fn read(table: &Span, index: usize) -> Result<Descriptor, ProtocolError> {
        let span = table.part(index * DESCRIPTOR, DESCRIPTOR);
        let mut bytes = [0; DESCRIPTOR];
        span.ok_or(ProtocolError("descriptor outside its table"))?.read(0, &mut bytes)?;
        let [at, rest] = [0, 8].map(|from| {
            let mut word = [0; 8];
            word.copy_from_slice(&bytes[from..from + 8]);
            u64::from_le_bytes(word)
        });
        let [.., flags, next] = [0, 16, 32, 48].map(|shift| (rest >> shift & 0xffff) as u16);
        Ok(Descriptor { at, len: (rest & 0xffff_ffff) as u32, flags, next })
    }
}
