//! Turns the names of pools in arguments into paths on members.
//!
//! Only `/@POOL/NAME` is looked up here. A path on a member means that very file to a command, so
//! that either of two duplicates can be examined and deleted.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::{ErrorKind, request};
use lunfs_ha::pool::{self, Located, Member, Named, Pool, Unresolved, tree};
use lunfs_mover::disk::{Disk, call};
use lunfs_mover::failure::refused;
use lunfs_sys::Mount;
use lunfs_sys::text::decode;

/// A name on a member, through whichever mount.
pub struct Spot {
    pub pool: Pool,
    pub member: Member,
    pub name: PathBuf,
}

/// Gives the error of a lookup its kind, for scripts.
pub fn typed(error: anyhow::Error) -> anyhow::Error {
    let kind = match error.downcast_ref() {
        Some(Unresolved::Missing(_)) => ErrorKind::NotFound,
        Some(Unresolved::Unreachable(_)) => "unreachable".into(),
        Some(Unresolved::Duplicate(_)) => "duplicate".into(),
        None => return error,
    };
    refused(kind, format!("{error:#}"))
}

/// Finds a file by any of its names.
pub fn locate(path: &Path) -> Result<Option<Located>> {
    pool::locate(path).map_err(typed)
}

/// The pool and the name in `/@POOL/NAME`.
pub fn spelled(path: &Path) -> Result<Option<Named>> {
    let named = pool::spelled(path).map(|_| pool::named(path)).transpose().map_err(typed)?;
    Ok(named.flatten().filter(Named::is_spelled))
}

/// The path of an existing file.
pub fn real(path: &Path) -> Result<PathBuf> {
    let found = pool::spelled(path).map(|_| locate(path)).transpose()?;
    Ok(found.flatten().map_or_else(|| path.into(), |it| it.path))
}

/// The same, but a link at its end is not followed.
pub fn entry(path: &Path) -> Result<PathBuf> {
    spelled(path)?.map_or_else(|| Ok(path.into()), |it| Ok(it.find().map_err(typed)?.0.path))
}

/// The disk that an argument leads to.
pub fn disk(path: &Path) -> Result<Disk> {
    Disk::find(&real(path)?)
}

fn volume_of(mount: &Mount) -> Result<String> {
    Ok(call(mount, request::Lease { holds: None })?.volume)
}

/// Where a name is in its pool, if its volume is in one.
pub fn spot_of(disk: &Disk) -> Result<Option<Spot>> {
    let name = PathBuf::from(decode(&disk.path()));
    // A volume without that directory need not wait for the other mounts.
    let is_labelled = disk.call(request::MarkDirectory { path: tree::OWN.into(), marked: None });
    if is_labelled.is_err() || !tree::is_name(&name) {
        return Ok(None);
    }
    let volume = volume_of(&disk.mount)?;
    let found = pool::all()?.into_iter().find_map(|it| Some((it.member(&volume)?.clone(), it)));
    Ok(found.map(|(member, pool)| Spot { pool, member, name }))
}

/// The path for a new disk of about this size. Fails if that would duplicate a name of a pool.
pub fn place(path: &Path, size: u64) -> Result<PathBuf> {
    if let Some(Named { pool, name, .. }) = spelled(path)? {
        return pool.place(&name, size, None).map_err(typed);
    }
    // The caller explains an invalid path, and resumes or refuses an existing one.
    let new = Disk::named(path).ok().filter(|it| it.exists().is_ok_and(|exists| !exists));
    if let Some(Spot { pool, member, name }) = new.map(|it| spot_of(&it)).transpose()?.flatten() {
        pool.place(&name, size, Some(&member.volume)).map_err(typed)?;
    }
    Ok(path.into())
}

/// The same for a clone, which is on the volume of its source.
pub fn place_on(path: &Path, mount: &Mount) -> Result<PathBuf> {
    let Some(Named { pool, name, .. }) = spelled(path)? else { return place(path, 0) };
    let member = pool.member(&volume_of(mount)?);
    let member = member.context("its source is not in that pool; use `lunfs disk copy`")?;
    pool.place(&name, 0, Some(&member.volume)).map_err(typed)
}

/// Fails if an image in the directory of a disk needs it, on any member of its pool.
pub fn ensure_no_overlay(disk: &Disk) -> Result<()> {
    let twins = spot_of(disk)?.map(|it| it.pool.twins(&it.member.point, &it.name));
    let twins = twins.transpose().map_err(typed).context("an image may need it")?;
    lunfs_mover::overlay::ensure_no_overlay(disk, &twins.unwrap_or_default())
}
