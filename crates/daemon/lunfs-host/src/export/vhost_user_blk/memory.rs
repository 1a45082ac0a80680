//! Memory that the client shares with the daemon: guest RAM and the inflight log.
//!
//! The client can truncate the backing file at any time, and a page may be poisoned. The resulting
//! SIGBUS would kill the daemon, and with it the disks of all other guests. A signal handler
//! therefore replaces the faulting mapping with anonymous memory and flags it as lost, which costs
//! only that client its connection.
//!
//! Invariants:
//! - No reference to shared memory is handed out, since it may change at any time. Bytes are
//!   copied, and each number is read once.
//! - Every access lies within a mapping, which its spans keep alive.
//! - A copy is valid only if the mapping is not flagged as lost afterwards (`Lost`).
//! - Direct I/O uses only memory backed by local RAM, and through a second mapping, so that it
//!   fails on a lost page instead of writing the handler's zeroes to the LUN.
//! - No mapping is in a core dump, which would hold a guest's secrets and allocate all its memory.
//! - A fault outside the trapped mappings kills the process, as it would without the handler.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Once};

use rustix::fs::FileType;
use rustix::mm::{Advice, MapFlags, ProtFlags};

use crate::export::guest::{BUFFERS_MAX, Vector};

/// Memory regions per guest. QEMU demands that many of a guest with virtio-mem's dynamic slots.
pub const REGIONS_MAX: usize = 509;

/// Memory per guest. It is mapped twice, and other guests need address space too.
const MEMORY_MAX: u64 = 16 << 40;

/// The smallest page size of any supported architecture.
const PAGE: usize = 4096;

/// An access to shared memory has faulted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost;

/// A mapped file of the client.
#[derive(Debug)]
struct Mapping {
    // Dropped first, so that the handler never sees an unmapped range.
    trap: FaultTrap,
    memory: Mapped,
    /// A second, untrapped mapping for direct I/O.
    direct: Option<Mapped>,
    is_on_hugetlbfs: bool,
    /// The guest physical address of its start, if it is guest memory.
    guest: u64,
}

#[derive(Debug)]
struct Mapped {
    start: NonNull<u8>,
    len: AddressSpace,
}

/// Limit for all mappings together: half the address space. A sparse file can have any length, and
/// the daemon aborts if it has no address space left to allocate from.
const ADDRESSES_MAX: usize = 64 << 40;
static ADDRESSES: AtomicUsize = AtomicUsize::new(0);

/// A reservation against `ADDRESSES_MAX`.
#[derive(Debug)]
struct AddressSpace(usize);

impl AddressSpace {
    fn take(len: usize) -> io::Result<AddressSpace> {
        let more = |taken: usize| taken.checked_add(len).filter(|taken| *taken <= ADDRESSES_MAX);
        let taken = ADDRESSES.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        taken.map(|_| AddressSpace(len)).map_err(|_| io::ErrorKind::OutOfMemory.into())
    }
}

impl Drop for AddressSpace {
    fn drop(&mut self) {
        ADDRESSES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

// SAFETY: this is only an address range; every access copies and tolerates concurrent changes.
unsafe impl Send for Mapped {}
// SAFETY: as for `Send`.
unsafe impl Sync for Mapped {}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: the whole mapping is ours, and spans keep it alive as long as they may be used.
        let unmapped = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.len.0) };
        debug_assert_eq!(unmapped, Ok(()));
    }
}

impl Mapped {
    fn new(file: BorrowedFd<'_>, offset: u64, len: usize) -> io::Result<Mapped> {
        let reserved = AddressSpace::take(len)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: the kernel chooses a free address, so no existing mapping is replaced.
        let start =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, access, flags, file, offset) }?;
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        let mapped = Mapped { start, len: reserved };
        // SAFETY: the advice changes no contents.
        unsafe { rustix::mm::madvise(start.as_ptr().cast(), len, Advice::LinuxDontDump) }?;
        Ok(mapped)
    }
}

