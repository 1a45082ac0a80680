//! The core thread's part of a vhost-user-blk connection: the admission of its guest, the size of
//! its disk, and a guest thread that the client has blocked.

use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use lunfs_core::Kind;
use lunfs_core::export::machine::Client;
use lunfs_core::export::{Admission, Guest, Position, Rings};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::device::{Device, Started};
use super::virtio_blk::BlkDevice;
use crate::export::file::ExportedFile;
use crate::export::guest::{self, Mailbox};

/// How often the file's size is polled, a blocked guest thread is interrupted, and a guest that is
/// not admitted asks again.
const TICK: Duration = Duration::from_secs(1);
/// Ignored by default, and otherwise unused in the daemon.
const SIGNAL: libc::c_int = libc::SIGURG;

/// A change of the guest's rings.
pub enum RingEvent {
    /// The first has started.
    Started(Rings),
    /// The last has drained.
    Stopped { position: Position, is_migrating: bool },
}

/// A message for the guest thread.
pub enum Answer {
    /// The reply to a `RingEvent`: whether requests may start.
    Gate(bool),
    /// The current size of the file.
    Size(u64),
}

/// What an export offers to each of its guests.
#[derive(Clone, Copy)]
pub struct Offer {
    pub queues: u16,
    /// See [`BlkDevice::limits_segments`].
    pub limits_segments: bool,
}

/// What the core thread knows of a device.
#[derive(Default)]
pub struct Shared {
    /// A queue is running, so the file's size is polled.
    pub is_running: AtomicBool,
    /// The thread that works for it now, or 0.
    thread: AtomicI32,
}

/// Serves a client until it disconnects or `ended` resolves. Returns once none of its requests is
/// in flight.
pub async fn serve(
    client: UnixStream,
    peer: Option<Client>,
    file: Rc<ExportedFile>,
    Offer { queues, limits_segments }: Offer,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let memory_slots = super::memory_slots::offered_to(peer).await;
    let size = file.size().await.map_err(io::Error::other)?;
    let (client, mailbox) =
        (client.into_std()?, Mailbox::new(&file.cache, &file.counts, &file.boot_trace)?);
    let (shared, guest, done) = (Arc::<Shared>::default(), file.new_guest(peer), Notify::new());
    let (disk, serial) = (BlkDevice::new(size, file.is_read_only(), queues), file.serial.clone());
    let disk = BlkDevice {
        ignores_discards: file.is_anchored(),
        least_write: file.least_write(),
        limits_segments,
        memory_slots,
        ..disk
    };
    let device = |pipeline| Device::new(client, pipeline, disk, serial, Arc::clone(&shared));
    let answer = async |event| follow_rings(&file, &guest, event).await.map(Answer::Gate);
    let serving = async {
        let served = tokio::select! {
            served = guest::serve(&file, &mailbox, device, answer, ended) => served,
            never = shared.keep_interrupting() => never,
        };
        done.notify_one();
        served
    };
    let (served, ()) = tokio::join!(serving, poll_size(&file, &mailbox, &shared, &done));
    file.guest.set(None);
    served
}

async fn poll_size(
    file: &ExportedFile,
    mailbox: &Mailbox<Started>,
    shared: &Shared,
    done: &Notify,
) {
    while timeout(TICK, done.notified()).await.is_err() {
        if shared.is_running.load(Ordering::Relaxed)
            && let Ok(size) = file.size().await
        {
            mailbox.announce(Answer::Size(size));
        }
    }
}

/// Returns whether requests may start, or `None` if this host has stopped.
async fn follow_rings(file: &ExportedFile, guest: &Guest, event: RingEvent) -> Option<bool> {
    match event {
        RingEvent::Started(rings) => {
            let admission = file.start_guest(guest, rings).await.ok()?;
            file.guest.set(Some(admission));
            if admission != Admission::Admitted {
                sleep(TICK).await;
            }
            Some(admission == Admission::Admitted)
        }
        RingEvent::Stopped { position, is_migrating } => {
            // The ring stops even after a failure. The guest then keeps the disk.
            match file.stop_guest(guest, position, is_migrating).await {
                Err(e) if e.kind == Kind::Stopped => return None,
                Err(e) => {
                    tracing::error!(event = "export", "{}: a guest cannot migrate: {e}", file.name);
                }
                Ok(()) => {}
            }
            Some(false)
        }
    }
}

impl Shared {
    /// Runs work whose blocking system calls fail with `EINTR` within a tick.
    ///
    /// The client owns the eventfds and can make an access to one block at any time. The guest
    /// thread may then hold permits that other hosts wait for, and has other guests.
    pub fn interruptible<T>(&self, work: impl FnOnce() -> T) -> T {
        thread_local!(static ID: i32 = rustix::thread::gettid().as_raw_nonzero().get());
        self.thread.store(ID.with(|id| *id), Ordering::Relaxed);
        let result = work();
        self.thread.store(0, Ordering::Relaxed);
        result
    }

    async fn keep_interrupting(&self) -> ! {
        static INSTALLED: Once = Once::new();
        INSTALLED.call_once(install_empty_handler);
        loop {
            sleep(TICK).await;
            if let thread @ 1.. = self.thread.load(Ordering::Relaxed) {
                // SAFETY: it reaches only a thread of this process, and the handler does nothing.
                unsafe { libc::syscall(libc::SYS_tgkill, std::process::id(), thread, SIGNAL) };
            }
        }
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
