//! Finds how far the accidents may reach that have overwritten blocks of metadata.
//!
//! A *witness* is a block that must hold metadata, and has no trace of that. Doubt spreads from it
//! in both directions, up to the next intact metadata. If the witness is filled with one byte, as
//! after a discard, it spreads only over that byte, unless another witness follows.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use lunfs_core::Result;
use lunfs_core::env::Lun;
use lunfs_format::{
    BLOCK, BlockNo, Geometry, Lock, LockObject, SECTOR, Superblock, VolumeId, peek_header,
};

use super::ranges::Ranges;
use crate::media::PARALLEL;

/// Blocks read at once.
const READ_BLOCKS: u64 = 256;

/// A volume as the repair has found it.
pub(crate) struct Wipes<'a> {
    lun: &'a dyn Lun,
    volume: VolumeId,
    geometry: Geometry,
    /// The block after the initialised groups.
    end: u64,
    /// The witnesses among the locks and headers of groups.
    of_groups: BTreeSet<u64>,
}

/// The blocks between a witness and the next intact metadata in one direction.
struct Spread {
    /// All of them.
    unproven: u64,
    /// The nearest of them, which look as the accident would have left them.
    alike: u64,
}

impl<'a> Wipes<'a> {
    /// Examines the first blocks of so many groups.
    pub async fn of(lun: &'a dyn Lun, superblock: &Superblock, groups: u64) -> Result<Wipes<'a>> {
        let (volume, geometry) = (superblock.volume, superblock.geometry());
        let (end, of_groups) = (geometry.group_start(groups).0, BTreeSet::new());
        let mut wipes = Wipes { lun, volume, geometry, end, of_groups };
        let starts = Vec::from_iter((0..groups).map(|index| geometry.group_start(index)));
        for batch in starts.chunks(PARALLEL) {
            let pairs = try_join_all(batch.iter().map(|at| lun.read(at.offset(), 2 * BLOCK)));
            for (at, pair) in batch.iter().zip(pairs.await?) {
                let (lock, header) = pair.split_at(BLOCK);
                // No repair rewrites the header that a journal's group once had.
                let is_journal = Lock::decode(lock, volume, *at)
                    .is_ok_and(|lock| lock.object == LockObject::Journal);
                let found = [wipes.is_gone(lock), wipes.is_gone(header) && !is_journal];
                let blocks = (at.0..).zip(found);
                wipes.of_groups.extend(blocks.filter_map(|(at, is_gone)| is_gone.then_some(at)));
            }
        }
        Ok(wipes)
    }

    /// A flipped bit or a torn write leaves the magic or the ID of the volume.
    fn is_gone(&self, block: &[u8]) -> bool {
        let has_id = block[..64].windows(16).any(|bytes| bytes == self.volume.0);
        !has_id && (lunfs_format::kind_of(block).is_none() || peek_header(block).is_ok())
    }

    /// Whether no group has a witness.
    pub fn is_empty(&self) -> bool {
        self.of_groups.is_empty()
    }

    /// Whether the start of the next group was overwritten, and perhaps the end of this one.
    pub async fn reach_back_into(&self, group: BlockNo) -> Result<bool> {
        let next = group.0 + u64::from(self.geometry.group_blocks);
        Ok(self.of_groups.range(next..next + 2).count() == 2
            && self.spread(next, next - 1).await?.alike > 0)
    }

    /// The blocks in doubt. `damaged` are those of files that should hold metadata, and do not.
    pub(super) async fn doubtful(&self, damaged: BTreeSet<u64>) -> Result<Ranges> {
        let mut witnesses = self.of_groups.clone();
        for at in damaged {
            witnesses.extend(self.is_gone(&self.read(at, 1).await?).then_some(at));
        }
        let (mut doubtful, mut reached) = (Ranges::default(), self.geometry.groups_start.0);
        for at in witnesses.iter().copied() {
            let next = witnesses.range(at + 1..).next().copied();
            let before = self.spread(at, reached.min(at)).await?;
            let after = self.spread(at, next.unwrap_or(self.end).max(at + 1) - 1).await?;
            let is_between = next == Some(at + 1 + after.unproven);
            reached = at + 1 + if is_between { after.unproven } else { after.alike };
            doubtful.insert(at - before.alike..reached);
        }
        Ok(doubtful)
    }

    /// Reads from a witness up to and including the block `limit`, on either side of it.
    async fn spread(&self, witness: u64, limit: u64) -> Result<Spread> {
        let own = self.read(witness, 1).await?;
        let is_filled = own.chunks(SECTOR).all(|sector| sector[1..] == sector[..SECTOR - 1]);
        let (is_backwards, last) = (limit < witness, BLOCK - SECTOR);
        let (fill, near_sector) = if is_backwards { (own[0], last) } else { (own[last], 0) };
        let mut spread = Spread { unproven: 0, alike: 0 };
        while spread.unproven < witness.abs_diff(limit) {
            let count = READ_BLOCKS.min(witness.abs_diff(limit) - spread.unproven);
            let first = if is_backwards {
                witness - spread.unproven - count
            } else {
                witness + spread.unproven + 1
            };
            let bytes = self.read(first, count).await?;
            let mut blocks = Vec::from_iter(bytes.chunks(BLOCK));
            if is_backwards {
                blocks.reverse();
            }
            for block in blocks {
                if peek_header(block).is_ok_and(|header| header.volume == self.volume) {
                    return Ok(spread);
                }
                // An accident may end within a block.
                let is_alike = !is_filled || block[near_sector..][..SECTOR] == [fill; SECTOR];
                spread.alike += u64::from(is_alike && spread.alike == spread.unproven);
                spread.unproven += 1;
            }
        }
        Ok(spread)
    }

    async fn read(&self, first: u64, count: u64) -> Result<Vec<u8>> {
        Ok(self.lun.read(BlockNo(first).offset(), count as usize * BLOCK).await?)
    }
}
