//! Replays a dead host's journal.
//!
//! Invariants:
//! - R7: an image is written only if the dead incarnation still holds its lock on disk, at exactly
//!   the logged generation, and the home block is invalid, of another kind or of a lower version.
//! - A revoke cancels every earlier image of its block.
//! - R8: replay is idempotent. A torn record ends the journal, unless a later one reports it as
//!   durable: that is corruption.
//!
//! The whole journal is read before the first write, and `decide` is pure, so another host can
//! restart the replay at any point with the same result.

use std::cell::Cell;
use std::collections::BTreeMap;

use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use lunfs_format::{
    BLOCK, BlockNo, Header, Holder, JOURNAL_HEADERS, JOURNAL_RING, JournalHeader, Lock, LockMode,
    RecordEntry, RecordHead, Version, VolumeId, chain, kind, kind_of, peek_header, stored_checksum,
};

use super::headers::{Headers, JournalLocation, UNREADABLE, read_ring};
use super::salvage::{self, Ring};
use crate::device::Device;
use crate::device::policy::Origin;
use crate::env::ReplayStats;
use crate::error::{Error, Kind, Result};

/// Concurrent reads and writes.
const PARALLEL: usize = 32;
/// Reads of an invalid lock or record before it counts as invalid. A read can return bad data
/// transiently, and a skipped image is lost permanently.
const READ_ATTEMPTS: usize = 3;
/// Blocks of the ring read at once.
const READ_BLOCKS: u64 = 256;

/// Reads blocks: through the lease gate in a takeover, directly in the checker.
pub type Source<'s> = dyn Fn(BlockNo, usize) -> LocalBoxFuture<'s, Result<Vec<u8>>> + 's;

/// A logged block image.
#[derive(Clone, Debug)]
pub struct Image {
    /// The lock that covers it.
    pub lock: BlockNo,
    /// The lock's generation when the image was taken.
    pub lock_generation: Version,
    /// Its version.
    pub version: Version,
    /// The block.
    pub bytes: Vec<u8>,
}

/// What replay does with one image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Write it.
    Apply,
    /// Skip it: the lock has another holder or generation, so the home block is newer.
    Refuse,
    /// The block has this version or a later one.
    Checkpointed,
}

/// Applies R7 to one image. `lock` is the current lock on disk. `on_disk` is the version of the
/// home block, if that is valid for its address and of the image's kind.
///
/// The kind matters because free space may hold the lock of a file that was never committed, with
/// the same birth as this image.
pub fn decide(
    dead: Holder,
    image: &Image,
    lock: Option<&Lock>,
    on_disk: Option<Version>,
) -> Decision {
    let covered = lock.is_some_and(|lock| {
        // Equivalent mutation (Exclusive` with true): a decoded lock has no holder in other modes.
        lock.mode == LockMode::Exclusive
            && lock.holder == Some(dead)
            && lock.generation == image.lock_generation
    });
    if !covered {
        return Decision::Refuse;
    }
    match on_disk {
        Some(version) if version >= image.version => Decision::Checkpointed,
        Some(_) | None => Decision::Apply,
    }
}

/// Reads the images to replay for a dead host; `None` if the journal is empty. `began`: the host is
/// known to have written a header, so a missing one is corruption.
///
/// A damaged header is reconstructed from the records. `progress` counts the chunks read.
pub async fn read(
    source: &Source<'_>,
    location: &JournalLocation,
    dead: Holder,
    began: bool,
    progress: &Cell<u64>,
) -> Result<Option<ReplaySet>> {
    let headers = headers(source, location).await?;
    let header = match &headers.newest {
        Some(h) if h.incarnation > dead.incarnation => {
            return Err(Error::damage(format!(
                "the journal of slot {} belongs to incarnation {}, its slot is at {}; nothing was \
                 replayed",
                dead.slot, h.incarnation, dead.incarnation
            )));
        }
        Some(h) if h.incarnation == dead.incarnation => *h,
        Some(_) | None if !began => return Ok(None),
        Some(_) | None => match salvage_header(source, location, dead, &headers, progress).await {
            // Prefer the I/O error: it may be transient.
            Err(e) if e.kind == Kind::Corrupt => return Err(headers.read_error.unwrap_or(e)),
            header => header?,
        },
    };
    let replay_set = match read_from(source, location, dead, &header, progress).await {
        // The newer copy may be the damaged one, and the tail of the older copy may have been
        // overwritten since.
        Err(e) if e.kind == Kind::Corrupt && headers.has_damage => {
            match salvage_header(source, location, dead, &headers, progress).await {
                Ok(header) => read_from(source, location, dead, &header, progress).await,
                Err(_) => Err(e),
            }
        }
        read => read,
    };
    replay_set.map(Some)
}

