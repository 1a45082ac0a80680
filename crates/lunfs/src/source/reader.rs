//! Reads a volume without mounting it: no locks, no writes, no cache.
//!
//! Mounted hosts may change the data at any time: use it for display, never for safety decisions.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_format::{
    BLOCK, BlockNo, DecodeError, Geometry, Heartbeat, SUPERBLOCK_COPIES, SlotNo, Superblock,
};
use lunfs_host::lun::{Access, Source};

/// A volume opened for reading.
pub struct Reader {
    source: Arc<Source>,
    superblock: Superblock,
}

impl Reader {
    /// Opens an image or block device and reads its superblock.
    pub fn open(path: &Path) -> Result<Reader> {
        let source = Arc::new(Source::open(path, Access::ReadOnly)?);
        let superblock = superblock(&source)?;
        Ok(Reader { source, superblock })
    }

    /// The open image or device.
    pub fn source(&self) -> &Arc<Source> {
        &self.source
    }

    /// The superblock.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The layout of the volume.
    pub fn geometry(&self) -> Geometry {
        self.superblock.geometry()
    }

    /// One block.
    pub fn block(&self, at: BlockNo) -> Result<Vec<u8>> {
        if at.0 >= self.superblock.volume_blocks {
            let blocks = self.superblock.volume_blocks;
            refuse!(Invalid, "the volume has {blocks} blocks, there is no block {at}");
        }
        self.bytes(at.offset(), BLOCK)
    }

    /// Bytes at an offset.
    pub fn bytes(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        read(&self.source, at, len)
    }

    /// The heartbeat of a slot.
    pub fn heartbeat(&self, slot: SlotNo) -> Result<Result<Heartbeat, DecodeError>> {
        let at = self.geometry().slot_offset(slot);
        let bytes = self.bytes(at, self.superblock.logical_block as usize)?;
        Ok(self.decode_heartbeat(&bytes, slot))
    }

    /// The heartbeats of all slots that are not free; `Err` for one that cannot be decoded.
    pub fn heartbeats(&self) -> Result<Vec<Slot>> {
        let geometry = self.geometry();
        let slot_len = geometry.slot_len();
        let region = self.bytes(geometry.slot_offset(SlotNo(0)), slot_len * slots(&geometry))?;
        let all = (0..).map(SlotNo).zip(region.chunks_exact(slot_len));
        Ok(all
            .map(|(slot, bytes)| (slot, self.decode_heartbeat(bytes, slot)))
            .filter(|(_, heartbeat)| !matches!(heartbeat, Ok(decoded) if is_free(decoded)))
            .collect())
    }

    fn decode_heartbeat(&self, bytes: &[u8], slot: SlotNo) -> Result<Heartbeat, DecodeError> {
        let sector = bytes.get(..lunfs_format::SECTOR).ok_or(DecodeError::BadLength)?;
        Heartbeat::decode(sector, self.superblock.volume, slot)
    }
}

fn is_free(heartbeat: &Heartbeat) -> bool {
    heartbeat.state == lunfs_format::HeartbeatState::Free
}

fn slots(geometry: &Geometry) -> usize {
    geometry.slot_count as usize
}

/// The first copy of the superblock that is valid.
pub fn superblock(source: &Source) -> Result<Superblock> {
    let mut refusals = Vec::new();
    for copy in SUPERBLOCK_COPIES {
        let decoded = read(source, copy.offset(), BLOCK)
            .and_then(|bytes| Ok(Superblock::decode(&bytes, copy)?));
        match decoded {
            Ok(superblock) => return Ok(superblock),
            Err(why) => refusals.push(format!("block {copy}: {why:#}")),
        }
    }
    let bytes = |at, len| read(source, at, len).ok();
    if let Some(traces) = lunfs_core::Traces::find_blocking(source.capabilities().size, bytes) {
        refuse!(Invalid, "{}: {}", source.path().display(), traces.advice());
    }
    refuse!(Invalid, "{} holds no lunfs volume ({})", source.path().display(), refusals.join("; "))
}

/// Reads aligned 4 KiB blocks, which every device accepts, and returns the requested range.
fn read(source: &Source, at: u64, len: usize) -> Result<Vec<u8>> {
    let skipped = usize::try_from(at % BLOCK as u64)?;
    let whole = (skipped + len).next_multiple_of(BLOCK);
    let bytes = source
        .read_blocking(at - skipped as u64, whole)
        .with_context(|| format!("cannot read block {}", at / BLOCK as u64))?;
    Ok(bytes[skipped..skipped + len].to_vec())
}

/// A slot as it was read.
pub type Slot = (SlotNo, Result<Heartbeat, DecodeError>);
