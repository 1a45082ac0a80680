//! Pooled buffers aligned for direct I/O.

use std::sync::Mutex;

use lunfs_core::env::Bytes;

/// Alignment of every buffer, sufficient for all supported storage.
pub const ALIGNMENT: usize = 4096;
/// Most bytes cached in the pool.
const CACHED_MAX: usize = 32 << 20;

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
    /// A buffer that returns to the pool, and its used length.
    Pooled(AlignedBuffer, usize),
    Plain(Vec<u8>),
    /// Copied before a change.
    Shared(Bytes),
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
        Buffer(Memory::Pooled(pooled.unwrap_or_else(|| AlignedBuffer::new(size)), len))
    }

    /// An aligned copy.
    pub fn copy_of(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::unfilled(bytes.len());
        buffer.copy_from_slice(bytes);
        buffer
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

/// Buffers in sizes of powers of two.
#[derive(Default)]
struct BufferPool {
    free: Vec<Vec<AlignedBuffer>>,
    cached: usize,
}

impl BufferPool {
    fn take(&mut self, size: usize) -> Option<AlignedBuffer> {
        let buffer = self.free.get_mut(class(size))?.pop()?;
        self.cached -= size;
        Some(buffer)
    }

    /// Keeps a buffer, or returns it if the pool is full.
    fn put(&mut self, buffer: AlignedBuffer) -> Option<AlignedBuffer> {
        let size = buffer.capacity();
        if self.cached + size > CACHED_MAX {
            return Some(buffer);
        }
        let class = class(size);
        if self.free.len() <= class {
            self.free.resize_with(class + 1, Vec::new);
        }
        self.cached += size;
        self.free[class].push(buffer);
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
    fn the_pool_returns_the_same_memory_again() {
        let mut pool = BufferPool::default();
        for size in [4096, 8192, 1 << 20] {
            let buffer = AlignedBuffer::new(size);
            let address = buffer.bytes().as_ptr();
            assert!(pool.put(buffer).is_none());
            assert_eq!(pool.take(size).expect("pooled").bytes().as_ptr(), address);
        }
    }

    #[test]
    fn the_pool_reuses_a_bounded_amount() {
        let mut pool = BufferPool::default();
        let surplus = (0..9).filter_map(|_| pool.put(AlignedBuffer::new(8 << 20))).count();
        assert_eq!((pool.cached, surplus), (CACHED_MAX, 5));
        assert!(pool.take(4096).is_none() && pool.take(8 << 20).is_some());
        assert_eq!(pool.cached, CACHED_MAX - (8 << 20));
    }
}
