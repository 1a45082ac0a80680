//! The mount points through which this machine reaches the records of its volumes.

use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_client::control;
use lunfs_client::failure::require;
use lunfs_client::location::{self, shown};
use lunfs_paths::resolve;

/// The mount points of this machine that can take locks.
pub fn writable() -> Result<Vec<PathBuf>> {
    let all = control::lunfs_mounts()?.into_iter();
    let whole = all.filter(|mount| mount.root == Path::new("/") && !mount.is_read_only());
    Ok(whole.map(|mount| mount.point).collect())
}

/// The mount point of the root of the volume that contains a path.
pub fn containing(dir: &Path) -> Result<PathBuf> {
    let mount = location::whole_mount(&resolve::mount(dir)?);
    require!(
        mount.root == Path::new("/"),
        Invalid,
        "only a part of the volume is mounted at {}",
        shown(dir)
    );
    Ok(mount.point)
}
