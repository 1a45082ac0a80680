//! Knows for which keys no write can land any more, and waits for that (R16).
//!
//! ```text
//!              a preemption succeeds, on an array that awaits its abort
//!    +------------------------------------------------------------------------+
//!    |   it is missing, or the                the bound passes, then          v
//!  InUse --array awaits nothing--> Missing --the array's aborts have ended--> Drained
//!    ^                                |                                       |
//!    +------- it is listed again, or its host has written since --------------+
//! ```
//!
//! A key that is gone proves only that no new write is admitted. Arrays remove it first, and then
//! wait for the writes that they have accepted, or give up, or do not wait at all.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use lunfs_format::{LATE_WRITES_DEFAULT, ReservationKey, Superblock};

use super::{ATTEMPTS, RETRY_PAUSE, Registration};
use crate::env::{Assurances, Instant, IoError, ReservationStatus};
use crate::error::{Error, Kind, Result};
use crate::waits::waiting_for;

/// Keys that are remembered. Forgetting one only causes a wait.
const KEYS_MAX: usize = 4096;

/// What is known of the writes under one key, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// New ones may have been admitted until then, or still are.
    InUse(Instant),
    /// None has been admitted since, but earlier ones may still land.
    Missing(Instant),
    /// None can land.
    Drained(Instant),
}

/// What a host has learned about a key, by a command that it submitted at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// It is registered, or its host has written.
    Used,
    /// It was not listed under an intact reservation.
    Absent,
    /// It was removed, and nothing has awaited its writes.
    Removed,
    /// Its writes have ended.
    Ended,
}

impl Writes {
    /// The state after a finding at `now`. What was learned after the command was `submitted`
    /// may be newer than its answer, so the more cautious of the two counts.
    pub fn after(self, finding: Finding, submitted: Instant, now: Instant) -> Writes {
        match (self, finding) {
            (_, Finding::Used) => Writes::InUse(now),
            (Writes::InUse(since), _) if since > submitted => self,
            (Writes::Missing(_) | Writes::Drained(_), Finding::Absent) => self,
            (_, Finding::Absent | Finding::Removed) => Writes::Missing(now),
            (_, Finding::Ended) => Writes::Drained(now),
        }
    }

    fn since(self) -> Instant {
        let (Writes::InUse(since) | Writes::Missing(since) | Writes::Drained(since)) = self;
        since
    }
}

/// The keys of other processes.
pub(super) struct LateWrites {
    bound: Cell<Duration>,
    /// The volume takes a successful abort for proof.
    trusts_abort: Cell<bool>,
    keys: RefCell<BTreeMap<ReservationKey, Writes>>,
    /// When each of them was last in use, and when the reservation was last in question. Answers
    /// to earlier commands say nothing about later writes.
    used: RefCell<BTreeMap<ReservationKey, Instant>>,
    restarted: Cell<Instant>,
}

impl Default for LateWrites {
    fn default() -> LateWrites {
        let (trusts_abort, keys, used, restarted) = Default::default();
        LateWrites { bound: Cell::new(LATE_WRITES_DEFAULT), trusts_abort, keys, used, restarted }
    }
}

impl Registration {
    /// How long the array may take to execute a write that it has accepted.
    pub fn late_writes(&self) -> Duration {
        self.late.bound.get()
    }

    /// Takes that bound from the volume, and its trust in the abort if that is about this LUN.
    pub fn adopt_settings(&self, volume: &Superblock) {
        self.late.bound.set(volume.late_writes());
        let is_its_lun = volume.device_identity == Some(self.array.device_identity());
        self.late.trusts_abort.set(is_its_lun && volume.trust().abort.is_proof());
    }

    /// What the answers of the array prove.
    pub fn assurances(&self) -> Assurances {
        let claimed = self.array.assurances();
        Assurances {
            awaits_aborts: claimed.awaits_aborts && self.late.trusts_abort.get(),
            ..claimed
        }
    }

    /// What is known of the writes under `key`.
    pub fn writes_of(&self, key: ReservationKey) -> Writes {
        self.late.keys.borrow().get(&key).copied().unwrap_or(Writes::InUse(Instant(0)))
    }

    /// Records what has just become known.
    pub fn note(&self, key: ReservationKey, finding: Finding) {
        self.note_answer(key, finding, self.clock.now());
    }

    /// Records the answer to a command that was `submitted` earlier.
    pub fn note_answer(&self, key: ReservationKey, finding: Finding, submitted: Instant) {
        let mut used = self.late.used.borrow_mut();
        if finding == Finding::Used {
            used.insert(key, self.clock.now());
        } else if submitted
            < used.get(&key).copied().unwrap_or_default().max(self.late.restarted.get())
        {
            return;
        }
        let after = self.writes_of(key).after(finding, submitted, self.clock.now());
        let mut keys = self.late.keys.borrow_mut();
        keys.insert(key, after);
        if keys.len() > KEYS_MAX {
            let oldest = keys.iter().min_by_key(|(_, writes)| writes.since());
            let oldest = *oldest.expect("it is not empty").0;
            keys.remove(&oldest);
            used.remove(&oldest);
        }
    }

    /// Takes over what an earlier attempt to join has learned. Other hosts remove the key of a host
    /// without a slot, so if each attempt began the wait anew, none might complete it (R14).
    pub fn inherit(&self, earlier: &Registration) {
        self.late.keys.swap(&earlier.late.keys);
        self.late.used.swap(&earlier.late.used);
        self.late.restarted.set(earlier.restarted());
        self.locked_at.set(earlier.locked_at.get());
        self.reach.inherit(&earlier.reach);
        self.strays.inherit(&earlier.strays);
    }