async fn salvage_header(
    source: &Source<'_>,
    location: &JournalLocation,
    dead: Holder,
    headers: &Headers,
    progress: &Cell<u64>,
) -> Result<JournalHeader> {
    let ring_blocks = location.group_blocks - JOURNAL_RING;
    let mut bytes = Vec::new();
    for first in (0..ring_blocks).step_by(usize::try_from(READ_BLOCKS).expect("fits")) {
        let count = READ_BLOCKS.min(ring_blocks - first);
        bytes.extend(read_chunk(source, location, first, count).await?);
        progress.set(progress.get() + 1);
    }
    let ring = Ring { location, dead, bytes: &bytes, is_blank_unwritten: headers.has_damage };
    let header = ring.header();
    let header = header.ok_or_else(|| Error::damage(salvage::refusal(location, dead)))?;
    tracing::warn!(
        event = "journal_header_damaged",
        slot = dead.slot.0,
        at = location.group.plus(JOURNAL_HEADERS[0]).0,
        "header reconstructed from the records, which are complete"
    );
    Ok(header)
}

async fn headers(source: &Source<'_>, location: &JournalLocation) -> Result<Headers> {
    Headers::read(location.volume, location.group, async |at, count| source(at, count).await).await
}

async fn read_chunk(
    source: &Source<'_>,
    location: &JournalLocation,
    first: u64,
    count: u64,
) -> Result<Vec<u8>> {
    let (at, count) = (location.group.plus(JOURNAL_RING + first), usize::try_from(count));
    read_ring(at, count.expect("fits"), async |at, count| source(at, count).await).await
}

/// The valid header with the highest version. An unreadable copy is ignored if the other is valid.
pub async fn newest_header(
    device: &Device,
    location: &JournalLocation,
) -> Result<Option<JournalHeader>> {
    let headers = headers(&|at, count| device.read(at, count).boxed_local(), location).await?;
    match (headers.newest, headers.read_error) {
        (None, Some(e)) => Err(e),
        (newest, _) => Ok(newest),
    }
}

/// Reads the ring with read-ahead.
struct Reader<'a, 's> {
    source: &'a Source<'s>,
    location: JournalLocation,
    ring_blocks: u64,
    chunk: Option<(u64, Vec<u8>)>,
    progress: &'a Cell<u64>,
}

impl Reader<'_, '_> {
    fn address(&self, position: u64) -> BlockNo {
        self.location.group.plus(JOURNAL_RING + position % self.ring_blocks)
    }

    /// A block, or [`UNREADABLE`].
    async fn any_block(&mut self, position: u64) -> Result<Vec<u8>> {
        let position = position % self.ring_blocks;
        let first = position - position % READ_BLOCKS;
        if self.chunk.as_ref().is_none_or(|(f, _)| *f != first) {
            let len = READ_BLOCKS.min(self.ring_blocks - first);
            self.chunk = Some((first, read_chunk(self.source, &self.location, first, len).await?));
            self.progress.set(self.progress.get() + 1);
        }
        let (_, bytes) = self.chunk.as_ref().expect("just read");
        let start = usize::try_from(position - first).expect("fits") * BLOCK;
        Ok(bytes[start..start + BLOCK].to_vec())
    }

    /// Reads a block that may belong to a record. An unreadable one is an error, not the end of the
    /// journal: it may hold acknowledged changes and become readable again.
    async fn block(&mut self, position: u64) -> Result<Vec<u8>> {
        let bytes = self.any_block(position).await?;
        if bytes != UNREADABLE {
            return Ok(bytes);
        }
        let why = format!("block {} of a journal cannot be read", self.address(position));
        Err(Error::new(Kind::Io, why))
    }

