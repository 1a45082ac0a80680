//! Notifications to the kernel: invalidation of pages, names and attributes, and size updates.
//!
//! Invariant: each notification that may block runs on its own thread. The kernel must lock the
//! pages or the directory, and a request that waits for this daemon may hold those locks, so no
//! thread that serves requests may send one. Their number is bounded by the requests in flight and
//! the locks that were released while those last.
//!
//! The wait for a page lock is uninterruptible, so such a thread can outlive a killed daemon. It
//! therefore holds no file descriptor except /dev/fuse (`send`), and does not hold the locks on the
//! source that other hosts wait for. The parent then aborts the connection (parent.rs), which lets
//! the thread exit.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::oneshot;

use super::grants::Name;
use crate::fuse_wire::codec::Encoder;

const INVAL_INODE: u32 = 2;
const INVAL_ENTRY: u32 = 3;
const STORE: u32 = 4;
/// The next use looks the name up again. Without this flag, it would lose the mounts on it.
const EXPIRE_ONLY: u32 = 1;
/// Interval for checking whether a notification thread is blocked on a page lock.
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// The time after which it is assumed to be blocked if `/proc` does not show its state.
const ASSUME_BLOCKED_AFTER: Duration = Duration::from_millis(100);

/// Sends notifications through /dev/fuse.
#[derive(Clone)]
pub struct Notifier(pub Arc<File>);

impl Notifier {
    /// Makes the kernel write back and drop all pages that overlap `bytes`, and waits for that. An
    /// end of `u64::MAX` means the rest of the file.
    pub async fn drop_pages(&self, node: u64, bytes: Range<u64>) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        // A length of zero means the rest of the file.
        let len = if bytes.end == u64::MAX { 0 } else { bytes.end - bytes.start };
        let body = Encoder::default().u64(node).u64(bytes.start).u64(len).0;
        self.send(Until::Done, move |device| {
            let message = message(INVAL_INODE, &body, 0);
            rustix::io::write(device, &message).map(drop)
        })
        .await
    }

    /// Expires cached names, then invalidates the attributes and ACLs of nodes, and waits for that.
    pub async fn invalidate(&self, names: Vec<Name>, nodes: Vec<u64>) -> io::Result<()> {
        let names = names.into_iter().map(|(dir, name)| name_message(dir, name));
        let messages: Vec<_> = names.chain(nodes.into_iter().map(attributes_message)).collect();
        if messages.is_empty() {
            return Ok(());
        }
        self.send(Until::Done, move |device| {
            let mut result = Ok(());
            for message in messages {
                match rustix::io::write(device, &message) {
                    Err(error) if !is_gone(error) => result = Err(error),
                    _ => {}
                }
            }
            result
        })
        .await
    }

    /// Invalidates the attributes of a node that a request in flight refers to. That never blocks.
    pub fn invalidate_in_use(&self, node: u64) {
        match rustix::io::write(&*self.0, &attributes_message(node)) {
            Err(error) if !is_gone(error) => {
                tracing::error!(event = "fuse", %error, "cannot invalidate attributes");
            }
            _ => {}
        }
    }

    /// Raises the kernel's `i_size` to at least `size`, and waits for that. A size in a reply is
    /// not enough: the kernel ignores it if it has changed the file since the request.
    ///
    /// There is no notification for this. But `fuse_notify_store` raises the size before it copies
    /// the data, so storing a last byte from an unreadable address changes only the size. Between
    /// the two steps it waits for the page lock, which the request waiting for us may hold.
    pub async fn raise_size(&self, node: u64, size: u64) -> io::Result<()> {
        let Some(last) = size.checked_sub(1) else { return Ok(()) };
        let body = Encoder::default().u64(node).u64(last).u32(1).u32(0).0;
        self.send(Until::Blocked, move |device| {
            let message = message(STORE, &body, 1);
            match write_with_unreadable_byte(device, &message) {
                Err(Errno::FAULT) => Ok(()),
                other => other,
            }
        })
        .await
    }

    async fn send(
        &self,
        until: Until,
        send: impl FnOnce(BorrowedFd<'_>) -> Result<(), Errno> + Send + 'static,
    ) -> io::Result<()> {
        let (device, (end, ended)) = (Arc::clone(&self.0), oneshot::channel());
        // Waking the runtime needs descriptors, so a second thread joins the one that has none.
        let wait = move || {
            let number = device.as_raw_fd();
            let id = Arc::new(AtomicI32::new(0));
            let own_id = Arc::clone(&id);
            let isolated = move || {
                own_id.store(rustix::thread::gettid().as_raw_nonzero().get(), Ordering::Relaxed);
                close_all_but(number);
                // SAFETY: `wait` keeps the device open until this thread has ended.
                send(unsafe { BorrowedFd::borrow_raw(number) })
            };
            // The receiver is gone after an unmount.
            let report = |sent| drop(end.send(sent));
            match thread::Builder::new().name("lunfs-notify".into()).spawn(isolated) {
                Ok(thread) if until == Until::Blocked && wait_until_blocked(&thread, &id) => {
                    report(Ok(Ok(())));
                    let _ = thread.join();
                }
                Ok(thread) => report(Ok(thread.join().unwrap_or(Err(Errno::IO)))),
                Err(error) => report(Err(error)),
            }
        };
        thread::Builder::new().name("lunfs-notifier".into()).spawn(wait)?;
        match ended.await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(e))) if is_gone(e) => Ok(()),
            Ok(Ok(Err(e))) => Err(e.into()),
            Ok(Err(e)) => Err(e),
            Err(_) => Err(io::Error::other("the notification thread exited")),
        }
    }
}

