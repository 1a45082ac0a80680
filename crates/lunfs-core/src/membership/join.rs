//! Coming to a slot: who may join, and where.

use lunfs_format::{Heartbeat, HeartbeatState, Holder, SlotNo};

use super::liveness::{Liveness, claim_wait, interval, lease};
use super::slots::{Seen, is_run, may_join};
use super::takeover::dead_of;
use super::{Intent, Membership};
use crate::device::Settled;
use crate::error::{Error, Kind, Result};

/// How often a joiner that frees a slot looks for one: others may be faster to take it.
const SLOT_TRIES: u32 = 4;
/// How many free slots that are of no use a joiner tries: more would hardly be better.
const USELESS_MAX: usize = 4;
/// For how many times the silence of a dead host a joiner waits to know who lives: silence counts
/// only while reads are fast.
const SILENCES_MAX: u32 = 5;

/// Free slots whose journals cannot be used, and why.
pub type Unfit = Vec<(SlotNo, Error)>;

impl Membership {
    /// Finds a free slot and takes it. Where none is and nobody has the volume, one is freed first.
    pub(crate) async fn take_slot(&self, unfit: &Unfit) -> Result<Heartbeat> {
        for _ in 0..SLOT_TRIES {
            if unfit.len() < USELESS_MAX
                && let Some(joined) = self.take_free_slot(unfit).await?
            {
                return Ok(joined);
            }
            if let Some((_, why)) = unfit.first() {
                return Err(why.clone());
            }
            if !self.recover_without_slot().await? {
                break;
            }
        }
        let why = format!(
            "no slot of {} is free: hosts have them, or died in them and were not recovered yet; \
             try again in a minute, or unmount somewhere",
            self.sb.slot_count
        );
        Err(Error::new(Kind::Busy, why))
    }

