//! Compares snapshots with their checksums, and mends them (docs/repair.md).
//!
//! | file | contents |
//! |---|---|
//! | `sums` | the checksums of a snapshot, and what a reading means |
//! | `store` | their files on the volume |
//! | `originals` | the snapshots of other disks with which a clone shares data |
//! | `verify` | reading the snapshots of a disk |
//! | `ancestors` | the snapshots that vouch for inherited data |
//! | `verified` | the reader through which data leaves a disk |
//! | `carry` | checksums that pass to another snapshot or volume |
//! | `patches` | mending a replica from its original |
//!
//! Invariants:
//! - Checksums describe contents, not blocks, so merges and rollbacks do not concern them.
//! - A checksum changes only by a mend, or when its damage is accepted.

mod ancestors;
mod carry;
mod originals;
pub(crate) mod patches;
mod received;
mod store;
mod sums;
mod verified;
mod verify;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::request;
use lunfs_api::scrub::{Finding, Summary};
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::is_no_disk;
use lunfs_format::xattr::SCRUB_XATTR;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use rustix::io::Errno;

use self::store::{Store, are_lost, each_disk, repaired_ms};
use self::sums::{Sums, TAINTED, UNKNOWN};
use self::verify::{POSITION, Pass, Position, examine, reading};
use crate::job::{Disks, Job, Options, Pace};
use crate::reader::Reader;

pub(crate) use self::carry::{carry, has_findings_to_pass_on, inherit, pass_on, publish_damage};
pub use self::carry::{forget, has_losses};
pub(crate) use self::received::{adopt, stage};
pub use self::store::{Snapshot, is_damage};
pub use self::sums::{EXTENT, ranges_of, sum_of};
pub use self::verified::Verified;
pub use self::verify::Coverage;

/// The most findings in the stored summary, and its most bytes.
const FINDINGS_MAX: usize = 16;
const SUMMARY_MAX: usize = 16 << 10;

/// The checksums of a volume, locked against other scrubs and mends.
pub struct Scrub {
    store: Store,
    /// As stored; after a change, with all findings.
    pub summary: Summary,
    /// When a repair has lost data, unless that was accepted.
    pub repaired_ms: Option<u64>,
    /// The extents that were mended, by the IDs of the snapshots that may have changed with them.
    mended: BTreeMap<String, BTreeSet<u64>>,
}

impl Scrub {
    /// Fails with `Busy` while another one is open on any host.
    pub fn open(mount: &Mount) -> Result<Scrub> {
        Scrub::of(Store::lock(mount)?)
    }

    fn of(store: Store) -> Result<Scrub> {
        let (mount, point) = (&store.mount, encode(&store.mount.point));
        let mut value = vec![0; SUMMARY_MAX];
        let summary = match rustix::fs::getxattr(&mount.point, SCRUB_XATTR, &mut value) {
            Err(Errno::NODATA) => Summary::default(),
            len => serde_json::from_slice(&value[..len?]).unwrap_or_default(),
        };
        let unknown = || format!("cannot tell whether {point} was repaired");
        let repaired_ms = repaired_ms(&mount.point).with_context(unknown)?;
        Ok(Scrub { store, summary, repaired_ms, mended: BTreeMap::new() })
    }

    /// Reads these extents in all snapshots of `origin` and of the originals of a version, and
    /// shows the findings on all hosts. It does not wait for a running scrub. If that overwrites a
    /// finding, the next reader repeats it.
    fn investigate(origin: &Disk, reader: &Reader, extents: &BTreeSet<u64>) -> Result<()> {
        let mut scrub = Scrub::of(Store::create(&origin.mount)?)?;
        let mut originals = scrub.store.originals(&reader.disk, &reader.version)?;
        originals.sort_by_key(|original| original.inode);
        originals.dedup_by_key(|original| original.inode);
        let pace = Pace::new(None);
        let mut pass = Pass::new(&scrub.store, &pace, Some(extents))?;
        for disk in originals.iter().map(|original| &original.disk).chain([origin]) {
            pass.disk(Snapshot::all(disk)?)?;
        }
        scrub.publish(|_, _| Ok(()))
    }

