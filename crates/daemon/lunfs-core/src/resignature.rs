//! Changes the superblock of an unmounted volume: its settings (`tune`), or its identity.
//!
//! `resignature` gives a copy of a volume its own identity, so that it can be used alongside the
//! original. The hosts in the copy's slots belong to the original.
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
//! any of these states. With reservations `exclude_hosts` marks the slots first; `device_identity`
//! then identifies the copy.

use lunfs_format::{
    BLOCK, BlockNo, Locking, SUPERBLOCK_COPIES, Superblock, Timing, Trust, VolumeId,
};

use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::{
    ensure_label_fits, ensure_locking_fits, ensure_may_write, erase_intents, random16,
    read_superblock,
};
use crate::membership::{exclude_hosts, exclude_hosts_without_fence, mark_slots_dead};
use crate::types::{Boxed, Identity};

/// Gives an unmounted copy of a volume its own identity. A volume for several machines stays one if
/// this LUN has reservations.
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
        ensure_may_write(&read_superblock(env).await?)?;
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        let work = async {
            let before = read_superblock(env).await?;
            let lun = before.device_identity.as_ref().and(device_identity(env));
            let after = before.with_identity(VolumeId(random16(env))).with_device_identity(lun);
            replace_superblock(env, &before, &after).await?;
            // A crash before this leaves stale slots in the new volume. In the opposite order it
            // would leave a copy that is indistinguishable from the original.
            mark_slots_dead(env, identity).await?;
            Ok(after)
        };
        exclusion.end(work.await).await
    })
}

/// Settings of a volume to change; `None` keeps one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tuning<'a> {
    /// The label.
    pub label: Option<&'a str>,
    /// Whether the array fences the hosts, so that several machines may join.
    pub uses_reservations: Option<bool>,
    /// The timing of heartbeats.
    pub timing: Option<Timing>,
    /// How hosts change locks, if the array fences them.
    pub locking: Option<Locking>,
    /// The bound on late writes in seconds; zero is the default.
    pub late_writes: Option<u16>,
    /// What may be assumed of the array.
    pub trust: Option<Trust>,
}

/// Changes the settings of an unmounted volume. Arguments and errors: as for [`resignature`].
pub fn tune<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
    tuning: Tuning<'a>,
) -> Boxed<'a, Result<Superblock>> {
    Box::pin(async move {
        tuning.label.map_or(Ok(()), ensure_label_fits)?;
        if tuning.uses_reservations == Some(true) && env.lun.reservations().is_none() {
            return Err(Error::new(Kind::Unsupported, "the LUN has no persistent reservations"));
        }
        ensure_may_write(&read_superblock(env).await?)?;
        let exclusion = match tuning.uses_reservations {
            Some(false) => exclude_hosts_without_fence(env, identity, others_are_gone).await?,
            _ => exclude_hosts(env, identity, others_are_gone).await?,
        };
        let work = async {
            let before = read_superblock(env).await?;
            let lun = match tuning.uses_reservations {
                Some(uses) => device_identity(env).filter(|_| uses),
                None => before.device_identity.clone(),
            };
            let timing = tuning.timing.unwrap_or(before.timing);
            let locking = tuning.locking.unwrap_or(before.locking());
            let label = tuning.label.unwrap_or(&before.label).into();
            let after = Superblock {
                timing,
                label,
                ..before.with_device_identity(lun).with_locking(locking)
            };
            let after = tuning.late_writes.map_or(after.clone(), |it| after.with_late_writes(it));
            let after = after.with_trust(tuning.trust.unwrap_or(after.trust()));
            ensure_locking_fits(env, &after)?;
            // First, so that after a crash no slot needs a fence that the volume no longer has.
            // Equivalent mutation (before the statement above): that writes nothing.
            mark_slots_dead(env, identity).await?;
            if (before.locking(), after.locking()) == (Locking::CompareAndWrite, Locking::Intents) {
                // Durable before a superblock names the area: a crash between leaves it unused.
                erase_intents(env).await?;
            }
            replace_superblock(env, &before, &after).await?;
            Ok(after)
        };
        exclusion.end(work.await).await
    })
}

fn device_identity(env: &Env) -> Option<String> {
    env.lun.reservations().map(|array| array.device_identity())
}

/// Steps 1 and 2 of the table above.
async fn replace_superblock(env: &Env, before: &Superblock, after: &Superblock) -> Result<()> {
    let second = env.lun.read(SUPERBLOCK_COPIES[1].offset(), BLOCK).await.unwrap_or_default();
    let announced = Superblock::decode(&second, SUPERBLOCK_COPIES[1]).ok();
    let announced = announced.filter(|it| it.volume == before.volume).map(|it| it.volume_blocks);
    let write = async |superblock: &Superblock, at: BlockNo| {
        // The size of an interrupted growth stays: its groups may be in use.
        let larger =
            announced.filter(|it| at == SUPERBLOCK_COPIES[1] && *it > before.volume_blocks);
        let grown = larger.and_then(|blocks| superblock.grown(blocks).ok());
        let superblock = grown.as_ref().unwrap_or(superblock);
        // Equivalent mutation (true with false): a flush follows.
        env.lun.write(at.offset(), superblock.encode(at).to_vec(), true, Instant::FAR).await?;
        // One at a time, so that a crash tears at most one copy.
        env.lun.flush().await
    };
    let [mut late, mut early] = SUPERBLOCK_COPIES;
    if before.incompat & !after.incompat != 0 {
        // Older versions use the second copy if they cannot decode the first. After a crash they
        // must not find a volume without a feature there while newer ones still use that feature.
        std::mem::swap(&mut early, &mut late);
    }
    let bytes = env.lun.read(late.offset(), BLOCK).await.unwrap_or_default();
    if Superblock::decode(&bytes, late).is_err() {
        // Restore this copy before overwriting the only valid one.
        write(before, late).await?;
    }
    write(after, early).await?;
    Ok(write(after, late).await?)
}
