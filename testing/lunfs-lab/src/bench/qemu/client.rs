//! A `blkio` client for vhost-user-blk and devices. It blocks while it waits, so that the
//! processors are free for the server.

use std::fs::File;
use std::io::Write as _;
use std::mem::MaybeUninit;
use std::os::fd::IntoRawFd as _;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous};

use crate::prove::TIMEOUT;

/// The most requests in flight.
const DEPTH_MAX: usize = 32;
/// The most bytes in flight.
const BYTES_MAX: usize = 8 << 20;
const HUGE_PAGE: usize = 2 << 20;
/// The value of each written byte. A server could skip zeroes.
const PATTERN: u8 = 0x5a;

/// A request to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    Read { at: u64, len: usize },
    Write { at: u64, len: usize },
    Flush,
}

/// One queue of a `blkio` driver.
pub struct BlkioClient {
    queue: Blkioq,
    /// Declared after the queue, which points into its memory.
    _driver: Blkio,
    /// The address of `BYTES_MAX` bytes to write, followed by as many for reads.
    buffers: usize,
    /// One bit for each buffer in use.
    busy: u32,
    /// When the request of each was queued.
    began: [Instant; DEPTH_MAX],
}

impl BlkioClient {
    /// Opens a file with `O_DIRECT`, for io_uring.
    pub fn open(file: &Path) -> Result<BlkioClient> {
        let mut driver = Blkio::new("io_uring")?;
        driver.set_bool("direct", true)?;
        BlkioClient::start(driver, file)
    }

    /// Connects to a vhost-user-blk socket.
    pub fn connect(socket: &Path) -> Result<BlkioClient> {
        BlkioClient::start(Blkio::new("virtio-blk-vhost-user")?, socket)
    }

    fn start(mut driver: Blkio, path: &Path) -> Result<BlkioClient> {
        driver.set_str("path", &path.to_string_lossy())?;
        driver.connect().with_context(|| format!("cannot open {}", path.display()))?;
        let queue = driver.start()?.queues.pop().context("the driver has no queue")?;
        let region = shared_buffers()?;
        driver.map_mem_region(&region)?;
        Ok(BlkioClient {
            queue,
            _driver: driver,
            buffers: region.addr,
            busy: 0,
            began: [Instant::now(); DEPTH_MAX],
        })
    }

    /// Queues a request with an index that no other in flight has.
    pub fn submit_as(&mut self, index: usize, request: Request) {
        self.begin(index);
        let flags = ReqFlags::empty();
        match request {
            Request::Read { at, len } => {
                self.queue.read(at, self.read_buffer(index, len), len, index, flags);
            }
            Request::Write { at, len } => {
                self.queue.write(at, self.write_buffer(index, len), len, index, flags);
            }
            Request::Flush => self.queue.flush(index, flags),
        }
    }

    /// Like `submit_as`, for a trim.
    pub fn trim_as(&mut self, index: usize, at: u64, len: u64) {
        self.begin(index);
        self.queue.discard(at, len, index, ReqFlags::empty());
    }

    fn begin(&mut self, index: usize) {
        assert!(index < DEPTH_MAX, "too many requests in flight");
        self.busy |= 1 << index;
        self.began[index] = Instant::now();
    }

    /// Sends queued requests, and passes on the index and latency of those that complete first.
    pub fn wait_at_most(
        &mut self,
        mut timeout: Duration,
        mut note: impl FnMut(usize, Duration),
    ) -> Result<()> {
        if self.busy == 0 {
            std::thread::sleep(timeout);
            return Ok(());
        }
        let mut completions = [const { MaybeUninit::<Completion>::uninit() }; DEPTH_MAX];
        let count = match self.queue.do_io(&mut completions, 1, Some(&mut timeout), None) {
            Err(error) if error.errno().raw_os_error() == libc::ETIME => 0,
            count => count?,
        };
        for completion in &completions[..count] {
            // SAFETY: `do_io` initialised the first `count` completions.
            let Completion { user_data, ret, .. } = unsafe { completion.assume_init_ref() };
            ensure!(*ret == 0, "a request failed: {}", std::io::Error::from_raw_os_error(-ret));
            self.busy &= !(1 << user_data);
            note(*user_data, self.began[*user_data].elapsed());
        }
        Ok(())
    }

    /// Sends one request, and returns its latency. No other may be in flight.
    pub fn complete(&mut self, request: Request) -> Result<Duration> {
        assert_eq!(self.busy, 0, "another request is in flight");
        self.submit_as(0, request);
        let mut latency = None;
        self.wait_at_most(TIMEOUT, |_, time| latency = Some(time))?;
        latency.with_context(|| format!("no request has completed in {TIMEOUT:?}"))
    }

    fn write_buffer(&self, index: usize, len: usize) -> *mut u8 {
        assert!((index + 1) * len <= BYTES_MAX, "too many bytes in flight");
        (self.buffers + index * len) as *mut u8
    }

    fn read_buffer(&self, index: usize, len: usize) -> *mut u8 {
        self.write_buffer(index, len).wrapping_add(BYTES_MAX)
    }
}

/// The buffers of all clients. The speed of large requests depends on how contiguous their pages
/// are. So these are huge pages, like the buffers of lunfs and the memory of most guests.
fn shared_buffers() -> Result<MemoryRegion> {
    static BUFFERS: LazyLock<Result<MemoryRegion>> = LazyLock::new(allocate_buffers);
    BUFFERS.as_ref().copied().map_err(|error| anyhow!("no buffers: {error:#}"))
}

/// They last as long as the process.
fn allocate_buffers() -> Result<MemoryRegion> {
    let (mut file, len) =
        (File::from(memfd_create("buffers", MemfdFlags::CLOEXEC)?), 2 * BYTES_MAX);
    file.write_all(&vec![PATTERN; len])?;
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the second mapping replaces a part of the first, which nothing else uses.
    let start = unsafe {
        let room = mmap_anonymous(null_mut(), len + HUGE_PAGE, access, MapFlags::PRIVATE)?;
        let start = room.map_addr(|address| address.next_multiple_of(HUGE_PAGE));
        mmap(start, len, access, MapFlags::SHARED | MapFlags::FIXED, &file, 0)?
    };
    // SAFETY: the advice changes no contents.
    if unsafe { libc::madvise(start, len, libc::MADV_COLLAPSE) } != 0 {
        let why = std::io::Error::last_os_error();
        println!("no huge pages, so large requests favour lunfs: {why}");
    }
    let (addr, fd) = (start.expose_provenance(), file.into_raw_fd());
    Ok(MemoryRegion { addr, iova: 0, len, fd, fd_offset: 0, flags: 0 })
}
