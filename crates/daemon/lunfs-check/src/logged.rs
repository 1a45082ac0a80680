//! The images that remain in the rings of all journals after their checkpoints.
//!
//! They reveal a block that is valid but outdated, and replace a damaged one. Requires an idle
//! volume, on which every committed image has reached its home block.
//!
//! A *series* is an unbroken sequence of records of one incarnation. It is *closed* if no later
//! record of that incarnation can exist.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use lunfs_core::Result;
use lunfs_format::{
    BLOCK, BlockNo, Incarnation, JOURNAL_RING, Lock, LockMode, Lvb, RecordEntry, RecordHead,
    Version, kind_of, peek_header, stored_checksum,
};

use super::groups::{GroupUse, Groups, Journal, ring_blocks};
use super::media::{Media, PARALLEL};
use super::suspects::Basis;
use super::walk::Walk;

/// Blocks of a ring read at once.
const READ_BLOCKS: u64 = 64;

/// The newest image of a block.
#[derive(Clone, Copy)]
pub(super) struct Image {
    /// Its block in the ring.
    pub copy: BlockNo,
    pub lock: BlockNo,
    /// Its version and checksum.
    pub value: Lvb,
    generation: Version,
    /// The first block of its series.
    series: BlockNo,
}

/// The newest image of each block that has one.
#[derive(Default)]
pub(super) struct Logged {
    pub images: BTreeMap<BlockNo, Image>,
    closed: BTreeSet<BlockNo>,
}

/// The used part of a ring.
struct Ring<'a> {
    media: &'a Media<'a>,
    start: BlockNo,
    bytes: Vec<u8>,
}

impl<'a> Ring<'a> {
    async fn read(media: &'a Media<'a>, journal: &Journal) -> Result<Ring<'a>> {
        let (start, len) = (journal.start.plus(JOURNAL_RING), media.geometry.ring_blocks());
        let mut bytes = Vec::new();
        for first in (0..len).step_by(READ_BLOCKS as usize) {
            let count = READ_BLOCKS.min(len - first) as usize;
            let chunk = ring_blocks(media, start.plus(first), count).await?;
            if chunk.chunks(BLOCK).all(|block| kind_of(block).is_none()) {
                break;
            }
            bytes.extend(chunk);
        }
        Ok(Ring { media, start, bytes })
    }

    fn block(&self, position: u64) -> Option<(BlockNo, &[u8])> {
        let position = position % self.media.geometry.ring_blocks();
        Some((self.start.plus(position), self.bytes.chunks(BLOCK).nth(position as usize)?))
    }

    fn head(&self, position: u64) -> Option<RecordHead> {
        let (at, bytes) = self.block(position)?;
        let is_head = kind_of(bytes) == Some(lunfs_format::kind::JOURNAL_RECORD);
        is_head.then(|| RecordHead::decode(bytes, self.media.volume(), at).ok())?
    }

    /// The images of the record that begins with `first`, if it is intact.
    fn images(
        &self,
        position: u64,
        first: &RecordHead,
        series: BlockNo,
    ) -> Option<Vec<(BlockNo, Image)>> {
        let (mut images, end) = (Vec::new(), position + u64::from(first.head_count));
        let id = |head: &RecordHead| (head.incarnation, head.sequence);
        for at in position..end {
            for entry in self.head(at).filter(|head| id(head) == id(first))?.entries {
                let RecordEntry::Image { block, lock, lock_generation, version, checksum } = entry
                else {
                    continue;
                };
                let (copy, bytes) = self.block(end + images.len() as u64)?;
                let header = peek_header(bytes).ok()?;
                if (header.address, header.version, stored_checksum(bytes))
                    != (block.0, version, checksum)
                {
                    return None;
                }
                let (value, generation) = (Lvb { version, checksum }, lock_generation);
                images.push((block, Image { copy, lock, value, generation, series }));
            }
        }
        Some(images)
    }
}

impl Logged {
    pub async fn read(media: &Media<'_>, groups: &Groups) -> Result<Logged> {
        let mut logged = Logged::default();
        for journal in &groups.journals {
            let ring = Ring::read(media, journal).await?;
            let mut heads: BTreeMap<Incarnation, BTreeMap<u64, _>> = BTreeMap::new();
            for position in 0..(ring.bytes.len() / BLOCK) as u64 {
                if let Some(head) = ring.head(position).filter(|head| head.head_index == 0) {
                    let records = heads.entry(head.incarnation).or_default();
                    records.insert(head.sequence, (position, head));
                }
            }
            heads.values().for_each(|records| logged.add(&ring, journal, records));
        }
        Ok(logged)
    }

