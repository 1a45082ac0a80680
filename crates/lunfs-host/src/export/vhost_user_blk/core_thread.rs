//! The core thread's side of a connection: it spawns the guest thread and executes its commands.
//!
//! Commands arrive in order on a channel, and replies return through a `Mailbox`. `Op::EndDirect`
//! is executed as it arrives, so it takes effect before any later flush. All other commands run
//! concurrently. A request that missed the map cache fills it after its reply: the grant must not
//! wait for guards that queue behind its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::thread::JoinHandleExt as _;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lunfs_core::export::machine::Client;
use lunfs_core::export::{Admission, Guest, Position, Rings};
use lunfs_core::{CachedIo, DirectEnd, DirectGrant, DirectIo, Kind, MapCache};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::direct::Grant;
use super::guest_thread::GuestThread;
use super::uring::GuestUring;
use super::virtio_blk::BlkDevice;
use crate::export::file::{Counter, ExportedFile};
use crate::lun::Buffer;
use crate::sys::wakeup::Wakeup;

/// An operation for the core thread, with the guest thread's tag for the request.
#[derive(Debug)]
pub struct Command {
    pub tag: usize,
    pub op: Op,
}

#[derive(Debug)]
pub enum Op {
    Read {
        at: u64,
        len: u32,
    },
    /// Writes consecutive buffers; with `is_durable`, flushes before the reply.
    Write {
        at: u64,
        pieces: Vec<Buffer>,
        is_durable: bool,
    },
    Flush,
    /// Looks a range up in the map and requests a `Grant` for direct I/O.
    Map {
        at: u64,
        len: u32,
        is_write: bool,
    },
    /// Returns a grant. There is no reply.
    EndDirect(DirectEnd),
    /// Ends a cached write that failed and may still land. There is no reply.
    EndCached(CachedIo, DirectEnd),
    /// Zeroes a range and frees its space, or with `allocate` leaves it allocated.
    Zero {
        at: u64,
        len: u64,
        allocate: bool,
        is_durable: bool,
    },
    /// The first ring has started.
    StartGuest(Rings),
    /// The last ring has drained.
    StopGuest {
        position: Position,
        is_migrating: bool,
    },
}

/// The result of an operation, with the data of a read.
pub type Outcome = Result<Vec<Buffer>, Failure>;

/// Why an operation failed, entirely or in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It can be retried once the volume has space.
    NoSpace,
    /// This host has self-fenced or is unmounting. The next daemon may succeed.
    Stopped,
    /// Any other error. The guest gets an I/O error.
    Io,
}

/// A message from the core thread to the guest thread.
#[derive(Debug)]
pub enum Reply {
    Done(usize, Outcome),
    /// The reply to `Op::Map`. `None`: the request must take the copying path.
    Grant(usize, Option<Grant>),
    /// The reply to `Op::StartGuest` and `Op::StopGuest`: whether requests may start.
    Gate(Result<bool, Failure>),
    /// The current size of the file, if it could be read.
    Size(Option<u64>),
}

/// How often the file's size is polled, a blocked guest thread is interrupted, and a guest that is
/// not admitted asks again.
const TICK: Duration = Duration::from_secs(1);

/// Cache fills at a time. Further misses leave the cache as it is.
const FILLS_MAX: usize = 32;

/// A range that a guest has read or overwritten, and whether it wrote.
type Access = (Range<u64>, bool);

