//! Admission checks and slot acquisition for a joining host.

use lunfs_format::{Heartbeat, HeartbeatState, Holder, POSITIONS, SECTOR, SlotNo};

use super::claim::holder_of;
use super::liveness::{Liveness, claim_wait, interval, lease};
use super::slots::{SlotReading, is_running, machine_conflict, name_conflict};
use super::{Intent, Membership};
use crate::device::Settled;
use crate::error::{Error, Kind, Result};
use crate::intent::Standing;
use crate::types::Machines;

/// Attempts to acquire a slot. Another host may take the one that this host just freed.
const SLOT_TRIES: u32 = 4;
/// Unusable free slots to try before giving up.
pub(super) const UNUSABLE_MAX: usize = 4;
/// Bound on the wait to learn which hosts are alive, in silence timeouts. Silence accumulates only
/// while reads are fast.
pub(super) const SILENCES_MAX: u32 = 5;

/// Free slots that cannot be written or whose journals cannot be used, and why.
pub type UnusableSlots = Vec<(SlotNo, Error)>;

impl Membership {
    /// Acquires a free slot. If there is none and the volume is not mounted, recovers one first.
    /// `None`: a slot was added to `unusable`, and the next attempt needs another key.
    pub(crate) async fn acquire_slot(
        &self,
        unusable: &mut UnusableSlots,
    ) -> Result<Option<Heartbeat>> {
        assert!(!self.has_slot(), "a host has one slot");
        let known = unusable.len();
        for _ in 0..SLOT_TRIES {
            if known < UNUSABLE_MAX {
                let joined = self.take_free_slot(unusable).await?;
                if joined.is_some() || unusable.len() > known {
                    return Ok(joined);
                }
            }
            if let Some((_, why)) = unusable.first() {
                return Err(why.clone());
            }
            if self.device.intents.get().is_some_and(|intents| intents.has_position()) {
                // The mount starts again without it: a recovery would erase the position.
                self.device.hold();
                break;
            }
            if !self.recover_without_slot().await? {
                break;
            }
        }
        let positions = self.device.intents.get().map_or(u32::MAX, |_| POSITIONS);
        let why = format!(
            "no slot of {} is free: hosts have them, or died in them and were not recovered yet; \
             try again in a minute, or unmount somewhere",
            self.sb.slot_count.min(positions)
        );
        Err(Error::new(Kind::Busy, why))
    }

    async fn take_free_slot(&self, unusable: &mut UnusableSlots) -> Result<Option<Heartbeat>> {
        let seen = match &self.array {
            Some(array) => self.admit(array).await?,
            None => {
                let seen = self.await_foreign_hosts().await?;
                self.ensure_no_conflict(heartbeats(&seen))?;
                seen
            }
        };
        // Prefer slots with a journal: a full volume has no room for a new one.
        let is_usable =
            |heartbeat: &&Heartbeat| unusable.iter().all(|(slot, _)| *slot != heartbeat.slot);
        let mut usable: Vec<&Heartbeat> = heartbeats(&seen).filter(is_usable).collect();
        usable.sort_by_key(|heartbeat| heartbeat.journal.is_none());
        let mut unwritten = Vec::new();
        for free in usable {
            if free.state != HeartbeatState::Free || !self.enter(free.slot)? {
                continue;
            }
            let began = self.device.now();
            let (joined, taken) = self.swap_first_heartbeat(free).await?;
            let Some(Settled::Won) = taken else {
                self.device.env.fence.release_liveness_lock(free.slot);
                if self.may_name_our_key(free.slot, taken.as_ref()) {
                    // The takeover of that slot would count as the end of all writes under it.
                    unusable.push((free.slot, self.unwritable(free.slot)));
                    return Ok(None);
                }
                unwritten.extend(taken.is_none().then_some(free.slot));
                if unwritten.len() < UNUSABLE_MAX {
                    continue;
                }
                break;
            };
            // The lease counts from before the first submission (R1).
            self.device.set_lease(began + lease(self.sb.timing));
            self.me.set(Holder { slot: joined.slot, incarnation: joined.incarnation });
            self.device.intents.get().inspect(|it| it.advance_to(Standing::Member(self.me())));
            *self.live.borrow_mut() = Some(Liveness::new(joined.clone()));
            self.begin_heartbeats(began);
            self.note_incarnation(joined.slot, joined.incarnation.0);
            self.intent.set(Intent { state: HeartbeatState::Joining, journal: joined.journal });
            return Ok(Some(joined));
        }
        match unwritten.first() {
            Some(slot) => Err(self.unwritable(*slot)),
            None => Ok(None),
        }
    }

    /// Whether a first heartbeat that has not won may yet land, or has landed and been claimed.
    fn may_name_our_key(&self, slot: SlotNo, taken: Option<&Settled>) -> bool {
        let Some(Settled::Lost(found)) = taken else { return self.key().is_some() };
        let found = Heartbeat::decode(&found[..SECTOR], self.sb.volume, slot);
        self.key().is_some() && found.is_ok_and(|found| found.fence_key == self.key())
    }

