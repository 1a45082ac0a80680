//! The unit of direct I/O: the smallest request that the storage accepts.
//!
//! The logical block size is fixed when a volume is formatted: its sectors are 512 or 4096 bytes
//! apart wherever it is copied. The storage's unit is independent of that and may change when the
//! volume moves. Unaligned requests are widened to a [`Window`]:
//!
//! ```text
//!  volume      | heartbeat | doorbell | doorbell |  ...  | doorbell |   512 bytes each
//!  storage     |<------------------- one window ------------------->|   4096 bytes
//! ```
//!
//! A read discards the extra bytes. A write must preserve them, so it locks the whole window for a
//! read-modify-write (caw.rs).

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use lunfs_sys::{HostError, Result};
use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;

use super::buffer::AlignedBuffer;

/// The unit of most storage.
pub const SMALL: u32 = 512;
/// The largest unit that is supported: the block of a volume, which no two locks share.
pub const LARGE: u32 = 4096;

/// The units of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Units {
    /// Offsets and lengths of direct requests are multiples of it.
    pub direct: u32,
    /// Logical block that suits a new volume.
    pub preferred: u32,
}

impl Units {
    /// Queries the file system of an image.
    pub fn of_image(file: &File, path: &Path) -> Result<Units> {
        let Some(reported) = reported(file) else {
            let below = if accepts_reads(file, SMALL) { device_below(file) } else { Some(LARGE) };
            return Ok(Units::unreported(below, is_on_xfs(file)));
        };
        // XFS with large blocks reports their size for a reflinked image, but accepts smaller
        // writes through the page cache, which all hosts of an image share.
        let is_larger = reported > LARGE && accepts_reads(file, LARGE);
        let unit = supported(if is_larger { LARGE } else { reported }).map_err(|why| {
            let shown = path.display();
            HostError::new(format!("{shown} {why}; put the image on another file system"))
        })?;
        Ok(Units { direct: unit, preferred: unit })
    }

    /// The fallback for Linux before 6.1 and file systems that report no unit; `below` is the
    /// logical block size of the underlying device. 4 KiB is always correct, but a host stopped
    /// during such a write locks others out of the neighbouring sectors. XFS silently buffers
    /// smaller writes to a reflinked image.
    fn unreported(below: Option<u32>, is_on_xfs: bool) -> Units {
        let direct = below.filter(|_| !is_on_xfs).unwrap_or(LARGE);
        Units { direct, preferred: below.unwrap_or(SMALL) }
    }

    /// Queries a block device.
    pub fn of_device(file: &File, node: &Path) -> Result<Units> {
        let shown = node.display();
        let direct = rustix::fs::ioctl_blksszget(file)
            .map_err(|e| HostError::io(format!("{shown} does not report its block size"), e))?;
        let direct = supported(direct).map_err(|why| {
            HostError::new(format!("{shown} {why}; present it with sectors of 512 or 4096 bytes"))
        })?;
        // A 512e device rewrites neighbouring sectors internally, and a power failure may damage
        // them.
        let physical = rustix::fs::ioctl_blkpbszget(file).unwrap_or(direct);
        let preferred = if physical >= LARGE { LARGE } else { direct };
        Ok(Units { direct, preferred })
    }
}

/// The direct I/O alignment that the file system reports for this file, if any.
pub fn reported(file: &File) -> Option<u32> {
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    (stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0).then_some(stat.stx_dio_offset_align)
}

fn supported(reported: u32) -> std::result::Result<u32, String> {
    match reported {
        0 => Err("supports no direct I/O".into()),
        1..=SMALL => Ok(SMALL),
        513..=LARGE => Ok(LARGE),
        more => Err(format!("needs direct I/O in units of {more} bytes; the limit is {LARGE}")),
    }
}

/// A read of a hole succeeds in any unit, so `true` alone proves nothing.
fn accepts_reads(file: &File, unit: u32) -> bool {
    let mut page = AlignedBuffer::new(unit as usize);
    let at = u64::from(unit);
    rustix::io::pread(file, &mut page.bytes_mut()[..unit as usize], at) != Err(Errno::INVAL)
}

fn is_on_xfs(file: &File) -> bool {
    const XFS: u64 = 0x5846_5342;
    // Assume XFS if the type is unknown.
    rustix::fs::fstatfs(file).map_or(true, |found| found.f_type as u64 == XFS)
}

/// The logical block size of the device under a file system, if there is one.
fn device_below(file: &File) -> Option<u32> {
    let number = file.metadata().ok()?.dev();
    let device = format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number));
    let read = |queue: &str| fs::read_to_string(format!("{device}/{queue}/logical_block_size"));
    // A partition uses the queue of its parent device.
    let size = read("queue").or_else(|_| read("../queue")).ok()?;
    supported(size.trim().parse().ok()?).ok()
}

/// Whole units around a range of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// First byte.
    pub start: u64,
    /// Bytes.
    pub len: usize,
}

impl Window {
    /// The smallest window that contains `len` bytes at `at`.
    pub fn around(at: u64, len: usize, unit: usize) -> Window {
        let start = at / unit as u64 * unit as u64;
        let skipped = usize::try_from(at - start).expect("less than a unit");
        Window { start, len: (skipped + len).next_multiple_of(unit) }
    }

    /// The position of `len` bytes at `at` within the window.
    pub fn inner(&self, at: u64, len: usize) -> Range<usize> {
        let skipped = usize::try_from(at - self.start).expect("it lies in the window");
        skipped..skipped + len
    }

    pub fn overlaps(&self, other: &Window) -> bool {
        let end = |window: &Window| window.start + window.len as u64;
        self.start < end(other) && other.start < end(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_the_smallest_range_of_whole_units() {
        for (at, len, unit, start, width) in [
            (0, 512, 512, 0, 512),
            (1536, 512, 512, 1536, 512),
            (1536, 512, 4096, 0, 4096),
            (4096, 4096, 4096, 4096, 4096),
            (3584, 1024, 4096, 0, 8192),
            (8192, 4096, 512, 8192, 4096),
        ] {
            let window = Window::around(at, len, unit);
            assert_eq!(window, Window { start, len: width }, "{len} bytes at {at} in {unit}");
            assert_eq!(window.inner(at, len).len(), len);
        }
        let [a, b] = [0, 4096].map(|at| Window::around(at, 512, 4096));
        assert!(!a.overlaps(&b) && a.overlaps(&Window { start: 3584, len: 512 }));
    }

    /// Before Linux 6.1 every image was written in 4 KiB units, so a host stopped while ringing a
    /// doorbell also blocked the other host's heartbeat.
    #[test]
    fn an_unreported_unit_falls_back_to_the_underlying_device() {
        let units = |direct, preferred| Units { direct, preferred };
        for (below, is_on_xfs, found) in [
            (Some(512), false, units(512, 512)),
            (Some(512), true, units(4096, 512)),
            (Some(4096), false, units(4096, 4096)),
            (None, false, units(4096, 512)),
        ] {
            assert_eq!(Units::unreported(below, is_on_xfs), found, "{below:?}, {is_on_xfs}");
        }
    }

    #[test]
    fn unsupported_units_are_refused() {
        assert_eq!([1, 512, 1024, 4096].map(|n| supported(n).unwrap()), [512, 512, 4096, 4096]);
        assert!(supported(0).unwrap_err().contains("no direct I/O"));
        assert!(supported(16384).unwrap_err().contains("16384"));
    }
}