/// Serves a client until it disconnects or `ended` resolves. Returns once none of its requests is
/// in flight.
pub async fn serve(
    (client, peer): (UnixStream, Option<Client>),
    file: Rc<ExportedFile>,
    queues: u16,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let size = file.size().await.map_err(io::Error::other)?;
    let client = client.into_std()?;
    client.set_nonblocking(false)?;
    let (socket, mailbox) = (client.try_clone()?, Arc::new(Mailbox::new(&file.counts.direct)?));
    let (commands, mut received) = mpsc::unbounded_channel();
    let (exit, mut exited) = oneshot::channel();
    let device = (BlkDevice::new(size, file.is_read_only(), queues), file.serial.clone());
    let (lun, shared) = (Arc::clone(&file.lun), Arc::clone(&mailbox));
    let body = move || {
        let uring = GuestUring::new(lun).map_err(warn_no_uring).ok();
        let server = GuestThread::new(client, shared, commands, device, uring);
        // The receiver below outlives this thread's work.
        drop(exit.send(server.run()));
    };
    let thread = std::thread::Builder::new().name("lunfs-guest".into()).spawn(body)?;
    let thread = Interruptible::new(thread);

    let (grants, guest) = (Grants::default(), file.new_guest(peer));
    let (mut pending, mut fills) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut ticks = tokio::time::interval(TICK);
    let (mut is_polling_size, mut size) = (false, size);
    let mut ended = pin!(ended);
    let mut protection = file.protection_changed.subscribe();
    let has_grants = || !grants.is_empty() || mailbox.cache.is_in_use();
    let outcome = loop {
        // A disconnected client assumes that guest memory is no longer in use, so the socket stays
        // open while grants are out. A guest thread that is blocked on the socket holds none.
        if mailbox.is_closed() && !has_grants() {
            drop(socket.shutdown(Shutdown::Both));
        }
        tokio::select! {
            biased;
            outcome = &mut exited => break outcome,
            () = &mut ended, if !mailbox.is_closed() => mailbox.close(),
            Ok(()) = protection.changed() => mailbox.cache.clear(),
            _ = ticks.tick() => {
                if has_grants() {
                    thread.interrupt();
                }
                // One at a time: none completes while the lease is expired.
                if mailbox.is_running() && !is_polling_size {
                    is_polling_size = true;
                    pending.push(execute(&file, (&grants, &guest), None));
                }
            }
            Some((reply, missed)) = pending.next() => {
                is_polling_size &= !matches!(reply, Reply::Size(_));
                if let Reply::Size(Some(new)) = reply && std::mem::replace(&mut size, new) != new {
                    // Another extent now has the last sector, whose writes may be inspected.
                    mailbox.cache.clear();
                }
                mailbox.post(reply);
                let missed = missed.filter(|_| fills.len() < FILLS_MAX);
                fills.extend(missed.map(|access| file.fill_cache(&mailbox.cache, access)));
            }
            Some(()) = fills.next() => {}
            Some(command) = received.recv() => {
                let command = grants.end_or_pass(&file, command);
                pending.extend(command.map(|it| execute(&file, (&grants, &guest), Some(it))));
            }
        }
    };
    // All direct I/O has completed, and the remaining operations do not touch guest memory.
    drop(socket.shutdown(Shutdown::Both));
    // These writes may have been acknowledged already, so the next client's flush must cover them.
    while let Ok(command) = received.try_recv() {
        grants.end_or_pass(&file, command);
    }
    // Pending operations may wait for grants and for fills, and may create new grants.
    grants.clear();
    let finishing = async {
        while pending.next().await.is_some() {
            grants.clear();
        }
    };
    tokio::join!(finishing, fills.count());
    file.guest.set(None);
    outcome.map_err(|_| io::Error::other("the guest thread panicked"))?
}

fn warn_no_uring(error: io::Error) {
    tracing::warn!(event = "export", "no io_uring, so guest I/O is copied: {error}");
}

/// Executes a command, or reads the file's size if there is none. Also returns the access if the
/// map cache could have served it.
async fn execute(
    file: &ExportedFile,
    (grants, guest): (&Grants, &Guest),
    command: Option<Command>,
) -> (Reply, Option<Access>) {
    let Some(Command { tag, op }) = command else {
        return (Reply::Size(file.size().await.ok()), None);
    };
    let mut missed = None;
    let result = match op {
        Op::Map { at, len, is_write } => {
            match Box::pin(grants.begin(file, tag, (at, len, is_write))).await {
                Ok(grant) => {
                    let missed = grant.as_ref().map(|_| (at..at + u64::from(len), is_write));
                    return (Reply::Grant(tag, grant), missed);
                }
                Err(error) => Err(error),
            }
        }
        Op::StartGuest(rings) => return (Box::pin(start_guest(file, guest, rings)).await, None),
        Op::StopGuest { position, is_migrating } => {
            return (Box::pin(stop_guest(file, guest, position, is_migrating)).await, None);
        }
        op => execute_forwarded(file, op, &mut missed).await,
    };
    if result.as_ref().is_err_and(|error| error.kind == Kind::NoSpace) {
        file.counts.note_no_space();
    }
    (Reply::Done(tag, to_outcome(result)), missed)
}

async fn start_guest(file: &ExportedFile, guest: &Guest, rings: Rings) -> Reply {
    let admission = file.start_guest(guest, rings).await.inspect(|it| file.guest.set(Some(*it)));
    let admitted = admission.map(|it| it == Admission::Admitted);
    if admitted == Ok(false) {
        tokio::time::sleep(TICK).await;
    }
    Reply::Gate(admitted.map_err(|_| Failure::Stopped))
}

/// The ring stops even after a failure. The guest then keeps the disk, and cannot migrate.
async fn stop_guest(file: &ExportedFile, guest: &Guest, at: Position, is_migrating: bool) -> Reply {
    match file.stop_guest(guest, at, is_migrating).await {
        Err(e) if e.kind == Kind::Stopped => return Reply::Gate(Err(Failure::Stopped)),
        Err(e) => tracing::error!(event = "export", "{}: a guest cannot migrate: {e}", file.name),
        Ok(()) => {}
    }
    Reply::Gate(Ok(false))
}

async fn execute_forwarded(
    file: &ExportedFile,
    op: Op,
    missed: &mut Option<Access>,
) -> lunfs_core::Result<Vec<Buffer>> {
    // The rarer operations are boxed, since they would bloat the future of every write.
    let is_durable = match op {
        Op::Read { at, len } => return Box::pin(file.read(at, len)).await,
        Op::Write { at, pieces, is_durable } => {
            let end = at + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
            *missed = file.write(at, pieces).await?.then_some((at..end, true));
            is_durable
        }
        Op::Zero { at, len, allocate, is_durable } => {
            file.zero(at, len, allocate).await?;
            is_durable
        }
        Op::Flush => true,
        Op::Map { .. }
        | Op::EndDirect(_)
        | Op::EndCached(..)
        | Op::StartGuest(_)
        | Op::StopGuest { .. } => unreachable!("handled earlier"),
    };
    if is_durable {
        file.flush_for_client().await?;
    }
    Ok(Vec::new())
}

