//! Recognises a volume that has lost both superblocks, by the headers of its first groups.

use futures_util::FutureExt as _;
use lunfs_format::{
    BLOCK, BlockNo, Group, HEARTBEAT_START, SUPERBLOCK_COPIES, VolumeId, kind, peek_header,
};

use crate::env::Lun;
use crate::error::{Error, Kind, Result};

/// Groups begin at multiples of this.
const ALIGN: u64 = 1024;
/// The last block at which the first group can begin.
const START_MAX: u64 = 9 * ALIGN;
/// The search covers four of the largest groups.
const SEARCH_END: u64 = START_MAX + 64 * ALIGN;

/// What a group header says about its volume.
pub struct Traces {
    /// The ID in its blocks.
    pub volume: VolumeId,
    /// The blocks of a group.
    pub group_blocks: u32,
    /// The first block of the first group.
    pub groups_start: BlockNo,
}

impl Traces {
    /// Searches a LUN without a usable superblock.
    pub async fn find(lun: &dyn Lun) -> Result<Option<Traces>> {
        let read = async |at: BlockNo| Ok(lun.read(at.offset(), BLOCK).await?);
        Traces::search(lun.capabilities().size, read).await
    }

    /// The same for a device of `size` bytes whose reads block. `None` also if one fails.
    pub fn find_blocking(size: u64, read: impl Fn(BlockNo) -> Option<Vec<u8>>) -> Option<Traces> {
        Traces::search(size, async |at| read(at).ok_or(Kind::Io.into())).now_or_never()?.ok()?
    }

    async fn search(
        size: u64,
        read: impl AsyncFn(BlockNo) -> Result<Vec<u8>>,
    ) -> Result<Option<Traces>> {
        let end = SEARCH_END.min(size / BLOCK as u64);
        if end <= 2 * ALIGN {
            return Ok(None);
        }
        for at in SUPERBLOCK_COPIES {
            match peek_header(&read(at).await?) {
                // A newer version has written it.
                Ok(it) if (it.kind, it.address) == (kind::SUPERBLOCK, at.0) => return Ok(None),
                Err(lunfs_format::DecodeError::WrongFormat { .. }) => return Ok(None),
                _ => {}
            }
        }
        let slot = peek_header(&read(HEARTBEAT_START).await?).ok();
        for at in (2 * ALIGN + 1..end).step_by(ALIGN as usize).map(BlockNo) {
            let Some(found) = Traces::of(&read(at).await?, at) else {
                continue;
            };
            // Groups of an earlier volume survive a format, but not its first group or slot.
            if found.groups_start.plus(1) == at || slot.is_none_or(|it| it.volume == found.volume) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn of(bytes: &[u8], at: BlockNo) -> Option<Traces> {
        let volume = peek_header(bytes).ok()?.volume;
        let group = Group::decode(bytes, volume, at).ok()?;
        let start = (at.0 - 1).checked_sub(group.index.checked_mul(group.blocks.into())?)?;
        let traces = Traces { volume, group_blocks: group.blocks, groups_start: BlockNo(start) };
        (start <= START_MAX).then_some(traces)
    }

    /// What has happened, and what to do.
    pub fn advice(&self) -> String {
        format!(
            "the lunfs volume {} is here, but both its superblocks were overwritten, as by a \
             partition or a physical volume. Stop the system that did it, and write nothing: \
             `lunfs check --repair` can bring the volume back",
            self.volume
        )
    }
}

/// Replaces the error for a LUN without superblocks, if a repair can help.
pub async fn explain(lun: &dyn Lun, error: Error) -> Error {
    if error.kind == Kind::Corrupt
        && let Ok(Some(traces)) = Box::pin(Traces::find(lun)).await
    {
        return Error::new(Kind::Corrupt, traces.advice());
    }
    error
}
