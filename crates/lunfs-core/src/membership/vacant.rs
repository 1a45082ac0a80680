//! Before a volume is written over or repaired: no host has it, and none comes.
//!
//! ```text
//! all liveness locks -> has each program of this machine ended?                  no: refused
//!                -> are all slots silent, as long as one of a dead host?     no: refused
//!                -> are hosts of other machines gone? only somebody knows    no: refused
//! ```
//!
//! Marks and processes speak for this machine alone. Others show by their heartbeats only that they
//! live, and silence does not prove the end: what a machine has handed to its paths lands when they
//! are back, and would be foreign bytes by then.

use lunfs_format::{
    BLOCK, ClaimFailure, Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SUPERBLOCK_COPIES, Superblock,
};

use super::liveness::claim_wait;
use super::marks::Marks;
use super::slots::{Region, Seen, is_run};
use crate::device::Device;
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, Identity};

/// Keeps hosts from the volume that is on a disk, if there is one, until what it returns is
/// dropped.
///
/// `identity` is who asks. `others_are_gone`: the caller knows that hosts of other machines which
/// are silent on the volume can write nothing there any more.
///
/// # Errors
/// `Busy`: a host has it, or may have. Any other: nobody can tell. Nothing was written.
pub fn keep_hosts_out<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Marks<'a>>> {
    Box::pin(async move {
        // Of any volume: the next one may have more slots than this one.
        let marks = Marks::take_all(env, SLOT_COUNT_MAX)?;
        let Some(superblock) = superblock(env).await? else { return Ok(marks) };
        let region = Region { volume: superblock.volume, geometry: superblock.geometry() };
        let device = Device::new(env.clone(), superblock.logical_block);
        // We only read.
        device.set_lease(Instant::FAR);
        let seen = region.scan(&device).await?;
        let mut in_doubt = None;
        for heartbeat in
            seen.iter().filter_map(|slot| slot.heartbeat.as_ref()).filter(|p| is_in_use(p))
        {
            match marks.ended(heartbeat).await {
                Ok(()) => {}
                Err(why) if heartbeat.boot == identity.boot => return Err(busy(&why)),
                Err(_) => in_doubt = Some(heartbeat),
            }
        }
        if seen.iter().any(|slot| may_heartbeat(slot, identity)) {
            env.clock.sleep(claim_wait(superblock.timing)).await;
            let now = region.scan(&device).await?;
            let mut pairs = seen.iter().zip(&now);
            if let Some((_, Seen { slot, .. })) = pairs.find(|(a, b)| a.heartbeat != b.heartbeat) {
                let why = format!("slot {slot} has a host, which `lunfs hosts` names: unmount it");
                return Err(busy(why));
            }
        }
        match in_doubt {
            Some(Heartbeat { slot, name, .. }) if !others_are_gone => Err(busy(format!(
                "host {name:?} of another machine had it mounted (slot {slot}) and is silent, but \
                 what it wrote last may still land; unmount it there. If that cannot be, since its \
                 machine was switched off or started anew, add --others-are-gone"
            ))),
            _ => Ok(marks),
        }
    })
}

fn busy(why: impl std::fmt::Display) -> Error {
    Error::new(Kind::Busy, format!("the volume may be in use, and nothing was written: {why}"))
}

/// The volume that is there, by whichever copy. This machine need not be able to mount it: others
/// may see more of the disk.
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

/// A dead host was said to be dead when all that it had written had landed. But one that could not
/// be fenced is handed back as dead, too, and may still write.
fn is_in_use(heartbeat: &Heartbeat) -> bool {
    let is_fenced = heartbeat.io_clean || heartbeat.claim_failure != ClaimFailure::Fence;
    is_run(heartbeat)
        || heartbeat.state == HeartbeatState::Claimed
        || (heartbeat.state == HeartbeatState::Dead && !is_fenced)
}

/// Its host may live where neither its mark nor its process is seen. One whose heartbeat is damaged
/// ends with its lease.
fn may_heartbeat(slot: &Seen, identity: &Identity) -> bool {
    slot.heartbeat
        .as_ref()
        .is_none_or(|heartbeat| is_in_use(heartbeat) && heartbeat.boot != identity.boot)
}
