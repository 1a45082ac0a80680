//! The signature by which other tools recognise the LUN. `format` writes it, and every mount
//! refreshes it.
//!
//! ```text
//!  block 0    | 1 | 2         | 3 .. 255 | 256          ..          the last MiB
//!  superblock | 0 | signature | 0        | superblock               `format` clears it
//! ```
//!
//! A volume formatted by an older version may have stale data there, such as a btrfs or RAID
//! superblock, which would mislead udev, `mount` or `mdadm`.

use std::rc::Rc;
use std::time::Duration;

use lunfs_core::env::{Instant, IoError, Lun};
use lunfs_format::{
    BLOCK, BlockNo, COMPAT_SERIALS, HEARTBEAT_START, SIGNATURE, SUPERBLOCK_COPIES, Superblock,
};
use lunfs_sys::boottime;

/// Trailing RAID, GPT and similar metadata is within this distance of the end.
const TAIL: u64 = 1 << 20;

/// Refreshes the signature after a mount and logs the result. All hosts write the same bytes to
/// otherwise unused blocks, so a late write by a fenced host is harmless.
pub async fn refresh_after_mount(lun: Rc<dyn Lun>, superblock: Superblock) {
    let until = boottime() + Duration::from_millis(superblock.timing.lease_ms.into());
    match refresh(&*lun, &superblock, until).await {
        Ok(0) => {}
        Ok(blocks) => {
            tracing::info!(event = "signature", blocks, "signature refreshed");
        }
        Err(error) => {
            tracing::warn!(event = "signature", %error, "other tools may see the LUN as unused");
        }
    }
}

/// Writes the signature if it is missing, and zeroes stale data around it. Returns the number of
/// blocks written.
pub async fn refresh(
    lun: &dyn Lun,
    superblock: &Superblock,
    until: Instant,
) -> Result<usize, IoError> {
    // A later version that uses these blocks sets a compat flag.
    if superblock.compat & !COMPAT_SERIALS != 0 {
        return Ok(0);
    }
    let [first, second] = SUPERBLOCK_COPIES;
    let start = first.plus(1);
    let len = usize::try_from(second.0 - start.0).expect("few blocks") * BLOCK;
    let found = lun.read(start.offset(), len).await?;
    let signature = superblock.signature();
    let mut written = 0;
    for (at, block) in (start.0..).map(BlockNo).zip(found.chunks_exact(BLOCK)) {
        let wanted = if at == SIGNATURE { &signature[..] } else { &[0; BLOCK][..] };
        if block != wanted {
            lun.write(at.offset(), wanted.to_vec(), false, until).await?;
            written += 1;
        }
    }
    Ok(written)
}

/// Zeroes everything before the heartbeat region, and the end of the LUN.
pub async fn clear(lun: &dyn Lun) -> Result<(), IoError> {
    let write = |at: u64, len: usize| lun.write(at, vec![0; len], false, Instant::FAR);
    // Superblocks first: a later crash leaves no volume, rather than one without locks.
    for copy in SUPERBLOCK_COPIES {
        write(copy.offset(), BLOCK).await?;
    }
    lun.flush().await?;
    let head = usize::try_from(HEARTBEAT_START.offset()).expect("4 MiB");
    write(0, head).await?;
    let end = lun.capabilities().size;
    let tail = (end - TAIL) / BLOCK as u64 * BLOCK as u64;
    write(tail, usize::try_from(end - tail).expect("about 1 MiB")).await?;
    lun.flush().await
}
