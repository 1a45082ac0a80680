//! Which volume serves a file export whose disk has moved. The mount table keeps the first one, and
//! a daemon that is dead or fenced cannot be asked.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::mount_cache::recent_mounts;
use crate::replace::{Outlives, replace};
use crate::{Mount, Result};

/// Any user may read it, like the mount table.
const DIRECTORY: &str = "/run/lunfs-moved";

fn note_of(device: (u32, u32)) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{}-{}", device.0, device.1))
}

/// Notes the encoded mount point of the volume that has taken over the export with this device.
pub fn note_server(device: (u32, u32), point: &str) -> io::Result<()> {
    fs::create_dir_all(DIRECTORY)?;
    fs::set_permissions(DIRECTORY, Permissions::from_mode(0o755))?;
    replace(&note_of(device), point.as_bytes(), Outlives::Process).map(drop)
}

/// The encoded mount point of the volume that has taken over the export with this device.
pub fn new_server_of(device: (u32, u32)) -> Option<String> {
    fs::read_to_string(note_of(device)).ok()
}

/// Changes whenever a file export of this machine gets another volume.
pub fn last_move() -> Option<SystemTime> {
    fs::metadata(DIRECTORY).and_then(|found| found.modified()).ok()
}

/// Removes the note of an export, since the kernel reuses device numbers.
pub fn forget_server(device: (u32, u32)) {
    // Most exports have never moved.
    drop(fs::remove_file(note_of(device)));
}

/// The mounts of all file exports. The source of each is the mount point of its volume.
pub fn file_exports() -> Result<Vec<Mount>> {
    let current = |mount: Mount| Mount {
        source: new_server_of(mount.device).unwrap_or(mount.source),
        ..mount
    };
    Ok(recent_mounts()?.iter().filter(|it| it.is_file_export()).cloned().map(current).collect())
}
