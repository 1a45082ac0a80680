//! The names of block devices in messages.
//!
//! Devices are opened and compared by the kernel's name, such as `/dev/dm-0`, which differs between
//! machines and boots. Messages show the name that the user gave, or else the one in `/dev/mapper`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// The command's arguments, by the kernel's name.
static GIVEN: Mutex<BTreeMap<PathBuf, PathBuf>> = Mutex::new(BTreeMap::new());

fn given() -> MutexGuard<'static, BTreeMap<PathBuf, PathBuf>> {
    GIVEN.lock().expect("no code panics under this lock")
}

/// Records an argument of the command, if it names a block device.
pub fn remember(argument: &Path) {
    let Ok(canonical) = fs::canonicalize(argument) else { return };
    if fs::metadata(&canonical).is_ok_and(|stats| stats.file_type().is_block_device()) {
        // The first name is the user's; later ones may be derived from it.
        given().entry(canonical).or_insert_with(|| argument.to_owned());
    }
}

/// The name to show for a canonical path. Never use it to open the device: links can change.
pub fn shown(path: &Path) -> PathBuf {
    let given = given().get(path).cloned();
    given.or_else(|| mapper_name(Path::new("/sys/block"), path)).unwrap_or_else(|| path.to_owned())
}

fn mapper_name(sysfs: &Path, path: &Path) -> Option<PathBuf> {
    let device = path.strip_prefix("/dev").ok()?;
    let name = fs::read_to_string(sysfs.join(device).join("dm/name")).ok()?;
    Some(Path::new("/dev/mapper").join(name.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapped_device_has_its_name_in_dev_mapper() {
        let sysfs = std::env::temp_dir().join(format!("lunfs-sysfs-{}", std::process::id()));
        fs::create_dir_all(sysfs.join("dm-0/dm")).unwrap();
        fs::write(sysfs.join("dm-0/dm/name"), "ds1\n").unwrap();
        let names =
            ["/dev/dm-0", "/dev/sda", "/srv/dm-0"].map(|path| mapper_name(&sysfs, path.as_ref()));
        fs::remove_dir_all(sysfs).unwrap();
        assert_eq!(names, [Some("/dev/mapper/ds1".into()), None, None]);
    }
}
