//! An eventfd that wakes a sleeping thread. It costs no system call while the thread is awake.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::EventfdFlags;

/// Wakes one thread, which must check for work between `prepare_wait` and going to sleep.
#[derive(Debug)]
pub struct Wakeup {
    asleep: AtomicBool,
    event: OwnedFd,
}

impl Wakeup {
    /// Creates the eventfd.
    pub fn new() -> io::Result<Wakeup> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Wakeup { asleep: AtomicBool::new(false), event })
    }

    /// Wakes the thread if it sleeps. Call this after queueing work.
    pub fn wake(&self) {
        // SeqCst orders this after the queued work: either the thread finds the work before it
        // sleeps, or we find it asleep.
        if self.asleep.swap(false, Ordering::SeqCst) {
            rustix::io::write(&self.event, &1u64.to_le_bytes()).expect("eventfd write failed");
        }
    }

    /// Announces that the thread is about to sleep. It must check for work once more afterwards.
    pub fn prepare_wait(&self) {
        self.asleep.store(true, Ordering::SeqCst);
    }

    /// Announces that the thread is running and needs no wake-up.
    pub fn finish_wait(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Resets the eventfd for the next wake-up.
    pub fn reset(&self) {
        // EAGAIN means that it was not signalled.
        let _ = rustix::io::read(&self.event, &mut [0u8; 8]);
    }
}

/// The descriptor becomes readable on a wake-up.
impl AsFd for Wakeup {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
