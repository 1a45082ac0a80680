//! Moves an archived disk without its data: the new disk gets the same source.
//!
//! A disk releases its source only if the description names the disk's own volume.
//!
//! | | step | which disk would release the source |
//! |---|---|---|
//! | 1 | the target is created with the source | the old one |
//! | 2 | the old disk, if it still needs the source, gives it up | neither |
//! | 3 | the move commits | neither |
//! | 4 | the new disk takes the source over, and the old one is deleted | the new one |
//!
//! So a move that is given up after step 2 leaves a pin that only takes space.

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_api::source::{Description, Properties, SourceState};
use lunfs_api::transfer::{Role, TargetChange, Version};
use lunfs_client::disk::{Disk, volume_of};
use lunfs_format::xattr::{LINEAGE_XATTR, ROLE_XATTR};

use crate::instant;
use crate::target::Target;

/// Stands for the volume of a source that the next disk is to take over.
const MOVING: &str = "moving";

fn source_of(disk: &Disk) -> Result<Option<Description>> {
    Ok(disk.source()?.and_then(|needed| needed.description))
}

/// The archived backup that a disk equals.
pub fn archive_of(disk: &Disk) -> Result<Option<Description>> {
    let needed = disk
        .source()?
        .filter(|needed| needed.state == SourceState::Archived && needed.is_unchanged);
    Ok(needed.and_then(|needed| needed.description))
}

/// Creates the target of a move with its role, if the disk is archived.
pub fn create_target(old: &Disk, partial: &Disk, lineage: &str, role: &Role) -> Result<()> {
    let (Some(source), false, None) = (archive_of(old)?, partial.exists()?, old.history()?.role)
    else {
        return Ok(());
    };
    let attributes = vec![
        (ROLE_XATTR.into(), serde_json::to_vec(role)?),
        (LINEAGE_XATTR.into(), lineage.into()),
    ];
    let properties =
        Properties { state: SourceState::Archived, attributes, ..Properties::default() };
    let source = Description { volume: String::new(), disk: partial.path(), ..source };
    instant::create(partial, &source, properties, || Ok(())).map(drop)
}

/// Gives an archived target the snapshot that was just taken, if both disks equal the source.
pub fn seed(old: &Disk, target: &Target<'_>, last: &Version) -> Result<()> {
    let Some(theirs) = archive_of(&target.disk)? else { return Ok(()) };
    if archive_of(old)?.is_some_and(|ours| ours.origin == theirs.origin) {
        target.change(TargetChange::Snapshot(last.clone()))?;
    }
    Ok(())
}

/// Step 2: the old disk gives its source up, if the target needs a source.
pub fn disown_source(old: &Disk, partial: &Disk) -> Result<()> {
    let Some(theirs) = source_of(partial)? else { return Ok(()) };
    let ours = source_of(old)?.filter(|ours| ours.origin == theirs.origin);
    let mut ours =
        ours.context("the disk was recalled meanwhile, so only --abort ends this move")?;
    if ours.volume == volume_of(&old.mount)? {
        ours.volume = MOVING.into();
    }
    old.call(request::PassSource { path: old.path(), source: Box::new(ours) }).map(drop)
}

/// Step 4: the new disk takes the source over.
pub fn adopt_source(old: &Disk, new: &Disk) -> Result<()> {
    let given = source_of(old)?.filter(|source| source.volume == MOVING);
    let Some(given) = given else { return Ok(()) };
    // A new disk that has all its data by now leaves the release to the old one.
    let owner = if new.source()?.is_some() { new } else { old };
    let source = Description { volume: volume_of(&owner.mount)?, disk: owner.path(), ..given };
    // After a failure, the source only stays.
    drop(owner.call(request::PassSource { path: owner.path(), source: Box::new(source) }));
    Ok(())
}
