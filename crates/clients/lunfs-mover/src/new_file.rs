//! A new file on any file system, which gets its name only when it is complete and durable.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_sys::text::encode;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// Lets `write` fill `PATH.partial`, and renames that to the absolute `path`. No file is replaced.
pub fn create<T>(path: &Path, write: impl FnOnce(&File) -> Result<T>) -> Result<T> {
    ensure_free(path)?;
    let partial = path.with_added_extension("partial");
    let file = File::options().write(true).create_new(true).mode(0o600).open(&partial);
    let file = file.with_context(|| {
        format!("cannot create {} (delete it if a killed run has left it)", encode(&partial))
    })?;
    let written = write(&file).and_then(|result| {
        // Before the rename: a crash in between must not leave a short stream under the name.
        file.sync_all()?;
        ensure_free(path)?;
        match renameat_with(CWD, &partial, CWD, path, RenameFlags::NOREPLACE) {
            // NFS lacks the flag.
            Err(Errno::INVAL) => fs::rename(&partial, path)?,
            renamed => renamed?,
        }
        Ok(result)
    });
    let result = written.inspect_err(|_| drop(fs::remove_file(&partial)))?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())?;
    Ok(result)
}

/// On NFS, only this check keeps the rename from replacing a file.
fn ensure_free(path: &Path) -> Result<()> {
    match path.symlink_metadata() {
        Ok(_) => refuse!(Exists, "{} exists, and is left as it is", encode(path)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot create {}", encode(path))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_cannot_be_looked_up_is_not_free() {
        let is_free = |path: &str| ensure_free(Path::new(path)).is_ok();
        assert_eq!(["/proc/missing", "/proc", "/dev/null/x"].map(is_free), [true, false, false]);
    }
}
