//! The part of a disk that tells other programs what it is: written by `format`, and kept by each
//! host that mounts the volume.
//!
//! ```text
//!  block 0    | 1 | 2         | 3 .. 255 | 256          ..          the last MiB
//!  superblock | 0 | signature | 0        | superblock               `format` clears it
//! ```
//!
//! Versions before the signature left what an earlier use had written there, say the superblock of
//! a btrfs or RAID, which udev, `mount` or `mdadm` would believe.

use std::rc::Rc;
use std::time::Duration;

use lunfs_core::env::{Instant, IoError, Lun};
use lunfs_format::{
    BLOCK, BlockNo, COMPAT_SERIALS, HEARTBEAT_START, SIGNATURE, SUPERBLOCK_COPIES, Superblock,
};

use crate::clock::boottime;

/// What RAID, GPT and others leave at the end of a disk lies within as much.
const TAIL: u64 = 1 << 20;

/// For a host that has just mounted the volume. Whoever does this writes the same bytes, where
/// nobody else writes: a host that is taken over meanwhile does no harm by it.
pub async fn keep(disk: Rc<dyn Lun>, superblock: Superblock) {
    let until = boottime() + Duration::from_millis(superblock.timing.lease_ms.into());
    match refresh(&*disk, &superblock, until).await {
        Ok(0) => {}
        Ok(blocks) => {
            tracing::info!(event = "signature", blocks, "other programs see that it is used");
        }
        Err(error) => {
            tracing::warn!(event = "signature", %error, "others may take the disk for a free one");
        }
    }
}

/// Writes the signature where it is not, and zeroes where other programs may see something else.
/// Returns how many blocks were written.
pub async fn refresh(
    disk: &dyn Lun,
    superblock: &Superblock,
    until: Instant,
) -> Result<usize, IoError> {
    // A later version may have a use for these blocks, and says so there.
    if superblock.compat & !COMPAT_SERIALS != 0 {
        return Ok(0);
    }
    let [first, second] = SUPERBLOCK_COPIES;
    let start = first.plus(1);
    let len = usize::try_from(second.0 - start.0).expect("few blocks") * BLOCK;
    let found = disk.read(start.offset(), len).await?;
    let signature = superblock.signature();
    let mut written = 0;
    for (at, block) in (start.0..).map(BlockNo).zip(found.chunks_exact(BLOCK)) {
        let wanted = if at == SIGNATURE { &signature[..] } else { &[0; BLOCK][..] };
        if block != wanted {
            disk.write(at.offset(), wanted.to_vec(), false, until).await?;
            written += 1;
        }
    }
    Ok(written)
}

/// Clears what lies in front of the heartbeat region, and the end of the disk.
pub async fn clear(disk: &dyn Lun) -> Result<(), IoError> {
    let write = |at: u64, len: usize| disk.write(at, vec![0; len], false, Instant::FAR);
    // First the superblocks: a crash from here on leaves no volume, not one without locks.
    for copy in SUPERBLOCK_COPIES {
        write(copy.offset(), BLOCK).await?;
    }
    disk.flush().await?;
    let head = usize::try_from(HEARTBEAT_START.offset()).expect("4 MiB");
    write(0, head).await?;
    let end = disk.capabilities().size;
    let tail = (end - TAIL) / BLOCK as u64 * BLOCK as u64;
    write(tail, usize::try_from(end - tail).expect("about 1 MiB")).await?;
    disk.flush().await
}
