//! The checker's read access to a volume.
//!
//! Invariant: nothing is read outside the volume, except through `whole_device`.

use lunfs_core::env::Lun;
use lunfs_core::journal::flush_log::{FlushedWrites, read_flush_log};
use lunfs_core::journal::headers::JournalLocation;
use lunfs_core::offline::{IN_REPAIR, repair_mark};
use lunfs_core::{Error, Kind, Result};
use lunfs_format::{
    BLOCK, BlockNo, DecodeError, FlushLog, Geometry, HEARTBEAT_START, LayerRef, Lock, LockMode,
    SUPERBLOCK_COPIES, Superblock, VolumeId, peek_header, stored_checksum,
};

use super::suspects::{Basis, Suspects};

/// Concurrent reads.
pub(super) const PARALLEL: usize = 32;
/// Attempts of one read.
const ATTEMPTS_MAX: u32 = 3;

/// A volume that is being read.
pub(super) struct Media<'d> {
    lun: &'d dyn Lun,
    pub superblock: Superblock,
    pub geometry: Geometry,
    /// Copies of the superblock that are readable but invalid.
    pub damaged_copies: Vec<BlockNo>,
}

/// A lock and its protected block.
pub(super) struct LockedBlock {
    pub lock: std::result::Result<Lock, DecodeError>,
    pub protected: Vec<u8>,
}

impl<'d> Media<'d> {
    /// Reads both copies of the superblock; one valid copy suffices.
    pub async fn open(lun: &'d dyn Lun, suspects: &mut Suspects) -> Result<Media<'d>> {
        let device = lun.capabilities();
        let mut copies = Vec::new();
        for at in SUPERBLOCK_COPIES {
            let copy = match read(lun, device.size, at.offset(), BLOCK).await {
                Ok(bytes) => Superblock::decode(&bytes, at)
                    .map_err(|why| Error::new(Kind::Corrupt, format!("block {at}: {why}"))),
                Err(why) => Err(why),
            };
            copies.push((at, copy));
        }
        if let [(_, Ok(first)), (_, Ok(second))] = &copies[..]
            && first.volume != second.volume
        {
            let slot = peek_header(&read(lun, device.size, HEARTBEAT_START.offset(), BLOCK).await?);
            let foreign = usize::from(!slot.is_ok_and(|slot| slot.volume == second.volume));
            let (_, copy) = &mut copies[foreign];
            *copy = Err(Error::new(Kind::Corrupt, "it is that of another volume"));
        }
        let is_damaged =
            |copy: &Result<Superblock>| copy.as_ref().is_err_and(|why| why.kind == Kind::Corrupt);
        let damaged = copies.iter().filter(|(_, copy)| is_damaged(copy));
        let damaged_copies = damaged.map(|(at, _)| *at).collect();
        let superblock = match choose(copies, suspects) {
            Ok(superblock) => superblock,
            Err(error) => return Err(lunfs_core::offline::explain(lun, error).await),
        };
        let geometry = superblock.geometry();
        if device.size / (BLOCK as u64) < superblock.volume_blocks {
            return Err(Error::new(
                Kind::Invalid,
                format!(
                    "the volume has {} blocks of 4 KiB, the device only {}: it cannot be checked",
                    superblock.volume_blocks,
                    device.size / BLOCK as u64
                ),
            ));
        }
        Ok(Media { lun, superblock, geometry, damaged_copies })
    }

    /// The blocks of the device.
    pub fn device_blocks(&self) -> u64 {
        self.lun.capabilities().size / BLOCK as u64
    }

    /// The volume as if it had grown over all of its device.
    pub fn whole_device(&self) -> Media<'d> {
        let grown = self.superblock.grown(self.device_blocks());
        let superblock = grown.unwrap_or_else(|_| self.superblock.clone());
        let geometry = superblock.geometry();
        Media { lun: self.lun, superblock, geometry, damaged_copies: Vec::new() }
    }

    /// The identity of the volume.
    pub fn volume(&self) -> VolumeId {
        self.superblock.volume
    }

    /// The location of the journal in the group at `group`.
    pub fn journal(&self, group: BlockNo) -> JournalLocation {
        let geometry = &self.geometry;
        JournalLocation {
            volume: self.volume(),
            group,
            group_blocks: geometry.group_blocks.into(),
            groups: geometry.groups_start..geometry.group_start(geometry.group_count),
        }
    }

