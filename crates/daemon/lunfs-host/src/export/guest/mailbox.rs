//! The messages between a connection's guest thread and the core thread, and their shared state.
//! Numbers are the guest thread's tags for its requests.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use lunfs_core::export::BootTrace;
use lunfs_core::{CachedIo, DirectEnd, FileIo, MapCache};

use super::direct::Permit;
use super::pipeline::GuestRequest;
use crate::export::counts::IoCounts;
use crate::lun::Buffer;
use crate::sys::wakeup::Wakeup;

/// A message to the core thread.
pub enum Command<R: GuestRequest> {
    Io(usize, Op),
    /// Loads the map cache for a request, and asks for a `Permit`.
    Map(usize, FileIo),
    /// Asks for more blocks and room for first writes. There is no reply.
    Replenish,
    /// Returns a permit. There is no reply.
    EndDirect(usize, DirectEnd),
    /// Ends a cached write that failed and may still land. There is no reply.
    EndCached(CachedIo, DirectEnd),
    /// A flush has bypassed the core, and the file's times must follow it. There is no reply.
    CommitTimes,
    Message(R::Message),
}

/// A request on the copying path. With `is_durable`, a flush precedes the reply.
#[derive(Debug)]
pub enum Op {
    Read { at: u64, len: u32 },
    Write { at: u64, pieces: Vec<Buffer>, is_durable: bool, is_declined: bool },
    Flush,
    Zero { at: u64, len: u64, allocate: bool, is_durable: bool },
}

/// The result of an operation, with the data of a read.
pub type Outcome = Result<Vec<Buffer>, Failure>;

/// Why an operation failed, entirely or in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It can be retried once the volume has space.
    NoSpace,
    /// Any other error. The guest gets an I/O error.
    Io,
}

/// A message to the guest thread.
pub enum Reply<R: GuestRequest> {
    Done(usize, Outcome),
    /// The reply to `Command::Map`. `None`: the request must take the copying path.
    Permit(usize, Option<Permit>),
    /// From the thread that has flushed the LUN for a request: whether that counts.
    Flushed(usize, bool),
    Answer(R::Answer),
    /// This host has self-fenced or is unmounting. The next daemon may succeed.
    Stopped,
}

/// The replies for a connection, and the state that both threads share.
pub struct Mailbox<R: GuestRequest> {
    pub(super) bell: Wakeup,
    pub(super) cache: Arc<MapCache>,
    pub counts: Arc<IoCounts>,
    pub(super) boot_trace: Arc<BootTrace>,
    replies: Mutex<Vec<Reply<R>>>,
    is_closed: AtomicBool,
}

impl<R: GuestRequest> Mailbox<R> {
    pub fn new(
        cache: &Arc<MapCache>,
        counts: &Arc<IoCounts>,
        boot_trace: &Arc<BootTrace>,
    ) -> io::Result<Arc<Mailbox<R>>> {
        let (replies, is_closed) = Default::default();
        let (bell, counts) = (Wakeup::new()?, Arc::clone(counts));
        Ok(Arc::new(Mailbox {
            bell,
            cache: Arc::clone(cache),
            counts,
            boot_trace: Arc::clone(boot_trace),
            replies,
            is_closed,
        }))
    }

    pub(super) fn post(&self, replies: impl IntoIterator<Item = Reply<R>>) {
        self.lock().extend(replies);
        self.bell.wake();
    }

    /// Sends an answer for which no message has asked.
    pub fn announce(&self, answer: R::Answer) {
        self.post([Reply::Answer(answer)]);
    }

    pub(super) fn has_replies(&self) -> bool {
        !self.lock().is_empty()
    }

    pub(super) fn take(&self) -> Vec<Reply<R>> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Reply<R>>> {
        self.replies.lock().expect("no thread panics while it holds the mailbox")
    }

    /// Ends the connection.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.bell.wake();
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }
}