/// The file system that backs shared memory.
struct Backing {
    /// Backed by local RAM. On any other file system a page fault may block indefinitely.
    is_local_ram: bool,
    /// The page size on hugetlbfs.
    huge_page: Option<usize>,
}

impl Backing {
    fn of(file: BorrowedFd<'_>) -> io::Result<Backing> {
        const TMPFS: u64 = 0x0102_1994;
        const HUGETLBFS: u64 = 0x9584_58f6;
        // Device nodes are on a tmpfs too, but their pages can come from anywhere.
        let is_file = FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode).is_file();
        let stat = rustix::fs::fstatfs(file)?;
        let found = stat.f_type as u64 & 0xffff_ffff;
        let huge_page = (found == HUGETLBFS).then(|| usize::try_from(stat.f_bsize)).transpose();
        Ok(Backing {
            is_local_ram: is_file && [TMPFS, HUGETLBFS].contains(&found),
            huge_page: huge_page.map_err(io::Error::other)?,
        })
    }

    /// The length that the kernel really maps. It neither unmaps nor replaces part of a huge page,
    /// so the handler could not resolve a fault if a shorter range were trapped.
    fn mapped_len(&self, len: usize) -> io::Result<usize> {
        let Some(page) = self.huge_page else { return Ok(len) };
        len.checked_next_multiple_of(page).ok_or_else(|| io::ErrorKind::InvalidInput.into())
    }
}

/// Whether the buffers meet the requirements of direct I/O.
pub fn are_direct(memory: &[Span], unit: usize) -> bool {
    let is_whole = |span: &Span| span.is_aligned(unit) && span.len().is_multiple_of(unit);
    memory.len() <= BUFFERS_MAX && memory.iter().all(|span| span.is_direct() && is_whole(span))
}

/// A range of shared memory.
#[derive(Clone, Debug)]
pub struct Span {
    mapping: Arc<Mapping>,
    from: usize,
    len: usize,
}

impl Span {
    /// Maps a range of a file.
    pub fn map(file: impl AsFd, offset: u64, len: usize) -> io::Result<Span> {
        Span::map_at(file.as_fd(), offset, len, 0)
    }

