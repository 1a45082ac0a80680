//! The directory in which a machine keeps its state across reboots.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;

/// Its path.
pub const DIRECTORY: &str = "/var/lib/lunfs";

/// Opens or creates it. A new one admits all users, whatever the umask: monitoring reads it.
pub fn open() -> io::Result<File> {
    match fs::create_dir(DIRECTORY) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        created => {
            created.and_then(|()| fs::set_permissions(DIRECTORY, Permissions::from_mode(0o755)))?;
        }
    }
    File::open(DIRECTORY)
}
