//! One region of huge pages for the buffers of the LUN.
//!
//! A buffer in it is contiguous in physical memory, so a large request needs few segments and is
//! not split. A ring can register the region once instead of pinning pages for each request.
//!
//! A buffer keeps its size for good. If a burst of one size has used up the region, buffers of
//! other sizes come from the heap, which is merely slower.

use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, ptr};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

/// Alignment of every buffer, sufficient for all supported storage.
pub const ALIGNMENT: usize = 4096;

/// The size of the region. Its pages take memory once they are used or registered.
const SIZE: usize = 32 << 20;
const HUGE_PAGE: usize = 2 << 20;

/// The address of the region, which is never unmapped. `None` if it could not be mapped.
static START: LazyLock<Option<usize>> = LazyLock::new(map);
/// The bytes that are handed out.
static USED: AtomicUsize = AtomicUsize::new(0);

fn map() -> Option<usize> {
    let (access, len) = (ProtFlags::READ | ProtFlags::WRITE, SIZE + HUGE_PAGE);
    // SAFETY: a new mapping at an address that the kernel chooses.
    let mapped = unsafe { mmap_anonymous(ptr::null_mut(), len, access, MapFlags::PRIVATE) }.ok()?;
    // SAFETY: the advice changes no contents. If it is refused, the pages are small ones.
    let _ = unsafe { madvise(mapped, len, Advice::LinuxHugepage) };
    // SAFETY: likewise. The buffers hold the data of guests, which belongs in no core dump.
    unsafe { madvise(mapped, len, Advice::LinuxDontDump) }.ok()?;
    Some(mapped.expose_provenance().next_multiple_of(HUGE_PAGE))
}

/// Takes whole pages for the life of the process. `None`: the region is used up.
pub fn take(size: usize) -> Option<&'static mut [u8]> {
    assert!(size.is_multiple_of(ALIGNMENT));
    let grow = |used: usize| used.checked_add(size).filter(|end| *end <= SIZE);
    let address = (*START)? + USED.fetch_update(Ordering::Relaxed, Ordering::Relaxed, grow).ok()?;
    // SAFETY: the range stays mapped, the kernel has zeroed it, and it is handed out only once.
    Some(unsafe { std::slice::from_raw_parts_mut(ptr::with_exposed_provenance_mut(address), size) })
}

/// Whether a buffer is from `take`.
pub fn contains(buffer: &[u8]) -> bool {
    START.is_some_and(|start| (start..start + SIZE).contains(&buffer.as_ptr().addr()))
}

/// Faults the whole region in, which may block, and returns it. From now on, a child process has
/// none of it.
pub fn prepare_for_registration() -> io::Result<Range<usize>> {
    let start = START.ok_or(io::ErrorKind::OutOfMemory)?;
    let advise = |advice| {
        // SAFETY: neither advice changes contents, and a child touches no buffer before its `exec`.
        unsafe { madvise(ptr::with_exposed_provenance_mut(start), SIZE, advice) }
    };
    // Before Linux 5.9, a write after a fork would move a buffer away from its pinned page.
    advise(Advice::LinuxDontFork)?;
    // Before Linux 5.14, pinning does this.
    let _ = advise(Advice::LinuxPopulateWrite);
    Ok(start..start + SIZE)
}