    fn map_at(file: BorrowedFd<'_>, offset: u64, len: usize, guest: u64) -> io::Result<Span> {
        let backing = Backing::of(file)?;
        let whole = backing.mapped_len(len)?;
        let memory = Mapped::new(file, offset, whole)?;
        let is_direct = backing.is_local_ram;
        let direct = is_direct.then(|| Mapped::new(file, offset, whole)).transpose()?;
        let page = backing.huge_page.unwrap_or_else(rustix::param::page_size);
        let trap = FaultTrap::new(memory.start.as_ptr() as usize, whole, page)?;
        let is_on_hugetlbfs = backing.huge_page.is_some();
        let mapping = Arc::new(Mapping { trap, memory, direct, is_on_hugetlbfs, guest });
        Ok(Span { mapping, from: 0, len })
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Its guest physical addresses.
    pub fn guest_range(&self) -> std::ops::Range<u64> {
        let start = self.mapping.guest + self.from as u64;
        start..start + self.len as u64
    }

    /// A subrange; `None` if it is out of bounds.
    pub fn part(&self, from: usize, len: usize) -> Option<Span> {
        let is_inside = from <= self.len && len <= self.len - from;
        is_inside.then(|| Span { mapping: Arc::clone(&self.mapping), from: self.from + from, len })
    }

    pub fn is_aligned(&self, to: usize) -> bool {
        self.at(0, 0).addr().get().is_multiple_of(to)
    }

    /// The address of a subrange. The caller accesses at most `len` bytes from there.
    fn at(&self, from: usize, len: usize) -> NonNull<u8> {
        assert!(from <= self.len && len <= self.len - from, "access beyond a shared memory span");
        // SAFETY: the span lies within its mapping, and the subrange within the span.
        unsafe { self.mapping.memory.start.add(self.from + from) }
    }

    /// Whether the span can be used for direct I/O.
    pub fn is_direct(&self) -> bool {
        self.mapping.direct.is_some()
    }

    /// The span in the direct I/O mapping. The caller keeps the span until the I/O has completed.
    pub fn iovec(&self) -> libc::iovec {
        let direct = self.mapping.direct.as_ref().expect("the caller has checked is_direct");
        // SAFETY: the span lies within its mapping, and both mappings have the same length.
        let start = unsafe { direct.start.add(self.from) };
        libc::iovec { iov_base: start.as_ptr().cast(), iov_len: self.len }
    }

    /// The same for a request. The pages of a write are faulted in before its deadline is checked.
    pub fn vector(&self, is_write: bool) -> Result<Vector, Lost> {
        if is_write {
            self.prefault()?;
        }
        Ok(Vector(self.iovec()))
    }

    /// Faults all pages in, for example from swap.
    fn prefault(&self) -> Result<(), Lost> {
        for from in (0..self.len).step_by(PAGE).chain(self.len.checked_sub(1)) {
            // SAFETY: as in `read`.
            unsafe { self.at(from, 1).read_volatile() };
        }
        self.ensure_not_lost()
    }

    fn ensure_not_lost(&self) -> Result<(), Lost> {
        if self.mapping.trap.is_lost() { Err(Lost) } else { Ok(()) }
    }

    /// Copies bytes out of the span, starting at `from`.
    pub fn read(&self, from: usize, to: &mut [u8]) -> Result<(), Lost> {
        let at = self.at(from, to.len()).as_ptr();
        // SAFETY: the lengths are equal, and no reference to shared memory exists that could
        // overlap. Concurrent changes yield arbitrary bytes, which callers expect.
        unsafe { std::ptr::copy_nonoverlapping(at, to.as_mut_ptr(), to.len()) };
        self.ensure_not_lost()
    }

    /// Copies bytes into the span, starting at `from`.
    pub fn write(&self, from: usize, bytes: &[u8]) -> Result<(), Lost> {
        let at = self.at(from, bytes.len()).as_ptr();
        // SAFETY: as in `read`.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), at, bytes.len()) };
        self.ensure_not_lost()
    }

    pub fn zero(&self) -> Result<(), Lost> {
        // SAFETY: as in `read`.
        unsafe { self.at(0, self.len).write_bytes(0, self.len) };
        self.ensure_not_lost()
    }

    /// Sets bits of a byte that others change too.
    pub fn set_bits(&self, from: usize, bits: u8) {
        // SAFETY: a byte within the mapping, which lives as long as `self`. An atomic tolerates
        // concurrent writes.
        unsafe { AtomicU8::from_ptr(self.at(from, 1).as_ptr()) }.fetch_or(bits, Ordering::SeqCst);
    }

    fn atomic(&self, from: usize) -> &AtomicU16 {
        let at = self.at(from, 2).cast::<u16>();
        assert!(at.is_aligned(), "misaligned number in shared memory");
        // SAFETY: two aligned bytes within the mapping, which lives as long as `self`. An atomic
        // tolerates concurrent writes.
        unsafe { AtomicU16::from_ptr(at.as_ptr()) }
    }

    /// Loads a little-endian number with acquire ordering.
    pub fn load(&self, from: usize) -> u16 {
        u16::from_le(self.atomic(from).load(Ordering::Acquire))
    }

    /// Stores a little-endian number with release ordering.
    pub fn store(&self, from: usize, number: u16) {
        self.atomic(from).store(number.to_le(), Ordering::Release);
    }
}

/// A region of guest memory: its guest physical address, client virtual address and file offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Region {
    pub guest: u64,
    pub len: u64,
    pub client: u64,
    pub offset: u64,
}

/// The current memory table of a guest.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    regions: Vec<(Region, Span)>,
}

