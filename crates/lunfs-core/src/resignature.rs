//! Gives a copy of a volume its own identity, so that it can be used alongside the original. The
//! hosts in the copy's slots belong to the original.
//!
//! Metadata blocks keep the original volume id; only the superblock gets an additional identity,
//! like `meta_uuid` in XFS. Versions without this feature refuse the superblock.
//!
//! | | write | crash right after it |
//! |---|---|---|
//! | 1 | superblock, second copy; flush | still a copy: a valid first superblock takes precedence |
//! | 2 | superblock, first copy; flush | the new volume; its slots name hosts of the original |
//! | 3 | slots marked dead; flush | the new volume |
//!
//! If the first superblock is torn, the second already has the new identity.
//!
//! The identity changes first, so a copy with the original's identity always retains the slots that
//! identify it as a copy. One superblock is valid throughout, and the operation can be rerun from
//! any of these states.

use lunfs_format::{
    BLOCK, Heartbeat, HeartbeatState, SECTOR, SUPERBLOCK_COPIES, Superblock, VolumeId,
};

use crate::device::Device;
use crate::env::{Env, Instant};
use crate::error::Result;
use crate::format::{random16, read_superblock};
use crate::membership::{Region, exclude_hosts};
use crate::types::{Boxed, Identity};

/// Gives an unmounted copy of a volume its own identity.
///
/// `identity` and `others_are_gone`: see [`exclude_hosts`].
///
/// # Errors
/// `Busy`: the copy may be mounted; nothing was changed. After an I/O error, run it again.
pub fn resignature<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Superblock>> {
    Box::pin(async move {
        let _exclusive = exclude_hosts(env, identity, others_are_gone).await?;
        let before = read_superblock(env).await?;
        let [first, second] = SUPERBLOCK_COPIES;
        let bytes = env.lun.read(first.offset(), BLOCK).await.unwrap_or_default();
        if Superblock::decode(&bytes, first).is_err() {
            // Restore the first copy before overwriting the only valid one.
            write(env, first.offset(), before.encode(first).to_vec()).await?;
            env.lun.flush().await?;
        }
        let after = before.with_identity(VolumeId(random16(env)));
        for copy in [second, first] {
            write(env, copy.offset(), after.encode(copy).to_vec()).await?;
            // One at a time, so that a crash tears at most one copy.
            env.lun.flush().await?;
        }
        // A crash before this leaves stale slots in the new volume. In the opposite order it would
        // leave a copy that is indistinguishable from the original.
        mark_slots_dead(env, identity).await?;
        Ok(after)
    })
}

/// Marks every used slot dead. The caller guarantees that this LUN is a copy to which those hosts
/// cannot write.
pub fn mark_slots_dead<'a>(env: &'a Env, identity: &'a Identity) -> Boxed<'a, Result<()>> {
    Box::pin(async move {
        let superblock = read_superblock(env).await?;
        let region = Region { volume: superblock.volume, geometry: superblock.geometry() };
        let device = Device::new(env.clone(), superblock.logical_block);
        // Reads only, so no lease is needed.
        device.set_lease(Instant::FAR);
        let seen = region.scan(&device).await?;
        // Includes dead slots, so that their recovery does not depend on the original machine.
        let is_in_use = |heartbeat: &&Heartbeat| heartbeat.state != HeartbeatState::Free;
        for heartbeat in seen.iter().filter_map(|slot| slot.heartbeat.as_ref()).filter(is_in_use) {
            let dead = Heartbeat {
                state: HeartbeatState::Dead,
                claimer: None,
                counter: heartbeat.counter + 1,
                nonce: env.rng.next(),
                program_only: true,
                io_clean: true,
                // The process may still be using the original and must not be fenced.
                run: [0; 16],
                pid: 0,
                pid_start: 0,
                boot: identity.boot,
                machine: identity.machine_on(superblock.volume),
                ..heartbeat.clone()
            };
            let mut block = vec![0; superblock.logical_block as usize];
            block[..SECTOR].copy_from_slice(&dead.encode(superblock.volume)[..]);
            write(env, region.geometry.slot_offset(heartbeat.slot), block).await?;
        }
        Ok(env.lun.flush().await?)
    })
}

async fn write(env: &Env, at: u64, bytes: Vec<u8>) -> Result<()> {
    Ok(env.lun.write(at, bytes, true, Instant::FAR).await?)
}
