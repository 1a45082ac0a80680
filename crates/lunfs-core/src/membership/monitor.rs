//! Monitoring other slots: whether a host is alive there, and the evidence if it is not.
//! takeover.rs acts on it.

use std::collections::btree_map::Entry;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{Heartbeat, HeartbeatState, Holder, SlotNo};

use super::Membership;
use super::claim::{Evidence, is_claimer_over};
use super::liveness::{Observation, claim_wait};
use super::slots::is_run;
use super::takeover::CLAIM_DEADLINE;
use crate::env::{Instant, ProcessState};
use crate::error::Result;
use crate::types::Identity;

/// Pause between two looks at a slot that somebody waits for.
const LOOK: Duration = Duration::from_millis(150);

/// What this host watches of another slot.
pub struct Watch {
    observation: Observation,
    looked: Instant,
    gone_since: Option<Instant>,
}

impl Watch {
    /// Should this host have pulsed again?
    fn is_overdue(&self) -> bool {
        is_run(self.observation.seen()) && self.observation.is_overdue()
    }
}

impl Membership {
    /// Is it time to read this slot again?
    pub(crate) fn is_read_due(&self, slot: SlotNo) -> bool {
        let watches = self.watches.borrow();
        watches.get(&slot).is_none_or(|w| self.device.now().since(w.looked) >= LOOK)
    }

    /// Good time for which a watched slot has been silent.
    pub(crate) fn silence_of(&self, slot: SlotNo) -> Option<Duration> {
        self.watches.borrow().get(&slot).map(|w| w.observation.silence())
    }

    /// Hosts that were overdue when they were last looked at. Silence counts only between looks
    /// that are close to each other.
    pub(crate) fn overdue(&self) -> Vec<SlotNo> {
        let watches = self.watches.borrow();
        let overdue = watches.iter().filter(|(_, watch)| watch.is_overdue());
        overdue.map(|(slot, _)| *slot).collect()
    }

    /// The heartbeat that was read there last.
    pub(crate) fn last_seen(&self, slot: SlotNo) -> Option<Heartbeat> {
        self.watches.borrow().get(&slot).map(|w| w.observation.seen().clone())
    }

    /// Takes note of a slot whose heartbeat cannot be decoded. It is neither free nor live: nobody may
    /// guess whether its host lives, or which life it was.
    pub(crate) fn note_damaged(&self, slot: SlotNo) {
        let now = self.device.now();
        if let Entry::Vacant(unknown) = self.damaged.borrow_mut().entry(slot) {
            unknown.insert(now);
            tracing::error!(
                event = "slot_damaged",
                slot = slot.0,
                at = self.geometry().slot_offset(slot),
                "the pulse of this slot is damaged: nobody can tell whether its host lives, so \
                 what it had locked stays locked; unmount everywhere and run `lunfs check --repair`"
            );
        }
    }

    /// Has this slot been damaged for so long that nobody is about to mend it? A host that lives
    /// does not write over it; one that was read in a bad moment has pulsed since.
    pub(crate) fn is_damaged(&self, slot: SlotNo) -> bool {
        let since = self.damaged.borrow().get(&slot).copied();
        since.is_some_and(|since| self.device.now().since(since) > claim_wait(self.sb.timing))
    }

    /// The damaged slot because of which nobody can recover this one: its own, its claimer's, or
    /// that of whoever claimed the claimer's.
    pub(crate) fn damaged_before(&self, slot: SlotNo) -> Option<SlotNo> {
        let watches = self.watches.borrow();
        let claimer = |slot| watches.get(&slot)?.observation.seen().claimer;
        let (mut seen, mut next) = (Vec::new(), Some(slot));
        while let Some(slot) = next.filter(|slot| !seen.contains(slot)) {
            if self.is_damaged(slot) {
                return Some(slot);
            }
            seen.push(slot);
            next = claimer(slot).map(|claimer| claimer.slot);
        }
        None
    }

