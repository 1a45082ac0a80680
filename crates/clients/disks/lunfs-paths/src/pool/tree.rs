//! Walks and creates the directories of members.
//!
//! Users may own directories, and replace their entries at any time. So each directory is held
//! open, and no link is followed.

use std::fs::{self, File, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::failure::{if_found, require};
use lunfs_sys::text::{encode, hex};
use lunfs_sys::trusted_path::PathHandle;
use lunfs_sys::{Mount, random_bytes};
use rustix::fs::{self as sys, CWD, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use crate::pool::{Member, Pool};

/// The directory of a member's records, and of files that are not ready for their names.
pub const OWN: &str = ".lunfs/pool";
/// The directories that each volume has for itself.
const PRIVATE: [&str; 2] = [".lunfs", "lost+found"];
/// The most bytes of a file's name.
pub const NAME_MAX: usize = 255;
const ENTRIES_MAX: usize = 1_000_000;
const XATTR_MAX: usize = 64 << 10;
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Whether a path below a member's root is a name of its pool.
pub fn is_name(name: &Path) -> bool {
    name.components().all(|part| matches!(part, Component::Normal(_)))
        && !PRIVATE.iter().any(|dir| name.starts_with(dir))
}

/// A path with a suffix appended to its last component.
pub fn with_suffix(name: &Path, suffix: &str) -> PathBuf {
    [name.as_os_str(), suffix.as_ref()].join(std::ffi::OsStr::new("")).into()
}

/// Where `target` leads from the directory of `file`, whose path has no links. `None` if it leaves
/// the root, or has a `..` that may follow a link.
pub fn beside(file: &Path, target: &Path) -> Option<PathBuf> {
    let (mut path, mut has_descended) = (file.parent()?.to_owned(), false);
    for part in target.components().filter(|part| *part != Component::CurDir) {
        match part {
            Component::ParentDir => (!has_descended && path.pop()).then_some(())?,
            _ => (path, has_descended) = (path.join(part), true),
        }
    }
    Some(path)
}

/// The metadata of the file that a path leads to, if there is one. Links are followed.
pub fn stat(path: &Path) -> Result<Option<Metadata>> {
    if_found(path.metadata()).with_context(|| format!("cannot access {}", encode(path)))
}

/// Whether a path leads to a directory. Links are followed.
pub fn is_directory(path: &Path) -> Result<bool> {
    Ok(stat(path)?.is_some_and(|found| found.is_dir()))
}

/// Opens the root of a mount, unless that was just unmounted.
pub fn root_of(mount: &Mount) -> Result<PathHandle> {
    let root = File::open(&mount.point)?;
    // Between two mounts, the path leads to this machine's own disk.
    let device = sys::makedev(mount.device.0, mount.device.1);
    require!(
        root.metadata()?.dev() == device,
        Failed,
        "{} was just unmounted",
        encode(&mount.point)
    );
    Ok(PathHandle::new(root.into())?)
}

/// Opens a directory of a volume, if it exists.
pub fn directory(mount: &Mount, name: &Path) -> Result<Option<PathHandle>> {
    let (mut dir, shown) = (root_of(mount)?, encode(mount.point.join(name)));
    for part in name {
        let next = match sys::openat(&dir, part, DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            next => next.with_context(|| format!("cannot open the directory {shown}"))?,
        };
        require!(
            sys::fstat(&next)?.st_dev == sys::fstat(&dir)?.st_dev,
            Invalid,
            "{shown} is a mount point"
        );
        dir = PathHandle::new(next)?;
    }
    Ok(Some(dir))
}

/// The entries of a directory that are names of a pool.
pub fn entries(mount: &Mount, dir: &Path) -> Result<Vec<(PathBuf, Metadata)>> {
    let Some(held) = directory(mount, dir)? else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    for entry in fs::read_dir(&held)? {
        let entry = entry?;
        let name = dir.join(entry.file_name());
        match entry.metadata() {
            _ if !is_name(&name) => {}
            Err(e)
                if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle) => {}
            found => {
                let failure = || format!("cannot access {}", encode(mount.point.join(&name)));
                all.push((name.clone(), found.with_context(failure)?));
            }
        }
    }
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(all)
}

/// All names of a volume, each directory before its entries.
pub fn walk(mount: &Mount) -> Result<Vec<(PathBuf, Metadata)>> {
    let (mut all, mut next) = (entries(mount, Path::new(""))?, 0);
    while let Some((name, found)) = all.get(next) {
        require!(
            all.len() <= ENTRIES_MAX,
            Failed,
            "{} has over {ENTRIES_MAX} files",
            encode(&mount.point)
        );
        if found.is_dir() {
            all.extend(entries(mount, name)?);
        }
        next += 1;
    }
    Ok(all)
}

/// Gives an open file or directory the owner, mode, attributes and times of another.
pub fn copy_attributes(from: &File, to: &File) -> Result<()> {
    let found = from.metadata()?;
    let mut value = vec![0; XATTR_MAX];
    fchown(to, Some(found.uid()), Some(found.gid()))?;
    // An inherited ACL could admit other users.
    attribute_names(to)?.iter().for_each(|name| _ = sys::fremovexattr(to, &name[..]));
    to.set_permissions(found.permissions())?;
    for name in attribute_names(from)? {
        let len = sys::fgetxattr(from, &name[..], &mut value)?;
        sys::fsetxattr(to, &name[..], &value[..len], XattrFlags::empty())?;
    }
    let times = fs::FileTimes::new().set_accessed(found.accessed()?);
    Ok(to.set_times(times.set_modified(found.modified()?))?)
}

fn attribute_names(file: &File) -> Result<Vec<Vec<u8>>> {
    let mut list = vec![0u8; XATTR_MAX];
    let len = sys::flistxattr(file, &mut list)?;
    let names = list[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(Into::into).collect())
}

/// A free name in [`OWN`].
pub fn scratch_name() -> PathBuf {
    Path::new(OWN).join(format!(".new-{}", hex(&random_bytes::<8>())))
}

/// Gives the directory `new` the attributes and the disk mark of `name`.
pub(super) fn copy_directory(from: &Mount, name: &Path, to: &Mount, new: &Path) -> Result<()> {
    let open =
        |mount, name| anyhow::Ok(File::open(&directory(mount, name)?.context("it is gone")?)?);
    copy_attributes(&open(from, name)?, &open(to, new)?)?;
    let marked = control::call(from, request::MarkDirectory { path: encode(name), marked: None })?;
    control::call(to, request::MarkDirectory { path: encode(new), marked: Some(marked) })?;
    Ok(())
}

impl Pool {
    /// Creates a directory and its parents on a member, durably. They are like those of `model`,
    /// or else of any other member.
    pub fn create_directory(&self, on: &Member, name: &Path, model: Option<&Member>) -> Result<()> {
        let (mount, mut at) = (on.mount()?, PathBuf::new());
        for part in name {
            let parent = directory(mount, &at)?.context("a directory was just removed")?;
            at.push(part);
            if directory(mount, &at)?.is_some() {
                continue;
            }
            let mut first = None;
            // Fails where that name is no directory.
            for other in model.into_iter().chain(&self.members) {
                first = first.or(directory(other.mount()?, &at)?.map(|_| other));
            }
            let created = match first {
                Some(model) => {
                    let (root, new) = (root_of(mount)?, scratch_name());
                    sys::mkdirat(&root, &new, Mode::RWXU)?;
                    // Before it has its name: a crash in between would leave it with other rights.
                    copy_directory(model.mount()?, &at, mount, &new)?;
                    sys::renameat_with(CWD, root.join(&new), &parent, part, RenameFlags::NOREPLACE)
                        .inspect_err(|_| drop(fs::remove_dir(root.join(&new))))
                }
                None => sys::mkdirat(&parent, part, Mode::from_raw_mode(0o755)),
            };
            let created = created.or_else(|e| if e == Errno::EXIST { Ok(()) } else { Err(e) });
            let synced = created.and_then(|()| sys::fsync(&parent));
            synced.with_context(|| format!("cannot create {}", encode(on.point.join(&at))))?;
        }
        Ok(())
    }
}