fn to_outcome(result: lunfs_core::Result<Vec<Buffer>>) -> Outcome {
    result.map_err(|error| match error.kind {
        Kind::NoSpace => {
            tracing::warn!(event = "export", "a guest waits for space: {error}");
            Failure::NoSpace
        }
        Kind::Stopped => Failure::Stopped,
        _ => {
            tracing::error!(event = "operation_failed", kind = ?error.kind, "{error}");
            Failure::Io
        }
    })
}

/// The outstanding grants, by tag. Each pins the file's lock and blocks during direct I/O.
#[derive(Default)]
struct Grants(RefCell<BTreeMap<usize, DirectIo>>);

impl Grants {
    /// Grants direct I/O until `end` is called. `None`: the request must take the copying path.
    pub async fn begin(
        &self,
        file: &ExportedFile,
        tag: usize,
        (at, len, is_write): (u64, u32, bool),
    ) -> lunfs_core::Result<Option<Grant>> {
        let Some(direct) = file.map_direct(at..at + u64::from(len), is_write).await? else {
            return Ok(None);
        };
        let (segments, until) = (direct.segments.clone(), direct.until);
        self.0.borrow_mut().insert(tag, direct);
        Ok(Some(Grant::FromCore { segments, until }))
    }

    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Executes a command that ends a direct I/O, and returns any other.
    fn end_or_pass(&self, file: &ExportedFile, command: Command) -> Option<Command> {
        match command.op {
            Op::EndDirect(end) => {
                let direct = self.0.borrow_mut().remove(&command.tag);
                direct.into_iter().for_each(|it| it.end(&end));
            }
            Op::EndCached(write, end) => {
                file.volume.data.end_direct(DirectGrant::Cached(write), &end);
            }
            _ => return Some(command),
        }
        None
    }

    /// Releases all grants after the guest thread has exited. Any of its writes may have landed.
    pub fn clear(&self) {
        self.0.take().into_values().for_each(DirectIo::complete_write);
    }
}

/// The replies for a guest thread, and the state that both threads share.
#[derive(Debug)]
pub struct Mailbox {
    pub bell: Wakeup,
    pub cache: Arc<MapCache>,
    pub direct_count: Arc<Counter>,
    replies: Mutex<Vec<Reply>>,
    is_running: AtomicBool,
    is_closed: AtomicBool,
}

impl Mailbox {
    pub fn new(direct_count: &Arc<Counter>) -> io::Result<Mailbox> {
        let (cache, replies, is_running, is_closed) = Default::default();
        let (bell, direct_count) = (Wakeup::new()?, Arc::clone(direct_count));
        Ok(Mailbox { bell, cache, direct_count, replies, is_running, is_closed })
    }

    pub fn post(&self, reply: Reply) {
        self.lock().push(reply);
        self.bell.wake();
    }

    pub fn has_replies(&self) -> bool {
        !self.lock().is_empty()
    }

    pub fn take(&self) -> Vec<Reply> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Reply>> {
        self.replies.lock().expect("no thread panics while it holds the mailbox")
    }

    /// Whether a queue is running, in which case the file's size is polled.
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    pub fn set_running(&self, value: bool) {
        self.is_running.store(value, Ordering::Relaxed);
    }

    /// Ends the connection. No direct I/O starts after this.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.bell.wake();
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }
}

/// Ignored by default, and otherwise unused in the daemon.
const SIGNAL: libc::c_int = libc::SIGURG;

/// A thread whose blocking system calls can be interrupted.
///
/// The client owns the eventfds and can make a write to one block at any time. The guest thread may
/// then hold grants that other hosts wait for. A signal with an empty handler unblocks it.
struct Interruptible(JoinHandle<()>);

impl Interruptible {
    pub fn new(thread: JoinHandle<()>) -> Interruptible {
        static INSTALLED: Once = Once::new();
        INSTALLED.call_once(install_empty_handler);
        Interruptible(thread)
    }

    /// Makes the current system call fail with `EINTR`. The thread restarts the waits that it
    /// needs.
    pub fn interrupt(&self) {
        // SAFETY: the thread was neither joined nor detached, so its ID is valid even after it
        // exits.
        unsafe { libc::pthread_kill(self.0.as_pthread_t(), SIGNAL) };
    }
}

fn install_empty_handler() {
    // SAFETY: `sigaction` is plain data, for which all zeroes are valid. `SA_RESTART` stays clear
    // so that the call is interrupted.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    let handler: extern "C" fn(libc::c_int) = ignore_signal;
    action.sa_sigaction = handler as libc::sighandler_t;
    // SAFETY: `action` is initialised and outlives the call; its handler does nothing.
    unsafe { libc::sigaction(SIGNAL, &raw const action, std::ptr::null_mut()) };
}

extern "C" fn ignore_signal(_signal: libc::c_int) {}
