//! Discards unused ranges. This is slow and never needed for correctness, so it runs on its own
//! thread, in chunks, with a lease check before each.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::mpsc::Receiver;

use lunfs_core::env::{Instant, IoError};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::source::{Source, SourceKind};
use crate::sys::clock::boottime;

/// Bytes per system call, which bounds what is still in flight when the lease expires.
const CHUNK: u64 = 64 << 20;
/// `_IO(0x12, 119)` of linux/fs.h.
const BLKDISCARD: libc::Ioctl = 0x1277;

/// A range to unmap, with its reply channel.
pub struct Request {
    pub at: u64,
    pub len: u64,
    pub until: Instant,
    pub reply: oneshot::Sender<Result<(), IoError>>,
}

/// Serves requests until their senders are gone.
pub fn serve(source: &Source, requests: &Receiver<Request>) {
    let mut supported = true;
    while let Ok(request) = requests.recv() {
        let outcome = if supported { unmap(source, &request) } else { Ok(()) };
        if outcome == Err(UnmapError::Unsupported) {
            supported = false;
        }
        let outcome = match outcome {
            Ok(()) | Err(UnmapError::Unsupported) => Ok(()),
            Err(UnmapError::TooLate) => Err(IoError::LeaseExpired),
            Err(UnmapError::Device(why)) => Err(IoError::InDoubt(why)),
        };
        // The caller may have stopped waiting.
        drop(request.reply.send(outcome));
    }
}

#[derive(PartialEq)]
enum UnmapError {
    Unsupported,
    TooLate,
    Device(String),
}

fn unmap(source: &Source, request: &Request) -> Result<(), UnmapError> {
    let end = request.at + request.len;
    let mut at = request.at;
    while at < end {
        let len = CHUNK.min(end - at);
        if boottime() >= request.until {
            let part =
                || UnmapError::Device(format!("the lease expired after {} bytes", at - request.at));
            return Err(if at == request.at { UnmapError::TooLate } else { part() });
        }
        match discard(source, at, len) {
            Ok(()) => at += len,
            Err(Errno::INTR) => {}
            Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::INVAL) => {
                return Err(UnmapError::Unsupported);
            }
            Err(e) => return Err(UnmapError::Device(format!("unmap of {len} bytes at {at}: {e}"))),
        }
    }
    Ok(())
}

fn discard(source: &Source, at: u64, len: u64) -> Result<(), Errno> {
    match source.kind() {
        SourceKind::Image => {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(source, hole, at, len)
        }
        SourceKind::BlockDevice => discard_device(source, at, len),
    }
}

fn discard_device(source: &Source, at: u64, len: u64) -> Result<(), Errno> {
    let range = [at, len];
    // SAFETY: BLKDISCARD reads two u64 from the pointer, which is valid for the whole call.
    let status = unsafe { libc::ioctl(source.as_fd().as_raw_fd(), BLKDISCARD, range.as_ptr()) };
    if status == 0 {
        return Ok(());
    }
    let why = std::io::Error::last_os_error();
    Err(Errno::from_io_error(&why).unwrap_or(Errno::IO))
}
