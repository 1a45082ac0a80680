//! Finds the lunfs mount of a path, without waiting for a hung daemon longer than a bound.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use lunfs_sys::mount_cache::recent_mounts;
use lunfs_sys::mount_table::{containing, mount_of, mounted_at};
use lunfs_sys::{HostError, Mount, Result, mounts, timeout, trusted_path};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Most symbolic links followed from a path to a mount point.
const LINKS_MAX: usize = 8;

/// The lunfs mount at `path`, or the one that contains it.
pub fn find_mount(path: &Path) -> Result<Mount> {
    with_timeout(path, |path| {
        let mount = mount_at_blocking(path)?
            .map_or_else(|| containing_mount(path), |mount| Ok(Some(mount)))?;
        if let Some(mount) = mount {
            return Ok(mount);
        }
        let (name, shown) = (canonical(path)?, path.display());
        if let Some(mount) = mount_of(&name)?.filter(Mount::is_volume) {
            return Ok(mount);
        }
        Err(HostError::invalid(match mount_points_of(&name)? {
            points if points.is_empty() => format!("{shown} is not on a mounted lunfs volume"),
            points => {
                format!("{shown} is mounted at {}; name such a mount point", points.join(", "))
            }
        }))
    })
}

/// The lunfs mount that contains `path`, determined lexically. The mount is not accessed: a process
/// that waits for a hung daemon may be unkillable.
pub fn containing_mount(path: &Path) -> Result<Option<Mount>> {
    let name = std::path::absolute(path)
        .map_err(|e| HostError::io(format!("cannot resolve {}", path.display()), e))?;
    if name.components().any(|part| part == Component::ParentDir) {
        return Ok(None);
    }
    Ok(containing(&recent_mounts()?, &name).filter(|mount| mount.is_volume()).cloned())
}

/// The mount that contains a file, and the file's path from the root of the volume. Symbolic links
/// are resolved.
pub fn file_on_mount(path: &Path) -> Result<(Mount, PathBuf)> {
    resolved_on_mount(path, canonical)
}

/// Like [`file_on_mount`], for a file that will be modified: a user's link to another user's file
/// is refused. The daemon follows no links, so a link created later cannot redirect the request.
pub fn file_to_change(path: &Path) -> Result<(Mount, PathBuf)> {
    resolved_on_mount(path, trusted_path::resolve)
}

fn resolved_on_mount(
    path: &Path,
    resolve: fn(&Path) -> Result<PathBuf>,
) -> Result<(Mount, PathBuf)> {
    with_timeout(path, move |path| {
        let not_mounted =
            || HostError::invalid(format!("{} is not on a mounted lunfs volume", path.display()));
        let name = resolve(path).or_else(|missing| {
            if missing.kind().is_none() {
                return Err(missing);
            }
            // The volume may simply not be mounted; do not report the file as missing then.
            let parent = path.parent().and_then(|dir| fs::canonicalize(dir).ok());
            match containing_mount(&parent.unwrap_or_else(|| path.to_owned()))? {
                Some(_) => Err(missing),
                None => Err(not_mounted()),
            }
        })?;
        let mount = containing_mount(&name)?.ok_or_else(not_mounted)?;
        // Another host may have renamed the working directory: the kernel keeps its old name.
        let file = |path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
        if file(path) != file(&name) {
            fs::metadata(path).map_err(|e| HostError::io(path.display().to_string(), e))?;
            return Err(HostError::invalid(format!(
                "{} and {} differ: a directory was renamed; nothing was done: give the absolute \
                 path",
                name.display(),
                path.display()
            )));
        }
        let inside = name.strip_prefix(&mount.point).unwrap_or(&name);
        let path = mount.root.join(inside);
        Ok((mount, path))
    })
}

