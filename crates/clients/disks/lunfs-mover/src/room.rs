//! Keeps a transfer from filling its target's volume, which would stall the guests there.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{PoisonError, RwLock};

use anyhow::Result;
use lunfs_api::reply::DiskUsage;
use lunfs_api::source::SourceState;
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{Disk, call, each_disk};
use lunfs_client::failure::refused;
use lunfs_format::{BLOCK, EXTENT_BLOCKS};
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use rustix::fs::StatVfs;
use rustix::process::geteuid;

use crate::pipeline::Piece;

/// The part of a volume that stays available to its users.
const MARGIN_PERCENT: u64 = 3;
/// The largest margin in bytes.
const MARGIN_MAX: u64 = 64 << 30;
/// The most bytes between two checks of the free space.
const BUDGET_MAX: u64 = 1 << 30;
/// Copying more bytes than these takes longer than listing thousands of disks.
const SMALL_MAX: u64 = 1 << 30;

/// The space that a transfer may take.
pub struct Room {
    disk: Disk,
    /// The volume allocates in multiples of this.
    pub unit: u64,
    /// The bytes that instant disks will take.
    promised: u64,
    /// Bytes that may be written before the next check. Each write holds it for reading.
    budget: RwLock<AtomicU64>,
}

/// The space of ascending pieces on a volume with this unit.
pub fn space_of(pieces: impl Iterator<Item = Result<Piece>>, unit: u64) -> Result<u64> {
    let (mut units, mut end) = (0, 0);
    for piece in pieces {
        let piece = piece?;
        if piece.has_data {
            let first = end.max(piece.at / unit);
            end = piece.end().div_ceil(unit);
            units += end.saturating_sub(first);
        }
    }
    Ok(units * unit)
}

/// The space of a thick disk of this size, whose `versions` have this much data. With snapshots it
/// gets all its space again only if its original `was_allocated`.
pub(crate) fn with_provisioning(data: u64, size: u64, versions: usize, was_allocated: bool) -> u64 {
    match versions {
        1 => data.max(size),
        _ => data + if was_allocated { size } else { 0 },
    }
}

/// An estimate of the bytes that the instant disks of a volume lack. It leaves out a source of
/// 0.5.0, and what cannot be read: damage elsewhere on a volume must not prevent a restore.
fn still_to_arrive(mount: &Mount) -> Result<u64> {
    let mut sum = 0;
    each_disk(mount, &mut |listed| {
        let is_filling = |usage: &DiskUsage| usage.source_state == Some(SourceState::Filling);
        let Ok((path, usage)) = listed else { return Ok(()) };
        let Some(usage) = usage.filter(is_filling) else { return Ok(()) };
        let source = call(mount, request::SourceOf { path: encode(path) }).unwrap_or(None);
        let data = source.and_then(|needed| needed.description?.data).unwrap_or(0);
        // What its guest has written is not counted: that need not replace any of the data.
        sum += data.saturating_sub(usage.kept.unwrap_or(0) + usage.shared_max.unwrap_or(0));
        Ok(())
    })?;
    Ok(sum)
}

impl Room {
    /// The space on the volume of a disk, which need not exist yet.
    pub fn of(disk: &Disk) -> Result<Room> {
        let features = disk.call(request::Info)?.properties.features;
        let splits = features.iter().any(|feature| feature == "subextents");
        let blocks = if splits { 1 } else { EXTENT_BLOCKS };
        let unit = u64::from(blocks) * BLOCK as u64;
        Ok(Room { disk: disk.clone(), unit, promised: 0, budget: RwLock::default() })
    }

    /// Like [`Room::of`], without the space that the instant disks of all hosts have yet to fill.
    /// This lists the whole volume, which only root may.
    pub fn beside_fills(disk: &Disk) -> Result<Room> {
        let promised = if geteuid().is_root() { still_to_arrive(&disk.mount)? } else { 0 };
        Ok(Room { promised, ..Room::of(disk)? })
    }

    /// Like [`Room::beside_fills`], for a mere warning about these bytes. A few, which the margin
    /// would hold, are not worth a listing of the volume.
    pub fn for_warning(disk: &Disk, bytes: u64) -> Result<Room> {
        let is_small = bytes <= Room::margin(&disk.space()?).min(SMALL_MAX);
        if is_small { Room::of(disk) } else { Room::beside_fills(disk) }
    }

    fn margin(volume: &StatVfs) -> u64 {
        (volume.f_blocks / 100 * MARGIN_PERCENT * volume.f_frsize).min(MARGIN_MAX)
    }

    /// The bytes that may be taken. The daemon confirms a figure below `wanted`.
    pub fn spare(&self, wanted: u64) -> Result<u64> {
        let volume = self.disk.space()?;
        let margin = Room::margin(&volume) + self.promised;
        let spare = |space: StatVfs| (space.f_bavail * space.f_frsize).saturating_sub(margin);
        Ok(match spare(volume) {
            enough if wanted <= enough => enough,
            _ => spare(self.disk.space_for(wanted.saturating_add(margin))?),
        })
    }

    /// Returns the bytes that may be taken, or fails if they are fewer than these.
    pub fn ensure(&self, bytes: u64) -> Result<u64> {
        let spare = self.spare(bytes)?;
        if bytes <= spare {
            return Ok(spare);
        }
        let margin = Room::margin(&self.disk.space()?);
        let (needed, shown) = (bytes.div_ceil(1 << 20), self.disk.shown());
        let fills = match self.promised >> 20 {
            0 => String::new(),
            mib => format!(", and {mib} MiB that instant disks have yet to fetch"),
        };
        let why = format!(
            "{shown} needs {needed} MiB more, and {} MiB are free, besides {} MiB for the other \
             disks of its volume{fills}",
            spare >> 20,
            margin >> 20
        );
        Err(refused(ErrorKind::NoSpace, why))
    }

    /// Runs the write of a piece, unless that could take too much.
    pub fn spend(&self, piece: Piece, write: impl FnOnce() -> Result<()>) -> Result<()> {
        let cost = space_of([Ok(piece)].into_iter(), self.unit)?;
        // Each round ends with a budget for some thread, or with an error.
        loop {
            let budget = self.budget.read().unwrap_or_else(PoisonError::into_inner);
            if budget.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(cost)).is_ok() {
                return write();
            }
            drop(budget);
            let mut budget = self.budget.write().unwrap_or_else(PoisonError::into_inner);
            if *budget.get_mut() < cost {
                // Guests and other transfers take from the same space meanwhile.
                *budget.get_mut() = (self.ensure(cost)? / 8).min(BUDGET_MAX).max(cost);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_with_data_counts_once() {
        let pieces = [(1, 1, true), (5, 7, true), (20, 30, false), (69, 2, true)];
        let pieces =
            || pieces.map(|(at, len, has_data)| Ok(Piece { at, len, has_data })).into_iter();
        assert_eq!([1, 10].map(|unit| space_of(pieces(), unit).ok()), [Some(10), Some(40)]);
    }
}
