//! The checksums of a stream, between its end and the saving of its snapshot's own.
//!
//! Invariant: they are on the volume before the snapshot exists, and whatever makes the first
//! checksums of a snapshot takes them.

use anyhow::{Context, Result};
use lunfs_api::transfer::Version;
use lunfs_client::disk::Disk;
use serde::{Deserialize, Serialize};

use super::carry::derive;
use super::store::{Snapshot, Store, is_damage};
use super::sums::{EXTENT, Sums};
use crate::stream::Checksum;

#[derive(Serialize, Deserialize)]
struct Received {
    version: Version,
    checksums: Vec<Checksum>,
}

/// The file of the disk with this inode number. Without a dash, no scrub takes it for a leftover.
pub(super) fn file_name(inode: u64) -> String {
    format!("received.{inode}")
}

fn load(store: &Store, inode: u64) -> Result<Option<Received>> {
    let name = file_name(inode);
    let parsed = store.read(&name, u64::MAX)?.map(|json| serde_json::from_slice(&json));
    parsed.transpose().with_context(|| format!(".lunfs/scrub/{name} is damaged: delete it"))
}

/// Damage must not pass for data, so a failure is an error if the checksums name any. Otherwise it
/// is a warning: a replica without checksums is better than none.
fn as_warning(stored: Result<()>, checksums: &[Checksum]) -> Result<Option<String>> {
    match stored {
        Err(why) if checksums.iter().any(|checksum| checksum.found.is_some()) => {
            Err(why.context("cannot record the damage that its stream has named"))
        }
        stored => Ok(stored.err().map(|why| format!("it has no checksums: {why:#}"))),
    }
}

/// Stores the checksums of the version that a replica is about to snapshot. May return a warning.
pub fn stage(disk: &Disk, version: &Version, checksums: Vec<Checksum>) -> Result<Option<String>> {
    if checksums.is_empty() {
        return Ok(None);
    }
    let received = Received { version: version.clone(), checksums };
    let json = serde_json::to_vec(&received)?;
    let write = || Store::create(&disk.mount)?.write(&file_name(disk.history()?.inode), &json);
    as_warning(write(), &received.checksums)
}

/// Gives the staged checksums to their snapshot, if that exists. The caller's job locks the disk.
/// May return a warning.
pub fn adopt(disk: &Disk) -> Result<Option<String>> {
    let Some(store) = Store::open(&disk.mount)? else { return Ok(None) };
    let history = disk.history()?;
    let Some(received) = load(&store, history.inode)? else { return Ok(None) };
    if history.versions.contains(&received.version)
        && let Err(why) = derive(disk, disk, &received.version)
    {
        // Damage is a finding now, which the next stream mends.
        return if is_damage(&why) { Ok(None) } else { as_warning(Err(why), &received.checksums) };
    }
    // Last: after a crash before this, the checksums are adopted again.
    store.remove(&file_name(history.inode));
    Ok(None)
}

/// The checksums that a stream has brought for a snapshot. Read them before the snapshot's own
/// file: `receive` may create that one, and remove these, between the two reads.
pub(super) fn staged(store: &Store, snapshot: &Snapshot) -> Result<Vec<Checksum>> {
    let staged = load(store, snapshot.inode)?.filter(|staged| staged.version == snapshot.version);
    let mut checksums = staged.map(|staged| staged.checksums).unwrap_or_default();
    checksums.retain(|checksum| checksum.extent < snapshot.version.size.div_ceil(EXTENT));
    Ok(checksums)
}

/// The first checksums of a snapshot: those that it has inherited, and those of its stream.
pub(super) fn first_sums(mut inherited: Sums, staged: Vec<Checksum>) -> Sums {
    staged.into_iter().for_each(|checksum| inherited.adopt(checksum));
    inherited
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    /// The next version of the stream replaced the staged findings, and the replica was promoted.
    #[test]
    fn a_failure_to_store_findings_is_an_error() {
        let with = |found| [Checksum { extent: 0, sum: 4, found }];
        assert!(as_warning(Err(anyhow!("full")), &with(None)).unwrap().is_some());
        assert!(as_warning(Err(anyhow!("full")), &with(Some(5))).is_err());
        assert_eq!(as_warning(Ok(()), &with(Some(5))).unwrap(), None);
    }
}
