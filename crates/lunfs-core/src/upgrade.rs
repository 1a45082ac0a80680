//! Gives a volume the feature `subextents`, mounted or not.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | refuse if a slot has an older host | nothing was changed |
//! | 2 | second superblock, then first: begun | older versions mount until both are written |
//! | 3 | shut out older hosts (membership/upgrade.rs) | this version mounts, without the feature |
//! | 4 | second superblock, then first: complete | hosts follow the first copy |
//!
//! Invariants:
//! - R27: a copy says complete only after both have said begun, and step 3 has followed.
//! - The state in a copy never falls, and nothing else in it changes. So the upgrade can be
//!   repeated from any step, also by two hosts at once.
//! - The changed bytes lie in one sector, so a torn write leaves a valid copy.

use lunfs_format::{BLOCK, BlockNo, RENAME_LOCK, SUPERBLOCK_COPIES, Superblock, Upgrade};

use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::{ensure_may_write, read_superblock};
use crate::lock::table::{LockId, LockKind};
use crate::membership::exclude_hosts;
use crate::membership::upgrade::{ensure_no_older_host, seal_unmounted};
use crate::types::{Boxed, Identity};
use crate::volume::Volume;

/// Both copies of the superblock, valid and in agreement.
struct Copies([Superblock; 2]);

impl Copies {
    /// An upgrade repairs nothing: a write to a bad block would self-fence a host with its guests.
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

    fn are_complete(&self) -> bool {
        self.0.iter().all(Superblock::has_subextents)
    }

    /// The writes that bring both copies to at least `state`, in order.
    fn writes(&self, state: Upgrade) -> Vec<(BlockNo, Vec<u8>)> {
        let copies = SUPERBLOCK_COPIES.into_iter().zip(&self.0).rev();
        let behind = copies.filter(|(_, copy)| copy.upgrade() < state);
        behind.map(|(at, copy)| (at, copy.with_upgrade(state).encode(at).to_vec())).collect()
    }
}

impl Volume {
    /// The superblock with the features that the volume has gained since the mount.
    pub fn current_superblock(&self) -> Superblock {
        self.sb.with_upgrade(self.members.upgrade_state())
    }

    /// Upgrades the volume while other hosts use it. Returns `false` if it was up to date.
    ///
    /// # Errors
    /// `Busy`: the message names the hosts in the way. It can be repeated after any error.
    pub fn upgrade(&self) -> Boxed<'_, Result<bool>> {
        Box::pin(async move {
            self.members.options.ensure_writable()?;
            let _operation = self.lifecycle.operation()?;
            let is_needed = !self.read_copies().await?.are_complete();
            if is_needed {
                self.members.ensure_no_older_host().await?;
                self.advance_upgrade(Upgrade::Begun).await?;
                self.members.shut_out_older_hosts().await?;
            }
            self.advance_upgrade(Upgrade::Complete).await?;
            Ok(is_needed)
        })
    }

    async fn read_copies(&self) -> Result<Copies> {
        let [first, second] = SUPERBLOCK_COPIES;
        Copies::decode([self.device.read(first, 1).await?, self.device.read(second, 1).await?])
    }

    async fn advance_upgrade(&self, state: Upgrade) -> Result<()> {
        // A lock orders two upgrades, also after a crash: its holder is fenced before it passes on.
        // Only moves of directories wait for this one.
        let lock = LockId { addr: RENAME_LOCK, birth: 0, kind: LockKind::System };
        let _guard = self.locks.acquire(lock).await?;
        let copies = self.read_copies().await?;
        // The copies and seals that were read may only be cached.
        self.device.flush().await?;
        for (at, block) in copies.writes(state) {
            self.device.write(at, block, true).await?;
        }
        self.members.note_upgrade(state);
        Ok(())
    }
}

/// Upgrades a volume that no host has mounted. Returns `false` if it was up to date.
///
/// `identity` and `others_are_gone`: see [`exclude_hosts`].
///
/// # Errors
/// `Busy`: it may be mounted, or an older host is not recovered. It can be repeated after any
/// error.
pub fn upgrade_unmounted<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<bool>> {
    Box::pin(async move {
        let before = read_superblock(env).await?;
        if read_copies(env).await?.are_complete() {
            env.lun.flush().await?;
            return Ok(false);
        }
        // Also before the exclusion, which may take a minute and fence hosts.
        ensure_no_older_host(env, &before).await?;
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        let work = async {
            let before = read_superblock(env).await?;
            ensure_no_older_host(env, &before).await?;
            advance(env, Upgrade::Begun).await?;
            seal_unmounted(env, &before.with_upgrade(Upgrade::Begun)).await?;
            advance(env, Upgrade::Complete).await?;
            Ok(true)
        };
        exclusion.end(work.await).await
    })
}

async fn read_copies(env: &Env) -> Result<Copies> {
    let [first, second] = SUPERBLOCK_COPIES.map(BlockNo::offset);
    Copies::decode([env.lun.read(first, BLOCK).await?, env.lun.read(second, BLOCK).await?])
}

async fn advance(env: &Env, state: Upgrade) -> Result<()> {
    let copies = read_copies(env).await?;
    // What an interrupted upgrade wrote may only be cached.
    env.lun.flush().await?;
    for (at, block) in copies.writes(state) {
        env.lun.write(at.offset(), block, true, Instant::FAR).await?;
    }
    Ok(())
}