/// All lunfs mounts in this namespace, one per file system: the oldest of its root, if any.
pub fn lunfs_mounts() -> Result<Vec<Mount>> {
    let mut found: Vec<Mount> = Vec::new();
    let is_whole = |mount: &Mount| mount.root == Path::new("/");
    for mount in recent_mounts()?.iter().filter(|mount| mount.is_volume()).cloned() {
        match found.iter_mut().find(|other| other.device == mount.device) {
            Some(other) if is_whole(&mount) && !is_whole(other) => *other = mount,
            Some(_) => {}
            None => found.push(mount),
        }
    }
    Ok(found)
}

/// The lunfs mounts whose source is `path`.
pub fn mounts_from(path: &Path) -> Result<Vec<Mount>> {
    with_timeout(path, |path| mounts_with_source(&canonical(path)?))
}

fn mounts_with_source(source: &Path) -> Result<Vec<Mount>> {
    let mut mounts = mounts()?;
    mounts.retain(|mount| mount.is_volume() && mount.source_path() == source);
    Ok(mounts)
}

fn mount_points_of(source: &Path) -> Result<Vec<String>> {
    Ok(mounts_with_source(source)?.iter().map(|mount| mount.point.display().to_string()).collect())
}

fn canonical(path: &Path) -> Result<PathBuf> {
    let cannot_find = |e| HostError::io(format!("cannot find {}", path.display()), e);
    fs::canonicalize(path).map_err(cannot_find)
}

/// Runs a path lookup with a timeout. If the path is on a hung mount, the thread stays blocked
/// until the process exits.
fn with_timeout<T: Send + 'static>(
    path: &Path,
    lookup: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let owned = path.to_owned();
    timeout::with_timeout(LOOKUP_TIMEOUT, move || Some(lookup(&owned))).unwrap_or_else(|| {
        Err(HostError::timeout(format!(
            "the mount of {} has not responded for {} s; if it is lunfs, its log shows what \
             it waits for, and `lunfs unmount --force` of its mount point ends it",
            path.display(),
            LOOKUP_TIMEOUT.as_secs()
        )))
    })
}

/// The lunfs mount at exactly `path`, taken from the mount table: accessing the mount point fails
/// if the daemon is dead, and blocks if it hangs.
pub fn mount_at(path: &Path) -> Result<Option<Mount>> {
    with_timeout(path, mount_at_blocking)
}

fn mount_at_blocking(path: &Path) -> Result<Option<Mount>> {
    let mut name = std::path::absolute(path)
        .map_err(|e| HostError::io(format!("cannot resolve {}", path.display()), e))?;
    for _ in 0..LINKS_MAX {
        if let Some(parent) = containing_mount(&name)? {
            return Ok((parent.point == name).then_some(parent));
        }
        let names = [Some(name.clone()), with_resolved_parent(&name)];
        for name in names.iter().flatten() {
            if let Some(mount) = mounted_at(name)?.filter(Mount::is_volume) {
                return Ok(Some(mount));
            }
        }
        // The path is not on a lunfs mount, so this calls no daemon.
        let Ok(target) = fs::read_link(&name) else { return Ok(None) };
        name = name.parent().unwrap_or(Path::new("/")).join(target);
    }
    Ok(None)
}

/// The lunfs mounts at or above `point`, which must be absolute and free of links.
pub fn enclosing_mounts(point: &Path) -> Result<Vec<Mount>> {
    let mut mounts = mounts()?;
    mounts.retain(|mount| mount.is_volume() && point.starts_with(&mount.point));
    Ok(mounts)
}

/// Resolves links in the parent directory without accessing the last component.
fn with_resolved_parent(absolute: &Path) -> Option<PathBuf> {
    Some(fs::canonicalize(absolute.parent()?).ok()?.join(absolute.file_name()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_outside_a_lunfs_mount_are_refused() {
        let refused = |path| find_mount(std::path::Path::new(path)).unwrap_err().full_message();
        for path in ["/", "/proc/self", "."] {
            assert!(refused(path).contains("not on a mounted lunfs volume"), "{}", refused(path));
        }
        assert!(refused("no/such/path").starts_with("cannot find no/such/path: No such file"));
    }
}