impl Memory {
    pub fn add(&mut self, region: Region, file: impl AsFd) -> io::Result<()> {
        let len = usize::try_from(region.len).map_err(|_| io::ErrorKind::InvalidInput)?;
        let has_end =
            [region.guest, region.client].iter().all(|at| at.checked_add(region.len).is_some());
        let all: u64 = self.regions.iter().map(|(known, _)| known.len).sum();
        let is_too_much = self.regions.len() >= REGIONS_MAX || region.len > MEMORY_MAX - all;
        if len == 0 || !has_end || is_too_much {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.regions.push((region, Span::map_at(file.as_fd(), region.offset, len, region.guest)?));
        Ok(())
    }

    pub fn spans(&self) -> impl Iterator<Item = &Span> {
        self.regions.iter().map(|(_, span)| span)
    }

    /// Whether all regions can be used for direct I/O.
    pub fn is_direct(&self) -> bool {
        self.regions.iter().all(|(_, span)| span.is_direct())
    }

    /// Whether a region gets huge pages only if the kernel gives them to shared memory.
    pub fn has_small_pages(&self) -> bool {
        self.spans().any(|span| !span.mapping.is_on_hugetlbfs)
    }

    /// Returns `false` if there is no such region.
    pub fn remove(&mut self, region: &Region) -> bool {
        let is_match = |known: &Region| {
            (known.guest, known.len, known.client) == (region.guest, region.len, region.client)
        };
        let before = self.regions.len();
        self.regions.retain(|(known, _)| !is_match(known));
        self.regions.len() < before
    }

    /// Translates a client virtual address range, which must lie within one region.
    pub fn translate_client(&self, at: u64, len: usize) -> Option<Span> {
        self.regions.iter().find_map(|(region, span)| {
            let from = usize::try_from(at.checked_sub(region.client)?).ok()?;
            span.part(from, len)
        })
    }

    /// Translates a guest physical address range, which may span adjacent regions. `None` if part
    /// of it is unmapped.
    pub fn translate_guest(
        &self,
        mut at: u64,
        mut len: usize,
        spans: &mut Vec<Span>,
    ) -> Option<()> {
        while len > 0 {
            let (from, span) = self.regions.iter().find_map(|(region, span)| {
                let from = usize::try_from(at.checked_sub(region.guest)?).ok()?;
                (from < span.len()).then_some((from, span))
            })?;
            let count = len.min(span.len() - from);
            spans.push(span.part(from, count)?);
            (at, len) = (at.checked_add(count as u64)?, len - count);
        }
        Some(())
    }
}

/// Maximum number of trapped mappings. The table is static because the handler cannot allocate.
const RANGES_MAX: usize = 16384;

/// An entry of the SIGBUS handler's table, protected by a sequence lock: it is valid while
/// `sequence` is even. The handler may run during an update and must not combine the start of one
/// mapping with the length of another.
struct TrappedRange {
    is_taken: AtomicBool,
    sequence: AtomicUsize,
    start: AtomicUsize,
    len: AtomicUsize,
    /// Page size in bytes.
    page: AtomicUsize,
    is_lost: AtomicBool,
}

#[expect(clippy::declare_interior_mutable_const, reason = "only initialises the table")]
const FREE: TrappedRange = TrappedRange {
    is_taken: AtomicBool::new(false),
    sequence: AtomicUsize::new(1),
    start: AtomicUsize::new(0),
    len: AtomicUsize::new(0),
    page: AtomicUsize::new(0),
    is_lost: AtomicBool::new(false),
};
static RANGES: [TrappedRange; RANGES_MAX] = [FREE; RANGES_MAX];

/// Registers a mapping with the SIGBUS handler. It must be dropped before the mapping is unmapped.
#[derive(Debug)]
struct FaultTrap(usize);

impl FaultTrap {
    /// Traps faults in a whole mapping with the given page size.
    pub fn new(start: usize, len: usize, page: usize) -> io::Result<FaultTrap> {
        static INSTALLED: Once = Once::new();
        INSTALLED.call_once(install_sigbus_handler);
        let free = |range: &TrappedRange| !range.is_taken.swap(true, Ordering::AcqRel);
        let index = RANGES.iter().position(free).ok_or(io::ErrorKind::QuotaExceeded)?;
        let range = &RANGES[index];
        range.is_lost.store(false, Ordering::Relaxed);
        // Release: a reader that sees one of these also sees that `sequence` has changed.
        range.start.store(start, Ordering::Release);
        range.len.store(len, Ordering::Release);
        range.page.store(page, Ordering::Release);
        // Last, because it publishes the entry to the handler.
        range.sequence.fetch_add(1, Ordering::Release);
        Ok(FaultTrap(index))
    }