    /// Rejects an image that does not match its entry or lies outside the groups. Replaying it
    /// would overwrite an unrelated block.
    fn ensure_matches_entry(
        &self,
        entry: &RecordEntry,
        found: &Header,
        position: u64,
    ) -> Result<()> {
        let RecordEntry::Image { block, lock, version, .. } = *entry else { return Ok(()) };
        let is_own = found.volume == self.location.volume
            && (found.address, found.owner, found.version) == (block.0, lock, version)
            && self.location.groups.contains(&block);
        if is_own {
            return Ok(());
        }
        let why = format!("an image of block {block} in a journal does not match its entry");
        Err(Error::damaged(self.address(position), why))
    }

    /// The record head at `position`, if it belongs to the incarnation `dead`.
    async fn head(&mut self, dead: Holder, position: u64) -> Result<Option<(RecordHead, u32)>> {
        let bytes = self.block(position).await?;
        Ok(self.head_in(&bytes, dead, position).map(|head| (head, stored_checksum(&bytes))))
    }

    fn head_in(&self, bytes: &[u8], dead: Holder, position: u64) -> Option<RecordHead> {
        let head = RecordHead::decode(bytes, self.location.volume, self.address(position)).ok();
        head.filter(|h| h.slot == dead.slot && h.incarnation == dead.incarnation)
    }
}

/// An intact record.
struct Record {
    entries: Vec<RecordEntry>,
    images: Vec<Vec<u8>>,
    chain: u64,
    blocks: u64,
}

/// Reads record `sequence` at `position`, if it is intact.
async fn record(
    reader: &mut Reader<'_, '_>,
    dead: Holder,
    sequence: u64,
    position: u64,
    previous: u64,
) -> Result<Option<Record>> {
    let Some((first, _)) = reader.head(dead, position).await? else { return Ok(None) };
    if first.sequence != sequence || first.head_index != 0 || first.previous != previous {
        return Ok(None);
    }
    let mut entries = Vec::new();
    let mut checksums = Vec::new();
    for i in 0..first.head_count {
        let Some((head, checksum)) = reader.head(dead, position + u64::from(i)).await? else {
            return Ok(None);
        };
        let belongs = head.sequence == sequence
            && head.head_index == i
            && head.head_count == first.head_count
            && head.image_count == first.image_count;
        if !belongs {
            return Ok(None);
        }
        checksums.push(checksum);
        entries.extend(head.entries);
    }
    let mut images = Vec::new();
    let mut at = position + u64::from(first.head_count);
    for entry in &entries {
        if let RecordEntry::Image { checksum, .. } = entry {
            let bytes = reader.block(at).await?;
            match peek_header(&bytes) {
                Ok(found) if stored_checksum(&bytes) == *checksum => {
                    reader.ensure_matches_entry(entry, &found, at)?;
                }
                _ => return Ok(None),
            }
            images.push(bytes);
            at += 1;
        }
    }
    if images.len() != first.image_count as usize {
        return Ok(None);
    }
    Ok(Some(Record { entries, images, chain: chain(sequence, &checksums), blocks: at - position }))
}

/// The newest image of each block that no revoke cancels.
#[derive(Clone, Debug, Default)]
pub struct ReplaySet {
    /// By block.
    pub images: BTreeMap<BlockNo, Image>,
    /// Records found.
    pub records: u64,
    /// Images that revokes cancelled.
    pub revoked: u64,
}

/// Reads the journal from its tail. `progress` counts the chunks read.
async fn read_from(
    source: &Source<'_>,
    location: &JournalLocation,
    dead: Holder,
    header: &JournalHeader,
    progress: &Cell<u64>,
) -> Result<ReplaySet> {
    let ring_blocks = location.group_blocks - JOURNAL_RING;
    let mut reader =
        Reader { source, location: location.clone(), ring_blocks, chunk: None, progress };
    let mut replay_set = ReplaySet::default();
    let (mut sequence, mut position) = (header.tail_sequence, header.tail_position);
    if position >= ring_blocks {
        let why = format!("the journal of slot {} begins beyond its ring", dead.slot);
        return Err(Error::damaged(location.group.plus(JOURNAL_HEADERS[0]), why));
    }
    let mut previous = header.previous;
    let mut walked = 0;
    while walked < ring_blocks {
        let mut found = None;
        for _ in 0..READ_ATTEMPTS {
            found = record(&mut reader, dead, sequence, position, previous).await?;
            if found.is_some() {
                break;
            }
            reader.chunk = None;
        }
        let Some(record) = found else { break };
        collect(&mut replay_set, &record);
        walked += record.blocks;
        position = (position + record.blocks) % ring_blocks;
        previous = record.chain;
        sequence += 1;
        replay_set.records += 1;
    }
    ensure_no_gap(&mut reader, dead, sequence).await?;
    Ok(replay_set)
}

