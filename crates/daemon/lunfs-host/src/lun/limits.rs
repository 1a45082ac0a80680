//! The largest write that the kernel sends to a device as one command.
//!
//! It reports only one error for a write that it has split. A conflict or a full pool could then
//! hide that another part got no answer, and that part could land after the write was repeated. So
//! writes are split here, and each part has its own result.

use lunfs_core::env::IoError;

use super::errno::device_attribute;
use super::source::{Source, SourceKind};

const PAGE: u64 = 4096;
/// `BIO_MAX_VECS` of the kernel.
pub const PAGES_MAX: u64 = 256;

/// The limits of a request queue.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Of one command, which may lie anywhere in memory.
    pages: u64,
    /// No command crosses a multiple of this many bytes on the LUN.
    chunk: u64,
    /// A command of the greatest length is cut back to a physical block of this many bytes.
    physical: u64,
    /// The offset of a partition on its disk.
    start: u64,
    /// Its buffers meet only at the ends of pages.
    needs_whole_pages: bool,
}

impl Limits {
    /// No failed write to an image is repeated.
    pub const NONE: Limits = Limits {
        pages: u64::MAX / PAGE,
        chunk: u64::MAX,
        physical: 1,
        start: 0,
        needs_whole_pages: false,
    };

    pub fn of_device(source: &Source) -> Limits {
        assert_eq!(source.kind(), SourceKind::BlockDevice);
        let number = |name| queue_limit(source, name);
        let pages = [number("max_sectors_kb").map(|kb| kb * 1024 / PAGE), number("max_segments")];
        let chunk = number("chunk_sectors").map(|sectors| sectors * 512);
        Limits {
            pages: pages.into_iter().flatten().fold(PAGES_MAX, u64::min).max(1),
            chunk: chunk.filter(|chunk| chunk.is_multiple_of(PAGE)).unwrap_or(u64::MAX),
            physical: number("physical_block_size").unwrap_or(1),
            start: device_attribute(source, "start").and_then(|it| it.parse().ok()).unwrap_or(0)
                * 512,
            needs_whole_pages: number("virt_boundary_mask").is_some(),
        }
    }

    /// The most bytes of a write at `at`, from memory that starts at a page.
    pub fn len_at(self, at: u64) -> u64 {
        let at = self.start + at;
        let len = (self.pages * PAGE).min(self.chunk - at % self.chunk);
        let excess = (at + len) % self.physical;
        if excess < len { len - excess } else { len }
    }

    /// Whether one command can take these buffers, each an address and a length.
    pub fn can_gather(self, buffers: impl ExactSizeIterator<Item = (u64, u64)>) -> bool {
        let (mut pages, last) = (0, buffers.len().saturating_sub(1));
        for (index, (start, len)) in buffers.enumerate() {
            let has_gap = (index > 0 && !start.is_multiple_of(PAGE))
                || (index < last && !(start + len).is_multiple_of(PAGE));
            if has_gap && self.needs_whole_pages {
                return false;
            }
            pages += (start % PAGE + len).div_ceil(PAGE);
        }
        pages <= self.pages
    }
}

/// A limit of the queue of a block device, if it has that one.
pub(super) fn queue_limit(source: &Source, name: &str) -> Option<u64> {
    device_attribute(source, &format!("queue/{name}"))?.parse().ok().filter(|limit| *limit > 0)
}

/// The result of a write from those of its parts. It may be repeated only if each of them may.
pub fn worst(parts: impl Iterator<Item = Result<(), IoError>>) -> Result<(), IoError> {
    let gravity = |error: &IoError| match error {
        IoError::LeaseExpired => 0,
        IoError::PoolFull(_) => 1,
        IoError::Refused(_) => 2,
        IoError::Failed(_) | IoError::Held(_) => 3,
        IoError::InDoubt(_) | IoError::Stray(_) | IoError::StrayUnit(_) => 4,
        IoError::Unflushed(_) => 5,
    };
    parts.filter_map(Result::err).max_by_key(gravity).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_ends_at_the_first_limit() {
        let limits = Limits {
            pages: 3,
            chunk: 8 * PAGE,
            physical: 2 * PAGE,
            start: 0,
            needs_whole_pages: true,
        };
        assert_eq!([0, 1, 7].map(|page| limits.len_at(page * PAGE) / PAGE), [2, 3, 1]);
        for (buffers, fits) in [
            (&[(0, 3 * PAGE)][..], true),
            (&[(512, 3 * PAGE)], false),
            (&[(512, PAGE - 512), (8 * PAGE, 512)], true),
            (&[(0, 512), (8 * PAGE, 512)], false),
        ] {
            assert_eq!(limits.can_gather(buffers.iter().copied()), fits, "{buffers:?}");
        }
    }

    #[test]
    fn a_conflict_or_a_full_pool_does_not_hide_a_part_without_an_answer() {
        let [refused, lost, full] = [IoError::Refused, IoError::InDoubt, IoError::PoolFull]
            .map(|it| Err(it(String::new())));
        assert_eq!(worst([refused, Ok(()), lost.clone(), full].into_iter()), lost);
    }
}
