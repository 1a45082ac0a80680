//! What the first start of a boot must know of earlier boots, in two files for each mount point.
//!
//! One has the reason for which the host has stayed out. The other has its last daemon, with a
//! heartbeat that the LUN has confirmed, and so shows a LUN that has gone back since. A writable
//! mount by an administrator removes both.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use lunfs_rules::rejoin::Refusal;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::run::name_of;
use lunfs_sys::{HostError, Result, state};

use super::rejoin::Predecessor;

const DIRECTORY: &str = "/var/lib/lunfs/mounts";
const REFUSAL: &str = "refusal";
const DAEMON: &str = "daemon";
/// The note of a daemon is padded to one page, and overwritten in place.
const SIZE: usize = 4096;

fn path(point: &Path, kind: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name_of(point)).with_added_extension(kind)
}

fn create_directory() -> io::Result<()> {
    let parent = state::open()?;
    if Path::new(DIRECTORY).try_exists()? {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
    parent.sync_all()
}

/// Stores why the host stays out, durably.
pub fn store_refusal(point: &Path, refusal: Refusal) -> io::Result<()> {
    create_directory()?;
    replace(&path(point, REFUSAL), &serde_json::to_vec(&refusal)?, Outlives::Boot).map(drop)
}

/// Why the host has stayed out, if no administrator has mounted since.
pub fn refusal(point: &Path) -> Result<Option<Refusal>> {
    let path = path(point, REFUSAL);
    let read = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    let what = || format!("cannot read {}, so only `mount` starts a daemon", path.display());
    read.map(Some).map_err(|error| HostError::io(what(), error))
}

/// Notes a daemon. It is not synced: a loss of power leaves an older note, or none.
pub fn note_daemon(point: &Path, daemon: &Predecessor) -> io::Result<()> {
    create_directory()?;
    let mut bytes = serde_json::to_vec(daemon)?;
    bytes.resize(bytes.len().max(SIZE), b' ');
    let file =
        File::options().write(true).create(true).truncate(false).open(path(point, DAEMON))?;
    file.write_all_at(&bytes, 0)
}

/// The last daemon that was noted. A note that a loss of power has torn proves nothing.
pub fn daemon(point: &Path) -> Option<Predecessor> {
    serde_json::from_slice(&fs::read(path(point, DAEMON)).ok()?).ok()
}

/// Forgets both.
pub fn forget(point: &Path) -> Result<()> {
    for path in [path(point, REFUSAL), path(point, DAEMON)] {
        let removed = match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            removed => removed.and_then(|()| File::open(DIRECTORY)?.sync_all()),
        };
        removed.map_err(|e| HostError::io(format!("cannot remove {}", path.display()), e))?;
    }
    Ok(())
}
