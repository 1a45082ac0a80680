//! Finds the disks below a directory, and their snapshots.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::reply::{Disk, DiskUsage, ListedDisk, ListedSnapshot};
use lunfs_api::source::SourceState;
use lunfs_api::transfer::RoleKind;
use lunfs_api::{ErrorKind, request};
use lunfs_client::failure::{CouldNotRun, is_reply, refuse};
use lunfs_client::terminal::out::errln;
use lunfs_client::{control, location};
use lunfs_paths::pool::tree;
use lunfs_paths::resolve::{self, Part, Resolved, Target};
use lunfs_rules::vm_files;
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};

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
    let Resolved { mount, inside } = resolve::file(path)?;
    location::call(&mount, request::Disk { path: inside, space })
}

/// The snapshots of a disk in a listing.
pub fn snapshots_of(disk: &ListedDisk) -> Result<Vec<ListedSnapshot>> {
    if let Some(why) = &disk.error {
        refuse!(Failed, "{why}");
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
    match dir.map(resolve::target).transpose()? {
        Some(Target::Directory(dir)) => below(&dir, space),
        Some(Target::File(file)) => {
            refuse!(Invalid, "{}: it is not a directory", encode(file))
        }
        None => of_all_mounts(space),
    }
}

/// The disks below a directory. With `space`, their maps are scanned.
pub fn below(dir: &resolve::Directory, space: bool) -> Result<Listing> {
    let mut listing = Listing { disks: Vec::new(), is_complete: dir.is_complete };
    for part in &dir.parts {
        listing.extend(disks_of(part, space)?);
    }
    Ok(listing)
}

/// Like [`below`], for regular work on each disk, which must not miss one silently after its move.
pub fn to_work_on(dir: &resolve::Directory) -> Result<Listing> {
    if let (Some(whole), [part]) = (&dir.whole, &dir.parts[..]) {
        let (part, whole) = (encode(&part.path), encode(whole));
        errln!("{part} has only the disks that are on its own volume; {whole} has all of the pool");
    }
    below(dir, false)
}

/// What backups and replicas say of an anchored disk.
pub const ANCHORED: &str = "anchored, and is left out: back its data up from within a guest";

/// The disks that a backup of a directory takes, each in the spelling of that directory, and
/// whether none may be missing. Hidden files, mounted backups and unfinished copies are left out.
/// So are anchored disks, which are named on stderr.
pub fn to_back_up(dir: &resolve::Directory) -> Result<(BTreeSet<PathBuf>, bool)> {
    let Listing { disks, is_complete } = to_work_on(dir)?;
    let is_whole = |usage: &DiskUsage| {
        let is_partial = matches!(usage.role, Some(RoleKind::Copying | RoleKind::Incoming));
        let has_own_data =
            |state: &_| matches!(state, SourceState::Filling | SourceState::Archived);
        !is_partial && usage.source_state.as_ref().is_none_or(has_own_data)
    };
    let name_of = |disk: &ListedDisk| {
        let path = PathBuf::from(decode(&disk.path));
        let (part, rest) =
            dir.parts.iter().find_map(|part| Some((part, path.strip_prefix(&part.path).ok()?)))?;
        let is_hidden = rest.iter().any(|name| name.as_encoded_bytes().starts_with(b"."));
        (!is_hidden).then(|| part.name.join(rest))
    };
    // One that cannot be examined stays, so that its error is reported with the others.
    let wanted = disks.iter().filter(|disk| disk.usage.as_ref().is_none_or(is_whole));
    let (anchored, wanted): (Vec<_>, Vec<_>) =
        wanted.partition(|disk| disk.usage.as_ref().is_some_and(|it| it.anchored));
    anchored.iter().for_each(|disk| errln!("{} is {ANCHORED}", disk.path));
    Ok((wanted.into_iter().filter_map(name_of).collect(), is_complete))
}

/// The images of VMs below a directory that are plain files, and so have no backups.
pub fn plain_images(dir: &resolve::Directory) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for part in &dir.parts {
        let (mount, inside) =
            (location::whole_mount(&part.mount), PathBuf::from(decode(&part.inside)));
        let names = tree::walk(&mount)?.into_iter().filter(|(_, found)| found.is_file());
        for (name, _) in names.filter(|(name, _)| vm_files::is_disk_image(name)) {
            let Ok(rest) = name.strip_prefix(&inside) else { continue };
            let reply = location::call(&mount, request::History { path: encode(&name) });
            all.extend(
                reply
                    .is_err_and(|error| is_reply(&error, &ErrorKind::NotADisk))
                    .then(|| part.name.join(rest)),
            );
        }
    }
    Ok(all)
}

impl Listing {
    fn extend(&mut self, Listing { disks, is_complete }: Listing) {
        self.disks.extend(disks);
        self.is_complete &= is_complete;
    }
}

fn disks_of(Part { mount, inside, path, .. }: &Part, space: bool) -> Result<Listing> {
    disks_below(mount, Directory::root(inside.clone(), path.clone()), space)
}

fn of_all_mounts(space: bool) -> Result<Listing> {
    let mut listing = Listing { disks: Vec::new(), is_complete: true };
    for mount in control::lunfs_mounts()? {
        let root = Directory::root(location::path_on(&mount, &mount.point)?, mount.point.clone());
        // A dead or hung mount must not hide the others.
        listing.extend(disks_below(&mount, root, space).unwrap_or_else(|why| {
            errln!("{why:#}");
            Listing { disks: Vec::new(), is_complete: false }
        }));
    }
    Ok(listing)
}

fn disks_below(mount: &Mount, root: Directory, space: bool) -> Result<Listing> {
    let (mut disks, mut unreadable) = (Vec::new(), Vec::new());
    let mut open = vec![root];
    while let Some(dir) = open.pop() {
        let mut next = Some(0);
        while let Some(after) = next {
            let batch = location::call(
                mount,
                request::Disks { path: dir.path.clone(), after, space, is_brief: false },
            )?;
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
