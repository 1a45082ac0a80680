//! Replaces a small file as a whole, so that a reader finds the old contents or the new ones.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// What a file must survive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outlives {
    /// Its writer, which waits for no storage.
    Process,
    /// A loss of power.
    Boot,
}

/// Writes `PATH.new`, and renames that. The file has an `flock` from before it has its name until
/// the result is dropped. One process at a time may replace a path.
pub fn replace(path: &Path, bytes: &[u8], outlives: Outlives) -> io::Result<File> {
    let new = path.with_added_extension("new");
    let sync = |file: &File| if outlives == Outlives::Boot { file.sync_all() } else { Ok(()) };
    let written = File::create(&new).and_then(|mut file| {
        file.lock()?;
        // Its directory decides who may read it.
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(bytes)?;
        // Before the rename: a crash in between must not leave a short file under the name.
        sync(&file)?;
        fs::rename(&new, path).map(|()| file)
    });
    let file = written.inspect_err(|_| drop(fs::remove_file(&new)))?;
    path.parent().map_or(Ok(()), |dir| sync(&File::open(dir)?)).map(|()| file)
}
