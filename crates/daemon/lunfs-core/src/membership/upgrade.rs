//! Shuts out hosts of older versions during an upgrade (R27), and follows another host's upgrade.
//!
//! An older process may have read the superblock before the upgrade began, and take a slot at any
//! later time. With reservations it then reads the superblock again, and leaves. Without them it
//! may not, so every slot is *sealed*: it gets a flag that older versions cannot decode.
//!
//! Invariants:
//! - A sealed slot stays sealed: each image is derived from the one before.
//! - A slot is sealed only after a scan that showed no older host, which would take it for damaged.
//! - A feature is used only once the superblock says that its upgrade is complete.
//!
//! The steps and their races: docs/reference/protocol.md#upgrade.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use futures_util::future::join_all;
use lunfs_format::{
    Feature, Heartbeat, HeartbeatState, SUPERBLOCK_COPIES, SlotNo, Superblock, Upgrade,
};
use tokio::sync::Mutex;

use super::Membership;
use super::claim::holder_of;
use super::join::{SILENCES_MAX, heartbeats};
use super::liveness::{claim_wait, interval};
use super::offline::{region_of, scan};
use super::slots::{SlotReading, is_running};
use crate::env::Env;
use crate::error::{Error, Kind, Result};
use crate::waits::waiting_for;

/// Free slots that are sealed at once: heartbeats queue after their compare-and-writes.
const SEAL_BATCH: usize = 16;
/// Obstacles that a message names.
const NAMED_MAX: usize = 16;

/// The upgrade as this host knows it.
pub(super) struct Progress {
    /// Never falls.
    state: Cell<Upgrade>,
    own_seal: Cell<Option<Feature>>,
    /// Held while free slots are sealed: liveness locks do not exclude the tasks of one process.
    sealing: Mutex<()>,
    /// Free slots with a failed write that may still land. Their liveness locks stay held.
    unwritten: RefCell<BTreeSet<SlotNo>>,
}

impl Progress {
    pub fn new(state: Upgrade) -> Progress {
        Progress {
            state: Cell::new(state),
            own_seal: Cell::new(None),
            sealing: Mutex::new(()),
            unwritten: RefCell::default(),
        }
    }

    pub fn has_unwritten_seals(&self) -> bool {
        !self.unwritten.borrow().is_empty()
    }

    /// The seal that our heartbeats give our slot.
    pub fn own_seal(&self) -> Option<Feature> {
        self.own_seal.get()
    }
}

/// Why a slot keeps an upgrade from completing, from least to most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    /// Its host has yet to seal it, to show its version, or to be recovered.
    UnsealedHost,
    /// The upgrading host has yet to seal it.
    UnsealedFree,
    /// It may have an older host.
    Damaged,
    /// An older host is joining, or dead and not recovered.
    OlderHost,
    /// An older host has the volume mounted.
    OlderLiveHost,
}

/// What an upgrade demands of the slots.
#[derive(Clone, Copy)]
struct Demand {
    /// Each host knows it.
    feature: Feature,
    /// Each slot is sealed for it.
    needs_seal: bool,
}

impl Demand {
    /// Of an upgrade that is about to begin.
    const NEWEST: Demand = Demand { feature: Feature::NEWEST, needs_seal: false };
}

fn obstacle(slot: Option<&Heartbeat>, Demand { feature, needs_seal }: Demand) -> Option<Obstacle> {
    let Some(slot) = slot else { return Some(Obstacle::Damaged) };
    let lacks_seal = needs_seal && slot.seal < Some(feature);
    match slot.state {
        HeartbeatState::Free => lacks_seal.then_some(Obstacle::UnsealedFree),
        // Only its first live heartbeat proves that a joining host is not of 0.6.0.
        _ if !slot.knows(feature) && slot.progress == 0 && slot.manages_sockets() => {
            Some(Obstacle::UnsealedHost)
        }
        HeartbeatState::Live if !slot.knows(feature) => Some(Obstacle::OlderLiveHost),
        _ if !slot.knows(feature) => Some(Obstacle::OlderHost),
        _ => lacks_seal.then_some(Obstacle::UnsealedHost),
    }
}

fn worst_obstacle(seen: &[SlotReading], demand: Demand) -> Option<Obstacle> {
    seen.iter().filter_map(|seen| obstacle(seen.heartbeat.as_ref(), demand)).max()
}

