//! Passes checksums and findings on: to a newer snapshot, a clone, or a copy on another volume.

use std::sync::Arc;

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::scrub::file_name;
use lunfs_api::transfer::{History, Version};
use lunfs_client::disk::Disk;
use lunfs_format::REPAIRED;
use lunfs_sys::Mount;

use super::ancestors::ensure_sound_originals;
use super::store::{Snapshot, Store, ancestry};
use super::{Scrub, Verified, received};
use crate::plan::TEMPORARY;
use crate::reader::{Damage, Reader};

/// The snapshot that keeps the checksums of a clone.
const KEEPER: &str = "source";

fn has_any_checksums(store: &Store, snapshots: &[Snapshot]) -> Result<bool> {
    snapshots.iter().try_fold(false, |has_any, snapshot| Ok(has_any || store.has(snapshot)?))
}

/// Gives a snapshot the checksums that it shares with those of `origin`. Known damage passes on as
/// a finding, and any other is an error.
pub(super) fn derive(origin: &Disk, disk: &Disk, version: &Version) -> Result<()> {
    let mut reader = Reader::open(disk, version, Damage::Accepted)?;
    reader.damage = Damage::Refused;
    let verified = Verified::with_sums_of(origin, &Arc::new(reader))?;
    verified.record_findings(Ok(()))?;
    verified.save()
}

/// Whether a snapshot may stay for long enough to keep the checksums of others.
fn may_inherit(snapshot: &Snapshot, is_leaving: impl Fn(&Version) -> bool) -> bool {
    !is_leaving(&snapshot.version) && !snapshot.version.name.starts_with(TEMPORARY)
}

/// The first of the `later` snapshots that builds on `leaving`. All that build on this heir then
/// share with it whatever they share with `leaving`.
fn successor<'a>(leaving: &Snapshot, later: &[&'a Snapshot]) -> Result<Option<&'a Snapshot>> {
    for snapshot in later {
        let Snapshot { disk, version, .. } = snapshot;
        if ancestry(disk, disk, version)?.ancestors.contains(&leaving.id) {
            return Ok(Some(snapshot));
        }
    }
    Ok(None)
}

/// Before some snapshots are deleted, gives the successor of each, or else the newest other one,
/// the checksums of the data that they share. Otherwise a disk whose snapshots are all replaced
/// between two scrubs would never be compared. Fails with `Corrupt` if they must stay.
pub fn pass_on(disk: &Disk, is_leaving: impl Fn(&Version) -> bool) -> Result<()> {
    let Some(store) = Store::open(&disk.mount)? else { return Ok(()) };
    let all = Snapshot::all(disk)?;
    let is_kept = |snapshot: &&Snapshot| may_inherit(snapshot, &is_leaving);
    let Some(newest) = all.iter().rfind(is_kept) else { return Ok(()) };
    for (index, snapshot) in all.iter().enumerate() {
        if is_leaving(&snapshot.version) && store.has(snapshot)? {
            let later = Vec::from_iter(all[index..].iter().filter(is_kept));
            let heir = successor(snapshot, &later)?.unwrap_or(newest);
            if !store.has(heir)? {
                derive(disk, disk, &heir.version)?;
            }
        }
    }
    Ok(())
}

/// Whether some snapshots have findings that another one might inherit. Fails with `Corrupt` if
/// their checksums are damaged, because that finding cannot pass on.
pub fn has_findings_to_pass_on(disk: &Disk, is_leaving: impl Fn(&Version) -> bool) -> Result<bool> {
    let Some(store) = Store::open(&disk.mount)? else { return Ok(false) };
    let all = Snapshot::all(disk)?;
    let mut has_findings = false;
    if all.iter().any(|snapshot| may_inherit(snapshot, &is_leaving)) {
        for snapshot in all.iter().filter(|snapshot| is_leaving(&snapshot.version)) {
            has_findings |= store.load_damaged(snapshot)?.is_some();
        }
    }
    Ok(has_findings)
}

/// Gives a new clone of a disk or its snapshot a snapshot with their checksums, or with those of
/// their originals. Returns `false` if there are none, so that it needs no snapshot.
pub fn inherit(origin: &Disk, clone: &Disk) -> Result<bool> {
    let Some(store) = Store::open(&origin.mount)? else { return Ok(false) };
    let keeper = clone.snapshot_as(KEEPER)?;
    let reader = Reader::open(clone, &keeper, Damage::Accepted)?;
    ensure_sound_originals(&reader)?;
    let has_any = has_any_checksums(&store, &Snapshot::all(origin)?)?
        || !store.originals(clone, &keeper)?.is_empty();
    drop(reader);
    if has_any {
        derive(origin, clone, &keeper)?;
    }
    Ok(has_any)
}

/// Gives the copies of these snapshots the checksums and findings of their originals. The caller's
/// job locks `to`.
pub fn carry(source: &Disk, to: &Disk, versions: &[&Version]) -> Result<()> {
    if versions.is_empty() {
        return Ok(());
    }
    let Some(store) = Store::open(&source.mount)? else { return Ok(()) };
    let copies = Snapshot::all(to)?;
    for original in Snapshot::all(source)? {
        if let Some(copy) = copies.iter().find(|copy| copy.version == original.version)
            && versions.contains(&&copy.version)
            && let Some(bytes) = store.read(&original.key(), u64::MAX)?
        {
            // The original may have been damaged since an earlier attempt has copied it.
            let target = Store::create(&to.mount)?;
            if !target.has(copy)? {
                target.write(&copy.key(), &bytes)?;
            }
        }
    }
    Ok(())
}

/// Brings the findings in `status` up to date, after a damaged disk has come or gone. Returns a
/// warning.
pub fn publish_damage(mount: &Mount) -> Option<String> {
    let publish = || match Store::open(mount)? {
        Some(store) => Scrub::of(store)?.publish(|_, _| Ok(())),
        None => Ok(()),
    };
    publish().err().map(|why| format!("`status` is outdated until the next scrub: {why:#}"))
}

/// Removes the checksums of a disk that was deleted. After an error, the next scrub does.
pub fn forget(mount: &Mount, History { inode, ids, versions, .. }: &History) {
    if !versions.is_empty()
        && let Ok(Some(store)) = Store::open(mount)
    {
        for (id, version) in ids.iter().zip(versions) {
            store.remove(&file_name(*inode, id, version.created));
        }
        store.remove(&received::file_name(*inode));
    }
}

/// Whether a repair has reported losses of this disk, which are not accepted yet.
pub fn has_losses(disk: &Disk) -> Result<bool> {
    Ok(disk.xattr(REPAIRED)?.is_some()
        && disk.call(request::Watch { since: None })?.repaired_ms.is_some())
}