fn collect(replay_set: &mut ReplaySet, record: &Record) {
    let mut images = record.images.iter();
    for entry in &record.entries {
        match *entry {
            RecordEntry::Image { block, lock, lock_generation, version, .. } => {
                let bytes = images.next().expect("counted").clone();
                replay_set.images.insert(block, Image { lock, lock_generation, version, bytes });
            }
            RecordEntry::Revoke { .. } => {}
        }
    }
    // Revokes last: they cancel the images of their own record too.
    for entry in &record.entries {
        if let RecordEntry::Revoke { block } = entry
            && replay_set.images.remove(block).is_some()
        {
            replay_set.revoked += 1;
        }
    }
}

/// Fails if a later record reports `missing`, the first broken record, as durable: acknowledged
/// changes are then lost.
async fn ensure_no_gap(reader: &mut Reader<'_, '_>, dead: Holder, missing: u64) -> Result<()> {
    for position in 0..reader.ring_blocks {
        let bytes = reader.any_block(position).await?;
        let Some(head) = reader.head_in(&bytes, dead, position) else { continue };
        if head.sequence > missing && head.durable >= missing {
            return Err(Error::damage(format!(
                "record {missing} in the journal of slot {} is broken, though record {} (block {}) \
                 says it was durable; nothing was replayed",
                dead.slot,
                head.sequence,
                reader.address(position)
            )));
        }
    }
    Ok(())
}

/// The failure of a replay.
pub enum ReplayError {
    /// A read failed. All writes completed successfully.
    Read(Error),
    /// A write failed, and may land while this host lives.
    Write(Error),
    /// As `Write`, for a block that is also unreadable while other blocks are readable.
    BadBlock(Error),
}

/// Writes the images that R7 allows, without flushing. `progress` counts the images processed.
pub async fn apply(
    device: &Device,
    volume: VolumeId,
    dead: Holder,
    replay_set: &ReplaySet,
    progress: &Cell<u64>,
) -> std::result::Result<ReplayStats, ReplayError> {
    let mut done = ReplayStats {
        records: replay_set.records,
        revoked: replay_set.revoked,
        ..ReplayStats::default()
    };
    let images: Vec<(&BlockNo, &Image)> = replay_set.images.iter().collect();
    for chunk in images.chunks(PARALLEL) {
        let jobs = chunk.iter().map(async |(at, image)| {
            let done = apply_one(device, volume, dead, **at, image).await;
            progress.set(progress.get() + 1);
            done
        });
        let mut read_error = None;
        for result in join_all(jobs).await {
            match result {
                Ok(Decision::Apply) => done.applied += 1,
                Ok(Decision::Refuse) => done.refused += 1,
                Ok(Decision::Checkpointed) => done.in_place += 1,
                // A write error takes precedence: after a read error the claim is handed back.
                Err(ReplayError::Read(e)) => read_error = Some(e),
                Err(unwritten) => return Err(unwritten),
            }
        }
        if let Some(e) = read_error {
            return Err(ReplayError::Read(e));
        }
    }
    Ok(done)
}

async fn apply_one(
    device: &Device,
    volume: VolumeId,
    dead: Holder,
    at: BlockNo,
    image: &Image,
) -> std::result::Result<Decision, ReplayError> {
    let lock = lock_of(device, volume, image).await.map_err(ReplayError::Read)?;
    let on_disk = match device.read(at, 1).await {
        // The journal has the contents, and rewriting usually fixes a bad block. If the lock is
        // unreadable too, the path has failed.
        Err(e) if e.kind == Kind::Io => {
            device.read_sector(image.lock.offset()).await.map_err(ReplayError::Read)?;
            None
        }
        read => Some(read.map_err(ReplayError::Read)?),
    };
    let kind = kind_of(&image.bytes);
    let version = on_disk
        .as_ref()
        .and_then(|on_disk| peek_header(on_disk).ok())
        .filter(|h| h.volume == volume && h.address == at.0 && Some(h.kind) == kind)
        .map(|h| h.version);
    let decision = decide(dead, image, lock.as_ref(), version);
    if decision == Decision::Apply {
        assert_eq!(lock.and_then(|it| it.holder), Some(dead), "no live host owns the block (R7)");
        assert!(version < Some(image.version), "a replay never undoes a later change (R7)");
        let done = device.write_for(Origin::Replay, at, image.bytes.clone(), false).await;
        done.map_err(if on_disk.is_some() { ReplayError::Write } else { ReplayError::BadBlock })?;
    }
    Ok(decision)
}