/// The image that seals a slot.
fn sealed(slot: &Heartbeat, feature: Feature, nonce: u64) -> Heartbeat {
    assert!(slot.seal < Some(feature), "a seal never falls");
    Heartbeat { seal: Some(feature), nonce, ..slot.clone() }
}

/// Names the obstacles, and says what to do in a volume that is in `state`.
fn refusal(seen: &[SlotReading], demand: Demand, state: Upgrade) -> Error {
    let describe = |SlotReading { slot, heartbeat }: &SlotReading| {
        let name = heartbeat.as_ref().map_or("", |host| &host.name);
        let host = format!("host {name:?} (slot {slot})");
        Some(match obstacle(heartbeat.as_ref(), demand)? {
            Obstacle::UnsealedHost => format!("{host} has not confirmed the upgrade"),
            Obstacle::UnsealedFree => return None,
            Obstacle::Damaged => format!("slot {slot} is damaged and needs `lunfs check --repair`"),
            _ if heartbeat.as_ref().is_some_and(is_running) => {
                format!("{host} has an older version than 0.7.0")
            }
            _ => format!("{host} of an older version is dead and not recovered yet"),
        })
    };
    let mut all: Vec<String> = seen.iter().filter_map(describe).take(NAMED_MAX).collect();
    if all.is_empty() {
        all.push("some free slots could not be sealed".into());
    }
    let done = match state.unfinished() {
        None => "nothing was changed",
        Some(_) => {
            "older versions cannot mount the volume any more, but its upgrade is not complete"
        }
    };
    let why = format!(
        "{}; {done}. Where such a host runs, unmount it, or install 0.7.0 and run `lunfs restart`. \
         A writable mount recovers the dead ones",
        all.join(", ")
    );
    Error::new(Kind::Busy, why)
}

fn ensure_no_older_host_in(seen: &[SlotReading], state: Upgrade) -> Result<()> {
    let worst = worst_obstacle(seen, Demand::NEWEST);
    worst
        .filter(|worst| *worst > Obstacle::UnsealedHost)
        .map_or(Ok(()), |_| Err(refusal(seen, Demand::NEWEST, state)))
}

/// Fails, naming them, if slots of the volume have hosts of an older version, dead or alive.
pub async fn ensure_no_older_host(env: &Env, sb: &Superblock) -> Result<()> {
    ensure_no_older_host_in(&scan(env, sb).await?, sb.upgrade())
}

/// Seals all slots durably, unless the array fences the hosts. All hosts are excluded.
pub async fn seal_unmounted(env: &Env, sb: &Superblock, feature: Feature) -> Result<()> {
    let seen = scan(env, sb).await?;
    ensure_no_older_host_in(&seen, sb.upgrade())?;
    if sb.device_identity.is_some() && env.lun.reservations().is_some() {
        return Ok(());
    }
    for slot in heartbeats(&seen).filter(|slot| slot.seal < Some(feature)) {
        region_of(sb).overwrite(env, &sealed(slot, feature, env.rng.next())).await?;
    }
    Ok(())
}

impl Membership {
    /// Whether the volume has the features that all writes rely on. Once true, it stays true.
    pub(crate) fn is_migrated(&self) -> bool {
        self.upgrade_state().has(Feature::REQUIRED)
    }

    /// How far the volume is known to have been upgraded.
    pub(crate) fn upgrade_state(&self) -> Upgrade {
        self.upgrade.state.get()
    }

    /// Records a state that is durable in the superblock.
    pub(crate) fn note_upgrade(&self, state: Upgrade) {
        let before = self.upgrade.state.replace(state.max(self.upgrade_state()));
        for feature in Feature::ALL.into_iter().filter(|it| !before.has(*it) && state.has(*it)) {
            tracing::info!(event = "upgraded", "the volume now has the feature {}", feature.name());
        }
    }

    fn demand(&self, feature: Feature) -> Demand {
        Demand { feature, needs_seal: self.array.is_none() }
    }

