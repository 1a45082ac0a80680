//! The thread that drives an io_uring for commands, and for a daemon until it drives its own.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use super::request::Request;
use super::ring::Ring;
use super::source::Source;
use crate::sys::wakeup::Wakeup;

/// The state of the thread.
pub struct Driver {
    ring: Ring,
    wakeup: Arc<Wakeup>,
    requests: Receiver<Request>,
    is_closed: bool,
}

impl Driver {
    /// A driver for `source`; must be made on the thread that runs it.
    pub fn new(
        source: Arc<Source>,
        wakeup: Arc<Wakeup>,
        requests: Receiver<Request>,
    ) -> io::Result<Driver> {
        Ok(Driver { ring: Ring::new(source)?, wakeup, requests, is_closed: false })
    }

    /// Runs until the channel is closed and all requests have completed.
    pub fn run(mut self) {
        let _abort = AbortOnPanic;
        self.ring.watch(self.wakeup.as_fd());
        loop {
            self.wakeup.prepare_wait();
            // Requests queued before this point did not signal the eventfd.
            self.take_requests();
            if self.is_closed && self.ring.is_idle() {
                return;
            }
            // A request that is too late ends without a completion, and may be the last one.
            let completions = usize::from(!(self.is_closed && self.ring.can_submit()));
            self.ring.submit(completions);
            self.wakeup.finish_wait();
            if self.ring.reap().is_watched_readable {
                self.wakeup.reset();
                self.ring.watch(self.wakeup.as_fd());
            }
        }
    }

    fn take_requests(&mut self) {
        loop {
            match self.requests.try_recv() {
                Ok(request) => self.ring.push(request),
                Err(error) => return self.is_closed = error == TryRecvError::Disconnected,
            }
        }
    }
}

/// Aborts the process if an I/O thread panics: the device may still access its buffers.
pub struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort();
        }
    }
}
