//! A guest thread: it runs its connections in turn, polls them for a moment, then sleeps.
//!
//! ```text
//!  new --> active --idle for PARK_AFTER--> parked in epoll --an event--> active ...
//!            '--> another thread, if that has less to do or the connection may block
//! ```
//!
//! Invariants:
//! - Each active connection gets one bounded round in each turn, so none starves another.
//! - A parked connection costs no time, and its descriptors do not change.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

use super::pool::{Inbox, Pool};
use crate::sys::polling::{IoPolling, Wait};

/// How often a thread that never sleeps looks at its descriptors.
const CHECK_INTERVAL: Duration = Duration::from_micros(250);
const PARK_AFTER: Duration = Duration::from_millis(20);
/// The longest sleep with an active connection.
const SLEEP_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// The least time between two connections that a thread passes on.
const BALANCE_INTERVAL: Duration = Duration::from_millis(100);
/// Parked connections that become active at once.
const EVENTS_MAX: usize = 256;

/// A descriptor, and the events that are awaited on it.
pub type Descriptor<'a> = (BorrowedFd<'a>, PollFlags);

/// The result of running a connection once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    Idle,
    Worked,
    /// Its client can block it from now on, so it needs a thread of its own.
    MayBlock,
    Ended,
}

/// What an idle connection waits for. Of several, the greatest decides how a thread waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Awaited {
    Client,
    Timer,
    Lun,
    Core,
}

/// What a guest thread serves.
pub(super) trait Connection: Send {
    /// Does a bounded amount of work, without blocking.
    fn run(&mut self) -> Round;
    fn awaited(&self) -> Awaited;
    /// Whether the LUN has answered its last requests fast enough to poll for the next.
    fn has_fast_lun(&self) -> bool;
    /// Enables notifications. Returns `true` if an event came before that, and so without one.
    fn prepare_to_sleep(&mut self) -> bool;
    fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>);
    /// Takes the events of its descriptors, in their order.
    fn note_events(&mut self, events: &[PollFlags]);
    /// Follows `Round::Ended`.
    fn end(self: Box<Self>);
}

struct Active {
    connection: Box<dyn Connection>,
    worked: Instant,
}

pub(super) struct GuestThread {
    inbox: Arc<Inbox>,
    /// `None`: the thread has one connection, and ends with it.
    pool: Option<Arc<Pool>>,
    active: Vec<Active>,
    parked: BTreeMap<u64, Box<dyn Connection>>,
    last_key: u64,
    polling: IoPolling,
    checked: Instant,
    balanced: Instant,
}

impl GuestThread {
    pub fn new(inbox: Arc<Inbox>, pool: Option<Arc<Pool>>) -> GuestThread {
        let (active, parked, polling) = Default::default();
        let (checked, balanced) = (Instant::now(), Instant::now());
        GuestThread { inbox, pool, active, parked, last_key: 0, polling, checked, balanced }
    }

    pub fn run(mut self) {
        self.wait_for_events(true);
        while self.pool.is_some() || !self.active.is_empty() || !self.parked.is_empty() {
            let has_worked = self.turn() || self.poll_for_work();
            if !has_worked || self.checked.elapsed() >= CHECK_INTERVAL {
                self.park_idle();
                self.balance();
                self.wait_for_events(!has_worked);
            }
        }
    }

    /// Runs each active connection once. Returns whether any had work.
    fn turn(&mut self) -> bool {
        let mut has_worked = false;
        for index in (0..self.active.len()).rev() {
            match self.active[index].connection.run() {
                Round::Idle => continue,
                Round::MayBlock if self.pool.is_some() => {
                    Pool::isolate(self.active.swap_remove(index).connection);
                }
                Round::Worked | Round::MayBlock => self.active[index].worked = self.checked,
                Round::Ended => self.active.swap_remove(index).connection.end(),
            }
            has_worked = true;
        }
        has_worked
    }

