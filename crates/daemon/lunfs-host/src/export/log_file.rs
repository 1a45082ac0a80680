//! A redo log in `/run`, mapped into memory so that it can be the buffer of a guest's write.
//!
//! Invariant: only allocated parts of the mapping are touched. A fault on a full file system would
//! kill the daemon.

use std::any::Any;
use std::fs::File;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::FileExt as _;
use std::ptr::{self, NonNull};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use lunfs_core::LogSpace;
use lunfs_core::export::machine::{LogFile, LogLayout};
use rustix::fs::{FallocateFlags, fallocate, fstatfs, fstatvfs};
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};

use crate::sys::allocator;

/// The same in all versions from 0.6.0 on.
pub const LAYOUT: LogLayout = LogLayout { segments: 32, data_len: 4 << 20 };
const MAPPED_LEN: usize = LAYOUT.file_len() as usize;
const PAGE: usize = 4096;
/// Btrfs, ZFS and bcachefs, on which even a write to allocated memory may find no space.
const COPYING_ON_WRITE: [u32; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];

/// An open log, which stays locked until both its descriptor and its mapping are gone.
pub struct Log {
    file: File,
    /// From the first allocation on.
    mapping: OnceLock<Mapping>,
}

struct Mapping {
    start: NonNull<u8>,
    /// The kernel never writes its pages back, and so never protects them again.
    is_in_memory: bool,
}

// SAFETY: the mapping belongs to no thread, and the core hands each of its bytes to one user.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn of(file: &File) -> io::Result<Mapping> {
        let kind = fstatfs(file)?.f_type;
        if COPYING_ON_WRITE.contains(&(kind as u32)) {
            return Err(io::Error::other("its file system copies on write: mount a tmpfs there"));
        }
        let is_in_memory = kind == libc::TMPFS_MAGIC;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let start =
            unsafe { mmap(ptr::null_mut(), MAPPED_LEN, access, MapFlags::SHARED, file, 0) }?;
        let start = NonNull::new(start.cast()).expect("the kernel maps nothing at address 0");
        let mapping = Mapping { start, is_in_memory };
        // SAFETY: the advice changes no contents. A child would keep the log locked.
        unsafe { madvise(start.as_ptr().cast(), MAPPED_LEN, Advice::LinuxDontFork) }?;
        Ok(mapping)
    }

    fn address(&self, at: u64, len: usize) -> NonNull<u8> {
        assert!(at.saturating_add(len as u64) <= MAPPED_LEN as u64);
        // SAFETY: the offset is within the mapping.
        unsafe { self.start.add(at as usize) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: each user of the memory keeps the log open.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), MAPPED_LEN) };
    }
}

impl Log {
    pub fn new(file: File) -> Log {
        Log { file, mapping: OnceLock::new() }
    }

    fn mapping(&self) -> &Mapping {
        self.mapping.get().expect("only allocated memory is used")
    }
}

impl LogFile for Log {
    fn read(&self, len_max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.file.metadata()?.len().min(len_max) as usize];
        self.file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, at)
    }

    fn allocate(&self, at: u64, len: u64) -> io::Result<()> {
        if self.mapping.get().is_none() {
            drop(self.mapping.set(Mapping::of(&self.file)?));
        }
        fallocate(&self.file, FallocateFlags::empty(), at, len)?;
        // The machine's pages may be larger than the log's.
        let before = at as usize % rustix::param::page_size();
        let start = self.mapping().address(at - before as u64, before + len as usize);
        // SAFETY: the range is mapped, and the advice changes no contents.
        match unsafe {
            madvise(start.as_ptr().cast(), before + len as usize, Advice::LinuxPopulateWrite)
        } {
            // Before Linux 5.14. No entry uses the range yet.
            Err(Errno::INVAL) => {
                (at..at + len).step_by(PAGE).for_each(|page| self.publish(page, 0));
            }
            populated => populated?,
        }
        Ok(())
    }

    fn fill(&self, at: u64, bytes: &[u8]) {
        let to = self.mapping().address(at, bytes.len());
        // SAFETY: the range is allocated, and the caller alone uses it.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to.as_ptr(), bytes.len()) };
    }

    fn copy(&self, at: u64, bytes: &mut [u8]) {
        let from = self.mapping().address(at, bytes.len());
        // SAFETY: the range is allocated, and nothing writes it.
        unsafe { ptr::copy_nonoverlapping(from.as_ptr(), bytes.as_mut_ptr(), bytes.len()) };
    }

    fn publish(&self, at: u64, word: u64) {
        assert!(at.is_multiple_of(8));
        // SAFETY: the word is aligned and allocated, and the caller alone uses it.
        let target = unsafe { AtomicU64::from_ptr(self.mapping().address(at, 8).as_ptr().cast()) };
        target.store(word.to_le(), Ordering::Release);
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn free(&self, at: u64, len: u64) -> io::Result<()> {
        // The writes that filled this part have ended, and so have their pending extents.
        allocator::return_free_memory();
        Ok(fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len)?)
    }

    /// Whether its file system is three quarters full.
    fn is_short_of_space(&self) -> io::Result<bool> {
        let room = fstatvfs(&self.file)?;
        Ok(room.f_bavail < room.f_blocks / 4)
    }
}

/// A space in a log, as bytes. They do not move with it.
pub struct LogMemory(pub LogSpace);

impl LogMemory {
    fn mapping(&self) -> &Mapping {
        let file: &dyn Any = self.0.location().0;
        file.downcast_ref::<Log>().expect("this machine has opened the log").mapping()
    }

    /// Whether a write to it causes no page fault.
    pub fn is_resident(&self) -> bool {
        self.mapping().is_in_memory
    }

    fn bytes(&self) -> NonNull<[u8]> {
        let (_, range) = self.0.location();
        let len = (range.end - range.start) as usize;
        NonNull::slice_from_raw_parts(self.mapping().address(range.start, len), len)
    }
}

impl Deref for LogMemory {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the space keeps these bytes allocated and mapped, and nothing else uses them.
        unsafe { self.bytes().as_ref() }
    }
}

impl DerefMut for LogMemory {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and the borrow is exclusive.
        unsafe { self.bytes().as_mut() }
    }
}

impl AsMut<[u8]> for LogMemory {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}
