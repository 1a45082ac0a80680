//! Excludes all hosts from a volume that is about to be overwritten or repaired.
//!
//! ```text
//! all liveness locks -> have all local processes exited?                   no: refused
//!                    -> are all slots silent for the silence timeout?      no: refused
//!                    -> are hosts of other machines confirmed to be gone?  no: refused
//! ```
//!
//! Liveness locks and process checks cover this machine only. For other machines, heartbeats prove
//! life but silence does not prove death: writes queued on a failed path land when it returns.

use lunfs_format::{
    BLOCK, ClaimFailure, Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SUPERBLOCK_COPIES, SlotNo,
    Superblock,
};

use super::liveness::claim_wait;
use super::slots::{Region, SlotReading, is_running};
use crate::device::Device;
use crate::env::{Env, Fence, FenceError, Instant};
use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, Identity};

/// All liveness locks of a volume. While they are held, no local process can have it mounted.
pub struct LivenessLocks<'e> {
    fence: &'e dyn Fence,
    taken: u32,
    is_kept: bool,
}

impl LivenessLocks<'_> {
    /// Acquires the locks of all slots, or none. `Busy`: a local process holds one.
    pub fn take_all(env: &Env, slots: u32) -> Result<LivenessLocks<'_>> {
        let mut liveness_locks = LivenessLocks { fence: &*env.fence, taken: 0, is_kept: false };
        for slot in (0..slots).map(SlotNo) {
            let taken = liveness_locks.fence.acquire_liveness_lock(slot);
            if !taken.map_err(|e| Error::new(Kind::Io, e.to_string()))? {
                let why = format!(
                    "a local process uses slot {slot}; nothing was changed, unmount everywhere \
                     first"
                );
                return Err(Error::new(Kind::Busy, why));
            }
            liveness_locks.taken += 1;
        }
        Ok(liveness_locks)
    }

    /// Verifies that a slot's process has exited. It may run where its liveness lock is invisible.
    pub async fn ended(&self, of: &Heartbeat) -> std::result::Result<(), FenceError> {
        self.fence.wait_for_exit(of).await
    }

    /// Keeps the locks until this process exits, because a failed write may still land.
    pub fn hold_until_exit(&mut self) {
        self.is_kept = true;
    }

    /// Releases the locks on drop again, once all writes have succeeded.
    pub fn release_on_drop(&mut self) {
        self.is_kept = false;
    }
}

impl Drop for LivenessLocks<'_> {
    fn drop(&mut self) {
        let taken = if self.is_kept { 0 } else { self.taken };
        (0..taken).map(SlotNo).for_each(|slot| self.fence.release_liveness_lock(slot));
    }
}

/// Prevents mounts of the volume on the LUN, if there is one, until the result is dropped.
///
/// `identity` is the caller's. `others_are_gone`: the caller guarantees that silent hosts of other
/// machines can no longer write.
///
/// # Errors
/// `Busy`: the volume may be mounted. Other errors: its state is unknown. Nothing was written.
pub fn exclude_hosts<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<LivenessLocks<'a>>> {
    Box::pin(async move {
        // All possible slots: a new volume may have more than the current one.
        let liveness_locks = LivenessLocks::take_all(env, SLOT_COUNT_MAX)?;
        let Some(superblock) = superblock(env).await? else { return Ok(liveness_locks) };
        let region = Region { volume: superblock.volume, geometry: superblock.geometry() };
        let device = Device::new(env.clone(), superblock.logical_block);
        // Reads only, so no lease is needed.
        device.set_lease(Instant::FAR);
        let seen = region.scan(&device).await?;
        let mut in_doubt = None;
        for heartbeat in
            seen.iter().filter_map(|slot| slot.heartbeat.as_ref()).filter(|p| is_in_use(p))
        {
            match liveness_locks.ended(heartbeat).await {
                Ok(()) => {}
                Err(why) if heartbeat.boot == identity.boot => return Err(busy(&why)),
                Err(_) => in_doubt = Some(heartbeat),
            }
        }
        if seen.iter().any(|slot| may_heartbeat(slot, identity)) {
            env.clock.sleep(claim_wait(superblock.timing)).await;
            let now = region.scan(&device).await?;
            let mut pairs = seen.iter().zip(&now);
            if let Some((_, SlotReading { slot, .. })) =
                pairs.find(|(a, b)| a.heartbeat != b.heartbeat)
            {
                let why = format!("slot {slot} has a host, which `lunfs hosts` names: unmount it");
                return Err(busy(why));
            }
        }
        match in_doubt {
            Some(Heartbeat { slot, name, .. }) if !others_are_gone => Err(busy(format!(
                "host {name:?} of another machine had it mounted (slot {slot}) and is silent, but \
                 its last writes may still land; unmount it there. If its machine was powered off \
                 or rebooted, add --others-are-gone"
            ))),
            _ => Ok(liveness_locks),
        }
    })
}

fn busy(why: impl std::fmt::Display) -> Error {
    Error::new(Kind::Busy, format!("the volume may be in use, and nothing was written: {why}"))
}

/// Reads either copy of the superblock. The size is not checked, since other machines may see a
/// larger LUN.
async fn superblock(env: &Env) -> Result<Option<Superblock>> {
    for at in SUPERBLOCK_COPIES {
        if env.lun.capabilities().size < at.offset() + BLOCK as u64 {
            continue;
        }
        let bytes = env.lun.read(at.offset(), BLOCK).await?;
        if let Ok(superblock) = Superblock::decode(&bytes, at) {
            return Ok(Some(superblock));
        }
    }
    Ok(None)
}

/// Whether the slot's host may still write. `Dead` normally implies drained I/O, except for a claim
/// that was handed back because the fence failed.
fn is_in_use(heartbeat: &Heartbeat) -> bool {
    let is_fenced = heartbeat.io_clean || heartbeat.claim_failure != ClaimFailure::Fence;
    is_running(heartbeat)
        || heartbeat.state == HeartbeatState::Claimed
        || (heartbeat.state == HeartbeatState::Dead && !is_fenced)
}

/// Whether the host may be alive although its liveness lock and process are invisible from here. A
/// host with a damaged heartbeat self-fences when its lease expires.
fn may_heartbeat(slot: &SlotReading, identity: &Identity) -> bool {
    slot.heartbeat
        .as_ref()
        .is_none_or(|heartbeat| is_in_use(heartbeat) && heartbeat.boot != identity.boot)
}
