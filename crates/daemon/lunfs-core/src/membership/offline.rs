//! Excludes all hosts from a volume that is about to be overwritten or repaired.
//!
//! ```text
//! all liveness locks -> have all local processes exited?                   no: refused
//!                    -> are all slots silent for the silence timeout?      no: refused
//!                    -> are hosts of other machines confirmed to be gone?  no: refused
//! with reservations  -> take the LUN -> wait for late writes
//!                    -> are the slots unchanged?                           no: refused
//!                    -> mark them dead
//! ```
//!
//! Liveness locks and process checks cover this machine only. For other machines, heartbeats prove
//! life but silence does not prove death: writes queued on a failed path land when it returns.
//! Hosts with keys need no such proof, since the array fences them, unless the work ends the
//! reservation.

use lunfs_format::{
    BLOCK, ClaimFailure, Heartbeat, HeartbeatState, Holder, Locking, SLOT_COUNT_MAX,
    SUPERBLOCK_COPIES, SlotNo, Superblock, Timing,
};

use super::array::exclusive::ExclusiveReservation;
use super::join::heartbeats;
use super::liveness::{claim_wait, lease};
use super::slots::{Region, SlotReading, is_running};
use crate::device::Device;
use crate::env::{Env, Fence, FenceError, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::{erase_intents, read_superblock};
use crate::intent::read_all;
use crate::intent::rules::Entry;
use crate::types::{Boxed, Identity};
use crate::waits::waiting_for;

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
    pub async fn wait_for_exit(&self, of: &Heartbeat) -> std::result::Result<(), FenceError> {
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

/// The exclusion of all hosts from a LUN.
pub struct Exclusion<'e> {
    env: &'e Env,
    pub(super) liveness_locks: LivenessLocks<'e>,
    reservation: Option<ExclusiveReservation>,
    /// Stands in while the LUN has no usable superblock.
    assumed: Option<&'e Superblock>,
}

impl Exclusion<'_> {
    /// Admits hosts again and passes on the `result` of the work. After an I/O error the LUN stays
    /// reserved for this machine, since a failed write may still land.
    pub async fn end<T>(self, result: Result<T>) -> Result<T> {
        let is_in_doubt =
            result.as_ref().is_err_and(|e| matches!(e.kind, Kind::Io | Kind::Stopped));
        let Some(reservation) = &self.reservation else { return result };
        if is_in_doubt {
            return result.map_err(still_reserved);
        }
        let ended = match has_keys(self.superblock().await.map_err(still_reserved)?.as_ref()) {
            true => reservation.share().await,
            false => reservation.release().await,
        };
        ended.map_err(still_reserved).and(result)
    }
}

/// Prevents mounts of the volume on the LUN, if there is one, until [`Exclusion::end`].
///
/// `identity` is the caller's. `others_are_gone`: the caller guarantees that silent hosts and
/// registered initiators of other machines can no longer write.
///
/// # Errors
/// `Busy`: the volume may be mounted. Other errors: its state is unknown. No data was changed.
pub fn exclude_hosts<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Exclusion<'a>>> {
    exclude(env, identity, Evidence { others_are_gone, keeps_reservation: true }, None)
}

/// Like [`exclude_hosts`], for a volume that may have lost its superblocks. Its hosts run on.
pub fn exclude_hosts_of<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
    volume: &'a Superblock,
) -> Boxed<'a, Result<Exclusion<'a>>> {
    exclude(env, identity, Evidence { others_are_gone, keeps_reservation: true }, Some(volume))
}

/// Like [`exclude_hosts`], for work that ends the reservation. The array then admits the queued
/// writes of a silent host again, so its fence is no proof.
pub fn exclude_hosts_without_fence<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Exclusion<'a>>> {
    exclude(env, identity, Evidence { others_are_gone, keeps_reservation: false }, None)
}

/// What shows that a silent host of another machine can no longer write.
#[derive(Clone, Copy)]
struct Evidence {
    others_are_gone: bool,
    keeps_reservation: bool,
}

