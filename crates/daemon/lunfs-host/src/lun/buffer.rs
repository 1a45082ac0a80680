//! Pooled buffers aligned for direct I/O.

use std::collections::VecDeque;
use std::sync::Mutex;

use lunfs_core::env::Bytes;

use super::arena::{self, ALIGNMENT};

/// Most bytes of the heap that are cached in the pool.
const CACHED_MAX: usize = 32 << 20;
/// The largest buffer that the arena serves: that of a guest's request.
const ARENA_BUFFER_MAX: usize = 1 << 20;

#[derive(Clone, Copy)]
#[repr(C, align(4096))]
struct Page([u8; ALIGNMENT]);

const ZERO_PAGE: Page = Page([0; ALIGNMENT]);
const _: () = assert!(size_of::<Page>() == ALIGNMENT && align_of::<Page>() == ALIGNMENT);

/// Whole aligned pages. They do not move when the value moves.
pub struct AlignedBuffer {
    pages: Vec<Page>,
}

impl AlignedBuffer {
    /// At least `len` bytes.
    pub fn new(len: usize) -> AlignedBuffer {
        AlignedBuffer { pages: vec![ZERO_PAGE; len.div_ceil(ALIGNMENT).max(1)] }
    }

    /// The size in bytes.
    pub fn capacity(&self) -> usize {
        self.pages.len() * ALIGNMENT
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the pages are `capacity` initialised bytes without padding, borrowed like `self`.
        unsafe { std::slice::from_raw_parts(self.pages.as_ptr().cast(), self.capacity()) }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let capacity = self.capacity();
        // SAFETY: as in `bytes`; every value of a byte is a valid page, and the borrow is
        // exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.pages.as_mut_ptr().cast(), capacity) }
    }
}

/// Bytes on their way to or from the LUN.
pub struct Buffer(Memory);

enum Memory {
    /// Memory that returns to the pool, and its used length.
    Pooled(Pooled, usize),
    Plain(Vec<u8>),
    /// Copied before a change.
    Shared(Bytes),
}

/// Aligned memory whose size is a power of two.
enum Pooled {
    Arena(&'static mut [u8]),
    Heap(AlignedBuffer),
}

impl Pooled {
    fn new(size: usize) -> Pooled {
        let in_arena = (size <= ARENA_BUFFER_MAX).then(|| arena::take(size)).flatten();
        in_arena.map_or_else(|| Pooled::Heap(AlignedBuffer::new(size)), Pooled::Arena)
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Pooled::Arena(bytes) => bytes,
            Pooled::Heap(buffer) => buffer.bytes(),
        }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Pooled::Arena(bytes) => bytes,
            Pooled::Heap(buffer) => buffer.bytes_mut(),
        }
    }
}

static POOL: Mutex<BufferPool> = Mutex::new(BufferPool { free: Vec::new(), cached: 0 });

fn pool() -> std::sync::MutexGuard<'static, BufferPool> {
    POOL.lock().expect("no thread panics while it holds the pool")
}

impl Buffer {
    /// An aligned buffer with the data of earlier requests. The caller overwrites all of it.
    pub fn unfilled(len: usize) -> Buffer {
        let size = len.max(ALIGNMENT).next_power_of_two();
        // Allocated without the pool's lock, for which the core thread may be waiting.
        let pooled = pool().take(size);
        Buffer(Memory::Pooled(pooled.unwrap_or_else(|| Pooled::new(size)), len))
    }

    /// An aligned copy.
    pub fn copy_of(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::unfilled(bytes.len());
        buffer.copy_from_slice(bytes);
        buffer
    }

    /// Its first bytes, in the same memory.
    pub fn truncated(mut self, len: usize) -> Buffer {
        match &mut self.0 {
            Memory::Pooled(_, used) => *used = len.min(*used),
            Memory::Plain(bytes) => bytes.truncate(len),
            Memory::Shared(bytes) => bytes.truncate(len),
        }
        self
    }

    /// The same bytes in aligned memory.
    pub fn into_aligned(self) -> Buffer {
        let is_aligned = self.is_empty() || self.as_ptr().addr().is_multiple_of(ALIGNMENT);
        if is_aligned { self } else { Buffer::copy_of(&self) }
    }
}