    /// Whether an access to the mapping has faulted.
    pub fn is_lost(&self) -> bool {
        RANGES[self.0].is_lost.load(Ordering::Acquire)
    }
}

impl Drop for FaultTrap {
    fn drop(&mut self) {
        let range = &RANGES[self.0];
        range.sequence.fetch_add(1, Ordering::Release);
        range.is_taken.store(false, Ordering::Release);
    }
}

impl TrappedRange {
    /// Start, length and page size, if the entry is valid. An entry that changes concurrently
    /// cannot be the faulting one, because the faulting thread keeps its mapping alive.
    fn load(&self) -> Option<[usize; 3]> {
        let before = self.sequence.load(Ordering::Acquire);
        let range = [&self.start, &self.len, &self.page].map(|it| it.load(Ordering::Acquire));
        let is_steady = before.is_multiple_of(2) && self.sequence.load(Ordering::Relaxed) == before;
        is_steady.then_some(range)
    }

    /// Replaces the mapping with anonymous memory if it contains `at`. Async-signal-safe.
    fn replace_if_contains(&self, at: usize) -> bool {
        let Some([start, len, page]) =
            self.load().filter(|[start, len, _]| at.wrapping_sub(*start) < *len)
        else {
            return false;
        };
        self.is_lost.store(true, Ordering::Release);
        // Under strict overcommit the kernel may refuse the whole range. Then only the faulting
        // page is replaced, and the next page faults again.
        // SAFETY: the range is a whole, page-aligned mapping of ours that stays mapped while it is
        // trapped, and no reference to shared memory exists.
        unsafe { map_anonymous(start, len) || map_anonymous(at - (at - start) % page, page) }
    }
}

/// Maps anonymous memory over a range.
///
/// # Safety
/// The range must be whole pages of a mapping of ours to which no reference exists.
unsafe fn map_anonymous(start: usize, len: usize) -> bool {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED;
    // SAFETY: guaranteed by the caller.
    let mapped = unsafe { libc::mmap(start as *mut libc::c_void, len, access, flags, -1, 0) };
    mapped != libc::MAP_FAILED
}

fn install_sigbus_handler() {
    // SAFETY: `sigaction` is plain data, for which all zeroes are valid.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    let handler: extern "C" fn(libc::c_int, *const libc::siginfo_t, *const libc::c_void) =
        on_sigbus;
    action.sa_sigaction = handler as libc::sighandler_t;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
    set_sigbus_action(&action);
}

fn set_sigbus_action(action: &libc::sigaction) {
    // SAFETY: `action` is initialised, outlives the call, and names our handler or the default.
    unsafe { libc::sigaction(libc::SIGBUS, action, std::ptr::null_mut()) };
}

extern "C" fn on_sigbus(
    _signal: libc::c_int,
    info: *const libc::siginfo_t,
    _context: *const libc::c_void,
) {
    // SAFETY: the kernel passes a valid pointer to handlers installed with SA_SIGINFO.
    let info = unsafe { &*info };
    // SAFETY: `si_addr` is valid for SIGBUS.
    let at = unsafe { info.si_addr() } as usize;
    // SAFETY: every thread has an `errno`.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: as above. It is saved because the interrupted code may be about to read it.
    let before = unsafe { *errno };
    if !RANGES.iter().any(|range| range.replace_if_contains(at)) {
        // The access is retried on return, and the default action then kills the process.
        // SAFETY: `sigaction` is plain data, and all zeroes select the default action.
        set_sigbus_action(&unsafe { std::mem::zeroed() });
    }
    // SAFETY: as above.
    unsafe { *errno = before };
}
