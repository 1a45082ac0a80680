//! The space that imports still need.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_mover::room::Room;
use lunfs_paths::resolve;

use super::inspect::{self, milestone_name};
use super::layout::base_path;
use super::order::{Mode, Order};
use super::places;

/// Estimates the space of disks, and counts each base and each shared disk once.
#[derive(Default)]
pub struct Estimate {
    counted: BTreeSet<PathBuf>,
}

impl Estimate {
    /// The bytes that a disk at this path lacks, with those of its bases.
    pub(super) fn add(
        &mut self,
        order: &Order<'_>,
        path: &Path,
        disk: &inspect::Disk,
    ) -> Result<u64> {
        let max = if order.adjustments.with_snapshots { u64::MAX } else { disk.opened.size };
        if disk.is_shared {
            let is_missing = self.counted.insert(path.into()) && places::existing(path)?.is_none();
            return Ok(if is_missing { disk.opened.size } else { 0 });
        }
        if let Some(begun) = places::begun(path)? {
            return match begun.exists()? {
                true => Ok(0),
                false => Ok(lacking(&begun.partial(), disk)?.min(max)),
            };
        }
        let Some(base) = disk.base.as_ref().filter(|_| order.mode != Mode::Instant) else {
            return Ok(disk.data.min(max));
        };
        let path = base_path(&order.to, base);
        let below =
            if self.counted.insert(path.clone()) { self.add(order, &path, base)? } else { 0 };
        Ok((disk.data - base.data).min(max) + below)
    }
}

/// The data in the links that a partial disk lacks, without the part that it has of the next.
fn lacking(partial: &Disk, from: &inspect::Disk) -> Result<u64> {
    let found = partial.call(request::Disk { path: partial.path(), space: false })?;
    let is_copied = |depth: &usize| {
        let name = milestone_name(&from.opened, *depth);
        found.snapshots.iter().any(|listed| listed.snapshot.name == name)
    };
    let depth = (1..=from.opened.chain.depth()).rfind(is_copied).unwrap_or(0);
    Ok(from.data_above(depth).saturating_sub(found.allocated))
}

/// The bytes that imports may take on the volume or in the pool of a directory.
pub fn available(to: &Path) -> Result<u64> {
    let spare = |dir: PathBuf| Room::beside_fills(&Disk::named(&dir.join("new"))?)?.spare(u64::MAX);
    resolve::points(to)?.into_iter().map(spare).sum()
}