    /// Lists this process as the job of a scrub.
    pub fn start(&self, options: &Options) -> Result<Job> {
        let root = Disk::named(&self.store.mount.point.join("any"))?.sibling("");
        Job::start(JobKind::Scrub, &Disks::Reads(&root), options)
    }

    /// Reads all snapshots, or those that an interrupted scrub has left. A disk that fails does not
    /// stop the others.
    pub fn run(&mut self, job: &Job) -> Result<Coverage> {
        let mut pass = Pass::new(&self.store, &job.pace, None)?;
        let mut unused = self.store.keys()?;
        if self.repaired_ms.is_some_and(|ms| pass.position.began_ms / 1000 <= ms / 1000) {
            pass.position = Position { began_ms: lunfs_sys::now_ms(), ..Position::default() };
        }
        let resumed = "this has completed an interrupted scrub: to reread its part, scrub again";
        job.warn((!pass.position.next.is_empty()).then(|| resumed.into()));
        let mut failure = None;
        let walked = each_disk(&self.store.mount, |all| {
            all.iter().flatten().for_each(|snapshot| _ = unused.remove(&snapshot.key()));
            let error = all.and_then(|all| pass.disk(all)).err();
            failure = failure.take().or(error);
            job.pace.admit(0)
        });
        match walked {
            Ok(()) => self.store.remove(POSITION),
            Err(_) => drop(pass.checkpoint()),
        }
        let result = walked.context("the next scrub resumes").and(failure.map_or(Ok(()), Err));
        if result.is_ok() {
            self.summary.scrubbed_ms = Some(pass.position.began_ms);
        }
        let coverage = pass.coverage;
        // Only two walks prove a snapshot deleted: one misses a disk that is being renamed.
        let published = self.publish(|_, snapshot| Ok(_ = unused.remove(&snapshot.key())));
        result.and(published)?;
        unused.iter().for_each(|key| self.store.discard(key));
        Ok(coverage)
    }

    /// Takes damaged data for right from now on, and ends the warning about a repair.
    pub fn accept(&mut self) -> Result<()> {
        call(&self.store.mount, request::AcceptRepair)?;
        self.publish(|store, snapshot| {
            match store.load_damaged(snapshot) {
                Err(error) if are_lost(&error) => store.discard(&snapshot.key()),
                Err(error) => return Err(error),
                Ok(None) => {}
                Ok(Some(mut sums)) => {
                    sums.accept();
                    store.save(snapshot, &sums)?;
                }
            }
            Ok(())
        })
    }

    /// The damaged extents of a snapshot, or else the `given` ones, with the checksums that are
    /// known of their right contents.
    pub fn wanted(
        &self,
        snapshot: &Snapshot,
        given: Option<&BTreeSet<u64>>,
    ) -> Result<Vec<(u64, Option<u64>)>> {
        let sums = self.store.load(snapshot)?;
        let damaged = sums.iter().flat_map(|sums| sums.damaged.keys().copied()).collect();
        let with_sum = |extent: &u64| (*extent, sums.as_ref().and_then(|sums| sums.known(*extent)));
        Ok(given.unwrap_or(&damaged).iter().map(with_sum).collect())
    }

    /// Replaces an extent of a snapshot. `recheck` must follow.
    pub fn mend(&mut self, snapshot: &Snapshot, extent: u64, data: Vec<u8>) -> Result<()> {
        let Snapshot { disk, version, id, .. } = snapshot.clone();
        let offset = extent * EXTENT;
        let request = request::Mend { path: disk.path(), snapshot: version.name, id, offset, data };
        for id in disk.call(request)? {
            self.mended.entry(id).or_default().insert(extent);
        }
        Ok(())
    }

    fn is_mended(&self, snapshot: &Snapshot, extent: u64) -> bool {
        self.mended.get(&snapshot.id).is_some_and(|extents| extents.contains(&extent))
    }

