//! /dev/fuse: the INIT handshake, reading requests, and replies.
//!
//! The core thread reads the requests itself: passing one between threads takes longer than most
//! operations.
//!
//! Invariants:
//! - Requests start in the order in which they are read, so a close starts before any lock request
//!   that follows it.
//! - Each request gets exactly one reply. A dropped request fails with EIO.

use std::fs::File;
use std::io;
use std::sync::Arc;

use lunfs_core::env::Bytes;
use lunfs_sys::boottime;
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::fuse_wire::channel::{self, VERSION, WRITE_MAX, flag, init_reply};
use crate::fuse_wire::request::{Operation, Request};
use crate::sys::polling::{POLL_TIME, Polling};

/// Result of an operation.
pub type FuseResult<T> = Result<T, Errno>;

/// Maximum size of a request.
const REQUEST_MAX: usize = WRITE_MAX as usize + 4096;
/// Asynchronous requests that the kernel may have outstanding.
const BACKGROUND_MAX: u16 = 64;
/// Reads and writes that start together, and so reach the LUN in one system call.
const BATCH_MAX: u32 = 32;
/// The device reports an unmount as an error.
const READY: Interest = Interest::READABLE.add(Interest::ERROR);

const WANTED: u64 = flag::ASYNC_READ
    | flag::BIG_WRITES
    | flag::MAX_PAGES
    | flag::INIT_EXT
    // Lookup by NFS file handle.
    | flag::EXPORT_SUPPORT
    // The kernel enforces ACLs; we apply default ACLs or the umask to new files.
    | flag::POSIX_ACL
    | flag::DONT_MASK
    | flag::SETXATTR_EXT
    // Byte-range locks are cluster-wide.
    | flag::POSIX_LOCKS
    | flag::FLOCK_LOCKS
    // Large direct requests are split and sent together.
    | flag::ASYNC_DIO
    | flag::PARALLEL_DIROPS
    // Listings carry attributes while their reader looks up the names.
    | flag::DO_READDIRPLUS
    | flag::READDIRPLUS_AUTO
    // A cached read needs valid attributes. DIRECT_IO_ALLOW_MMAP stays off: it would allow shared
    // mappings of all files (page_cache.rs).
    | flag::AUTO_INVAL_DATA;

/// Features of recent kernels, whose absence is not worth a warning: ID-mapped mounts (Linux 6.12).
const OPTIONAL: u64 = flag::ALLOW_IDMAP;

/// A request and its reply handle.
pub type Job = (Request, Reply);

/// The handle for replying to one request.
pub struct Reply {
    device: Arc<File>,
    /// `None` once the reply was sent, or if none is expected.
    unique: Option<u64>,
}

impl Reply {
    pub fn send(self, result: Result<Vec<u8>, Errno>) {
        self.send_bytes(result.map(Bytes::from));
    }

    pub fn send_bytes(mut self, result: Result<Bytes, Errno>) {
        self.write(result);
    }

    /// Finishes a request that takes no reply.
    pub fn none(mut self) {
        self.unique = None;
    }

    fn write(&mut self, result: Result<Bytes, Errno>) {
        let Some(unique) = self.unique.take() else { return };
        channel::reply(&self.device, unique, result.as_deref().map_err(|error| *error));
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.write(Err(Errno::IO));
    }
}

/// The requests of one mount.
pub struct Requests {
    device: AsyncFd<Arc<File>>,
    buffer: Vec<u8>,
    polling: Polling,
    /// The reads and writes since the last yield, and how often one has followed another at once.
    batch: u32,
    batching: Polling,
    /// The kernel can expire a cached name without dropping it.
    pub can_expire_names: bool,
}

impl Requests {
    /// Performs the handshake.
    pub fn start(device: Arc<File>) -> io::Result<Requests> {
        let mut buffer = vec![0; REQUEST_MAX];
        let can_expire_names = handshake(&device, &mut buffer)? & flag::HAS_EXPIRE_ONLY != 0;
        rustix::io::ioctl_fionbio(&*device, true)?;
        // SAFETY: the `File` keeps its descriptor open and unchanged while it is shared.
        let device = unsafe { AsyncFd::register_with_interest(device, READY) }?;
        let (polling, batching) = Default::default();
        Ok(Requests { device, buffer, polling, batch: 0, batching, can_expire_names })
    }