    /// Watches the superblock until the volume is upgraded, and seals our slot when that is due.
    pub(crate) async fn follow_upgrade(&self) -> Result<()> {
        while self.upgrade_state() < Upgrade::Complete {
            self.device.sleep(interval(self.sb.timing) * 2).await;
            match self.poll_upgrade().await {
                Err(e) if e.kind == Kind::Io => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Reads the state of the upgrade once.
    pub(crate) async fn poll_upgrade(&self) -> Result<()> {
        let state = self.read_upgrade().await?;
        if state > self.upgrade_state() {
            // The block may only be cached. No use of a feature may outlive it in a crash.
            self.device.flush().await?;
            self.note_upgrade(state);
        }
        if let Some(demand) = state.unfinished().map(|feature| self.demand(feature))
            && demand.needs_seal
            && self.upgrade.own_seal() < Some(demand.feature)
        {
            self.seal_own_slot_if_due(&self.region.scan(&self.device).await?, demand);
        }
        Ok(())
    }

    /// The state in the first valid copy of the superblock.
    async fn read_upgrade(&self) -> Result<Upgrade> {
        for at in SUPERBLOCK_COPIES {
            match self.device.read(at, 1).await.map(|bytes| Superblock::decode(&bytes, at)) {
                Ok(Ok(copy)) if copy.volume == self.sb.volume => return Ok(copy.upgrade()),
                Err(e) if e.kind != Kind::Io => return Err(e),
                Ok(_) | Err(_) => {}
            }
        }
        Err(Error::new(Kind::Io, "no copy of the superblock can be read"))
    }

    /// Used slots come last. An older host that still finds a free one can then see the others.
    fn seal_own_slot_if_due(&self, seen: &[SlotReading], demand: Demand) {
        if worst_obstacle(seen, demand) <= Some(Obstacle::UnsealedHost)
            && self.upgrade.own_seal() < Some(demand.feature)
        {
            self.upgrade.own_seal.set(Some(demand.feature));
            self.heartbeat_now.notify_one();
        }
    }

    /// Takes over the dead hosts of older versions. Returns early if one of them proves alive,
    /// which the upgrade then names.
    pub(crate) async fn recover_older_hosts(&self) -> Result<()> {
        let _wait = waiting_for("hosts of older versions to be taken over; see `lunfs hosts`");
        let began = self.device.now();
        let limit = SILENCES_MAX * claim_wait(self.sb.timing) + self.claim_limit();
        let is_older =
            |host: &&Heartbeat| obstacle(Some(host), Demand::NEWEST) >= Some(Obstacle::OlderHost);
        while !self.device.is_wait_over(began, limit) {
            let seen = self.scan_used().await?;
            let older = Vec::from_iter(heartbeats(&seen).filter(is_older).map(holder_of));
            if older.is_empty() || older.iter().any(|host| self.was_alive_after(*host, began)) {
                break;
            }
            for host in older {
                self.recover_if_dead(host.slot).await?;
                if let Some(why) = self.obstacle(host, began) {
                    let what = format!("the older host in slot {} is not recovered", host.slot);
                    return Err(Error::new(why.kind, format!("{what}: {}", why.what)));
                }
            }
            self.device.sleep_with_jitter(interval(self.sb.timing) / 4).await;
        }
        Ok(())
    }

    /// Fails, naming them, if slots have hosts of an older version, dead or alive.
    pub(crate) async fn ensure_no_older_host(&self) -> Result<()> {
        ensure_no_older_host_in(&self.region.scan(&self.device).await?, self.upgrade_state())
    }

    /// Returns once no older host has a slot or can get one. Older versions refuse both copies of
    /// the superblock by now.
    pub(crate) async fn shut_out_older_hosts(&self, feature: Feature) -> Result<()> {
        assert!(self.upgrade_state() >= feature.begun(), "older hosts could still mount (R27)");
        let (demand, mut end, mut sealed) = (self.demand(feature), self.device.now(), None);
        loop {
            let seen = self.region.scan(&self.device).await?;
            // Sealing a thousand slots may take long on a busy device.
            let now_sealed =
                Some(heartbeats(&seen).filter(|slot| slot.seal >= Some(feature)).count());
            if now_sealed > sealed {
                let patience = SILENCES_MAX * claim_wait(self.sb.timing);
                (end, sealed) = (self.device.now() + patience, now_sealed);
            }
            let Some(worst) = worst_obstacle(&seen, demand) else { return Ok(()) };
            let is_over = self.device.now() >= end || self.lifecycle.is_closing();
            match worst {
                _ if is_over || worst == Obstacle::OlderLiveHost => {
                    return Err(refusal(&seen, demand, feature.begun()));
                }
                Obstacle::UnsealedFree => self.seal_free_slots(&seen, demand).await?,
                Obstacle::UnsealedHost => self.seal_own_slot_if_due(&seen, demand),
                _ => {}
            }
            self.device.sleep(interval(self.sb.timing) / 2).await;
        }
    }

    async fn seal_free_slots(&self, seen: &[SlotReading], demand: Demand) -> Result<()> {
        let _sealing = self.upgrade.sealing.lock().await;
        let is_due =
            |slot: &&Heartbeat| obstacle(Some(slot), demand) == Some(Obstacle::UnsealedFree);
        let free: Vec<&Heartbeat> = heartbeats(seen).filter(is_due).collect();
        for batch in free.chunks(SEAL_BATCH) {
            let sealed =
                join_all(batch.iter().map(|slot| self.seal_free_slot(slot, demand.feature))).await;
            sealed.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Seals a slot unless a host is taking it. The next scan shows the outcome.
    async fn seal_free_slot(&self, free: &Heartbeat, feature: Feature) -> Result<()> {
        let (fence, unwritten) = (&self.device.env.fence, &self.upgrade.unwritten);
        let is_kept = unwritten.borrow().contains(&free.slot);
        if !is_kept && !fence.acquire_liveness_lock(free.slot).unwrap_or(false) {
            return Ok(());
        }
        let image = sealed(free, feature, self.device.nonce());
        let settled = self.region.try_swap(&self.device, free, &image).await;
        if let Ok(Some(_)) = settled {
            if !is_kept {
                fence.release_liveness_lock(free.slot);
            }
            return Ok(());
        }
        // If the write landed late, it would free the slot under its next host.
        unwritten.borrow_mut().insert(free.slot);
        settled?;
        Err(Error::new(Kind::Io, format!("the free slot {} cannot be written", free.slot)))
    }
}

#[cfg(test)]
mod tests {
    use HeartbeatState::{Claimed, Dead, Free, Joining, Live};
    use Obstacle::{OlderHost, OlderLiveHost, UnsealedFree, UnsealedHost};
    use lunfs_format::Incarnation;

    use super::*;

    #[test]
    fn older_hosts_and_unsealed_slots_hold_up_an_upgrade() {
        // The slot, and its obstacle with and without reservations.
        for (state, is_new, is_sealed, expected) in [
            (Free, false, false, [None, Some(UnsealedFree)]),
            (Free, false, true, [None, None]),
            (Live, true, false, [None, Some(UnsealedHost)]),
            (Dead, true, false, [None, Some(UnsealedHost)]),
            (Live, true, true, [None, None]),
            (Live, false, false, [Some(OlderLiveHost); 2]),
            (Joining, false, false, [Some(OlderHost); 2]),
            (Dead, false, false, [Some(OlderHost); 2]),
            (Claimed, false, false, [Some(OlderHost); 2]),
        ] {
            let free = Heartbeat::free(SlotNo(1), Incarnation(1), 0);
            // A host of 0.5.0, in a slot that an earlier upgrade has sealed.
            let older =
                Heartbeat { state, knows_subextents: true, run: *b"0123456789notes5", ..free };
            let run = if is_new { Heartbeat::new_run([0; 16]) } else { older.run };
            let seal = Some(if is_sealed { Feature::Anchors } else { Feature::Subextents });
            let slot = Heartbeat { run, seal, ..older };
            let of = |feature, needs_seal| obstacle(Some(&slot), Demand { feature, needs_seal });
            assert_eq!([false, true].map(|seals| of(Feature::Anchors, seals)), expected);
            assert_eq!(of(Feature::Subextents, true), None);
        }
        let run = Heartbeat::new_run([0; 16]);
        let free = Heartbeat::free(SlotNo(1), Incarnation(1), 0);
        // The second is a host of 0.6.0 whose random bytes look like those of a later one.
        for (state, progress, expected) in [
            (Joining, 0, Some(UnsealedHost)),
            (Live, 9, Some(OlderLiveHost)),
            (Live, Heartbeat::FIRST_PROGRESS, None),
        ] {
            let slot = Heartbeat { state, run, progress, ..free.clone() };
            assert_eq!(obstacle(Some(&slot), Demand::NEWEST), expected);
        }
        assert_eq!(obstacle(None, Demand::NEWEST), Some(Obstacle::Damaged));
    }
}
