//! Attaches a loop device, and watches its use.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

/// From `linux/loop.h`.
const CLEAR_FD: libc::Ioctl = 0x4c01;
const CONFIGURE: libc::Ioctl = 0x4c0a;
const GET_FREE: libc::Ioctl = 0x4c82;
const DIRECT_IO: u32 = 16;
/// Another process may take a free device first.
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

/// One attachment of a loop device.
pub struct AttachedLoop {
    /// As in `/dev`: `loop3`.
    name: String,
    /// The kernel counts it up when the device is detached.
    sequence: String,
}

fn sequence_of(name: &str) -> io::Result<String> {
    fs::read_to_string(format!("/sys/block/{name}/diskseq"))
}

fn checked(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

impl AttachedLoop {
    /// Attaches a free device, which is read-only if the file is. Needs Linux 5.15.
    pub fn attach(file: &File) -> io::Result<AttachedLoop> {
        let control = File::open("/dev/loop-control")?;
        // Direct I/O lets the device have several requests in flight.
        let (file, block_size, flags) = (file.as_raw_fd(), 512, DIRECT_IO);
        let configuration = Configuration { file, block_size, flags, ..Configuration::default() };
        for _ in 0..ATTEMPTS {
            // SAFETY: the request takes no argument.
            let number = checked(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE) })?;
            let name = format!("loop{number}");
            let device = File::options().read(true).write(true).open(format!("/dev/{name}"))?;
            let device = device.as_raw_fd();
            // SAFETY: the kernel reads a `loop_config`, whose layout `configuration` has.
            match checked(unsafe { libc::ioctl(device, CONFIGURE, &raw const configuration) }) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                Err(error) => return Err(error),
                Ok(_) => return Ok(AttachedLoop { sequence: sequence_of(&name)?, name }),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Its path.
    pub fn node(&self) -> PathBuf {
        Path::new("/dev").join(&self.name)
    }

    /// Whether the device still has this file.
    pub fn is_attached(&self) -> io::Result<bool> {
        match sequence_of(&self.name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            sequence => Ok(sequence? == self.sequence),
        }
    }

    /// Whether a file system that shows its devices in sysfs has mounted it, as ext4 and XFS do.
    pub fn is_mounted(&self) -> bool {
        let mut types = fs::read_dir("/sys/fs").into_iter().flatten().flatten();
        types.any(|kind| kind.path().join(&self.name).exists())
    }

    /// Lets the kernel detach it as soon as nobody has it open.
    pub fn detach_when_unused(&self) -> io::Result<()> {
        // While it is open, no other file can take its place.
        let device = File::open(self.node())?;
        if self.is_attached()? {
            // SAFETY: the request takes no argument.
            checked(unsafe { libc::ioctl(device.as_raw_fd(), CLEAR_FD) })?;
        }
        Ok(())
    }
}

const _: () = assert!(size_of::<Configuration>() == 304);