    /// Returns `true` if work has arrived. Clients need not notify meanwhile.
    fn poll_for_work(&mut self) -> bool {
        let awaited = self.active.iter().map(|it| it.connection.awaited()).max();
        // The core thread may need this processor.
        if matches!(awaited, None | Some(Awaited::Core)) {
            return false;
        }
        let mut waiting = self.active.iter().filter(|it| Some(it.connection.awaited()) == awaited);
        let is_lun_fast = waiting.any(|it| it.connection.has_fast_lun());
        let wait = Wait { is_for_lun: awaited == Some(Awaited::Lun), is_lun_fast };
        let Some(time) = self.polling.begin(wait) else { return false };
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            if self.turn() {
                self.polling.history(wait).note_hit();
                return true;
            }
            std::hint::spin_loop();
        }
        self.polling.history(wait).note_miss();
        false
    }

    fn park_idle(&mut self) {
        for index in (0..self.active.len()).rev() {
            let Active { connection, worked } = &mut self.active[index];
            if self.checked - *worked < PARK_AFTER
                || connection.awaited() == Awaited::Timer
                || connection.prepare_to_sleep()
            {
                continue;
            }
            self.last_key += 1;
            if register(&self.inbox, &**connection, self.last_key) {
                self.parked.insert(self.last_key, self.active.swap_remove(index).connection);
            }
        }
    }

    /// Passes a connection on if another thread has at least two fewer that are active.
    fn balance(&mut self) {
        self.inbox.set_load(self.active.len());
        if self.active.len() < 2 || self.checked - self.balanced < BALANCE_INTERVAL {
            return;
        }
        self.balanced = self.checked;
        let other = self.pool.as_ref().and_then(|pool| pool.least_loaded().ok());
        if let Some(other) = other.filter(|other| other.load() + 2 <= self.active.len()) {
            other.push(self.active.remove(0).connection);
        }
    }

    fn wait_for_events(&mut self, may_sleep: bool) {
        let sleeps = may_sleep
            && !self.inbox.prepare_to_sleep()
            && !self.active.iter_mut().any(|it| it.connection.prepare_to_sleep());
        let timeout = match sleeps {
            true => (!self.active.is_empty()).then_some(SLEEP_MAX),
            false => Some(Timespec::default()),
        };
        let [has_rung, has_parked_events] = self.poll_descriptors(timeout);
        self.checked = Instant::now();
        let mut new = self.inbox.take(has_rung);
        if has_parked_events {
            new.extend(self.unpark());
        }
        let worked = self.checked;
        self.active.extend(new.into_iter().map(|connection| Active { connection, worked }));
    }

    /// Returns whether the inbox has an event, and whether a parked connection has.
    fn poll_descriptors(&mut self, timeout: Option<Timespec>) -> [bool; 2] {
        let own = [self.inbox.bell.as_fd(), self.inbox.epoll.as_fd()];
        let (mut all, mut ends) = (Vec::from(own.map(|fd| (fd, PollFlags::IN))), vec![own.len()]);
        for active in &self.active {
            active.connection.descriptors(&mut all);
            ends.push(all.len());
        }
        let polled = all.into_iter().map(|(fd, flags)| PollFd::from_borrowed_fd(fd, flags));
        let mut polled = Vec::from_iter(polled);
        // After a signal or a lack of memory there are no events, and the next turn tries again.
        let _ = poll(&mut polled, timeout.as_ref());
        let events = Vec::from_iter(polled.iter().map(PollFd::revents));
        for (active, range) in self.active.iter_mut().zip(ends.windows(2)) {
            active.connection.note_events(&events[range[0]..range[1]]);
        }
        [0, 1].map(|index| !events[index].is_empty())
    }

    fn unpark(&mut self) -> Vec<Box<dyn Connection>> {
        let (mut events, now) = (Vec::with_capacity(EVENTS_MAX), Timespec::default());
        // As for `poll`.
        let _ = epoll::wait(&self.inbox.epoll, spare_capacity(&mut events), Some(&now));
        let woken = events.into_iter().filter_map(|event| self.parked.remove(&event.data.u64()));
        woken.inspect(|connection| unregister(&self.inbox, &**connection)).collect()
    }
}

/// Returns `false` if the kernel refuses a descriptor. The connection then stays active.
fn register(inbox: &Inbox, connection: &dyn Connection, key: u64) -> bool {
    let mut all = Vec::new();
    connection.descriptors(&mut all);
    let add = |(fd, flags): Descriptor<'_>| {
        let flags = epoll::EventFlags::from_bits_truncate(flags.bits().into());
        epoll::add(&inbox.epoll, fd, epoll::EventData::new_u64(key), flags)
    };
    all.into_iter().try_for_each(add).inspect_err(|_| unregister(inbox, connection)).is_ok()
}

fn unregister(inbox: &Inbox, connection: &dyn Connection) {
    let mut all = Vec::new();
    connection.descriptors(&mut all);
    for (fd, _) in all {
        // It fails only for those that `register` did not reach.
        let _ = epoll::delete(&inbox.epoll, fd);
    }
}
