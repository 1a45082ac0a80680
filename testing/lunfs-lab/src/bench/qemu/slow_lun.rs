//! A block device with the latency of an array: a loop device over a FUSE file in memory.
//!
//! One thread executes each request at once, and holds its reply back. Requests overlap, as they do
//! on an array. Unlike an array, the device uses this machine's processors.

use std::collections::VecDeque;
use std::ffi::CString;
use std::fs::File;
use std::io::IoSlice;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_harness::LoopDevice;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

// From linux/fuse.h: opcodes, features of the connection, and flags of an open file.
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const BIG_WRITES: u32 = 1 << 5;
const ASYNC_DIO: u32 = 1 << 15;
const MAX_PAGES: u32 = 1 << 22;
const DIRECT_IO: u32 = 1;
const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;

const TRANSFER_MAX: u32 = 1 << 20;
/// The bytes of a request before the data of a write.
const HEAD: usize = 80;

/// How many nanoseconds the replies of some devices are held back.
pub type Delay = Arc<AtomicU64>;

/// How many reads, writes and flushes some devices have got.
pub type Commands = Arc<AtomicU64>;

/// Makes a device with these bytes. Its thread ends when it is detached.
pub fn attach(
    point: &Path,
    bytes: Vec<u8>,
    delay: &Delay,
    commands: &Commands,
) -> Result<LoopDevice> {
    File::create_new(point)?;
    let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
    rustix::io::ioctl_fionbio(&fuse, true)?;
    let options = format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd());
    rustix::mount::mount("lun", point, "fuse", MountFlags::NOATIME, &*CString::new(options)?)?;
    let (delay, commands) = (Arc::clone(delay), Arc::clone(commands));
    let server = Server { fuse, bytes, delay, commands, held: VecDeque::new() };
    std::thread::Builder::new().name("slow-lun".into()).spawn(|| server.run())?;
    let device = LoopDevice::over(point);
    rustix::mount::unmount(point, UnmountFlags::DETACH)?;
    device
}

enum Reply {
    Data(Range<usize>),
    Words(Vec<u32>),
    Unsupported,
}

struct Server {
    fuse: File,
    bytes: Vec<u8>,
    delay: Delay,
    commands: Commands,
    /// Replies, each with its time and the ID of its request.
    held: VecDeque<(Instant, [u8; 8], Reply)>,
}

fn field<const N: usize>(request: &[u8], at: usize) -> [u8; N] {
    *request[at..].first_chunk().expect("the buffer is larger than any request")
}

impl Server {
    fn run(mut self) -> Result<()> {
        // By default, a timer may be 50 us late.
        rustix::thread::set_current_timer_slack(NonZeroU64::new(1))?;
        let mut request = vec![0; TRANSFER_MAX as usize + 4096];
        loop {
            let now = Instant::now();
            while let Some((_, id, reply)) = self.held.pop_front_if(|(due, ..)| *due <= now) {
                self.send(id, &reply);
            }
            match rustix::io::read(&self.fuse, &mut request[..]) {
                Ok(_) => self.execute(&request),
                Err(Errno::AGAIN | Errno::INTR | Errno::NOENT) => self.sleep()?,
                Err(_) => return Ok(()),
            }
        }
    }

    fn sleep(&self) -> Result<()> {
        let left = self.held.front().map(|(due, ..)| due.duration_since(Instant::now()));
        let left = left.map(Timespec::try_from).transpose()?;
        // The caller looks again after any wake-up.
        let _ = poll(&mut [PollFd::new(&self.fuse, PollFlags::IN)], left.as_ref());
        Ok(())
    }

    fn execute(&mut self, request: &[u8]) {
        let due = Instant::now() + Duration::from_nanos(self.delay.load(Ordering::Relaxed));
        let len = u32::from_le_bytes(field(request, 56));
        let at = u64::from_le_bytes(field(request, 48)) as usize;
        let range = at..at.saturating_add(len as usize);
        let opcode = u32::from_le_bytes(field(request, 4));
        self.commands
            .fetch_add(u64::from([READ, WRITE, FSYNC].contains(&opcode)), Ordering::Relaxed);
        let reply = match opcode {
            READ => Reply::Data(range),
            WRITE => {
                self.bytes[range].copy_from_slice(&request[HEAD..][..len as usize]);
                Reply::Words(vec![len, 0])
            }
            FSYNC => Reply::Words(Vec::new()),
            INIT => Reply::Words(features()),
            GETATTR => Reply::Words(attributes(self.bytes.len() as u64)),
            OPEN => Reply::Words(vec![0, 0, DIRECT_IO | PARALLEL_DIRECT_WRITES, 0]),
            FORGET => return,
            _ => Reply::Unsupported,
        };
        self.held.push_back((due, field(request, 8), reply));
    }

    fn send(&self, id: [u8; 8], reply: &Reply) {
        let mut encoded = Vec::new();
        let (error, body) = match reply {
            Reply::Data(range) => (0, &self.bytes[range.clone()]),
            Reply::Words(words) => {
                words.iter().for_each(|word| encoded.extend_from_slice(&word.to_le_bytes()));
                (0, &encoded[..])
            }
            Reply::Unsupported => (-libc::ENOSYS, &[][..]),
        };
        let (len, error) = ((16 + body.len() as u32).to_le_bytes(), error.to_le_bytes());
        // It fails if the request was aborted.
        let _ = rustix::io::writev(&self.fuse, &[&len, &error, &id[..], body].map(IoSlice::new));
    }
}

/// `fuse_init_out`, for 256 requests in flight.
fn features() -> Vec<u32> {
    let (flags, background) = (BIG_WRITES | ASYNC_DIO | MAX_PAGES, 256 << 16 | 256);
    [[7, 31, 0, flags, background, TRANSFER_MAX, 1, TRANSFER_MAX / 4096], [0; 8]].concat()
}

/// `fuse_attr_out` of a regular file.
fn attributes(size: u64) -> Vec<u32> {
    let mut words = vec![0; 26];
    (words[6], words[7]) = (size as u32, (size >> 32) as u32);
    (words[19], words[20]) = (libc::S_IFREG | 0o600, 1);
    words
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use lunfs_needs::test_needs;
    use rustix::fs::{Advice, fadvise};

    use super::*;

    #[test_needs(fuse, loop_device)]
    fn it_keeps_its_bytes_and_never_answers_early() {
        let point = std::env::temp_dir().join(format!("lunfs-slow-lun-{}", std::process::id()));
        let (delay, commands) = Default::default();
        let device = attach(&point, vec![1; 1 << 20], &delay, &commands).unwrap();
        std::fs::remove_file(point).unwrap();
        let file = File::options().read(true).write(true).open(device.path()).unwrap();
        delay.store(50_000_000, Ordering::Relaxed);
        let began = Instant::now();
        file.write_all_at(&[2; 4096], 8192).and_then(|()| file.sync_all()).unwrap();
        assert!(began.elapsed() >= Duration::from_millis(100), "a write, and then a flush");
        assert!(commands.load(Ordering::Relaxed) >= 2);
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        let mut found = [0; 2];
        file.read_exact_at(&mut found, 8191).unwrap();
        assert_eq!(found, [1, 2]);
    }
}
