//! Gives up the source of a disk, which is lost for good: all that has not arrived becomes zeroes.

use std::ops::Range;

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_format::xattr::{IMPORTED_XATTR, LINEAGE_XATTR};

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