    /// Is the program that wrote this heartbeat gone, with all its writes? A mark of life speaks only
    /// for programs of this boot of this machine.
    pub(crate) fn is_proven_gone(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.boot == self.options.identity.boot
            && self.device.env.fence.process_state(heartbeat.slot) == ProcessState::Gone
    }

    /// Is this life over, and all that it had locked free?
    pub(crate) fn is_over(&self, life: Holder) -> bool {
        self.known_incarnation(life.slot).is_some_and(|reached| reached > life.incarnation.0)
    }

    /// Does a life go on? Who has just lost his power looks like one that lives. So the answer
    /// waits while his slot is silent, until he heartbeats or was recovered, but not for ever.
    pub(crate) async fn confirm_alive(&self, life: Holder) -> Result<bool> {
        let end = self.device.now() + 2 * claim_wait(self.sb.timing);
        while !self.is_over(life) {
            self.recover_if_dead(life.slot).await?;
            if self.is_over(life) {
                break;
            }
            let is_known = self.is_unrecovered(life) || !self.may_be_dead(life.slot);
            if is_known || self.device.now() >= end {
                return Ok(true);
            }
            self.device.sleep(LOOK).await;
        }
        Ok(false)
    }

    /// Does what was last seen of a slot speak for the death of its host? Of a damaged one nobody
    /// will know soon.
    fn may_be_dead(&self, slot: SlotNo) -> bool {
        let watches = self.watches.borrow();
        let Some(watch) = watches.get(&slot) else { return false };
        let is_given_up = matches!(
            watch.observation.seen().state,
            HeartbeatState::Dead | HeartbeatState::Claimed
        );
        (is_given_up || watch.gone_since.is_some() || watch.is_overdue())
            && !self.damaged.borrow().contains_key(&slot)
    }

    /// Has somebody had a claim of that life for longer than a takeover may take that gets nowhere?
    /// He may keep it for as long as he lives.
    pub(crate) fn is_claimed_for_long(&self, dead: Holder) -> bool {
        self.is_claimed_for(dead, CLAIM_DEADLINE)
    }

    /// Has somebody had a claim of that life for longer than this?
    pub(crate) fn is_claimed_for(&self, dead: Holder, time: Duration) -> bool {
        let watches = self.watches.borrow();
        watches.get(&dead.slot).map(|watch| &watch.observation).is_some_and(|observed| {
            let seen = observed.seen();
            seen.incarnation == dead.incarnation
                && seen.state == HeartbeatState::Claimed
                && observed.silence() > time
        })
    }

    /// Has this very heartbeat been there for as long as that of a dead host?
    pub(crate) fn is_silent(&self, heartbeat: &Heartbeat) -> bool {
        let watches = self.watches.borrow();
        let watch =
            watches.get(&heartbeat.slot).filter(|watch| watch.observation.seen() == heartbeat);
        watch.is_some_and(|watch| watch.observation.is_silent())
    }

    /// How this host names its machine in its slot. Hosts of version 3d66919 fence and recover on a
    /// device only hosts that name the plain machine id. Where one of them is live on this machine,
    /// its own slot shows that id already.
    pub(crate) fn machine_shown(&self) -> [u8; 16] {
        let who = &self.options.identity;
        let watches = self.watches.borrow();
        let mut seen = watches.values().map(|watch| watch.observation.seen());
        if seen.any(|heartbeat| is_older_neighbour(heartbeat, who)) {
            who.machine_id
        } else {
            who.machine_on(self.sb.volume)
        }
    }

    /// This host has a slot, and heartbeats from now on.
    pub(crate) fn begin_heartbeats(&self, now: Instant) {
        self.pulsed_at.set(now);
        let mut watches = self.watches.borrow_mut();
        watches.remove(&self.slot());
        watches.values_mut().for_each(|watch| watch.observation.begin_tail());
    }

