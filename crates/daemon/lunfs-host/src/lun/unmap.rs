//! Discards unused ranges, and zeroes others without a transfer. This is slow, so it runs on its
//! own thread.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::mpsc::Receiver;

use lunfs_core::env::{Instant, IoError, UnmapUnit};
use lunfs_sys::boottime;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::errno::device_attribute;
use super::limits::queue_limit;
use super::source::{Source, SourceKind};

/// `_IO(0x12, 119)` of linux/fs.h.
const BLKDISCARD: libc::Ioctl = 0x1277;
/// `_IO(0x12, 127)`.
const BLKZEROOUT: libc::Ioctl = 0x127f;

/// A range to unmap, with its reply channel.
pub struct Request {
    pub at: u64,
    pub len: u64,
    /// Write zeroes instead; only to a block device.
    pub zeroes: bool,
    pub until: Instant,
    pub reply: oneshot::Sender<Result<(), IoError>>,
}

/// The pages in which the storage takes space back, or why it takes none.
pub fn unit(source: &Source) -> Result<UnmapUnit, String> {
    if source.kind() == SourceKind::Image {
        return Ok(UnmapUnit { size: lunfs_format::BLOCK as u64, offset: 0 });
    }
    let number = |name| device_attribute(source, name).and_then(|text| text.parse::<u64>().ok());
    match (number("queue/discard_max_bytes"), number("queue/discard_granularity")) {
        (Some(1..), Some(size)) => {
            Ok(UnmapUnit { size, offset: number("discard_alignment").unwrap_or(0) })
        }
        _ => {
            Err("the device offers no discard: the LUN is thick, or its array has UNMAP off".into())
        }
    }
}

/// Serves requests until their senders are gone.
pub fn serve(source: &Source, requests: &Receiver<Request>) {
    while let Ok(request) = requests.recv() {
        let outcome = unmap(source, &request);
        // The caller may have stopped waiting.
        drop(request.reply.send(outcome));
    }
}

/// One command at a time, as in limits.rs.
fn unmap(source: &Source, request: &Request) -> Result<(), IoError> {
    let name = if request.zeroes { "write_zeroes_max_bytes" } else { "discard_max_bytes" };
    let limit = (source.kind() == SourceKind::BlockDevice).then(|| queue_limit(source, name));
    let page = unit(source).ok().filter(|_| !request.zeroes).map_or(0, |unit| unit.size);
    let page = page.max(lunfs_format::BLOCK as u64);
    let step = (limit.flatten().unwrap_or(u64::MAX) / page).max(1) * page;
    for done in (0..request.len).step_by(step as usize) {
        unmap_part(source, request.at + done, step.min(request.len - done), request)?;
    }
    Ok(())
}

fn unmap_part(
    source: &Source,
    at: u64,
    len: u64,
    &Request { zeroes, until, .. }: &Request,
) -> Result<(), IoError> {
    loop {
        if boottime() >= until {
            return Err(IoError::LeaseExpired);
        }
        match if zeroes { zero(source, at, len) } else { discard(source, at, len) } {
            Ok(()) if zeroes => {
                // R11: an array that restarts before the next flush may lose them.
                source.count_cached_write();
                return Ok(());
            }
            Ok(()) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(e) => {
                let what = if zeroes { "zeroing" } else { "unmap" };
                let why = format!("{what} of {len} bytes at {at}: {e}");
                return Err(translate(source.kind(), e, why));
            }
        }
    }
}

fn translate(kind: SourceKind, errno: Errno, why: String) -> IoError {
    match (kind, errno) {
        // It was not sent, or the target has answered; the block layer tries no other path.
        (SourceKind::Image, _)
        | (_, Errno::OPNOTSUPP | Errno::NOTTY | Errno::INVAL | Errno::BUSY | Errno::PERM)
        | (_, Errno::NOSPC | Errno::REMOTEIO) => IoError::Failed(why),
        (_, Errno::BADE) => IoError::Refused(why),
        _ => IoError::InDoubt(why),
    }
}

fn discard(source: &Source, at: u64, len: u64) -> Result<(), Errno> {
    match source.kind() {
        SourceKind::Image => {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(source, hole, at, len)
        }
        SourceKind::BlockDevice => control(source, BLKDISCARD, [at, len]),
    }
}

fn zero(source: &Source, at: u64, len: u64) -> Result<(), Errno> {
    match source.kind() {
        SourceKind::Image => {
            let zeroes = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(source, zeroes, at, len)
        }
        SourceKind::BlockDevice => control(source, BLKZEROOUT, [at, len]),
    }
}

/// Whether it is an image, or a device that has WRITE SAME or Write Zeroes.
pub fn can_zero(source: &Source) -> bool {
    let limit = device_attribute(source, "queue/write_zeroes_max_bytes");
    source.kind() == SourceKind::Image || limit.is_some_and(|limit| limit != "0")
}

fn control(source: &Source, request: libc::Ioctl, range: [u64; 2]) -> Result<(), Errno> {
    // SAFETY: both requests read two u64 from the pointer, which is valid for the whole call.
    let status = unsafe { libc::ioctl(source.as_fd().as_raw_fd(), request, range.as_ptr()) };
    if status == 0 {
        return Ok(());
    }
    let why = std::io::Error::last_os_error();
    Err(Errno::from_io_error(&why).unwrap_or(Errno::IO))
}
