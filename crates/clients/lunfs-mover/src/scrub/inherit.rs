//! What the checksums of a disk say about a snapshot that no scrub has read.

use anyhow::{Result, bail};
use lunfs_api::transfer::Version;
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_format::REPAIRED;

use super::store::{Snapshot, Store};
use super::sums::{Changed, EXTENT, Sums};
use super::verify::{Base, changes, read};
use crate::pipeline;
use crate::reader::Reader;

fn compare(snapshot: &Snapshot, base: &Snapshot, sums: Sums) -> Result<(Base, Changed)> {
    let base = Base { reader: Reader::open(&base.disk, &base.version)?, sums };
    let changed = changes(&Reader::open(&snapshot.disk, &snapshot.version)?, Some(&base))?;
    Ok((base, changed))
}

fn derive(snapshot: &Snapshot, base: &Snapshot, sums: Sums) -> Result<Sums> {
    let (base, changed) = compare(snapshot, base, sums)?;
    Ok(base.sums.derive(&changed, snapshot.version.size))
}

/// The first extent that differs from its checksum, of those that a write has changed in part.
/// Their checksums cannot pass on, although the rest of their data does.
fn first_unnoticed(Base { reader, sums }: &Base, changed: &Changed) -> Result<Option<u64>> {
    let partial = changed.iter().filter(|(_, is_whole)| !**is_whole).map(|(extent, _)| *extent);
    let has_sum = |extent: &u64| {
        sums.extents(*extent..extent + 1).count() == 1 && sums.known(*extent).is_some()
    };
    let mut first = None;
    let work =
        |extent: u64| Ok((read(reader, &[extent])? != [sums.found(extent)]).then_some(extent));
    pipeline::run(partial.filter(has_sum).map(Ok), work, |found| {
        first = first.or(found);
        Ok(())
    })?;
    Ok(first)
}

/// Gives the newest snapshot of a disk the checksums of the data that it shares with the last one
/// that has any. Otherwise a disk whose snapshots are all replaced between two scrubs would never
/// be compared. Fails with `Corrupt` if that last one must stay for a scrub.
pub fn pass_on(disk: &Disk) -> Result<()> {
    let Some(store) = Store::open(&disk.mount)? else { return Ok(()) };
    // In this order, so that no file is newer than the list of snapshots.
    let (keys, all) = (store.keys()?, Snapshot::all(disk)?);
    let Some(newest) = all.last().filter(|last| !keys.contains(&last.key())) else { return Ok(()) };
    let own = keys.iter().filter(|key| key.starts_with(&format!("{}-", newest.inode)));
    own.filter(|key| all.iter().all(|snapshot| snapshot.key() != **key))
        .for_each(|key| store.remove(key));
    let Some(base) = all.iter().rfind(|snapshot| keys.contains(&snapshot.key())) else {
        return Ok(());
    };
    let Some(sums) = store.load(base)? else { return Ok(()) };
    let (open, changed) = compare(newest, base, sums)?;
    if let Some(extent) = first_unnoticed(&open, &changed)? {
        let (shown, at) = (base.shown(), extent * EXTENT);
        let why =
            format!("{shown} is damaged at {at}: run `lunfs scrub`, then `lunfs backup mend`");
        bail!(refused(ErrorKind::Corrupt, why));
    }
    let saved = store.save(newest, &open.sums.derive(&changed, newest.version.size));
    // Another process may have added the file first.
    if matches!(store.has(newest), Ok(true)) { Ok(()) } else { saved }
}

/// Fails if one of these versions has data that a scrub has found damaged, or if the disk has
/// losses from a repair that are not accepted yet.
pub fn ensure_sound(disk: &Disk, versions: &[Version]) -> Result<()> {
    if has_losses(disk)? {
        let why = format!(
            "{} has lost data or metadata in a repair: mend or restore what its report names, then \
             run `lunfs scrub --accept`",
            disk.shown()
        );
        bail!(refused(ErrorKind::Corrupt, why));
    }
    let Some(store) = Store::open(&disk.mount)? else { return Ok(()) };
    let all = Snapshot::all(disk)?;
    let wanted = || all.iter().filter(|snapshot| versions.contains(&snapshot.version));
    for damaged in &all {
        let Some(sums) = store.load_damaged(damaged)? else { continue };
        for snapshot in wanted() {
            let own = match snapshot.id == damaged.id {
                true => sums.clone(),
                false => derive(snapshot, damaged, sums.clone())?,
            };
            if let Some(range) = own.damaged_ranges(snapshot.version.size).first() {
                let (shown, at, len) = (disk.shown(), range.start, range.end - range.start);
                let why = format!(
                    "a scrub has found {shown} damaged in the range {at}+{len}: run `lunfs backup \
                     mend {shown}`, or `lunfs scrub --accept` to go on with the damage"
                );
                bail!(refused(ErrorKind::Corrupt, why));
            }
        }
    }
    Ok(())
}

/// Fails if a snapshot has a finding, which its deletion would hide and make impossible to mend.
pub fn ensure_no_finding(disk: &Disk, name: &str) -> Result<()> {
    let Some(store) = Store::open(&disk.mount)? else { return Ok(()) };
    let found = Snapshot::all(disk)?.into_iter().find(|snapshot| snapshot.version.name == name);
    // Checksums that cannot be read are a finding, too.
    if found.is_some_and(|snapshot| !matches!(store.load_damaged(&snapshot), Ok(None))) {
        let why = format!(
            "a scrub has found it damaged, and the disk may share that data: run `lunfs backup \
             mend {}` first, or `lunfs snapshot delete --force`",
            disk.shown()
        );
        bail!(refused(ErrorKind::Corrupt, why));
    }
    Ok(())
}

/// Whether a repair has reported losses of this disk, which are not accepted yet.
pub fn has_losses(disk: &Disk) -> Result<bool> {
    Ok(disk.xattr(REPAIRED)?.is_some()
        && disk.call(request::Watch { since: None })?.repaired_ms.is_some())
}