/// Reads the current lock of an image. A persistently damaged lock counts as absent (`None`), so
/// that it does not block the recovery of the host's other locks.
async fn lock_of(device: &Device, volume: VolumeId, image: &Image) -> Result<Option<Lock>> {
    for _ in 0..READ_ATTEMPTS {
        let bytes = device.read_sector(image.lock.offset()).await?;
        match Lock::decode(&bytes, volume, image.lock) {
            Ok(lock) => return Ok(Some(lock)),
            // The lock may be gone, or the read may have been misdirected.
            Err(_) if kind_of(&bytes) != Some(kind::LOCK) => {}
            Err(e) => {
                let at = image.lock.0;
                tracing::error!(event = "lock_damaged", at, error = %e, "read again");
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Incarnation, LockObject, Lvb, SlotNo};

    use super::*;

    fn dead() -> Holder {
        Holder { slot: SlotNo(2), incarnation: Incarnation(5) }
    }

    fn version(birth: u64, count: u64) -> Version {
        Version { birth, count }
    }

    fn lock() -> Lock {
        Lock {
            mode: LockMode::Exclusive,
            object: LockObject::Inode,
            holder: Some(dead()),
            generation: version(1, 5),
            nonce: 1,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        }
    }

    fn image() -> Image {
        Image {
            lock: BlockNo(100),
            lock_generation: version(1, 5),
            version: version(3, 7),
            bytes: Vec::new(),
        }
    }

    #[test]
    fn an_image_is_replayed_only_under_its_lock_generation() {
        let on_disk = Some(version(3, 6));
        assert_eq!(decide(dead(), &image(), Some(&lock()), on_disk), Decision::Apply);
        assert_eq!(decide(dead(), &image(), None, on_disk), Decision::Refuse);
        let later = Lock { generation: version(1, 6), ..lock() };
        assert_eq!(decide(dead(), &image(), Some(&later), on_disk), Decision::Refuse);
        let other = Holder { slot: SlotNo(2), incarnation: Incarnation(6) };
        let taken = Lock { holder: Some(other), ..lock() };
        assert_eq!(decide(dead(), &image(), Some(&taken), on_disk), Decision::Refuse);
        let free = Lock { mode: LockMode::Free, holder: None, ..lock() };
        assert_eq!(decide(dead(), &image(), Some(&free), on_disk), Decision::Refuse);
    }

    #[test]
    fn an_image_never_replaces_an_equal_or_newer_version() {
        let judged = |on_disk| decide(dead(), &image(), Some(&lock()), on_disk);
        assert_eq!(judged(Some(version(3, 7))), Decision::Checkpointed);
        assert_eq!(judged(Some(version(3, 8))), Decision::Checkpointed);
        assert_eq!(judged(Some(version(4, 1))), Decision::Checkpointed);
        assert_eq!(judged(Some(version(2, 99))), Decision::Apply);
        assert_eq!(judged(None), Decision::Apply);
    }

    /// The image of a freed block must not overwrite its new contents.
    #[test]
    fn a_revoke_cancels_the_images_of_its_own_and_of_earlier_records() {
        let entry = |block| RecordEntry::Image {
            block: BlockNo(block),
            lock: BlockNo(100),
            lock_generation: version(1, 5),
            version: version(3, 7),
            checksum: 0,
        };
        let revoke = |block| RecordEntry::Revoke { block: BlockNo(block) };
        let record = |entries: Vec<RecordEntry>| {
            let count = entries.iter().filter(|e| matches!(e, RecordEntry::Image { .. })).count();
            Record { images: vec![Vec::new(); count], entries, chain: 0, blocks: 1 }
        };
        let mut replay_set = ReplaySet::default();
        collect(&mut replay_set, &record(vec![entry(1), entry(2)]));
        collect(&mut replay_set, &record(vec![revoke(1), entry(3), revoke(3)]));
        collect(&mut replay_set, &record(vec![entry(4)]));
        let left: Vec<u64> = replay_set.images.keys().map(|at| at.0).collect();
        assert_eq!((left, replay_set.revoked), (vec![2, 4], 2));
    }
}
