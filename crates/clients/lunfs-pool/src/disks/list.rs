//! Finds the disks below a directory, and their snapshots.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use lunfs_api::reply::{Disk, ListedDisk, ListedSnapshot};
use lunfs_api::request;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::{control, location};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;

use crate::{Named, resolve};

/// Maximum directory depth of a listing. Symlinks are not followed.
const DEPTH_MAX: usize = 256;

/// The result of [`find_all`].
pub struct Listing {
    /// The disks, each with its absolute path. Those with an error are among them.
    pub disks: Vec<ListedDisk>,
    /// No mount, member or directory was left out. Any that was is named on stderr.
    pub is_complete: bool,
}

/// Fetches the description of a disk from its daemon. With `space`, its maps are scanned.
pub fn describe(path: &Path, space: bool) -> Result<Disk> {
    let (mount, inside) = resolve::file(path)?;
    location::call(&mount, request::Disk { path: inside, space })
}

/// The snapshots of a disk in a listing.
pub fn snapshots_of(disk: &ListedDisk) -> Result<Vec<ListedSnapshot>> {
    if let Some(why) = &disk.error {
        bail!("{why}");
    }
    if let Some(snapshots) = &disk.snapshot_list {
        return Ok(snapshots.clone());
    }
    // The request takes the disk's locks from the host that uses it.
    if disk.usage.as_ref().is_some_and(|usage| usage.snapshots == 0) {
        return Ok(Vec::new());
    }
    let path = PathBuf::from(decode(&disk.path));
    match describe(&path, false) {
        // It was deleted after the directory was read.
        Err(e) if !e.is::<CouldNotRun>() && matches!(path.try_exists(), Ok(false)) => {
            Ok(Vec::new())
        }
        disk => Ok(disk?.snapshots),
    }
}

/// The disks below a directory, or of all mounts. With `space`, their maps are scanned.
pub fn find_all(dir: Option<&Path>, space: bool) -> Result<Listing> {
    let mut listing = Listing { disks: Vec::new(), is_complete: true };
    let roots = match (dir, dir.map(resolve::spelled).transpose()?.flatten()) {
        (_, Some(named)) => {
            listing.is_complete = named.pool.ensure_complete().is_ok();
            on_members(&named)?
        }
        (Some(dir), _) => {
            let shown = std::path::absolute(dir)?;
            let (mount, path) = resolve::file(dir)?;
            vec![(mount, Directory::root(path, shown))]
        }
        (None, _) => of_all_mounts()?,
    };
    for (mount, root) in roots {
        match disks_below(&mount, root, space) {
            Ok(Listing { disks, is_complete }) => {
                listing.disks.extend(disks);
                listing.is_complete &= is_complete;
            }
            Err(e) if dir.is_some() => return Err(e),
            // A dead or hung mount must not hide the others.
            Err(e) => {
                errln!("{e:#}");
                listing.is_complete = false;
            }
        }
    }
    Ok(listing)
}

/// A directory of a pool on each member that is reachable.
fn on_members(named: &Named) -> Result<Vec<(Mount, Directory)>> {
    named.find().map_err(resolve::typed)?;
    let Named { pool, name, .. } = named;
    let mut roots = Vec::new();
    for member in &pool.members {
        let root = Directory::root(encode(name), member.point.join(name));
        match member.mount() {
            Ok(mount) => roots.push((mount.clone(), root)),
            Err(why) => errln!("{why}"),
        }
    }
    Ok(roots)
}

fn of_all_mounts() -> Result<Vec<(Mount, Directory)>> {
    let with_root = |mount: Mount| {
        let root = Directory::root(location::path_on(&mount, &mount.point)?, mount.point.clone());
        Ok((mount, root))
    };
    control::lunfs_mounts()?.into_iter().map(with_root).collect()
}

fn disks_below(mount: &Mount, root: Directory, space: bool) -> Result<Listing> {
    let (mut disks, mut unreadable) = (Vec::new(), Vec::new());
    let mut open = vec![root];
    while let Some(dir) = open.pop() {
        let mut next = Some(0);
        while let Some(after) = next {
            let batch =
                location::call(mount, request::Disks { path: dir.path.clone(), after, space })?;
            if batch.denied == Some(true) {
                unreadable.push(dir.shown.clone());
            }
            disks.extend(batch.disks.into_iter().map(|disk| dir.with_full_path(disk)));
            open.extend(batch.directories.iter().flatten().filter_map(|name| dir.child(name)));
            next = batch.next;
        }
    }
    disks.sort_by(|one, other| one.path.cmp(&other.path));
    unreadable.iter().for_each(|dir| errln!("cannot list {}: permission denied", encode(dir)));
    Ok(Listing { disks, is_complete: unreadable.is_empty() })
}

/// A directory waiting to be listed.
struct Directory {
    /// Relative to the volume root.
    path: String,
    /// Path as displayed.
    shown: PathBuf,
    depth: usize,
}

impl Directory {
    fn root(path: String, shown: PathBuf) -> Directory {
        Directory { path, shown, depth: 0 }
    }

    /// Replaces the name in a disk's entry with its full path.
    fn with_full_path(&self, disk: ListedDisk) -> ListedDisk {
        ListedDisk { path: encode(self.shown.join(decode(&disk.path))), ..disk }
    }

    /// A subdirectory, unless it exceeds `DEPTH_MAX`.
    fn child(&self, name: &str) -> Option<Directory> {
        let path = format!("{}/{name}", self.path);
        let child = Directory { path, shown: self.shown.join(decode(name)), depth: self.depth + 1 };
        (child.depth <= DEPTH_MAX).then_some(child)
    }
}
