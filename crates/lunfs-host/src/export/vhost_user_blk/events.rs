//! How a guest thread waits: it polls its rings for a moment, then sleeps.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::guest_thread::GuestThread;
use super::uring::GuestUring;
use super::virtqueue::Queue;
use crate::sys::polling::IoPolling;

/// How often a thread that never sleeps looks for messages of the client.
const SOCKET_INTERVAL: Duration = Duration::from_millis(1);

/// The recent success of polling, and the last look at the socket.
#[derive(Default)]
pub struct Waits {
    polling: IoPolling,
    socket_checked: Option<Instant>,
}

impl GuestThread {
    /// Waits for an event. Returns `true` if the client has sent a message.
    pub(super) fn wait_for_event(&mut self) -> io::Result<bool> {
        let has_work = self.has_work() || self.poll_for_work();
        if has_work && self.waits.socket_checked.is_some_and(|at| at.elapsed() < SOCKET_INTERVAL) {
            return Ok(false);
        }
        let is_ready = has_work || self.prepare_to_sleep();
        let timeout = match is_ready {
            true => Some(Duration::ZERO),
            false => self.retry_at.map(|at| at.saturating_duration_since(Instant::now())),
        };
        let has_message = self.sleep(timeout);
        self.waits.socket_checked = Some(Instant::now());
        has_message
    }

    fn has_work(&mut self) -> bool {
        let queues = &self.queues[..self.queues_used];
        (self.in_flight.has_room() && queues.iter().any(Queue::has_request))
            || self.uring.as_mut().is_some_and(GuestUring::has_completions)
            || self.mailbox.has_replies()
            || self.mailbox.is_closed()
    }

    /// Returns `true` if work has arrived. The guest need not kick meanwhile.
    fn poll_for_work(&mut self) -> bool {
        let has_direct = self.in_flight.has_direct();
        let waits_for_core =
            self.in_flight.count() > self.uring.as_ref().map_or(0, GuestUring::count);
        let (polling, time) = self.waits.polling.select(has_direct);
        // The core thread may need this processor.
        if waits_for_core || !polling.is_worthwhile() {
            return false;
        }
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            if self.has_work() {
                self.waits.polling.select(has_direct).0.note_hit();
                return true;
            }
            std::hint::spin_loop();
        }
        self.waits.polling.select(has_direct).0.note_miss();
        false
    }

    /// Enables notifications. Returns `true` if an event came before that, and so without one.
    fn prepare_to_sleep(&mut self) -> bool {
        self.mailbox.bell.prepare_wait();
        let queues = &self.queues[..self.queues_used];
        (self.in_flight.has_room() && queues.iter().any(Queue::enable_kick)) || self.has_work()
    }

    /// Returns `true` if the client has sent a message.
    fn sleep(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        let has_room = self.in_flight.has_room();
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
}