/// Whether the error means that the name, the inode or the mount is gone, with all it had cached.
fn is_gone(error: Errno) -> bool {
    matches!(error, Errno::NOENT | Errno::NODEV | Errno::NOTCONN | Errno::PERM)
}

fn name_message(dir: u64, name: Vec<u8>) -> Vec<u8> {
    let len = u32::try_from(name.len()).expect("a name is short");
    let body = Encoder::default().u64(dir).u32(len).u32(EXPIRE_ONLY).bytes(&name).bytes(&[0]);
    message(INVAL_ENTRY, &body.0, 0)
}

fn attributes_message(node: u64) -> Vec<u8> {
    // A negative offset means no pages.
    message(INVAL_INODE, &Encoder::default().u64(node).u64(u64::MAX).u64(0).0, 0)
}

/// The point at which a notification has taken effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    /// The system call has returned.
    Done,
    /// The system call has returned, or is blocked on a page lock.
    Blocked,
}

/// Waits until the thread has exited (`false`) or sleeps in `writev` (`true`). Nothing sleeps there
/// before the page lock: the message was just written and a request for the file is in flight, so
/// both are in memory.
fn wait_until_blocked(thread: &JoinHandle<Result<(), Errno>>, id: &AtomicI32) -> bool {
    while !thread.is_finished() {
        let id = id.load(Ordering::Relaxed);
        if id != 0 {
            match std::fs::read_to_string(format!("/proc/self/task/{id}/syscall")) {
                // The system call number is shown only while the thread sleeps.
                Ok(call) if call.split(' ').next() == Some(&libc::SYS_writev.to_string()) => {
                    return true;
                }
                Ok(_) => {}
                Err(_) if thread.is_finished() => return false,
                Err(_) => {
                    thread::sleep(ASSUME_BLOCKED_AFTER);
                    return !thread.is_finished();
                }
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    false
}

/// Gives this thread a private descriptor table that contains only `kept`.
fn close_all_but(kept: RawFd) {
    let close = |first: RawFd, last: RawFd, flags: libc::c_uint| {
        let [first, last] = [first, last].map(i32::cast_unsigned);
        // SAFETY: the closed descriptors are copies in this thread's private table. Without
        // close_range(2), nothing is closed.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) }
    };
    let is_own = close(kept + 1, RawFd::MAX, libc::CLOSE_RANGE_UNSHARE) == 0;
    if is_own && kept > 0 {
        close(0, kept - 1, 0);
    }
}

/// `more` is the length of the payload that follows `body`.
fn message(code: u32, body: &[u8], more: usize) -> Vec<u8> {
    let len = u32::try_from(16 + body.len() + more).expect("a few bytes");
    Encoder::default().u32(len).u32(code).u64(0).bytes(body).0
}

fn write_with_unreadable_byte(device: BorrowedFd<'_>, message: &[u8]) -> Result<(), Errno> {
    let null = std::ptr::null_mut();
    let parts = [
        libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() },
        libc::iovec { iov_base: null, iov_len: 1 },
    ];
    // SAFETY: the kernel only reads, from `message` and from address zero, which yields EFAULT.
    let written = unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
    match written {
        0.. => Ok(()),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}
