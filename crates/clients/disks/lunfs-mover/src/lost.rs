//! Gives up the source of a disk, which is lost for good: all that has not arrived becomes zeroes.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::xattr::{IMPORTED_XATTR, LINEAGE_XATTR};
use lunfs_rules::advice;

/// A source that neither fails nor answers for this long counts as lost.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The daemon has tried again within this time, so a failure is no old one.
const RETRIES: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Gives up the source, and returns the bytes that the current state loses. Before any change,
/// `report` gets each lost range: of the current state, and then of each snapshot, with its name.
pub fn give_up(disk: &Disk, report: impl Fn(Option<&str>, &Range<u64>)) -> Result<u64> {
    let lost = absent_ranges(disk, None)?;
    lost.iter().for_each(|range| report(None, range));
    for version in disk.history()?.versions {
        let snapshot = Some(&*version.name);
        absent_ranges(disk, snapshot)?.iter().for_each(|range| report(snapshot, range));
    }
    if disk.source()?.is_some() {
        // Its snapshots change too, and must not pass for those that a backup has.
        disk.set_xattr(LINEAGE_XATTR, None)?;
        disk.set_xattr(IMPORTED_XATTR, None)?;
    }
    disk.call(request::GiveUpSource { path: disk.path() })?;
    Ok(lost.iter().map(|range| range.end - range.start).sum())
}

/// Starts the fill, and fails if the source answers.
pub fn ensure_lost(disk: &Disk) -> Result<()> {
    // A source without a description was given up already, or cannot be read by this version.
    if disk.source()?.is_none_or(|needed| needed.description.is_none()) {
        return Ok(());
    }
    let job =
        disk.call(request::StartFill { path: disk.path(), source: None, lifts_rate: true })?;
    let began = Instant::now();
    while began.elapsed() < SILENCE_MAX {
        let now = disk.call(request::Job { id: job.id.clone() })?;
        require!(
            now.done == job.done && disk.source()?.is_some(),
            Busy,
            "the source of {} answers, and the disk is being filled from it; nothing was given up",
            disk.shown()
        );
        let sources = disk.call(request::Watch { since: None })?.sources;
        let own = sources.iter().find(|source| source.path == Some(disk.path()));
        if let Some(source) = own
            && source.fault.is_some()
            && began.elapsed() > RETRIES
        {
            require!(
                !source.has_changed,
                Busy,
                "the source of {} answers, but it or its attributes have changed; nothing was \
                 given up. If it has the same contents, run {}; otherwise add --force",
                disk.shown(),
                advice!("lunfs disk fill {} --from SOURCE", disk.shown())
            );
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The ranges of the current state or a snapshot whose data is only in the source.
fn absent_ranges(disk: &Disk, snapshot: Option<&str>) -> Result<Vec<Range<u64>>> {
    let mut absent: Vec<Range<u64>> = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let snapshot = snapshot.map(Into::into);
        let page = disk.call(request::Map { path: disk.path(), snapshot, from })?;
        for run in page.runs.iter().filter(|run| run.data && run.offset.is_none()) {
            match absent.last_mut().filter(|last| last.end == run.start) {
                Some(last) => last.end += run.length,
                None => absent.push(run.start..run.start + run.length),
            }
        }
        next = page.next;
    }
    Ok(absent)
}