    /// Adds the records of one incarnation.
    fn add(&mut self, ring: &Ring<'_>, of: &Journal, records: &BTreeMap<u64, (u64, RecordHead)>) {
        let mut last: Option<(u64, BlockNo)> = None;
        for (sequence, (position, head)) in records {
            let continued = last.take().filter(|(before, _)| before + 1 == *sequence);
            let series = continued.map_or(ring.start.plus(*position), |(_, series)| series);
            // No replay has applied a record whose predecessor was torn.
            let is_committed = continued.is_some() || head.durable >= sequence.saturating_sub(1);
            let Some(images) = ring.images(*position, head, series).filter(|_| is_committed) else {
                continue;
            };
            for (block, image) in images {
                let newest = self.images.entry(block).or_insert(image);
                if image.value.version >= newest.value.version {
                    *newest = image;
                }
            }
            last = Some((*sequence, series));
        }
        let Some((sequence, series)) = last else { return };
        let (position, head) = &records[&sequence];
        let end = position + u64::from(head.head_count) + u64::from(head.image_count);
        let is_closed = match of.newest.filter(|header| header.incarnation == head.incarnation) {
            Some(header) => sequence + 1 >= header.tail_sequence,
            // Later incarnations write from the start of the ring, and have not reached this
            // record. So they can have overwritten its successor only if that began there.
            None => end < ring.media.geometry.ring_blocks(),
        };
        self.closed.extend(is_closed.then_some(series));
    }

    /// The image of a block, if it is newer than `version`.
    pub fn newer(&self, at: BlockNo, version: Option<Version>) -> Option<&Image> {
        self.images.get(&at).filter(|image| Some(image.value.version) > version)
    }

    /// Whether `value` is provably the last state of the block that `lock`, at `at`, protects.
    pub fn is_last(&self, at: BlockNo, lock: &Lock, value: Lvb) -> bool {
        let image =
            self.images.get(&at.plus(1)).filter(|image| self.closed.contains(&image.series));
        lock.mode == LockMode::Free && lock.lvb == value
            || image
                .is_some_and(|image| (image.value, image.generation) == (value, lock.generation))
    }

    /// Whether the image of a node is the one that belongs to this state of its inode. Each change
    /// of a tree also changes its inode.
    pub fn belongs_to(&self, node: &Image, inode: Lvb) -> bool {
        let same =
            |image: &Image| (image.series, image.generation) == (node.series, node.generation);
        self.closed.contains(&node.series)
            && self
                .images
                .get(&node.lock.plus(1))
                .is_some_and(|image| same(image) && image.value == inode)
    }
}

impl Walk<'_, '_> {
    /// Reports blocks in use that are older than their images.
    pub async fn find_outdated(&mut self) -> Result<()> {
        let logged = Logged::read(self.media, self.groups).await?;
        let used = logged.images.iter().filter(|(at, image)| self.is_in_use(**at, image.lock));
        for batch in used.collect::<Vec<_>>().chunks(PARALLEL) {
            let reads = join_all(batch.iter().map(|(at, _)| self.media.blocks(**at, 1))).await;
            for ((at, image), bytes) in batch.iter().zip(reads) {
                let header = peek_header(&bytes?).ok().filter(|header| header.address == at.0);
                let logged = image.value.version;
                if let Some(found) =
                    header.map(|header| header.version).filter(|found| *found < logged)
                {
                    let name = match self.media.geometry.group_of(image.lock) {
                        Some(index) if self.groups.locks.contains_key(&image.lock) => {
                            format!("group {index}")
                        }
                        _ => self.path(image.lock),
                    };
                    let what = format!("the block has version {found}, a journal has {logged}");
                    let what = format!("{name}: {what}: a write was lost");
                    self.suspects.error(**at, Basis::Volume, what);
                }
            }
        }
        Ok(())
    }

    fn is_in_use(&self, at: BlockNo, lock: BlockNo) -> bool {
        let group =
            self.media.geometry.group_of(at).and_then(|index| self.groups.uses.get(index as usize));
        let is_group =
            self.groups.locks.contains_key(&lock) && matches!(group, Some(GroupUse::Files(_)));
        let is_inode = self.objects.contains_key(&lock)
            && self
                .locks
                .get(&lock)
                .copied()
                .flatten()
                .is_some_and(|lock| lock.mode != LockMode::Deleted);
        at == lock.plus(1) && (is_group || is_inode) || self.references.has_node(at, lock)
    }
}