fn exclude<'a>(
    env: &'a Env,
    identity: &'a Identity,
    evidence: Evidence,
    assumed: Option<&'a Superblock>,
) -> Boxed<'a, Result<Exclusion<'a>>> {
    Box::pin(async move {
        // All possible slots: a new volume may have more than the current one.
        let liveness_locks = LivenessLocks::take_all(env, SLOT_COUNT_MAX)?;
        let reservation = ExclusiveReservation::prepare(env).await?;
        let exclusion = Exclusion { env, liveness_locks, reservation, assumed };
        let before = exclusion.read_volume().await?;
        if let Some((superblock, seen)) = &before {
            exclusion.ensure_silent(superblock, seen, identity, evidence).await?;
        }
        let Some(reservation) = &exclusion.reservation else { return Ok(exclusion) };
        // Without a superblock, the keys and the intent area may be another system's.
        let has_hosts = has_keys(before.as_ref().map(|(superblock, _)| superblock))
            && (assumed.is_none() || !matches!(superblock(env).await, Ok(None)));
        if let Some(why) = reservation.objection(has_hosts).filter(|_| !evidence.others_are_gone) {
            return Err(busy(why));
        }
        let _wait = waiting_for("sole use of the LUN");
        let may_release = evidence.others_are_gone || !evidence.keeps_reservation;
        fence_hosts(env, identity, reservation, may_release, before.as_ref())
            .await
            .map_err(|e| if e.kind == Kind::Unsupported { e } else { still_reserved(e) })?;
        if exclusion.read_volume().await? != before {
            // A live host registers again once the reservation admits it.
            return exclusion
                .end(Err(busy("another machine has just mounted or changed it")))
                .await;
        }
        // Before any change: a paused host that found its slot intact would register again, and
        // continue from its caches. A crash before this leaves the volume as it was.
        if let Some((superblock, _)) = &before {
            mark_dead(env, identity, superblock).await?;
            if has_hosts && superblock.locking() == Locking::Intents {
                // No host that wrote them can continue. This also heals bad blocks there.
                erase_intents(env).await?;
            }
        }
        Ok(exclusion)
    })
}

/// Takes the LUN, and waits until no other process can write or serve reads.
async fn fence_hosts(
    env: &Env,
    identity: &Identity,
    reservation: &ExclusiveReservation,
    may_release: bool,
    volume: Option<&(Superblock, Vec<SlotReading>)>,
) -> Result<()> {
    let (superblock, seen) = volume.map_or((None, &[][..]), |(sb, seen)| (Some(sb), seen));
    // An exit record says nothing about a failed write.
    let may_write = |host: &&Heartbeat| is_in_use(host) || host.fence_key.is_some();
    let hosts: Vec<&Heartbeat> = heartbeats(seen).filter(may_write).collect();
    reservation.acquire(&hosts, superblock, may_release).await?;
    let since = env.clock.now();
    let area = match superblock.filter(|superblock| superblock.locking() == Locking::Intents) {
        Some(superblock) => read_all(env, superblock).await,
        None => Some(Vec::new()),
    };
    let are_covered = area.is_some_and(|area| area.iter().all(|entry| is_covered(entry, seen)));
    if reservation.is_inherited() || !are_covered {
        reservation.outlast_all(since).await?;
    } else {
        // Without its slot, nothing shows whether a key was in use.
        let lacks_slots = volume.is_none() || seen.iter().any(|slot| slot.heartbeat.is_none());
        let keys = reservation.foreign_keys().filter(|_| lacks_slots).collect();
        reservation.outlast(&hosts, keys, identity.boot).await?;
    }
    if let Some(superblock) = superblock.filter(|_| hosts.iter().copied().any(is_in_use)) {
        env.clock.sleep_until(since + lease(superblock.timing)).await;
    }
    Ok(())
}

/// Whether a position is closed, or its writes end with the fence of a host in a slot (R35).
fn is_covered(entry: &Entry, seen: &[SlotReading]) -> bool {
    let has_ended = |host: Holder| {
        heartbeats(seen).any(|now| now.slot == host.slot && now.incarnation > host.incarnation)
    };
    let has_slot = |key| heartbeats(seen).any(|host| host.fence_key == Some(key));
    entry.is_closed(has_ended) || (entry.only_writer().is_some_and(has_slot) && !entry.is_partial())
}

impl Exclusion<'_> {
    async fn superblock(&self) -> Result<Option<Superblock>> {
        match (superblock(self.env).await, self.assumed) {
            (Ok(None) | Err(_), Some(assumed)) => Ok(Some(assumed.clone())),
            (Ok(Some(found)), Some(own)) if found.volume != own.volume => Ok(Some(own.clone())),
            (found, _) => found,
        }
    }

    /// The superblock and the slots, if the LUN holds a volume.
    async fn read_volume(&self) -> Result<Option<(Superblock, Vec<SlotReading>)>> {
        let Some(superblock) = self.superblock().await? else { return Ok(None) };
        let seen = scan(self.env, &superblock).await?;
        Ok(Some((superblock, seen)))
    }

    /// Fails if a host is alive, or may still write and is not about to be fenced.
    async fn ensure_silent(
        &self,
        superblock: &Superblock,
        seen: &[SlotReading],
        identity: &Identity,
        Evidence { others_are_gone, keeps_reservation }: Evidence,
    ) -> Result<()> {
        let reservation = self.reservation.as_ref().filter(|_| keeps_reservation);
        let is_fenced = |host| reservation.is_some_and(|ours| ours.fences(host));
        let mut in_doubt = None;
        for heartbeat in heartbeats(seen).filter(|host| is_in_use(host)) {
            match self.liveness_locks.wait_for_exit(heartbeat).await {
                Ok(()) => {}
                Err(why) if heartbeat.boot == identity.boot => return Err(busy(&why)),
                Err(_) if is_fenced(heartbeat) => {}
                Err(_) => in_doubt = Some(heartbeat),
            }
        }
        ensure_unchanged(self.env, superblock, seen, identity).await?;
        match in_doubt {
            Some(Heartbeat { slot, name, .. }) if !others_are_gone => Err(busy(format!(
                "host {name:?} of another machine had it mounted (slot {slot}) and is silent, but \
                 its last writes may still land; unmount it there. If its machine was powered off \
                 or rebooted, add --others-are-gone"
            ))),
            _ => Ok(()),
        }
    }
}