    /// Tries to take a free slot, and again if an upgrade has sealed it since it was read.
    async fn swap_first_heartbeat(&self, free: &Heartbeat) -> Result<(Heartbeat, Option<Settled>)> {
        let swap = async |free: &Heartbeat| {
            let joined = self.first_heartbeat(free);
            let taken = self.region.try_swap(&self.device, free, &joined).await?;
            Ok::<_, Error>((joined, taken))
        };
        let (joined, taken) = swap(free).await?;
        if let Some(Settled::Lost(found)) = &taken
            && let Ok(found) = Heartbeat::decode(&found[..SECTOR], self.sb.volume, free.slot)
            && found.seal > free.seal
            && found == (Heartbeat { seal: found.seal, nonce: found.nonce, ..free.clone() })
        {
            return swap(&found).await;
        }
        Ok((joined, taken))
    }

    /// Scans all slots until every host with another boot id is known to be alive or dead. It may
    /// be from an earlier boot of this machine, or on another machine, even one with the same
    /// machine id. Only its heartbeats distinguish the two.
    async fn await_foreign_hosts(&self) -> Result<Vec<SlotReading>> {
        let end = self.device.now() + SILENCES_MAX * claim_wait(self.sb.timing);
        let mut known: Vec<Heartbeat> = Vec::new();
        loop {
            let submitted = self.device.now();
            let seen = self.region.scan(&self.device).await?;
            heartbeats(&seen).for_each(|heartbeat| self.observe(heartbeat, submitted));
            let is_unclear = |heartbeat: &&Heartbeat| {
                is_running(heartbeat) && self.is_live_foreign_host(heartbeat)
            };
            let unclear: Vec<Heartbeat> = heartbeats(&seen).filter(is_unclear).cloned().collect();
            let mut has_advanced = false;
            for foreign in &unclear {
                match known.iter().find(|before| before.slot == foreign.slot) {
                    Some(before) => has_advanced |= before != foreign,
                    None => self.ensure_silence_is_proof(foreign).await?,
                }
            }
            // Equivalent mutation (before the statement above): both checks precede any write.
            self.ensure_recoverable(&seen).await?;
            if unclear.is_empty() || has_advanced || self.device.now() >= end {
                return Ok(seen);
            }
            known = unclear;
            self.device.sleep(interval(self.sb.timing)).await;
        }
    }

    /// Fails at once if silence would not prove that this host is dead. It is on a second machine
    /// then, which the volume does not admit.
    async fn ensure_silence_is_proof(&self, foreign: &Heartbeat) -> Result<()> {
        self.ensure_exited(foreign).await.map_err(|e| Error::new(Kind::Unsupported, e.what))?;
        let (slot, name) = (foreign.slot.0, &foreign.name);
        tracing::info!(
            event = "stranger",
            slot,
            name,
            "host of another boot; waiting for its heartbeat"
        );
        Ok(())
    }

    pub(super) async fn ensure_exited(&self, foreign: &Heartbeat) -> Result<()> {
        let ended = self.device.env.fence.wait_for_exit(foreign).await;
        ended.map_err(|e| Error::new(Kind::Busy, format!("{e}; nothing was changed")))
    }

    /// Fails if a dead host of another boot cannot be recovered from here. Everything it had
    /// locked, often the root directory, would be inaccessible.
    async fn ensure_recoverable(&self, seen: &[SlotReading]) -> Result<()> {
        let boot = self.options.identity.boot;
        // A live claimer on this machine has the proof and will finish the recovery.
        let is_active = |claimer: Holder| {
            let is_claimer = |host: &&Heartbeat| {
                is_running(host) && host.boot == boot && holder_of(host) == claimer
            };
            heartbeats(seen).find(is_claimer).is_some_and(|host| !self.is_proven_gone(host))
        };
        let is_dead = |heartbeat: &&Heartbeat| {
            matches!(heartbeat.state, HeartbeatState::Dead | HeartbeatState::Claimed)
                && heartbeat.boot != boot
        };
        for dead in heartbeats(seen).filter(is_dead) {
            if !dead.claimer.is_some_and(is_active) {
                self.ensure_exited(dead).await?;
            }
        }
        Ok(())
    }

    /// Whether a host has another boot id and has not yet been silent for the timeout.
    fn is_live_foreign_host(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.boot != self.options.identity.boot && !self.is_silent(heartbeat)
    }