    /// The next request. `None`: the kernel has unmounted.
    pub async fn next(&mut self) -> io::Result<Option<Job>> {
        match self.receive().await? {
            Some((Request { operation: Ok(Operation::Destroy), .. }, reply)) => {
                reply.send(Ok(Vec::new()));
                Ok(None)
            }
            job => {
                let is_io = matches!(
                    job.as_ref().map(|(request, _)| &request.operation),
                    Some(Ok(Operation::Read { .. } | Operation::Write { .. }))
                );
                self.batch = if is_io { self.batch + 1 } else { 0 };
                Ok(job)
            }
        }
    }

    /// Polls for a request for a moment, then sleeps until there is one.
    async fn receive(&mut self) -> io::Result<Option<Job>> {
        let is_open = (1..BATCH_MAX).contains(&self.batch);
        if is_open && (self.batch > 1 || self.batching.is_worthwhile()) {
            match read_request(self.device.get_ref(), &mut self.buffer) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock && self.batch > 1 => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.batching.note_miss(),
                read => {
                    self.batching.note_hit();
                    return read;
                }
            }
        }
        self.batch = 0;
        if self.polling.is_worthwhile() {
            let mut deadline = None;
            // Yields first, so that the previous request can complete.
            while deadline.is_none_or(|deadline| boottime() < deadline) {
                tokio::task::yield_now().await;
                match read_request(self.device.get_ref(), &mut self.buffer) {
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                    read => {
                        self.polling.note_hit();
                        return read;
                    }
                }
                deadline.get_or_insert(boottime() + POLL_TIME);
            }
            self.polling.note_miss();
        }
        let read = |device: &Arc<File>| read_request(device, &mut self.buffer);
        self.device.async_io(READY, read).await
    }
}

/// Handles INIT and returns the kernel's features. A kernel with a newer major version repeats it
/// with ours.
fn handshake(device: &Arc<File>, buffer: &mut [u8]) -> io::Result<u64> {
    loop {
        let Some((request, reply)) = read_request(device, buffer)? else {
            return Err(io::Error::other("unmounted before FUSE_INIT"));
        };
        let Ok(Operation::Init { major, minor, readahead, flags }) = request.operation else {
            return Err(io::Error::other(format!("expected FUSE_INIT, got {request:?}")));
        };
        if major < VERSION.0 {
            reply.send(Err(Errno::PROTO));
            return Err(io::Error::other(format!("unsupported FUSE version {major}.{minor}")));
        }
        reply.send(Ok(init_reply(readahead, (WANTED | OPTIONAL) & flags, BACKGROUND_MAX)));
        if major == VERSION.0 {
            let missing = WANTED & !flags;
            if missing != 0 {
                let lacks = describe_missing(missing);
                tracing::warn!(event = "fuse", missing, lacks, "this kernel's FUSE lacks features");
            }
            return Ok(flags);
        }
    }
}

/// Describes the visible effects of features that the kernel lacks.
fn describe_missing(missing: u64) -> String {
    const NAMES: [(u32, &str); 4] = [
        (1, "fcntl locks that hold between hosts"),
        (10, "flock locks that hold between hosts"),
        (18, "parallel lookups in one directory"),
        (22, "requests of more than 128 KiB"),
    ];
    let is_missing = |(bit, _): &&(u32, &str)| missing & (1 << bit) != 0;
    let names: Vec<&str> = NAMES.iter().filter(is_missing).map(|(_, name)| *name).collect();
    if names.is_empty() { "nothing user-visible".into() } else { names.join(", ") }
}

/// The next request. `None`: the kernel has unmounted.
fn read_request(device: &Arc<File>, buffer: &mut [u8]) -> io::Result<Option<Job>> {
    loop {
        let len = match rustix::io::read(&**device, &mut *buffer) {
            Ok(len) => len,
            // The request was aborted before it was read.
            Err(Errno::NOENT | Errno::INTR) => continue,
            Err(Errno::NODEV) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        let request = Request::decode(&buffer[..len])
            .ok_or_else(|| io::Error::other("the kernel sent a malformed request"))?;
        let unique = request.expects_reply().then_some(request.unique);
        return Ok(Some((request, Reply { device: Arc::clone(device), unique })));
    }
}
