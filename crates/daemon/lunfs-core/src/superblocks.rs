//! Both copies of the superblock, as an upgrade or a growth needs them: valid and in agreement.
//!
//! Invariant: what those change lies in one sector, so a torn write leaves a valid copy.

use lunfs_format::{BLOCK, BlockNo, RENAME_LOCK, SUPERBLOCK_COPIES, Superblock};

use crate::env::Env;
use crate::error::{Error, Kind, Result};
use crate::format::ensure_may_write;
use crate::lock::table::{LockId, LockKind, WriteGuard};
use crate::volume::Volume;

/// The first copy and the second.
pub(crate) struct Copies(pub [Superblock; 2]);

impl Copies {
    /// Nothing is repaired: a write to a bad block would self-fence a host with its guests.
    fn decode(blocks: [Vec<u8>; 2]) -> Result<Copies> {
        let decode = |copy: usize| {
            let at = SUPERBLOCK_COPIES[copy];
            Superblock::decode(&blocks[copy], at).map_err(|e| Error::corrupt(at, &e))
        };
        let [first, second] = [decode(0)?, decode(1)?];
        ensure_may_write(&first)?;
        if !first.agrees_with(&second) {
            let why = "the two copies of the superblock differ; unmount everywhere, and repeat the \
                       `lunfs tune` or `lunfs resignature` that was interrupted";
            return Err(Error::new(Kind::Corrupt, why));
        }
        Ok(Copies([first, second]))
    }

    /// Reads them without a mount.
    pub async fn read(env: &Env) -> Result<Copies> {
        let [first, second] = SUPERBLOCK_COPIES.map(BlockNo::offset);
        Copies::decode([env.lun.read(first, BLOCK).await?, env.lun.read(second, BLOCK).await?])
    }
}

impl Volume {
    /// The superblock with the size and features that the volume has gained since the mount.
    pub fn current_superblock(&self) -> Superblock {
        self.members.grown_superblock().with_upgrade(self.members.upgrade_state())
    }

    pub(crate) async fn read_copies(&self) -> Result<Copies> {
        let [first, second] = SUPERBLOCK_COPIES;
        Copies::decode([self.device.read(first, 1).await?, self.device.read(second, 1).await?])
    }

    /// Excludes other writers of the copies, also after a crash: the holder of a lock is fenced
    /// before it passes on. Only moves of directories wait for this one.
    pub(crate) async fn lock_copies(&self) -> Result<(WriteGuard, Copies)> {
        let lock = LockId { addr: RENAME_LOCK, birth: 0, kind: LockKind::System };
        let guard = self.locks.acquire(lock).await?;
        let copies = self.read_copies().await?;
        // What was read so far may only be cached.
        self.device.flush().await?;
        Ok((guard, copies))
    }
}
