//! Mends a replica with the extents that it has asked its original for.
//!
//! Invariant: data goes into a snapshot only if it has the recorded checksum, or if there is none,
//! the data is that of the same snapshot, and the extent is known to be damaged or lost.

use std::ops::Range;

use anyhow::Result;
use lunfs_api::transfer::Version;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::Altered;

use super::store::{Snapshot, Store, are_lost};
use super::sums::{EXTENT, Sums, sum_of};
use super::{Scrub, has_losses};
use crate::job::Job;
use crate::pipeline::Piece;
use crate::reader::{Damage, Hold};
use crate::stream::Change;

/// The ranges that a repair may have lost, unless that was accepted.
fn losses(disk: &Disk) -> Result<Altered> {
    let lost = if has_losses(disk)? { disk.xattr(Altered::NAME)? } else { None };
    Ok(lost.and_then(|value| Altered::decode(&value)).unwrap_or_default())
}

/// A few ranges that cover the findings of all snapshots of a disk, and its losses in a repair.
pub fn wanted(disk: &Disk) -> Result<Vec<Range<u64>>> {
    let mut all = losses(disk)?;
    let Some(store) = Store::open(&disk.mount)? else { return Ok(all.ranges) };
    for snapshot in Snapshot::all(disk)? {
        let sums = unless_lost(store.load_damaged(&snapshot))?.unwrap_or_default();
        all.add(all.until, sums.damaged_ranges(snapshot.version.size));
    }
    Ok(all.ranges)
}

/// The extents of a snapshot of this size that ascending ranges touch.
pub fn pieces(ranges: &[Range<u64>], size: u64) -> impl Iterator<Item = Piece> {
    let mut reached = 0;
    ranges.iter().flat_map(move |range| {
        let at = (range.start - range.start % EXTENT).clamp(reached, size);
        reached = range.end.min(size).next_multiple_of(EXTENT).clamp(at, size);
        Piece { at, len: reached - at, has_data: true }.split(EXTENT)
    })
}

/// Mends all snapshots that should have these extents of `version`.
pub fn apply(
    mut scrub: Scrub,
    disk: &Disk,
    version: &Version,
    mut patches: impl Iterator<Item = Result<Change>>,
    job: &Job,
) -> Result<()> {
    let (mut candidates, lost) = (Vec::new(), losses(disk)?.ranges);
    // Oldest first, since later snapshots inherit a mend.
    for snapshot in Snapshot::all(disk)? {
        let is_named = snapshot.version == *version;
        let load = if is_named { Store::load } else { Store::load_damaged };
        let sums = unless_lost(load(&scrub.store, &snapshot))?;
        candidates.extend((is_named || sums.is_some()).then_some((snapshot, sums)));
    }
    let mended = patches.try_for_each(|patch| {
        let patch = patch?;
        let (Piece { at, len, .. }, data) = (patch.piece, patch.checked()?);
        let fits = |size: u64| size.saturating_sub(at).min(EXTENT) == data.len() as u64;
        let is_extent = at.is_multiple_of(EXTENT) && fits(version.size);
        require!(
            is_extent,
            Invalid,
            "the stream is invalid: {len} bytes at offset {at} are no extent"
        );
        job.pace.admit(len)?;
        let (extent, sum) = (at / EXTENT, sum_of(data));
        let is_lost = lost.iter().any(|range| range.start < at + len && at < range.end);
        for (snapshot, sums) in &candidates {
            let known = sums.as_ref().and_then(|sums| sums.known(extent));
            let is_found = sums.as_ref().is_some_and(|sums| sums.damaged.contains_key(&extent));
            let is_better = snapshot.version == *version && (is_found || is_lost);
            let is_right = known.map_or(is_better, |known| known == sum);
            // Only a mend makes the scrub look at a finding again.
            let is_unseen = is_found && !scrub.is_mended(snapshot, extent);
            if is_right && fits(snapshot.version.size) && (is_unseen || !holds(snapshot, at, data)?)
            {
                scrub.mend(snapshot, extent, data.into())?;
            }
        }
        job.pace.advance(0, len);
        Ok(())
    });
    mended.and(scrub.recheck(job, false))
}

/// Whether a snapshot has this data. It has not if it cannot be read there.
fn holds(Snapshot { disk, version, .. }: &Snapshot, at: u64, data: &[u8]) -> Result<bool> {
    let mut hold = Hold::new(disk, &version.name, None, Damage::Accepted)?;
    let mut found = vec![0; data.len()];
    Ok(hold.read(at, &mut found).is_ok() && found == data)
}

/// No mend brings back the checksums themselves.
pub(super) fn unless_lost(loaded: Result<Option<Sums>>) -> Result<Option<Sums>> {
    loaded.or_else(|error| if are_lost(&error) { Ok(None) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_extent_is_sent_once_and_none_beyond_the_end() {
        let ranges = [5..6, 9..EXTENT + 1, 3 * EXTENT..u64::MAX, 0..1];
        let found = pieces(&ranges, 3 * EXTENT + 512).map(|piece| (piece.at, piece.len));
        assert!(found.eq([(0, EXTENT), (EXTENT, EXTENT), (3 * EXTENT, 512)]));
    }
}