    /// Takes note of a heartbeat that was read.
    pub(crate) fn observe(&self, heartbeat: &Heartbeat, submitted: Instant) {
        self.note_incarnation(heartbeat.slot, heartbeat.incarnation.0);
        self.damaged.borrow_mut().remove(&heartbeat.slot);
        if heartbeat.slot == self.me().slot {
            return;
        }
        let now = self.device.now();
        let well = self.are_heartbeats_well();
        let gone = self.is_proven_gone(heartbeat);
        let mut watches = self.watches.borrow_mut();
        match watches.get_mut(&heartbeat.slot) {
            Some(watch) => {
                let seen = watch.observation.seen();
                let new_life = seen.incarnation != heartbeat.incarnation;
                if is_run(heartbeat) && seen != heartbeat {
                    self.note_pulsing(heartbeat);
                }
                watch.observation.look(heartbeat, submitted, now, well);
                if watch.is_overdue() && self.is_blocked(heartbeat) {
                    // It may run, and has to have the time to heartbeat once nobody blocks it.
                    watch.observation.begin_tail();
                }
                watch.looked = now;
                watch.gone_since =
                    if gone { watch.gone_since.filter(|_| !new_life).or(Some(now)) } else { None };
            }
            None => {
                watches.insert(
                    heartbeat.slot,
                    Watch {
                        observation: Observation::first(heartbeat.clone(), now),
                        looked: now,
                        gone_since: gone.then_some(now),
                    },
                );
            }
        }
    }

    pub(crate) fn evidence(&self, heartbeat: &Heartbeat) -> Evidence {
        let watches = self.watches.borrow();
        let watch = watches.get(&heartbeat.slot);
        Evidence {
            gone: watch.and_then(|w| w.gone_since).map(|since| self.device.now().since(since)),
            silent: watch
                .is_some_and(|w| w.observation.is_ripe() && w.observation.seen() == heartbeat),
            claimer_over: heartbeat
                .claimer
                .is_some_and(|c| is_claimer_over(c, self.me(), self.known_incarnation(c.slot))),
        }
    }

    /// The live hosts but this one.
    pub(crate) async fn other_hosts(&self) -> Result<Vec<Holder>> {
        let seen =
            self.region.scan(&self.device).await?.into_iter().filter_map(|seen| seen.heartbeat);
        Ok(seen
            .filter(|heartbeat| {
                heartbeat.state == HeartbeatState::Live && heartbeat.slot != self.slot()
            })
            .map(|heartbeat| Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation })
            .collect())
    }

    /// The other hosts whose programs may be alive. One that joins later finds no name of what was
    /// deleted before.
    pub(crate) async fn living_hosts(&self) -> Result<Vec<Holder>> {
        let slots = (0..self.sb.slot_count).map(SlotNo).filter(|slot| *slot != self.slot());
        let marked =
            slots.filter(|slot| self.device.env.fence.process_state(*slot) != ProcessState::Gone);
        let mut hosts = Vec::new();
        for seen in join_all(marked.map(|slot| self.region.heartbeat(&self.device, slot))).await {
            let heartbeat = seen?;
            if is_run(&heartbeat) && !self.is_proven_gone(&heartbeat) {
                hosts.push(Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation });
            }
        }
        Ok(hosts)
    }

    /// Was this volume ever mounted in this incarnation of a slot? A copy that was made before was
    /// not, whatever else it shares with its original.
    pub fn has_had_incarnation(&self, life: Holder) -> bool {
        let reached = self.known_incarnation(life.slot).unwrap_or(0);
        // The next host in a free slot takes the incarnation that is written there.
        let is_taken = || {
            self.last_seen(life.slot)
                .is_some_and(|heartbeat| heartbeat.state != HeartbeatState::Free)
        };
        reached > life.incarnation.0
            || (reached == life.incarnation.0 && life != self.me() && is_taken())
    }
}

/// Is there a host of version 3d66919 on our machine? Later versions set `program_only` while they
/// live: two of them that show the plain machine id would else take each other for older ones, and
/// show it for good.
fn is_older_neighbour(heartbeat: &Heartbeat, who: &Identity) -> bool {
    let is_here = heartbeat.boot == who.boot && heartbeat.machine == who.machine_id;
    who.machine_id != [0; 16] && is_here && is_run(heartbeat) && !heartbeat.program_only
}
