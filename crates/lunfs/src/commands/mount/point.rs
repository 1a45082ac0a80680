//! Mount point checks. They run before the host joins the volume: a failed join costs the other
//! hosts work, and a mount hides the directory's contents.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_client::{control, force};
use lunfs_rules::advice;
use lunfs_sys::Mount;
use lunfs_sys::run::rejoin::Rejoin;

use crate::source::reader::Reader;

/// Paths that the daemon accesses. Under its own mount they would deadlock it.
const NEEDED: &[&str] = &["/run/lunfs", "/proc", "/dev/fuse"];

/// Refuses a directory at which `source` cannot be mounted without harm.
pub fn ensure_free(dir: &Path, source: &Path, may_hide: bool) -> Result<()> {
    let point = directory(dir)?;
    let shown = dir.display();
    let around = control::enclosing_mounts(&point)?;
    if let Some(mount) = around.iter().find(|mount| is_same_volume(source, mount)) {
        refuse!(
            Invalid,
            "cannot mount at {shown}: it lies in a mount of this same volume, at {}; nothing was \
             done. Give a directory outside of it",
            mount.point.display()
        );
    }
    if source.starts_with(&point) {
        refuse!(
            Invalid,
            "cannot mount at {shown}: {} lies below it and would be hidden; nothing was done. \
             Give another directory",
            source.display()
        );
    }
    if let Some(needed) = NEEDED.iter().find(|needed| Path::new(needed).starts_with(&point)) {
        refuse!(
            Invalid,
            "cannot mount at {shown}: lunfs itself needs {needed}, which would be hidden; nothing \
             was done. Give another directory"
        );
    }
    if may_hide { Ok(()) } else { ensure_empty(&point, dir) }
}

/// Refuses a log below the mount point: the daemon would deadlock or write to a hidden file.
/// Returns the canonical mount point.
pub fn ensure_log_visible(dir: &Path, log: &Path) -> Result<PathBuf> {
    let point = directory(dir)?;
    let log_dir = log.parent().and_then(|dir| std::fs::canonicalize(dir).ok());
    if log_dir.is_some_and(|log_dir| log_dir.starts_with(&point)) {
        let (log, dir) = (log.display(), dir.display());
        refuse!(
            Invalid,
            "cannot log to {log}: it lies below the mount point {dir} and would be hidden; nothing \
             was done. Give another path with --log"
        );
    }
    Ok(point)
}

/// The canonical path of the mount point.
fn directory(dir: &Path) -> Result<PathBuf> {
    let shown = dir.display();
    // Consult the mount table first: `stat` fails or blocks on a dead or hung mount.
    if let Some(mount) = control::mount_at(dir)? {
        if !force::has_listener(&mount) && force::is_dead(&mount) {
            if let Some(state @ Rejoin::Waiting(_)) = Rejoin::of(&mount) {
                refuse!(Exists, "a dead mount is at {shown}, and {state}; nothing was done");
            }
            refuse!(
                Exists,
                "a dead mount is at {shown}; run {unmount}, then mount again",
                unmount = advice!("lunfs unmount {}", shown)
            );
        }
        refuse!(Exists, "{} is mounted at {shown} already", mount.source);
    }
    let point = std::fs::canonicalize(dir).with_context(|| format!("cannot mount at {shown}"))?;
    let metadata = std::fs::metadata(&point).with_context(|| format!("cannot mount at {shown}"))?;
    if !metadata.is_dir() {
        refuse!(Invalid, "cannot mount at {shown}: it is not a directory");
    }
    Ok(point)
}

fn ensure_empty(point: &Path, dir: &Path) -> Result<()> {
    let shown = dir.display();
    let mut entries =
        std::fs::read_dir(point).with_context(|| format!("cannot mount at {shown}"))?;
    let Some(first) = entries.next() else { return Ok(()) };
    let first = first.with_context(|| format!("cannot list {shown}"))?.file_name();
    refuse!(
        NotEmpty,
        "cannot mount at {shown}: it is not empty ({} is there); nothing was done. Give an empty \
         directory, or add --nonempty to hide its contents until you unmount",
        first.display()
    )
}

/// Compares volume identities, since a volume may be reachable by several paths. An unreadable
/// `source` fails the mount later; the source of `mount` may be deleted or in another namespace.
fn is_same_volume(source: &Path, mount: &Mount) -> bool {
    let other = mount.source_path();
    let volume = |path: &Path| Reader::open(path).ok().map(|reader| reader.superblock().identity);
    source == other || volume(source).is_some_and(|ours| volume(&other) == Some(ours))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mounts nothing, so that a bug cannot hide a system directory.
    fn refused(dir: &Path, source: &Path) -> String {
        ensure_free(dir, source, true).expect_err("it is no mount point").to_string()
    }

    #[test]
    fn a_source_is_not_hidden_by_its_own_mount() {
        let source = std::env::current_exe().expect("a test has a program");
        let dir = source.parent().expect("in a directory");
        assert!(refused(dir, &source).contains("would be hidden; nothing was done"));
    }

    #[test]
    fn required_system_paths_are_not_hidden() {
        for dir in ["/proc", "/dev", "/"] {
            let message = refused(Path::new(dir), Path::new("/somewhere-else.img"));
            assert!(message.contains("would be hidden"), "{dir}: {message}");
        }
    }
}
