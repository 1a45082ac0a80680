//! Attributes of block devices in sysfs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The text of a file in sysfs. `None` also if it cannot be read, so that must permit nothing.
pub fn attribute(dir: &Path, name: &str) -> Option<String> {
    try_attribute(dir, name).ok().flatten()
}

/// The text of a file in sysfs; `None` if the kernel lacks it, or its device is being removed.
pub fn try_attribute(dir: &Path, name: &str) -> io::Result<Option<String>> {
    match fs::read_to_string(dir.join(name)) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV)) => {
            Ok(None)
        }
        text => Ok(Some(text?.trim_end().to_owned())),
    }
}

/// The WWID of the device with this directory, if it is a multipath map.
pub fn wwid(dir: &Path) -> Option<String> {
    Some(attribute(dir, "dm/uuid")?.strip_prefix("mpath-")?.to_owned())
}

/// The name under /dev/mapper of the device with this sysfs directory, if it is a multipath map.
pub fn multipath_name(dir: &Path) -> Option<String> {
    wwid(dir)?;
    attribute(dir, "dm/name")
}

/// The directory of the block device with this number.
pub fn device_dir(number: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number)).into()
}

/// A name that a multipath map, an NVMe namespace or a SCSI disk keeps under another number.
pub fn lun_name(dir: &Path) -> Option<String> {
    wwid(dir).or_else(|| attribute(dir, "wwid")).or_else(|| attribute(dir, "device/wwid"))
}
