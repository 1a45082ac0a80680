//! Compares snapshots with their checksums, and mends them (docs/scrub.md).
//!
//! | file | contents |
//! |---|---|
//! | `sums` | the checksums of a snapshot, and what a reading means |
//! | `store` | their files on the volume |
//! | `verify` | reading the snapshots of a disk |
//! | `inherit` | snapshots that no scrub has read |
//!
//! Invariants:
//! - Checksums describe contents, not blocks, so merges and rollbacks do not concern them.
//! - A checksum changes only by a mend, or when its damage is accepted.

mod inherit;
mod store;
mod sums;
mod verify;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use lunfs_api::reply::JobKind;
use lunfs_api::request;
use lunfs_api::scrub::{Finding, Summary};
use lunfs_client::disk::{Disk, call};
use lunfs_format::xattr::SCRUB_XATTR;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use rustix::io::Errno;

use self::store::{Store, each_disk};
use self::sums::{Sums, TAINTED, UNKNOWN};
use self::verify::{POSITION, Pass, Position};
use crate::job::{Disks, Job, Options};

pub use self::inherit::{ensure_no_finding, ensure_sound, has_losses, is_damage, pass_on};
pub use self::store::Snapshot;
pub use self::sums::{EXTENT, ranges_of, sum_of};

/// The most findings in the stored summary, and its most bytes.
const FINDINGS_MAX: usize = 16;
const SUMMARY_MAX: usize = 16 << 10;

/// The checksums of a volume, locked against other scrubs and mends.
pub struct Scrub {
    mount: Mount,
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
        let is_known = call(mount, request::Watch { since: None })?.scrub.is_some();
        let point = encode(&mount.point);
        ensure!(is_known, "the daemon of {point} is too old: run `lunfs restart {point}`");
        let (store, mut value) = (Store::lock(mount)?, vec![0; SUMMARY_MAX]);
        let summary = match rustix::fs::getxattr(&mount.point, SCRUB_XATTR, &mut value) {
            Err(Errno::NODATA) => Summary::default(),
            len => serde_json::from_slice(&value[..len?]).unwrap_or_default(),
        };
        let mut seconds = [0; 8];
        let repaired = rustix::fs::getxattr(&mount.point, lunfs_format::REPAIRED, &mut seconds);
        let repaired_ms = repaired.ok().map(|_| u64::from_le_bytes(seconds).saturating_mul(1000));
        Ok(Scrub { mount: mount.clone(), store, summary, repaired_ms, mended: BTreeMap::new() })
    }

    /// Lists this process as the job of a scrub.
    pub fn start(&self, options: &Options) -> Result<Job> {
        let root = Disk::named(&self.mount.point.join("any"))?.sibling("");
        Job::start(JobKind::Scrub, &Disks::Reads(&root), options)
    }

    /// Reads all snapshots, or those that an interrupted scrub has left. A disk that fails does not
    /// stop the others.
    pub fn run(&mut self, job: &Job) -> Result<()> {
        let (mut pass, mut unused) = (Pass::new(&self.store, job, None)?, self.store.keys()?);
        if self.repaired_ms.is_some_and(|ms| pass.position.began_ms / 1000 <= ms / 1000) {
            pass.position = Position { began_ms: lunfs_sys::now_ms(), ..Position::default() };
        }
        let resumed = "this has completed an interrupted scrub: to reread its part, scrub again";
        job.warn((!pass.position.next.is_empty()).then(|| resumed.into()));
        let mut failure = None;
        let walked = each_disk(&self.mount, |all| {
            all.iter().flatten().for_each(|it| _ = unused.remove(&it.key()));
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
        // Only two walks prove a snapshot deleted: one misses a disk that is being renamed.
        let published = self.publish(|_, it| Ok(_ = unused.remove(&it.key())));
        result.and(published).map(|()| unused.iter().for_each(|key| self.store.remove(key)))
    }

    /// Takes damaged data for right from now on, and ends the warning about a repair.
    pub fn accept(&mut self) -> Result<()> {
        call(&self.mount, request::AcceptRepair)?;
        self.publish(|store, snapshot| {
            let sums = store.load_damaged(snapshot).inspect_err(|_| store.remove(&snapshot.key()));
            let Ok(Some(mut sums)) = sums else { return Ok(()) };
            sums.accept();
            store.save(snapshot, &sums)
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
        let damaged = sums.iter().flat_map(|it| it.damaged.keys().copied()).collect();
        let with_sum = |extent: &u64| (*extent, sums.as_ref().and_then(|it| it.known(*extent)));
        Ok(given.unwrap_or(&damaged).iter().map(with_sum).collect())
    }

    /// Replaces an extent of a snapshot. `recheck` must follow.
    pub fn mend(&mut self, snapshot: &Snapshot, extent: u64, data: Vec<u8>) -> Result<()> {
        let (Snapshot { disk, version, id, .. }, offset) = (snapshot.clone(), extent * EXTENT);
        let request = request::Mend { path: disk.path(), snapshot: version.name, id, offset, data };
        for id in disk.call(request)? {
            self.mended.entry(id).or_default().insert(extent);
        }
        Ok(())
    }

    /// Reads the mended extents again, on each disk that may have changed. With `is_forced`, even
    /// a checksum that has shown damage gives way to the new contents.
    pub fn recheck(&mut self, job: &Job, is_forced: bool) -> Result<()> {
        let mended = std::mem::take(&mut self.mended);
        let extents: BTreeSet<u64> = mended.values().flatten().copied().collect();
        let mut disks = Vec::new();
        each_disk(&self.mount, |all| {
            disks.extend(all.ok().filter(|all| all.iter().any(|it| mended.contains_key(&it.id))));
            Ok(())
        })?;
        for snapshot in disks.iter().flatten() {
            let Some(mut sums) = self.store.load(snapshot)? else { continue };
            for extent in extents.range(..snapshot.version.size.div_ceil(EXTENT)) {
                // A checksum that agreed with the old contents may have been made of the damage.
                let is_outdated = mended.get(&snapshot.id).is_some_and(|it| it.contains(extent))
                    && match sums.damaged.get(extent) {
                        // If it reads as before, it has a damaged copy of its own.
                        Some(found) => is_forced && *found != verify::reading(snapshot, *extent)?,
                        None => true,
                    };
                if is_outdated || sums.expected(*extent) == TAINTED {
                    sums.reset(*extent, UNKNOWN);
                }
            }
            self.store.save(snapshot, &sums)?;
        }
        let mut pass = Pass::new(&self.store, job, Some(&extents))?;
        disks.into_iter().try_for_each(|all| pass.disk(all))?;
        self.publish(|_, _| Ok(()))
    }

    /// Calls `prepare` for each snapshot, collects its findings, and shows them on all hosts.
    fn publish(&mut self, mut prepare: impl FnMut(&Store, &Snapshot) -> Result<()>) -> Result<()> {
        let mut findings = Vec::new();
        each_disk(&self.mount, |all| {
            all.iter().flatten().try_for_each(|snapshot| {
                prepare(&self.store, snapshot)?;
                findings.extend(findings_of(snapshot, self.store.load_damaged(snapshot)));
                Ok(())
            })
        })?;
        (self.summary.damaged_ranges, self.summary.findings) = (findings.len() as u64, findings);
        let mut summary = self.summary.clone();
        summary.findings.truncate(FINDINGS_MAX);
        while serde_json::to_vec(&summary)?.len() > SUMMARY_MAX {
            summary.findings.pop();
        }
        call(&self.mount, request::RecordScrub { summary }).map(drop)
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
