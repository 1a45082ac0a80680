//! One attachment of a loop device.
//!
//! What only reads sysfs never blocks. Whatever opens the device may wait for its backing file, so
//! the daemon and the keeper of an export must leave that to another process.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::loop_devices::backing_id;

/// From `linux/loop.h`.
const CLEAR_FD: libc::Ioctl = 0x4c01;
const SET_CAPACITY: libc::Ioctl = 0x4c07;
const CONFIGURE: libc::Ioctl = 0x4c0a;
const GET_FREE: libc::Ioctl = 0x4c82;
const DIRECT_IO: u32 = 16;
/// The request by which a process passes its handle of a file export to the loop device whose
/// number is the argument: `_IO('L', 0xf5)`, which Linux does not use. All versions share it.
pub const PASS_HANDLE: u32 = 0x4cf5;
const SECTOR: u64 = 512;
/// For requests that may fail by chance, as when another process takes a free device first.
const ATTEMPTS: u32 = 64;

/// `struct loop_config`, with its `loop_info64`.
#[derive(Default)]
#[repr(C)]
struct Configuration {
    file: i32,
    block_size: u32,
    identity_and_range: [u64; 5],
    number_and_cipher: [u32; 3],
    flags: u32,
    names_and_key: [u64; 22],
    reserved: [u64; 8],
}

/// A loop device, as long as it has the file that it has now. Keepers store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedLoop {
    /// The 3 of `/dev/loop3`.
    pub number: u32,
    /// Its `diskseq`, which the kernel raises whenever the device is attached or detached.
    pub sequence: u64,
}

fn attribute(device: u32, name: &str) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/sys/block/loop{device}/{name}"))?;
    text.trim_end().parse().map_err(io::Error::other)
}

fn control(file: &File, request: libc::Ioctl, argument: u32) -> io::Result<i32> {
    // SAFETY: none of these requests takes a pointer.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), request, libc::c_ulong::from(argument)) })
}

fn checked(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

impl AttachedLoop {
    /// Attaches a free device, which is read-only if the file is. Needs Linux 5.15.
    pub fn attach(file: &File, block_size: u32) -> io::Result<AttachedLoop> {
        let devices = File::open("/dev/loop-control")?;
        let configuration = Configuration {
            file: file.as_raw_fd(),
            block_size,
            // Direct I/O lets the device have several requests in flight.
            flags: DIRECT_IO,
            ..Configuration::default()
        };
        for _ in 0..ATTEMPTS {
            let number = control(&devices, GET_FREE, 0)?.cast_unsigned();
            let path = format!("/dev/loop{number}");
            let node = File::options().read(true).write(true).open(&path);
            let node = node.map_err(|error| io::Error::other(format!("{path}: {error}")))?;
            // SAFETY: the kernel reads a `loop_config`, whose layout `configuration` has.
            match checked(unsafe { libc::ioctl(node.as_raw_fd(), CONFIGURE, &configuration) }) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                Err(error) => return Err(error),
                Ok(_) => return AttachedLoop::current(number),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// The attachment that the device with this number has now. `NotFound` if it has none.
    pub fn current(number: u32) -> io::Result<AttachedLoop> {
        let sequence = attribute(number, "diskseq")?;
        attribute(number, "loop/offset").map(|_| AttachedLoop { number, sequence })
    }

    /// Makes it the client of the file export that it has as `file`, in place of this process.
    pub fn take_handle(self, file: &File) -> io::Result<()> {
        control(file, PASS_HANDLE.into(), self.number).map(drop)
    }

    /// Its path.
    pub fn node(self) -> PathBuf {
        format!("/dev/loop{}", self.number).into()
    }

    /// Whether the device is known to have given its file up.
    pub fn has_ended(self) -> bool {
        match attribute(self.number, "diskseq") {
            Ok(sequence) => sequence != self.sequence,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Whether a file system that shows its devices in sysfs has mounted it, as ext4 and XFS do.
    pub fn is_mounted(self) -> bool {
        let mut types = fs::read_dir("/sys/fs").into_iter().flatten().flatten();
        types.any(|kind| kind.path().join(format!("loop{}", self.number)).exists())
    }

    /// Whether it refuses writes.
    pub fn is_read_only(self) -> io::Result<bool> {
        Ok(attribute(self.number, "ro")? != 0)
    }

    /// Whether it was attached without an offset and a limit.
    pub fn has_whole_file(self) -> io::Result<bool> {
        Ok(attribute(self.number, "loop/offset")? == 0
            && attribute(self.number, "loop/sizelimit")? == 0)
    }

    /// Whether the kernel detaches it at its last close.
    pub fn ends_when_unused(self) -> io::Result<bool> {
        Ok(attribute(self.number, "loop/autoclear")? != 0)
    }

    /// Whether it lacks a sector of a file with this size.
    pub fn is_shorter_than(self, bytes: u64) -> io::Result<bool> {
        Ok(attribute(self.number, "size")? < bytes / SECTOR)
    }

    /// Lets the kernel detach it as soon as nobody has it open.
    pub fn detach_when_unused(self) -> io::Result<()> {
        self.with_node(|node| control(node, CLEAR_FD, 0).map(drop))
    }

    /// Gives it the current size of its file.
    pub fn grow(self) -> io::Result<()> {
        self.with_node(|node| {
            let before = attribute(self.number, "size")?;
            // Older kernels take the size from their cache, which this fills.
            backing_id(node)?;
            for _ in 0..ATTEMPTS {
                control(node, SET_CAPACITY, 0)?;
                // Newer ones ask the file again, and take an error for the size 0.
                if attribute(self.number, "size")? >= before {
                    return Ok(());
                }
            }
            Err(io::Error::other("its file does not tell its size"))
        })
    }

    /// Does nothing if the attachment has ended. While the node is open, no other takes its place.
    fn with_node(self, change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let is_ending = |error: &io::Error| error.raw_os_error() == Some(libc::ENXIO);
        let changed = File::open(self.node())
            .and_then(|node| if self.has_ended() { Ok(()) } else { change(&node) });
        changed.or_else(
            |error| if is_ending(&error) || self.has_ended() { Ok(()) } else { Err(error) },
        )
    }
}

const _: () = assert!(size_of::<Configuration>() == 304);
