//! Drives an io_uring on the core thread. Passing a request to another thread and back takes about
//! as long as a fast LUN needs for it.
//!
//! The task runs after the others that are ready, so their requests share one system call. Polling
//! keeps the whole runtime awake, and so also finds the next request of an NBD client.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use lunfs_sys::boottime;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::arena;
use super::driver::AbortOnPanic;
use super::request::Request;
use super::ring::Ring;
use super::source::Source;
use crate::sys::polling::{IoPolling, Wait};

/// How long the registration of the arena waits for an idle ring.
const IDLE_CHECKS_MAX: u32 = 100;
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// A ring that a task of this thread drives.
pub struct InlineRing {
    ring: RefCell<Ring>,
    completions: AsyncFd<OwnedFd>,
    queued: Notify,
    has_tried_arena: Cell<bool>,
}

impl InlineRing {
    pub fn new(source: Arc<Source>) -> io::Result<InlineRing> {
        let ring = Ring::new(source)?;
        // SAFETY: the ring keeps its descriptor open during the borrow.
        let descriptor =
            unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned()?;
        // SAFETY: the `OwnedFd` keeps its descriptor open and unchanged.
        let completions =
            unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?;
        let (queued, has_tried_arena) = Default::default();
        Ok(InlineRing { ring: RefCell::new(ring), completions, queued, has_tried_arena })
    }

    pub fn push(&self, request: Request) {
        self.ring.borrow_mut().push(request);
        self.queued.notify_one();
    }

    /// Registers the arena. Only the first call does anything.
    pub async fn register_arena(&self) -> io::Result<()> {
        if self.has_tried_arena.replace(true) {
            return Ok(());
        }
        // The kernel may compact memory for huge pages, which must not delay the heartbeat.
        let region = tokio::task::spawn_blocking(arena::prepare_for_registration).await??;
        for _ in 0..IDLE_CHECKS_MAX {
            // Before Linux 5.13, a registration blocks until all requests have completed.
            if self.ring.borrow().is_idle() {
                return self.ring.borrow_mut().register_arena(region);
            }
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Submits the queued requests, and returns whether there were any. The task reaps them.
    pub fn submit(&self) -> bool {
        let _abort = AbortOnPanic;
        let mut ring = self.ring.borrow_mut();
        let can_submit = ring.can_submit();
        if can_submit {
            ring.submit(0);
        }
        can_submit
    }

    /// Runs for as long as the thread's tasks do.
    pub async fn drive(&self) {
        let _abort = AbortOnPanic;
        let mut polling = IoPolling::default();
        loop {
            let is_lun_fast = self.ring.borrow().speed.is_fast();
            let wait = Wait { is_for_lun: !self.ring.borrow().is_idle(), is_lun_fast };
            if let Some(time) = polling.begin(wait) {
                if self.poll(time).await {
                    polling.history(wait).note_hit();
                    continue;
                }
                polling.history(wait).note_miss();
            }
            while !self.advance() {
                self.sleep().await;
            }
            // A busy ring must not starve the heartbeat.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns `true` if there was something to submit or to reap within `time`.
    async fn poll(&self, time: Duration) -> bool {
        let deadline = boottime() + time;
        while boottime() < deadline {
            tokio::select! {
                biased;
                () = self.queued.notified() => {}
                // The runtime enters the kernel here, which posts the completions.
                () = tokio::task::yield_now() => {}
            }
            if self.advance() {
                return true;
            }
        }
        false
    }

    /// Submits and reaps. Returns whether there was anything to do.
    fn advance(&self) -> bool {
        let has_submitted = self.submit();
        self.ring.borrow_mut().reap().has_completions || has_submitted
    }

    async fn sleep(&self) {
        tokio::select! {
            biased;
            () = self.queued.notified() => {}
            // Cleared before the ring is read, so that no completion is missed.
            Ok(mut ready) = self.completions.readable() => ready.clear_ready(),
        }
    }
}
