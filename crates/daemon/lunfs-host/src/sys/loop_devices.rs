//! Lists loop devices. The kernel holds their backing files, so no process appears as the user.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

/// A loop device and its backing file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopDevice {
    /// As in `/dev`: `loop3`.
    pub name: String,
    /// The backing file, with the suffix ` (deleted)` if it was unlinked.
    pub backing: PathBuf,
    /// The numbers of the device and of its partitions.
    pub numbers: Vec<(u32, u32)>,
}

/// `LOOP_GET_STATUS64` from `linux/loop.h`, and the size of `struct loop_info64`, whose first field
/// is the device of the backing file.
const GET_STATUS: libc::Ioctl = 0x4c05;
const STATUS_LEN: usize = 232;

impl LoopDevice {
    /// The device number of the backing file system. The kernel may call into that file system.
    pub fn backing_device(&self) -> io::Result<(u32, u32)> {
        let node = File::open(Path::new("/dev").join(&self.name))?;
        let mut status = [0_u64; STATUS_LEN / 8];
        // SAFETY: the kernel writes `STATUS_LEN` bytes, and `status` has that size.
        let result = unsafe { libc::ioctl(node.as_raw_fd(), GET_STATUS, status.as_mut_ptr()) };
        match result {
            0 => Ok((libc::major(status[0]), libc::minor(status[0]))),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

/// All attached loop devices.
pub fn loop_devices() -> Vec<LoopDevice> {
    let devices = fs::read_dir("/sys/block").into_iter().flatten().filter_map(Result::ok);
    devices.filter_map(|entry| loop_device(&entry.path())).collect()
}

fn loop_device(dir: &Path) -> Option<LoopDevice> {
    let backing = fs::read_to_string(dir.join("loop/backing_file")).ok()?;
    let partitions = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let dirs = partitions.map(|entry| entry.path()).chain([dir.to_owned()]);
    Some(LoopDevice {
        name: dir.file_name()?.to_string_lossy().into_owned(),
        backing: backing.trim_end_matches('\n').into(),
        numbers: dirs.filter_map(|dir| number_in(&dir.join("dev"))).collect(),
    })
}

/// `major:minor`.
fn number_in(file: &Path) -> Option<(u32, u32)> {
    let text = fs::read_to_string(file).ok()?;
    let (major, minor) = text.trim_end().split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