    async fn take_free_slot(&self, unfit: &Unfit) -> Result<Option<Heartbeat>> {
        let seen = self.look_at_strangers().await?;
        self.refuse_beside(heartbeats(&seen))?;
        // Slots with a journal first: on a full volume there is no place for another one.
        let is_fit = |heartbeat: &&Heartbeat| unfit.iter().all(|(slot, _)| *slot != heartbeat.slot);
        let with_journal =
            heartbeats(&seen).filter(is_fit).filter(|heartbeat| heartbeat.journal.is_some());
        let without = heartbeats(&seen).filter(|heartbeat| heartbeat.journal.is_none());
        let mut unwritten = Vec::new();
        for free in with_journal.chain(without) {
            if free.state != HeartbeatState::Free || !self.enter(free.slot)? {
                continue;
            }
            let joined = self.first_heartbeat(free);
            let began = self.device.now();
            let taken = self.region.try_swap(&self.device, free, &joined).await?;
            let Some(Settled::Won) = taken else {
                self.device.env.fence.leave(free.slot);
                unwritten.extend(taken.is_none().then_some(free.slot));
                if unwritten.len() < USELESS_MAX {
                    continue;
                }
                break;
            };
            // The lease counts from before the first submission (R1).
            self.device.set_lease(began + lease(self.sb.timing));
            self.me.set(Holder { slot: joined.slot, incarnation: joined.incarnation });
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

    /// Reads all slots, until it is known of every host of another boot whether it lives. On this
    /// machine it died with that boot. But another machine may have the disk, also one with the
    /// same id, where neither mark nor process can be seen from here: who lives there heartbeats.
    async fn look_at_strangers(&self) -> Result<Vec<Seen>> {
        let end = self.device.now() + SILENCES_MAX * claim_wait(self.sb.timing);
        let mut known: Vec<Heartbeat> = Vec::new();
        loop {
            let submitted = self.device.now();
            let seen = self.region.scan(&self.device).await?;
            heartbeats(&seen).for_each(|heartbeat| self.observe(heartbeat, submitted));
            let is_unclear =
                |heartbeat: &&Heartbeat| is_run(heartbeat) && self.is_stranger(heartbeat);
            let unclear: Vec<Heartbeat> = heartbeats(&seen).filter(is_unclear).cloned().collect();
            let mut has_pulsed = false;
            for stranger in &unclear {
                match known.iter().find(|before| before.slot == stranger.slot) {
                    Some(before) => has_pulsed |= before != stranger,
                    None => self.must_end(stranger).await?,
                }
            }
            self.must_be_recoverable(&seen).await?;
            if unclear.is_empty() || has_pulsed || self.device.now() >= end {
                return Ok(seen);
            }
            known = unclear;
            self.device.sleep(interval(self.sb.timing)).await;
        }
    }

    /// Refuses at once where silence would prove nothing.
    async fn must_end(&self, stranger: &Heartbeat) -> Result<()> {
        self.must_be_over(stranger).await?;
        let (slot, name) = (stranger.slot.0, &stranger.name);
        tracing::info!(event = "stranger", slot, name, "of another boot: does it pulse?");
        Ok(())
    }

    async fn must_be_over(&self, stranger: &Heartbeat) -> Result<()> {
        let ended = self.device.env.fence.ended(stranger).await;
        ended.map_err(|e| Error::new(Kind::Busy, format!("{e}; nothing was changed")))
    }

    /// Refuses beside dead hosts of other boots that this one could not recover: what they had
    /// locked, often the root directory, would be an error for every program.
    async fn must_be_recoverable(&self, seen: &[Seen]) -> Result<()> {
        let boot = self.options.identity.boot;
        // A claimer that lives here had the proof, and goes on.
        let is_at_work = |claimer: Holder| {
            let is_it =
                |host: &&Heartbeat| is_run(host) && host.boot == boot && dead_of(host) == claimer;
            heartbeats(seen).find(is_it).is_some_and(|host| !self.is_proven_gone(host))
        };
        let is_dead = |heartbeat: &&Heartbeat| {
            matches!(heartbeat.state, HeartbeatState::Dead | HeartbeatState::Claimed)
                && heartbeat.boot != boot
        };
        for dead in heartbeats(seen).filter(is_dead) {
            if !dead.claimer.is_some_and(is_at_work) {
                self.must_be_over(dead).await?;
            }
        }
        Ok(())
    }

    /// Of another boot, and not silent for long enough to be dead?
    fn is_stranger(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.boot != self.options.identity.boot && !self.is_silent(heartbeat)
    }

    /// Refuses to join beside hosts that may live. Those that are dead we recover once we are in.
    fn refuse_beside<'p>(&self, others: impl Iterator<Item = &'p Heartbeat>) -> Result<()> {
        let who = &self.options.identity;
        let may_live = |heartbeat: &&Heartbeat| {
            let is_known = heartbeat.boot == who.boot;
            is_run(heartbeat)
                && if is_known {
                    !self.is_proven_gone(heartbeat)
                } else {
                    self.is_stranger(heartbeat)
                }
        };
        let alive: Vec<&Heartbeat> = others.filter(may_live).collect();
        match may_join(&alive, &self.options.name, who.boot) {
            Some(why) => Err(Error::new(Kind::Busy, why)),
            None => Ok(()),
        }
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
        self.device.env.fence.enter(slot).map_err(|e| Error::new(Kind::Io, e.to_string()))
    }

    /// It names no process yet. If it is given up and lands later, whoever meets it finds the mark
    /// free and frees the slot: nobody takes it for the heartbeat of a host that hangs.
    fn first_heartbeat(&self, free: &Heartbeat) -> Heartbeat {
        let who = &self.options.identity;
        Heartbeat {
            state: HeartbeatState::Joining,
            has_parent: who.has_parent,
            counter: 1,
            progress: 0,
            nonce: self.device.nonce(),
            run: who.run,
            boot: who.boot,
            machine: self.machine_shown(),
            program_only: true,
            name: self.options.name.clone(),
            timing: self.sb.timing,
            pid_namespace: who.pid_namespace,
            geometry_epoch: self.sb.geometry_epoch,
            journal: free.journal,
            ..Heartbeat::free(free.slot, free.incarnation, 0)
        }
    }

    /// Recovers hosts of other boots, whose silence the joiner has waited for: a machine that
    /// starts with this one finds its disk free, and the next mount waits for nobody. Not for ever:
    /// one may not be recoverable.
    pub(crate) async fn recover_strangers(&self, seen: &[Seen]) -> Result<()> {
        let boot = self.options.identity.boot;
        let is_left =
            |heartbeat: &&Heartbeat| is_run(heartbeat) || heartbeat.state == HeartbeatState::Dead;
        let strangers = heartbeats(seen).filter(is_left).filter(|heartbeat| heartbeat.boot != boot);
        let lives: Vec<Holder> = strangers
            .map(|heartbeat| Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation })
            .collect();
        let is_done = |life: &Holder| self.is_over(*life) || self.is_unrecovered(*life);
        self.recover_until(async || Ok(lives.iter().all(is_done))).await.map(drop)
    }

    /// Two hosts of one name, or of two machines, that joined at once: the one in the higher slot
    /// goes.
    pub(crate) fn refuse_twin(&self, seen: &[Seen]) -> Result<()> {
        let goes_first = |heartbeat: &&Heartbeat| {
            heartbeat.slot < self.slot()
                || (heartbeat.slot > self.slot() && heartbeat.state == HeartbeatState::Live)
        };
        self.refuse_beside(heartbeats(seen).filter(goes_first))
    }
}

fn heartbeats(seen: &[Seen]) -> impl Iterator<Item = &Heartbeat> {
    seen.iter().filter_map(|seen| seen.heartbeat.as_ref())
}