/// Fails if a host of another machine is alive. Excludes none.
pub async fn ensure_no_heartbeats(
    env: &Env,
    superblock: &Superblock,
    identity: &Identity,
) -> Result<()> {
    ensure_unchanged(env, superblock, &scan(env, superblock).await?, identity).await
}

async fn ensure_unchanged(
    env: &Env,
    superblock: &Superblock,
    seen: &[SlotReading],
    identity: &Identity,
) -> Result<()> {
    if seen.iter().any(|slot| may_heartbeat(slot, identity)) {
        wait_for_silence(env, superblock.timing).await;
        let now = scan(env, superblock).await?;
        if let Some((SlotReading { slot, .. }, _)) = seen.iter().zip(&now).find(|(a, b)| a != b) {
            let why = format!("slot {slot} has a host, which `lunfs hosts` names: unmount it");
            return Err(busy(why));
        }
    }
    Ok(())
}

/// Sleeps for the silence timeout, in which a live host would change its slot.
pub(super) async fn wait_for_silence(env: &Env, timing: Timing) {
    let seconds = claim_wait(timing).as_secs();
    let _wait = waiting_for(format_args!("{seconds} s of silence from the hosts of the volume"));
    env.clock.sleep(claim_wait(timing)).await;
}

/// Marks every used slot dead. The caller guarantees that those hosts cannot write to this LUN:
/// they are excluded, or it is a copy.
pub fn mark_slots_dead<'a>(env: &'a Env, identity: &'a Identity) -> Boxed<'a, Result<()>> {
    Box::pin(async move { mark_dead(env, identity, &read_superblock(env).await?).await })
}

fn mark_dead<'a>(
    env: &'a Env,
    identity: &'a Identity,
    superblock: &'a Superblock,
) -> Boxed<'a, Result<()>> {
    Box::pin(async move {
        let seen = scan(env, superblock).await?;
        // Includes dead slots, so that their recovery does not depend on the original machine.
        let is_in_use = |heartbeat: &&Heartbeat| heartbeat.state != HeartbeatState::Free;
        let mut used: Vec<&Heartbeat> = heartbeats(&seen).filter(is_in_use).collect();
        // Running hosts first. After a crash in between, a paused claimer must not find its own
        // slot intact while its claim is gone: it would continue its replay over newer metadata.
        used.sort_by_key(|heartbeat| !is_running(heartbeat));
        for heartbeat in used {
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
                fence_key: None,
                boot: identity.boot,
                machine: identity.machine_on(superblock.volume),
                ..heartbeat.clone()
            };
            region_of(superblock).overwrite(env, &dead).await?;
        }
        Ok(env.lun.flush().await?)
    })
}

/// Whether the hosts of this volume register keys.
fn has_keys(superblock: Option<&Superblock>) -> bool {
    superblock.is_some_and(|superblock| superblock.device_identity.is_some())
}

pub(super) async fn scan(env: &Env, superblock: &Superblock) -> Result<Vec<SlotReading>> {
    let device = Device::new(env.clone(), superblock.logical_block);
    // Reads only, so no lease is needed.
    device.set_lease(Instant::FAR);
    region_of(superblock).scan(&device).await
}

pub(super) fn region_of(superblock: &Superblock) -> Region {
    Region { volume: superblock.volume, geometry: superblock.geometry() }
}

fn still_reserved(mut error: Error) -> Error {
    error.what += "; the LUN may still be reserved for this machine, so that no other can mount \
                   it: run this command again";
    error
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
    slot.heartbeat.as_ref().is_none_or(|heartbeat| {
        is_in_use(heartbeat) && (heartbeat.boot != identity.boot || heartbeat.fence_key.is_some())
    })
}