    /// Fails if a possibly live host conflicts with this one: with `Unsupported` if that is on a
    /// second machine, and the volume admits one. Dead hosts are recovered after joining.
    fn ensure_no_conflict<'p>(&self, others: impl Iterator<Item = &'p Heartbeat>) -> Result<()> {
        let (boot, is_local) = (self.options.identity.boot, self.array.is_none());
        let may_live = |heartbeat: &&Heartbeat| {
            let is_probed = is_local && heartbeat.boot == boot;
            is_running(heartbeat)
                && !self.is_proven_gone(heartbeat)
                && (is_probed || !self.is_silent(heartbeat))
        };
        let alive: Vec<&Heartbeat> = others.filter(may_live).collect();
        alive.into_iter().try_for_each(|other| self.ensure_may_join_beside(other))
    }

    /// Like `ensure_no_conflict`, for one host that is taken to be alive.
    pub(super) fn ensure_may_join_beside(&self, other: &Heartbeat) -> Result<()> {
        let admits_one = match self.options.machines {
            _ if self.array.is_none() => true,
            Machines::One => true,
            Machines::AsBefore => other.tag().wants_one_machine,
            Machines::Several => false,
        };
        let machine = machine_conflict(other, self.options.identity.boot).filter(|_| admits_one);
        let name = || name_conflict(other, &self.options.name);
        let machine = machine.map(|why| Error::new(Kind::Unsupported, why));
        machine.or_else(|| name().map(|why| Error::new(Kind::Busy, why))).map_or(Ok(()), Err)
    }

    fn unwritable(&self, slot: SlotNo) -> Error {
        let at = self.geometry().slot_offset(slot);
        let why = format!(
            "slot {slot} (byte {at}) is free but cannot be written, nor can any other that was \
             tried: is the storage write-protected, or does the kernel's log name errors of it?"
        );
        Error::new(Kind::Io, why)
    }

    fn enter(&self, slot: SlotNo) -> Result<bool> {
        self.device
            .env
            .fence
            .acquire_liveness_lock(slot)
            .map_err(|e| Error::new(Kind::Io, e.to_string()))
    }

    /// The first image names no process. If it is abandoned and lands late, other hosts find the
    /// liveness lock free and free the slot, instead of fencing this process as hung.
    fn first_heartbeat(&self, free: &Heartbeat) -> Heartbeat {
        let identity = &self.options.identity;
        Heartbeat {
            state: HeartbeatState::Joining,
            has_parent: identity.has_parent,
            counter: 1,
            progress: 0,
            nonce: self.heartbeat_nonce(),
            run: identity.run,
            boot: identity.boot,
            machine: identity.machine_on(self.sb.volume),
            program_only: true,
            name: self.options.name.clone(),
            timing: self.sb.timing,
            pid_namespace: identity.pid_namespace,
            fence_key: self.key(),
            geometry_epoch: self.sb.geometry_epoch,
            device_blocks: self.device.env.lun.capabilities().size / lunfs_format::BLOCK as u64,
            journal: free.journal,
            knows_subextents: true,
            seal: free.seal,
            ..Heartbeat::free(free.slot, free.incarnation, 0)
        }
    }

    /// The hosts of other boots whose silence has already been awaited.
    pub(crate) fn dead_foreign_hosts(&self, seen: &[SlotReading]) -> Vec<Holder> {
        let boot = self.options.identity.boot;
        let is_left = |heartbeat: &&Heartbeat| {
            let is_dead = self.array.is_none() || self.is_silent(heartbeat);
            (is_running(heartbeat) && is_dead) || heartbeat.state == HeartbeatState::Dead
        };
        let foreign = heartbeats(seen).filter(is_left).filter(|heartbeat| heartbeat.boot != boot);
        foreign.map(holder_of).collect()
    }

    /// Recovers those hosts, so that a guest started now finds its disk free and the next mount
    /// need not wait. Bounded, since recovery may fail. Returns whether any has ended.
    pub(crate) async fn recover_foreign_hosts(&self, hosts: &[Holder]) -> Result<bool> {
        let is_done = |host: &Holder| self.has_ended(*host) || self.is_unrecovered(*host);
        let what = "silent hosts to be taken over; see `lunfs hosts`";
        self.recover_until(what, async || Ok(hosts.iter().all(is_done))).await?;
        if self.options.machines != Machines::Several {
            // A silent host may have returned while its late writes were awaited.
            self.resolve_concurrent_join(&self.region.scan(&self.device).await?)?;
        }
        Ok(hosts.iter().any(|host| self.has_ended(*host)))
    }

    /// Resolves concurrent joins with the same name or from two machines: the higher slot yields.
    pub(crate) fn resolve_concurrent_join(&self, seen: &[SlotReading]) -> Result<()> {
        let has_precedence = |heartbeat: &&Heartbeat| {
            heartbeat.slot < self.slot()
                || (heartbeat.slot > self.slot() && heartbeat.state == HeartbeatState::Live)
        };
        self.ensure_no_conflict(heartbeats(seen).filter(has_precedence))
    }
}

/// The slots that can be decoded.
pub(super) fn heartbeats(seen: &[SlotReading]) -> impl Iterator<Item = &Heartbeat> {
    seen.iter().filter_map(|seen| seen.heartbeat.as_ref())
}
