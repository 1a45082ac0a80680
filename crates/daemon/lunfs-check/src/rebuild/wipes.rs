//! Estimates which data a *wipe* has destroyed: a stray `dd`, `mkfs` or discard over a range of the
//! volume. Data blocks cannot show that they were overwritten, but the metadata between them can.
//!
//! A *witness* is a block that must hold metadata, and has no trace of it. The wipe that hit it may
//! reach in both directions up to the next intact metadata, so the data in between is *doubtful*.
//! A witness that is filled with one byte, as after a discard, narrows that to the adjacent blocks
//! with the same byte. All blocks between two witnesses are doubtful, unless intact metadata
//! separates them.
//!
//! ```text
//! M intact metadata    d data    0 data that reads as zeroes    W witness    Z witness of zeroes
//!
//!            M d d W d d M      M d 0 Z 0 0 d M      M d Z d d Z d M
//! doubtful     ^^^^^^^^^            ^^^^^^^              ^^^^^^^
//! ```
//!
//! This module only reads. Its plain numbers are block numbers, or counts of blocks.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use lunfs_core::Result;
use lunfs_core::env::Lun;
use lunfs_format::{
    BLOCK, BlockNo, Geometry, Lock, LockObject, SECTOR, Superblock, VolumeId, kind_of, peek_header,
};

use super::ranges::Ranges;
use crate::media::PARALLEL;

/// Blocks read at once.
const READ_BLOCKS: u64 = 256;
/// The bytes at the start of a metadata block that name its kind and its volume.
const HEADER_LEN: usize = 64;

/// The wipes of a volume, as the repair has found it.
pub(crate) struct Wipes<'a> {
    lun: &'a dyn Lun,
    volume: VolumeId,
    geometry: Geometry,
    /// The block after the last initialised group.
    groups_end: u64,
    /// The witnesses among the first two blocks of each group: its lock and its header.
    group_witnesses: BTreeSet<u64>,
}

/// The side of a witness that is examined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Before,
    After,
}

/// How far a wipe reaches on one side of a witness, in blocks.
#[derive(Default)]
struct Reach {
    /// Up to the next intact metadata, or to the end of the search.
    possible: u64,
    /// Up to the first of those blocks that does not look wiped.
    apparent: u64,
}

