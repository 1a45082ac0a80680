//! Finds the paths of a block device in sysfs: the disks below a multipath map, or the disk itself.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::sg::{SgDevice, Transport};

/// The paths to a LUN, which may change at any time.
pub trait Topology {
    /// Names the present paths. A path that was removed and added again has a new name.
    fn list(&self) -> Vec<PathName>;
    /// The transport of one of them. Never blocks.
    fn transport(&self, path: &PathName) -> Box<dyn Transport>;
}

/// Identifies a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathName {
    /// The kernel's name of the disk, such as `sda`. It is reused after a removal.
    pub device: String,
    /// The inode of its sysfs directory, which is not.
    pub instance: u64,
}

/// A block device in sysfs.
pub struct Sysfs {
    dir: PathBuf,
}

impl Sysfs {
    /// The device with this number, or why it is not a whole SCSI LUN.
    pub fn of(number: u64) -> Result<Sysfs, String> {
        let (major, minor) = (libc::major(number), libc::minor(number));
        let dir = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}"))
            .map_err(|e| format!("sysfs does not describe it: {e}"))?;
        let device = Sysfs { dir };
        if device.dir.join("partition").exists() {
            return Err("it is a partition, and a reservation covers a whole LUN".into());
        }
        if device.dir.join("dm").exists() && device.wwid().is_none() {
            return Err("it is a device-mapper device other than a whole multipath map".into());
        }
        // The kernel leaves this page out for disks, such as USB sticks, that may hang on it.
        let is_scsi = |disk: &PathBuf| disk.join("device/vpd_pg83").exists();
        let disks = device.disks();
        if !disks.is_empty() && !disks.iter().any(is_scsi) {
            return Err("it is not a SCSI LUN".into());
        }
        Ok(device)
    }

    /// The WWID, if this is a multipath map.
    pub fn wwid(&self) -> Option<String> {
        wwid(&self.dir)
    }

    /// The name under /dev/mapper, if this is a multipath map.
    pub fn map_name(&self) -> Option<String> {
        multipath_name(&self.dir)
    }

    fn disks(&self) -> Vec<PathBuf> {
        if self.wwid().is_none() {
            return vec![self.dir.clone()];
        }
        let slaves = fs::read_dir(self.dir.join("slaves")).into_iter().flatten().flatten();
        slaves.map(|slave| slave.path()).collect()
    }
}

impl Topology for Sysfs {
    fn list(&self) -> Vec<PathName> {
        let name = |disk: PathBuf| {
            let device = disk.file_name()?.to_str()?.to_owned();
            Some(PathName { device, instance: fs::metadata(disk).ok()?.ino() })
        };
        let mut paths: Vec<PathName> = self.disks().into_iter().filter_map(name).collect();
        paths.sort();
        paths
    }

    fn transport(&self, path: &PathName) -> Box<dyn Transport> {
        Box::new(SgDevice::new(Path::new("/dev").join(&path.device)))
    }
}

fn wwid(dir: &Path) -> Option<String> {
    let uuid = fs::read_to_string(dir.join("dm/uuid")).ok()?;
    Some(uuid.trim_end().strip_prefix("mpath-")?.to_owned())
}

/// The name under /dev/mapper of the device with this sysfs directory, if it is a multipath map.
pub fn multipath_name(dir: &Path) -> Option<String> {
    wwid(dir)?;
    Some(fs::read_to_string(dir.join("dm/name")).ok()?.trim_end().to_owned())
}