    /// Reads the mended extents again, on each disk that may have changed. With `is_forced`, even
    /// a checksum that has shown damage gives way to the new contents.
    pub fn recheck(&mut self, job: &Job, is_forced: bool) -> Result<()> {
        let mended = std::mem::take(&mut self.mended);
        let extents: BTreeSet<u64> = mended.values().flatten().copied().collect();
        let mut disks = Vec::new();
        each_disk(&self.store.mount, |all| {
            // A disk that cannot be listed keeps its findings.
            disks.extend(
                all.ok().filter(|all| all.iter().any(|snapshot| mended.contains_key(&snapshot.id))),
            );
            Ok(())
        })?;
        for snapshot in disks.iter().flatten() {
            let Some(mut sums) = patches::unless_lost(self.store.load(snapshot))? else { continue };
            for extent in extents.range(..snapshot.version.size.div_ceil(EXTENT)) {
                // A checksum that agreed with the old contents may have been made of the damage.
                let is_outdated = mended.get(&snapshot.id).is_some_and(|own| own.contains(extent))
                    && match sums.damaged.get(extent) {
                        // If it reads as before, it has a damaged copy of its own.
                        Some(found) => {
                            is_forced && *found != reading(&examine(snapshot)?, *extent)?
                        }
                        None => true,
                    };
                if is_outdated || sums.expected(*extent) == TAINTED {
                    sums.reset(*extent, UNKNOWN);
                }
            }
            self.store.save(snapshot, &sums)?;
        }
        let mut pass = Pass::new(&self.store, &job.pace, Some(&extents))?;
        disks.into_iter().try_for_each(|all| pass.disk(all))?;
        self.publish(|_, _| Ok(()))
    }

    /// Calls `prepare` for each snapshot, collects its findings, and shows them on all hosts.
    fn publish(&mut self, mut prepare: impl FnMut(&Store, &Snapshot) -> Result<()>) -> Result<()> {
        let (mut findings, mut failure) = (Vec::new(), None);
        each_disk(&self.store.mount, |all| {
            match all {
                // `status` reports damaged metadata itself, and no snapshot behind it is readable.
                Err(error) if is_no_disk(&error) || is_damage(&error) => {}
                Err(error) => _ = failure.get_or_insert(error),
                Ok(all) => {
                    for snapshot in &all {
                        prepare(&self.store, snapshot)?;
                        findings.extend(findings_of(snapshot, self.store.load_damaged(snapshot)));
                    }
                }
            }
            Ok(())
        })?;
        replace_findings(&mut self.summary, findings, failure.is_none());
        let mut summary = self.summary.clone();
        summary.findings.truncate(FINDINGS_MAX);
        while serde_json::to_vec(&summary)?.len() > SUMMARY_MAX {
            summary.findings.pop();
        }
        call(&self.store.mount, request::RecordScrub { summary })?;
        failure.map_or(Ok(()), Err).context("the findings of some disks are unknown")
    }
}

/// A walk that has missed disks never lowers the count: at 0, `status` says that all is well.
fn replace_findings(summary: &mut Summary, findings: Vec<Finding>, is_complete: bool) {
    let count = findings.len() as u64;
    if is_complete || count >= summary.damaged_ranges {
        (summary.damaged_ranges, summary.findings) = (count, findings);
    }
}

/// Without readable checksums, all of a snapshot is in doubt.
fn findings_of(
    Snapshot { disk, version, .. }: &Snapshot,
    sums: Result<Option<Sums>>,
) -> Vec<Finding> {
    let finding = |range: std::ops::Range<u64>| Finding {
        disk: disk.path(),
        snapshot: version.name.clone(),
        offset: range.start,
        length: range.end - range.start,
    };
    let Ok(sums) = sums else { return vec![finding(0..version.size)] };
    sums.unwrap_or_default().damaged_ranges(version.size).into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_walk_ends_a_finding() {
        for (found, is_complete, expected) in [(0, true, 0), (0, false, 1), (2, false, 2)] {
            let mut summary = Summary { damaged_ranges: 1, ..Summary::default() };
            replace_findings(&mut summary, vec![Finding::default(); found], is_complete);
            assert_eq!(summary.damaged_ranges, expected);
        }
    }

    #[test]
    fn a_volume_that_cannot_be_asked_may_have_been_repaired() {
        assert_eq!(repaired_ms("/dev/null/volume".as_ref()), Err(Errno::NOTDIR));
    }
}
