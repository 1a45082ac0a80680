//! A protocol and its pipeline as a connection of a guest thread.
//!
//! Invariant: a connection ends only when none of its direct I/O is in flight, and its thread
//! serves the others meanwhile.

use std::io;
use std::os::fd::AsFd as _;

use rustix::event::PollFlags;
use tokio::sync::oneshot;

use super::pipeline::{GuestRequest, Pipeline};
use super::thread::{Awaited, Connection, Descriptor, Round};
use super::uring::GuestUring;

/// The part of a protocol that runs on a guest thread. An error ends the connection.
pub trait Frontend: Send + 'static {
    type Request: GuestRequest;

    fn pipeline(&self) -> &Pipeline<Self::Request>;
    fn pipeline_mut(&mut self) -> &mut Pipeline<Self::Request>;
    /// Does a bounded amount of work. It must not block before it has returned `Round::MayBlock`.
    fn run(&mut self) -> io::Result<Round>;
    /// The descriptors by which the client announces work.
    fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>);
    /// Takes their events, in the same order.
    fn note_events(&mut self, _events: &[PollFlags]) -> io::Result<()> {
        Ok(())
    }
    /// Makes the client announce its next request. Returns `true` if one came before that.
    fn enable_notifications(&mut self) -> bool {
        false
    }
    /// Whether work becomes due without an event.
    fn has_timer(&self) -> bool {
        false
    }
}

/// A frontend until its end.
pub(super) struct Served<F> {
    pub frontend: F,
    /// Set once it only waits for its direct I/O.
    pub result: Option<io::Result<()>>,
    pub exit: oneshot::Sender<io::Result<()>>,
}

impl<F: Frontend> Connection for Served<F> {
    fn run(&mut self) -> Round {
        if self.result.is_none() {
            let is_closed = self.frontend.pipeline().mailbox.is_closed();
            self.result = match if is_closed { Ok(Round::Ended) } else { self.frontend.run() } {
                Ok(Round::Ended) => Some(Ok(())),
                Ok(round) => return round,
                Err(error) => Some(Err(error)),
            };
        }
        if self.frontend.pipeline_mut().drain_direct() { Round::Ended } else { Round::Idle }
    }

    fn awaited(&self) -> Awaited {
        let Pipeline { in_flight, records, uring, .. } = self.frontend.pipeline();
        match in_flight.count() + records.count() - records.waiting() {
            0 if self.frontend.has_timer() => Awaited::Timer,
            0 => Awaited::Client,
            count if count > uring.as_ref().map_or(0, GuestUring::count) => Awaited::Core,
            _ => Awaited::Lun,
        }
    }

    fn has_fast_lun(&self) -> bool {
        self.frontend.pipeline().uring.as_ref().is_some_and(|uring| uring.speed.is_fast())
    }

    fn prepare_to_sleep(&mut self) -> bool {
        let pipeline = self.frontend.pipeline_mut();
        if self.result.is_some() {
            return pipeline.drain_direct();
        }
        pipeline.mailbox.bell.prepare_wait();
        pipeline.mailbox.is_closed()
            || pipeline.has_results()
            || self.frontend.enable_notifications()
    }

    fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>) {
        let Pipeline { mailbox, uring, .. } = self.frontend.pipeline();
        all.push((mailbox.bell.as_fd(), PollFlags::IN));
        all.extend(uring.as_ref().map(|uring| (uring.as_fd(), PollFlags::IN)));
        if self.result.is_none() {
            self.frontend.descriptors(all);
        }
    }

    fn note_events(&mut self, events: &[PollFlags]) {
        let Pipeline { mailbox, uring, .. } = self.frontend.pipeline();
        mailbox.bell.finish_wait();
        if !events[0].is_empty() {
            mailbox.bell.reset();
        }
        let of_client = &events[1 + usize::from(uring.is_some())..];
        if self.result.is_none() {
            self.result = self.frontend.note_events(of_client).err().map(Err);
        }
    }

    fn end(self: Box<Self>) {
        let Served { frontend, result, exit } = *self;
        // Unmapping the memory of a large guest takes seconds. Without a thread, it happens here.
        drop(std::thread::Builder::new().name("lunfs-close".into()).spawn(move || {
            drop(frontend);
            drop(exit.send(result.unwrap_or(Ok(()))));
        }));
    }
}
