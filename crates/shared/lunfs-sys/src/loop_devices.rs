//! Lists loop devices. The kernel holds their backing files, so no process appears as the user.
//!
//! The path that sysfs shows is that of the namespace which attached the device, and lacks its
//! beginning once that mount is gone. So a backing file is identified by its numbers. The kernel
//! asks the file system for those, which may hang: callers ask only devices that may matter, and
//! the path stands in for a missing answer.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::Mount;
use crate::loop_device::AttachedLoop;
use crate::timeout::with_timeout;

/// `LOOP_GET_STATUS64` from `linux/loop.h`.
const GET_STATUS: libc::Ioctl = 0x4c05;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A loop device and its backing file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopDevice {
    /// As in `/dev`: `loop3`.
    pub name: String,
    /// The path of the backing file in some namespace, with the suffix ` (deleted)` if it was
    /// unlinked. Empty if the kernel cannot show it.
    pub backing: PathBuf,
    /// The identity of that file; `None` if the device has not told it.
    pub backing_id: Option<BackingId>,
    /// The attachment that had this file, or an earlier one. `None` before Linux 5.15.
    pub attachment: Option<AttachedLoop>,
    /// The numbers of its partitions, and last its own.
    pub numbers: Vec<(u32, u32)>,
}

/// The identity of a backing file, which is the same in all namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackingId {
    file_system: u64,
    inode: u64,
    /// The device of which the file is a node, or 0.
    device: u64,
}

/// `struct loop_info64`.
#[derive(Default)]
#[repr(C)]
struct LoopStatus {
    device: u64,
    inode: u64,
    rdevice: u64,
    rest: [u64; 26],
}

impl BackingId {
    /// That of a file.
    pub fn of(file: &Metadata) -> BackingId {
        BackingId { file_system: file.dev(), inode: file.ino(), device: file.rdev() }
    }

    /// Whether the file is on the file system of this mount.
    pub fn is_on(self, mount: &Mount) -> bool {
        let (major, minor) = mount.device;
        self.file_system == libc::makedev(major, minor)
    }

    fn has_same_bytes(self, other: BackingId) -> bool {
        self == other || (self.device != 0 && self.device == other.device)
    }
}

impl LoopDevice {
    /// Its path.
    pub fn node(&self) -> PathBuf {
        Path::new("/dev").join(&self.name)
    }

    /// Whether its backing file is the one with this path and identity.
    pub fn is_backed_by(&self, path: &Path, id: Option<BackingId>) -> bool {
        match self.backing_id.zip(id) {
            Some((own, id)) => own.has_same_bytes(id),
            None => self.backing == path,
        }
    }
}

/// All attached loop devices. None is asked, so they lack the identities of their files.
pub fn attached() -> impl Iterator<Item = LoopDevice> {
    let entries = fs::read_dir("/sys/block").into_iter().flatten().filter_map(Result::ok);
    entries.filter_map(|entry| loop_device(&entry.path()))
}

/// The attached loop devices that `may_matter` selects, each with the identity of its file. None is
/// asked after a timeout, which leaves a thread waiting.
pub fn loop_devices(may_matter: impl Fn(&LoopDevice) -> bool) -> Vec<LoopDevice> {
    let mut devices = Vec::from_iter(attached().filter(may_matter));
    for device in &mut devices {
        let node = device.node();
        let Some(answer) = with_timeout(STATUS_TIMEOUT, move || {
            Some(File::open(node).and_then(|it| backing_id(&it)))
        }) else {
            break;
        };
        device.backing_id = answer.ok();
    }
    devices
}

/// Makes the kernel ask the file system for the attributes of the file.
pub(crate) fn backing_id(node: &File) -> io::Result<BackingId> {
    let mut info = LoopStatus::default();
    // SAFETY: the kernel writes a `loop_info64`, whose size and alignment `info` has.
    match unsafe { libc::ioctl(node.as_raw_fd(), GET_STATUS, &raw mut info) } {
        0 => Ok(BackingId { file_system: info.device, inode: info.inode, device: info.rdevice }),
        _ => Err(io::Error::last_os_error()),
    }
}

fn loop_device(dir: &Path) -> Option<LoopDevice> {
    let name = dir.file_name()?.to_string_lossy().into_owned();
    // Before its file: the device may be attached anew in between, and must not be detached then.
    let attachment = AttachedLoop::current(name.strip_prefix("loop")?.parse().ok()?).ok();
    let line = match fs::read(dir.join("loop/backing_file")) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return None,
        line => line.unwrap_or_default(),
    };
    let partitions = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let dirs = partitions.map(|entry| entry.path()).chain([dir.to_owned()]);
    Some(LoopDevice {
        name,
        attachment,
        backing: OsStr::from_bytes(line.strip_suffix(b"\n").unwrap_or(&line)).into(),
        backing_id: None,
        numbers: dirs.filter_map(|dir| number_in(&dir.join("dev"))).collect(),
    })
}

/// `major:minor`.
fn number_in(file: &Path) -> Option<(u32, u32)> {
    let text = fs::read_to_string(file).ok()?;
    let (major, minor) = text.trim_end().split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
