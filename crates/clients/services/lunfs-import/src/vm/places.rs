//! Finds and makes the files of an import, on a volume or in a pool.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::failure_of;
use lunfs_paths::resolve;

/// The file of this path, if there is one.
pub fn existing(path: &Path) -> Result<Option<Disk>> {
    let real = match resolve::real(path) {
        Err(error) if failure_of(&error).kind == ErrorKind::NotFound => return Ok(None),
        real => real?,
    };
    match Disk::named_if_mounted(&real)? {
        Some(file) if file.exists()? => Ok(Some(file)),
        _ => Ok(None),
    }
}

/// The place of a disk that exists, with its name or as a partial one.
pub fn begun(path: &Path) -> Result<Option<Disk>> {
    if let Some(named) = existing(path)? {
        return Ok(Some(named));
    }
    let partial = existing(&path.with_added_extension("partial"))?;
    Ok(partial.map(|partial| partial.sibling(path.file_name().unwrap_or_default())))
}

/// Finds the volume for a file, and creates the directories below `to`. In a pool, a new clone of
/// `original` gets the member of that.
pub fn place(to: &Path, path: &Path, size: u64, original: Option<&Disk>) -> Result<Disk> {
    if resolve::without_member(path)?.is_none() {
        let mut dirs = Vec::from_iter(path.ancestors().skip(1).take_while(|dir| *dir != to));
        while let Some(dir) = dirs.pop() {
            // Fails outside a volume, such as below a mount point without its mount.
            let new = Disk::named(dir)?;
            let made = fs::create_dir(new.dir().join(dir.file_name().unwrap_or_default()));
            if !new.exists()? {
                made.with_context(|| format!("cannot create {}", new.shown()))?;
            }
        }
    }
    Disk::named(&match original {
        Some(original) => resolve::place_on(path, &original.mount)?,
        None => resolve::place(path, size)?,
    })
}

/// Clones a disk or its snapshot, whose contents have this identity. The clone gets its name only
/// after `prepare`, so that a crash leaves none without its attributes.
pub fn clone(
    original: &Disk,
    snapshot: Option<&str>,
    identity: &str,
    to: &Disk,
    prepare: impl FnOnce(&Disk) -> Result<()>,
) -> Result<()> {
    let unique = lunfs_mover::plan::digest(&format!("{identity} {}", to.path()));
    let new = to.sibling(format!(".clone-{unique}"));
    // No one but an interrupted run of this function has had that name.
    if new.exists()? {
        new.delete()?;
    }
    let (source, snapshot) = (original.path(), snapshot.map(Into::into));
    original.call(request::CloneDisk {
        source,
        snapshot,
        path: new.path(),
        accepts_damage: false,
    })?;
    prepare(&new)?;
    new.rename(to)
}
