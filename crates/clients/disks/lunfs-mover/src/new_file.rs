//! A new file on any file system, which gets its name only when it is complete and durable.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_sys::replace::{Draft, Outlives};
use lunfs_sys::text::encode;

/// Lets `write` fill `PATH.partial`, and renames that to the absolute `path`. No file is replaced.
pub fn create<T>(path: &Path, write: impl FnOnce(&File) -> Result<T>) -> Result<T> {
    ensure_free(path)?;
    let draft = match Draft::begin(path, "partial", 0o600) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            refuse!(
                Exists,
                "{}.partial exists; delete it if a killed run has left it",
                encode(path)
            )
        }
        other => other.with_context(|| format!("cannot create {}", encode(path)))?,
    };
    let result = write(draft.file())?;
    // Some file systems can only rename over a file. So the check follows all that takes time.
    draft.file().sync_all()?;
    ensure_free(path)?;
    draft.replace(Outlives::Boot)?;
    Ok(result)
}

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
