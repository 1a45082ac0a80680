//! A vhost-user-blk connection as its guest thread sees it: when it has work, and what it awaits.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use rustix::event::PollFlags;

use super::device::{Device, Started};
use super::virtqueue::Queue;
use crate::export::guest::{Descriptor, Frontend, Pipeline, Round};

impl Frontend for Device {
    type Request = Started;

    fn pipeline(&self) -> &Pipeline<Started> {
        &self.pipeline
    }

    fn pipeline_mut(&mut self) -> &mut Pipeline<Started> {
        &mut self.pipeline
    }

    fn run(&mut self) -> io::Result<Round> {
        if !self.has_work() {
            return Ok(Round::Idle);
        }
        Arc::clone(&self.shared).interruptible(|| self.round())
    }

    fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>) {
        // The socket is polled for hang-up even while messages are deferred.
        let accepts_message = self.stopping.is_none() && !self.message_pending;
        let wanted = if accepts_message { PollFlags::IN } else { PollFlags::empty() };
        all.push((self.socket.stream.as_fd(), wanted));
        all.extend(self.awaited().flat_map(|it| &it.kick).map(|it| (it.as_fd(), PollFlags::IN)));
    }

    fn note_events(&mut self, events: &[PollFlags]) -> io::Result<()> {
        let kicked = self.awaited().zip(&events[1..]).filter(|(_, events)| !events.is_empty());
        self.shared.interruptible(|| kicked.for_each(|(queue, _)| queue.clear_kick()));
        self.message_pending |= events[0].contains(PollFlags::IN);
        match events[0].is_empty() || events[0].contains(PollFlags::IN) {
            true => Ok(()),
            false => Err(ErrorKind::ConnectionReset.into()),
        }
    }

    fn enable_notifications(&mut self) -> bool {
        self.awaited().any(Queue::enable_kick) || self.has_work()
    }

    fn has_timer(&self) -> bool {
        self.retry_at.is_some()
    }
}

impl Device {
    fn has_work(&mut self) -> bool {
        let queues = &self.queues[..self.queues_used];
        (self.pipeline.has_room() && queues.iter().any(Queue::has_request))
            || self.pipeline.has_results()
            || self.is_message_due()
            || self.needs_own_thread()
            || self.retry_at.is_some_and(|at| at <= Instant::now())
    }

    /// The queues whose kick would start a request.
    fn awaited(&self) -> impl Iterator<Item = &Queue> {
        let used = if self.pipeline.has_room() { self.queues_used } else { 0 };
        self.queues[..used].iter().filter(|queue| queue.is_running() && queue.kick.is_some())
    }
}