    /// Reads whole blocks.
    pub async fn blocks(&self, at: BlockNo, count: usize) -> Result<Vec<u8>> {
        self.bytes(at.offset(), count * BLOCK).await
    }

    /// Reads the flush log of a layer.
    pub async fn flush_log(&self, log: FlushLog, layer: LayerRef) -> Result<FlushedWrites> {
        read_flush_log(log, self.volume(), layer, async |at, count| self.blocks(at, count).await)
            .await
    }

    /// Reads bytes of the volume.
    pub async fn bytes(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        let size = self.superblock.volume_blocks * BLOCK as u64;
        read(self.lun, size, at, len).await
    }

    /// Reads a lock and its protected block.
    pub async fn pair(&self, at: BlockNo) -> Result<LockedBlock> {
        let mut bytes = self.blocks(at, 2).await?;
        let mut protected = bytes.split_off(BLOCK);
        let lock = self.lock_in(&bytes, at);
        let is_bound = |lock: Lock| lock.mode == LockMode::Free;
        if lock.is_ok_and(|lock| is_bound(lock) && lock.lvb.checksum != stored_checksum(&protected))
        {
            // A two-block read is not atomic: the protected block may have been read before the
            // release.
            protected = self.blocks(at.plus(1), 1).await?;
        }
        Ok(LockedBlock { lock, protected })
    }

    /// Reads a lock alone.
    pub async fn lock(&self, at: BlockNo) -> Result<std::result::Result<Lock, DecodeError>> {
        Ok(self.lock_in(&self.blocks(at, 1).await?, at))
    }

    /// The lock in the first logical block of `bytes`.
    pub fn lock_in(&self, bytes: &[u8], at: BlockNo) -> std::result::Result<Lock, DecodeError> {
        let sector = bytes.get(..self.superblock.logical_block as usize);
        Lock::decode(sector.ok_or(DecodeError::BadLength)?, self.volume(), at)
    }
}

/// Reads bytes below `size`.
async fn read(lun: &dyn Lun, size: u64, at: u64, len: usize) -> Result<Vec<u8>> {
    let fail = |why: &str| {
        let block = at / BLOCK as u64;
        Error::new(Kind::Io, format!("block {block} cannot be read, so nothing is proven: {why}"))
    };
    if at.checked_add(len as u64).is_none_or(|end| end > size) {
        return Err(fail("the device ends before it"));
    }
    let mut attempt = 1;
    loop {
        match lun.read(at, len).await {
            Ok(bytes) if bytes.len() == len => return Ok(bytes),
            Ok(bytes) => return Err(fail(&format!("short read: {} of {len} bytes", bytes.len()))),
            Err(why) if attempt == ATTEMPTS_MAX => return Err(fail(&why.to_string())),
            Err(_) => attempt += 1,
        }
    }
}

type Copies = Vec<(BlockNo, Result<Superblock>)>;

/// Selects the superblock to use.
fn choose(copies: Copies, suspects: &mut Suspects) -> Result<Superblock> {
    let mut valid: Vec<Superblock> = Vec::new();
    let mut refused = Vec::new();
    for (at, copy) in copies {
        match copy {
            Ok(superblock) => valid.push(superblock),
            Err(why) => refused.push((at, why)),
        }
    }
    if valid.is_empty() {
        // An unreadable copy may be valid, so corruption is not proven.
        let read_error = refused.iter().any(|(_, why)| why.kind == Kind::Io);
        let whys: Vec<&str> = refused.iter().map(|(_, why)| why.what.as_str()).collect();
        return Err(Error::no_volume(if read_error { Kind::Io } else { Kind::Corrupt }, &whys));
    }
    for (at, why) in refused {
        let what = format!("a copy of the superblock is unusable: {}", why.what);
        suspects.error(at, Basis::Fixed, what);
    }
    if valid.iter().any(|copy| repair_mark(copy).is_some()) {
        suspects.error(SUPERBLOCK_COPIES[0], Basis::Fixed, IN_REPAIR);
    } else if valid.windows(2).any(|pair| !pair[0].agrees_with(&pair[1])) {
        suspects.error(
            SUPERBLOCK_COPIES[1],
            Basis::Fixed,
            "the two copies of the superblock differ: hosts may disagree about the volume; the \
             check uses the one with the higher geometry epoch",
        );
    }
    // A volume only ever gains epochs and features. The first copy wins a tie.
    let best = valid.into_iter().rev().max_by_key(|copy| (copy.geometry_epoch, copy.upgrade()));
    Ok(best.expect("one copy is valid"))
}
