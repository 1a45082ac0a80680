//! A copy of a volume that was in use: the hosts in its slots use the original, and the copy needs
//! an identity of its own before both can be used.
//!
//! All blocks name the volume that they belong to. They keep that name; only the superblock gets
//! another identity beside it, as XFS does it with `meta_uuid`. Hosts that do not know that refuse
//! the superblock.
//!
//! | | write | crash right after it |
//! |---|---|---|
//! | 1 | superblock, second copy; flush | a copy as before: the first one counts if it is whole |
//! | 2 | superblock, first copy; flush | the new volume; its slots name hosts of the original |
//! | 3 | slots: their hosts are dead; flush | the new volume |
//!
//! If the first copy is torn, the second one says the same.
//!
//! The identity comes first: a copy that has that of the original always names the hosts by which
//! it is known as a copy. Whoever begins again finds one of these states, and one whole superblock
//! throughout.

use lunfs_format::{
    BLOCK, Heartbeat, HeartbeatState, RECORD, SUPERBLOCK_COPIES, Superblock, VolumeId,
};

use crate::device::Device;
use crate::env::{Env, Instant};
use crate::error::Result;
use crate::format::{random16, read_superblock};
use crate::membership::{Region, keep_hosts_out};
use crate::types::{Boxed, Identity};

/// Gives a copy of a volume an identity of its own. Nobody may have the copy mounted.
///
/// `identity` is who asks. `others_are_gone`: as for [`keep_hosts_out`].
///
/// # Errors
/// `Busy`: somebody has it mounted, or may have; nothing was changed. Any other: what a read or
/// write met. To begin again finishes it.
pub fn resignature<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Superblock>> {
    Box::pin(async move {
        let _alone = keep_hosts_out(env, identity, others_are_gone).await?;
        let before = read_superblock(env).await?;
        let [first, second] = SUPERBLOCK_COPIES;
        let bytes = env.lun.read(first.offset(), BLOCK).await.unwrap_or_default();
        if Superblock::decode(&bytes, first).is_err() {
            // The second copy is all there is: it must not be written before there is another one.
            write(env, first.offset(), before.encode(first).to_vec()).await?;
            env.lun.flush().await?;
        }
        let after = before.with_identity(VolumeId(random16(env)));
        for copy in [second, first] {
            write(env, copy.offset(), after.encode(copy).to_vec()).await?;
            // A crash here finds a whole copy, whichever of the two was torn.
            env.lun.flush().await?;
        }
        // A crash before this finds slots of the original's hosts in a volume that is not theirs.
        // The other way round it would find a copy that nothing tells from the original.
        mark_slots_dead(env, identity).await?;
        Ok(after)
    })
}

/// Says in each slot in use that its host is dead. The caller knows that none of them can write to
/// this disk: it is a copy of theirs.
pub fn mark_slots_dead<'a>(env: &'a Env, identity: &'a Identity) -> Boxed<'a, Result<()>> {
    Box::pin(async move {
        let superblock = read_superblock(env).await?;
        let region = Region { volume: superblock.volume, geometry: superblock.geometry() };
        let device = Device::new(env.clone(), superblock.logical_block);
        // We only read.
        device.set_lease(Instant::FAR);
        let seen = region.scan(&device).await?;
        // Also of a host that was dead already: nobody need ask what became of its machine.
        let is_in_use = |heartbeat: &&Heartbeat| heartbeat.state != HeartbeatState::Free;
        for heartbeat in seen.iter().filter_map(|slot| slot.heartbeat.as_ref()).filter(is_in_use) {
            let dead = Heartbeat {
                state: HeartbeatState::Dead,
                claimer: None,
                counter: heartbeat.counter + 1,
                nonce: env.rng.next(),
                program_only: true,
                io_clean: true,
                // Its process may live, with the original: nobody is to look for it.
                run: [0; 16],
                pid: 0,
                pid_start: 0,
                boot: identity.boot,
                machine: identity.machine_on(superblock.volume),
                ..heartbeat.clone()
            };
            let mut block = vec![0; superblock.logical_block as usize];
            block[..RECORD].copy_from_slice(&dead.encode(superblock.volume)[..]);
            write(env, region.geometry.slot_offset(heartbeat.slot), block).await?;
        }
        Ok(env.lun.flush().await?)
    })
}

async fn write(env: &Env, at: u64, bytes: Vec<u8>) -> Result<()> {
    Ok(env.lun.write(at, bytes, true, Instant::FAR).await?)
}
