//! Attributes of block devices in sysfs.

use std::fs;
use std::path::Path;

/// The text of a file in sysfs.
pub fn attribute(dir: &Path, name: &str) -> Option<String> {
    Some(fs::read_to_string(dir.join(name)).ok()?.trim_end().to_owned())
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