    /// Whether nothing since `at` has suggested that writes of the host with `key` were admitted.
    pub(super) fn is_unused_since(&self, key: ReservationKey, at: Instant) -> bool {
        self.restarted() < at && self.late.used.borrow().get(&key).is_none_or(|used| *used <= at)
    }

    /// When our key or the reservation was last found missing.
    pub fn restarted(&self) -> Instant {
        self.late.restarted.get()
    }

    /// Records the keys that have come back since before the read.
    pub(super) fn note_status(&self, status: &ReservationStatus, submitted: Instant) {
        self.reach.listed.borrow_mut().clone_from(&status.keys);
        let is_back = |key: &&ReservationKey| match self.writes_of(**key) {
            Writes::InUse(_) => false,
            gone => gone.since() <= submitted,
        };
        status.keys.iter().filter(is_back).for_each(|key| self.note(*key, Finding::Used));
        if status.reservation.is_none() {
            self.restart_waits();
        }
        self.note_absences(status, submitted);
    }

    /// The reservation may have been missing, and with it the array admitted writes without a key.
    pub fn restart_waits(&self) {
        self.late.restarted.set(self.clock.now());
        self.late.keys.take();
        self.late.used.take();
    }

    /// When the bound on the late writes of `key` passes, if that lies ahead.
    pub fn late_writes_end(&self, key: ReservationKey) -> Option<Instant> {
        let Writes::Missing(since) = self.writes_of(key) else { return None };
        Some(since + self.late_writes()).filter(|end| self.clock.now() < *end)
    }

    /// Waits until that bound has passed, or no longer applies.
    async fn sleep_for_late_writes(&self, key: ReservationKey) {
        let seconds = self.late_writes().as_secs();
        let what = || waiting_for(format_args!("late writes under the key {key} ({seconds} s)"));
        let (mut wait, limit) = (None, self.clock.now() + self.late_writes());
        while let Some(end) = self.late_writes_end(key).filter(|end| *end <= limit) {
            wait.get_or_insert_with(what);
            // In steps, since a proof may arrive meanwhile.
            self.clock.sleep_until(end.min(self.clock.now() + RETRY_PAUSE)).await;
        }
    }

    /// Waits until no write under `key` can land. The caller has removed the key, or seen it
    /// missing.
    ///
    /// # Errors
    /// `Busy`: it was in use meanwhile, or our own key is gone. `Io`: the array does not answer.
    pub async fn outlast(&self, key: ReservationKey) -> Result<()> {
        assert_ne!(key, self.key(), "our own writes are not those of an ended process");
        self.sleep_for_late_writes(key).await;
        let before = self.writes_of(key);
        if let (Writes::Missing(_), None) = (before, self.late_writes_end(key)) {
            // After the bound, not before: on some arrays this blocks other commands of the path.
            self.await_aborts().await?;
            if self.writes_of(key) == before {
                self.note(key, Finding::Ended);
            }
        }
        match self.writes_of(key) {
            Writes::Drained(_) => Ok(()),
            _ => Err(Error::new(Kind::Busy, format!("the key {key} may have been used again"))),
        }
    }

    /// When a key that has just been removed was found missing, unless its writes have ended.
    pub fn unproven_since(&self, key: ReservationKey) -> Option<Instant> {
        match self.writes_of(key) {
            Writes::InUse(_) => Some(self.clock.now()),
            Writes::Missing(since) => Some(since),
            Writes::Drained(_) => None,
        }
    }

    /// Waits for the writes that were admitted before a removal. Unlike `outlast`, it does not
    /// mind if the key is used again: its own host may be alive, and only other paths matter.
    pub async fn outlast_removal(&self, since: Instant) -> Result<()> {
        assert!(since <= self.clock.now(), "the wait follows the removal");
        let seconds = self.late_writes().as_secs();
        let what = "late writes of a dead host or an interrupted command";
        let _wait = waiting_for(format_args!("{what} ({seconds} s)"));
        self.clock.sleep_until(since + self.late_writes()).await;
        self.await_aborts().await
    }

    /// Waits for the aborts that the array has begun, whoever asked for them.
    async fn await_aborts(&self) -> Result<()> {
        let _wait = waiting_for("the array to finish aborting the commands of a fenced machine");
        let mut left = ATTEMPTS;
        loop {
            left -= 1;
            match self.array.await_aborts(self.key()).await {
                Err(IoError::Refused(_)) => {
                    return Err(Error::new(Kind::Busy, "this host's key is missing"));
                }
                Err(_) if left > 0 => self.clock.sleep(RETRY_PAUSE).await,
                answered => return Ok(answered?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_its_writes_drains_a_key_and_any_use_undoes_that() {
        use Finding::{Absent, Ended, Removed, Used};
        use Writes::{Drained, InUse, Missing};
        let [early, submitted, later, now] = [1, 2, 3, 4].map(Instant);
        for (before, after) in [
            (InUse(submitted), [InUse(now), Missing(now), Missing(now), Drained(now)]),
            (InUse(later), [InUse(now), InUse(later), InUse(later), InUse(later)]),
            (Missing(early), [InUse(now), Missing(early), Missing(now), Drained(now)]),
            (Drained(early), [InUse(now), Drained(early), Missing(now), Drained(now)]),
        ] {
            let found = [Used, Absent, Removed, Ended].map(|it| before.after(it, submitted, now));
            assert_eq!(found, after, "{before:?}");
        }
    }
}