impl<'a> Wipes<'a> {
    /// Looks for witnesses at the start of each of the volume's `groups` initialised groups.
    pub async fn of(lun: &'a dyn Lun, superblock: &Superblock, groups: u64) -> Result<Wipes<'a>> {
        let geometry = superblock.geometry();
        let mut wipes = Wipes {
            lun,
            volume: superblock.volume,
            geometry,
            groups_end: geometry.group_start(groups).0,
            group_witnesses: BTreeSet::new(),
        };
        let starts = Vec::from_iter((0..groups).map(|index| geometry.group_start(index)));
        for batch in starts.chunks(PARALLEL) {
            let reads = batch.iter().map(|group| lun.read(group.offset(), 2 * BLOCK));
            for (group, blocks) in batch.iter().zip(try_join_all(reads).await?) {
                let (lock, header) = blocks.split_at(BLOCK);
                wipes.add_group_witnesses(*group, lock, header);
            }
        }
        Ok(wipes)
    }

    fn add_group_witnesses(&mut self, group: BlockNo, lock: &[u8], header: &[u8]) {
        if self.is_wiped(lock) {
            self.group_witnesses.insert(group.0);
        }
        // A journal's group no longer uses its header, and no repair rewrites it. So that header
        // may still show a wipe that was repaired long ago.
        let is_journal = Lock::decode(lock, self.volume, group)
            .is_ok_and(|lock| lock.object == LockObject::Journal);
        if self.is_wiped(header) && !is_journal {
            self.group_witnesses.insert(group.0 + 1);
        }
    }

    /// Whether a block that must hold metadata has no trace of it. A flipped bit or a torn write
    /// leaves the magic or the ID of the volume.
    fn is_wiped(&self, block: &[u8]) -> bool {
        let id = self.volume.0;
        let has_our_id = block[..HEADER_LEN].windows(id.len()).any(|bytes| bytes == id);
        let has_magic = kind_of(block).is_some();
        // A valid block without our ID belongs to another volume, which was written over this one.
        !has_our_id && (!has_magic || peek_header(block).is_ok())
    }

    /// Whether the lock and the header of every group have escaped a wipe.
    pub fn is_empty(&self) -> bool {
        self.group_witnesses.is_empty()
    }

    /// Whether a wipe of the next group's lock and header seems to include the end of `group`.
    pub async fn reach_back_into(&self, group: BlockNo) -> Result<bool> {
        let next_lock = group.0 + u64::from(self.geometry.group_blocks);
        let next_header = next_lock + 1;
        if ![next_lock, next_header].iter().all(|block| self.group_witnesses.contains(block)) {
            return Ok(false);
        }
        Ok(self.reach(next_lock, Side::Before, 1).await?.apparent > 0)
    }

    /// The doubtful blocks, with the witnesses. `damaged_metadata` has the metadata blocks of files
    /// that could not be decoded; the wiped ones among them are witnesses too.
    pub(super) async fn doubtful(&self, damaged_metadata: BTreeSet<u64>) -> Result<Ranges> {
        let mut witnesses = self.group_witnesses.clone();
        for block in damaged_metadata {
            if self.is_wiped(&self.read(block, 1).await?) {
                witnesses.insert(block);
            }
        }
        let mut doubtful = Ranges::default();
        // The end of the last doubtful range, before which no block needs another look.
        let mut judged_end = self.geometry.groups_start.0;
        for witness in witnesses.iter().copied() {
            let following = witness + 1;
            let next_witness = witnesses.range(following..).next().copied();
            let gap_before = witness.saturating_sub(judged_end);
            let gap_after = next_witness.unwrap_or(self.groups_end).saturating_sub(following);
            let before = self.reach(witness, Side::Before, gap_before).await?;
            let after = self.reach(witness, Side::After, gap_after).await?;
            let joins_next = next_witness == Some(following + after.possible);
            judged_end = following + if joins_next { after.possible } else { after.apparent };
            doubtful.insert(witness - before.apparent..judged_end);
        }
        Ok(doubtful)
    }

    /// Examines at most `blocks_max` blocks on one side of a witness, the nearest first.
    async fn reach(&self, witness: u64, side: Side, blocks_max: u64) -> Result<Reach> {
        let fill = fill_byte(&self.read(witness, 1).await?, side);
        let mut reach = Reach::default();
        while reach.possible < blocks_max {
            let count = READ_BLOCKS.min(blocks_max - reach.possible);
            let first = match side {
                Side::Before => witness - reach.possible - count,
                Side::After => witness + reach.possible + 1,
            };
            let bytes = self.read(first, count).await?;
            let mut blocks = Vec::from_iter(bytes.chunks(BLOCK));
            if side == Side::Before {
                blocks.reverse();
            }
            for block in blocks {
                if self.is_intact_metadata(block) {
                    return Ok(reach);
                }
                if reach.apparent == reach.possible && looks_wiped(block, side, fill) {
                    reach.apparent += 1;
                }
                reach.possible += 1;
            }
        }
        Ok(reach)
    }

    fn is_intact_metadata(&self, block: &[u8]) -> bool {
        peek_header(block).is_ok_and(|header| header.volume == self.volume)
    }

    async fn read(&self, first: u64, count: u64) -> Result<Vec<u8>> {
        Ok(self.lun.read(BlockNo(first).offset(), count as usize * BLOCK).await?)
    }
}

/// If each sector of a witness is filled with one byte, the byte at its edge on this side.
fn fill_byte(witness: &[u8], side: Side) -> Option<u8> {
    let is_filled = witness.chunks(SECTOR).all(|sector| sector[1..] == sector[..SECTOR - 1]);
    is_filled.then(|| match side {
        Side::Before => witness[0],
        Side::After => witness[BLOCK - 1],
    })
}

/// Whether a block on this side of a witness looks as the wipe would have left it. Without a `fill`
/// byte, any block does. A wipe may end within a block, so only the nearest sector counts.
fn looks_wiped(block: &[u8], side: Side, fill: Option<u8>) -> bool {
    let nearest_sector = match side {
        Side::Before => &block[BLOCK - SECTOR..],
        Side::After => &block[..SECTOR],
    };
    fill.is_none_or(|byte| nearest_sector == [byte; SECTOR])
}