impl From<Bytes> for Buffer {
    fn from(bytes: Bytes) -> Buffer {
        Buffer(Memory::Shared(bytes))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl From<Vec<u8>> for Buffer {
    fn from(bytes: Vec<u8>) -> Buffer {
        Buffer(Memory::Plain(bytes))
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Memory::Pooled(buffer, _) = std::mem::replace(&mut self.0, Memory::Plain(Vec::new()))
        {
            let surplus = pool().put(buffer);
            drop(surplus);
        }
    }
}

impl std::ops::Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Memory::Pooled(buffer, len) => &buffer.bytes()[..*len],
            Memory::Plain(bytes) => bytes,
            Memory::Shared(bytes) => bytes,
        }
    }
}

impl std::ops::DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        if let Memory::Shared(bytes) = &self.0 {
            *self = Buffer::copy_of(bytes);
        }
        match &mut self.0 {
            Memory::Pooled(buffer, len) => &mut buffer.bytes_mut()[..*len],
            Memory::Plain(bytes) => bytes,
            Memory::Shared(_) => unreachable!("copied above"),
        }
    }
}

impl std::borrow::Borrow<[u8]> for Buffer {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

/// Free buffers by size. Those of the arena are reused first.
#[derive(Default)]
struct BufferPool {
    free: Vec<VecDeque<Pooled>>,
    /// The bytes of those on the heap.
    cached: usize,
}

impl BufferPool {
    fn take(&mut self, size: usize) -> Option<Pooled> {
        let buffer = self.free.get_mut(class(size))?.pop_back()?;
        if let Pooled::Heap(_) = buffer {
            self.cached -= size;
        }
        Some(buffer)
    }

    /// Keeps a buffer, or returns it if the pool is full.
    fn put(&mut self, buffer: Pooled) -> Option<Pooled> {
        let size = buffer.bytes().len();
        let class = class(size);
        if self.free.len() <= class {
            self.free.resize_with(class + 1, VecDeque::new);
        }
        match buffer {
            Pooled::Arena(_) => self.free[class].push_back(buffer),
            Pooled::Heap(_) if self.cached + size > CACHED_MAX => return Some(buffer),
            Pooled::Heap(_) => {
                self.cached += size;
                self.free[class].push_front(buffer);
            }
        }
        None
    }
}

fn class(size: usize) -> usize {
    (size / ALIGNMENT).ilog2() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_keep_their_bytes() {
        for len in [1, 512, 4096, 4097, 1 << 20] {
            let buffer = Buffer::from(vec![7; len]).into_aligned();
            assert_eq!(buffer.as_ptr() as usize % ALIGNMENT, 0);
            assert_eq!(*buffer, vec![7; len]);
        }
    }

    #[test]
    fn buffers_never_overlap_even_if_the_arena_is_used_up() {
        let filled = |byte| Buffer::copy_of(&vec![byte; 1 << 20]);
        let buffers: Vec<Buffer> = (0..40).map(filled).collect();
        assert!(buffers.iter().any(|buffer| !arena::contains(buffer)));
        assert!(buffers.iter().zip(0..).all(|(buffer, byte)| **buffer == vec![byte; 1 << 20]));
    }

    fn on_heap(size: usize) -> Pooled {
        Pooled::Heap(AlignedBuffer::new(size))
    }

    #[test]
    fn the_pool_returns_the_same_memory_again() {
        let mut pool = BufferPool::default();
        for size in [4096, 8192, 1 << 20] {
            let buffer = on_heap(size);
            let address = buffer.bytes().as_ptr();
            assert!(pool.put(buffer).is_none());
            assert_eq!(pool.take(size).expect("pooled").bytes().as_ptr(), address);
        }
    }

    #[test]
    fn the_pool_reuses_a_bounded_amount() {
        let mut pool = BufferPool::default();
        let surplus = (0..9).filter_map(|_| pool.put(on_heap(8 << 20))).count();
        assert_eq!((pool.cached, surplus), (CACHED_MAX, 5));
        assert!(pool.take(4096).is_none() && pool.take(8 << 20).is_some());
        assert_eq!(pool.cached, CACHED_MAX - (8 << 20));
    }

    #[test]
    fn a_full_pool_keeps_buffers_of_the_arena_and_reuses_them_first() {
        let mut pool = BufferPool { cached: CACHED_MAX - 8192, ..BufferPool::default() };
        let of_arena = || Pooled::Arena(vec![0; 4096].leak());
        for buffer in [on_heap(4096), of_arena(), on_heap(4096), of_arena()] {
            assert!(pool.put(buffer).is_none());
        }
        let order = [(); 4].map(|()| matches!(pool.take(4096), Some(Pooled::Arena(_))));
        assert_eq!((order, pool.cached), ([true, true, false, false], CACHED_MAX - 8192));
    }
}
