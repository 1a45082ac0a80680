//! Removes keys, and records what each removal proves (R16).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::ReservationKey;

use super::rules::{Need, decide_need};
use super::{ATTEMPTS, Finding, PathKeys, RETRY_PAUSE, Registration};
use crate::env::ReservationType::AllRegistrants;
use crate::env::{Instant, PathId, ReservationStatus, ReservationType};
use crate::error::{Error, Kind, Result};

/// The time that a controller gets to learn of a preemption if it cannot be asked.
pub(super) const CONTROLLER_LAG: Duration = Duration::from_secs(1);

/// The result of a removal.
pub struct Removed {
    /// The keys that were listed, whoever has removed them.
    pub listed: BTreeSet<ReservationKey>,
    /// Those among them that this host has preempted.
    pub preempted: BTreeSet<ReservationKey>,
    /// The keys that are left.
    pub left: Vec<ReservationKey>,
    /// The start of the read that showed those.
    pub confirmed: Instant,
}

impl Registration {
    /// Removes the registrations of `victim`, under a reservation of type `kind`. An error leaves
    /// open whether that happened.
    pub async fn preempt(&self, victim: ReservationKey, kind: ReservationType) -> Result<()> {
        self.preempt_as(self.key(), kind, Some(victim), &[victim]).await
    }

    /// Sends one preemption, which removes the keys `hit`.
    pub(super) async fn preempt_as(
        &self,
        own: ReservationKey,
        kind: ReservationType,
        victim: Option<ReservationKey>,
        hit: &[ReservationKey],
    ) -> Result<()> {
        assert_ne!(victim, Some(own), "a key is removed under another");
        let submitted = self.clock.now();
        let proofs: Vec<bool> = hit.iter().map(|key| self.can_abort(*key)).collect();
        self.array.preempt(own, victim, kind).await?;
        for (key, is_proof) in hit.iter().zip(proofs) {
            let finding = if is_proof { Finding::Ended } else { Finding::Removed };
            self.note_answer(*key, finding, submitted);
        }
        Ok(())
    }

    /// Fails unless our key and the reservation of hosts are in place.
    pub async fn ensure_listed(&self) -> Result<()> {
        ensure_intact(&self.status().await?, self.key())
    }

    /// Whether a path still lists a victim.
    pub async fn is_listed_on_any_path(&self, is_victim: impl Fn(&ReservationKey) -> bool) -> bool {
        self.is_listed_on(&self.array.paths(), is_victim).await
    }

    /// A controller may learn of a preemption late, and admits the victim's writes until then. One
    /// that does not answer gets some time, but cannot hold up a takeover for ever.
    async fn is_listed_on(
        &self,
        paths: &[PathId],
        is_victim: impl Fn(&ReservationKey) -> bool,
    ) -> bool {
        let ask = || join_all(paths.iter().map(|path| self.array.status_on(*path)));
        let mut answers = ask().await;
        if answers.iter().any(std::result::Result::is_err) {
            self.clock.sleep(CONTROLLER_LAG).await;
            answers = ask().await;
        }
        let listed = answers.iter().flatten().flat_map(|status| &status.keys);
        let victims: Vec<_> = listed.filter(|key| is_victim(key)).collect();
        victims.iter().for_each(|key| self.note(**key, Finding::Used));
        !victims.is_empty()
    }

    /// Preempts the other keys that are `unwanted`, until none is listed while our key and the
    /// reservation are in place. Their writes may still land: see `outlast`.
    pub async fn remove_keys(&self, unwanted: impl Fn(ReservationKey) -> bool) -> Result<Removed> {
        self.remove_keys_as(self.key(), &self.array.paths(), unwanted).await
    }

    async fn remove_keys_as(
        &self,
        own: ReservationKey,
        paths: &[PathId],
        unwanted: impl Fn(ReservationKey) -> bool,
    ) -> Result<Removed> {
        let (mut listed, mut preempted) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..ATTEMPTS {
            let confirmed = self.clock.now();
            let status = self.status().await?;
            ensure_intact(&status, own)?;
            let is_victim = |key: &ReservationKey| *key != own && unwanted(*key);
            let victims: BTreeSet<_> = status.keys.iter().copied().filter(is_victim).collect();
            if victims.is_empty() && !self.is_listed_on(paths, is_victim).await {
                listed.iter().for_each(|key| self.note_answer(*key, Finding::Absent, confirmed));
                return Ok(Removed { listed, preempted, left: status.keys, confirmed });
            }
            listed.extend(&victims);
            let mut is_done = !victims.is_empty();
            for victim in victims {
                // A conflict means that either key is gone, which the next status shows.
                match self.preempt_as(own, AllRegistrants, Some(victim), &[victim]).await {
                    Ok(()) => drop(preempted.insert(victim)),
                    Err(_) => is_done = false,
                }
            }
            if !is_done {
                self.clock.sleep(RETRY_PAUSE).await;
            }
        }
        Err(Error::new(Kind::Io, "a key stays registered although it was preempted"))
    }

    /// Lets single-path writes take these paths too, under the key `spare`. The caller may register
    /// (R15).
    pub async fn register_spare(&self, paths: &PathKeys, spare: ReservationKey) {
        let _change = self.begin_key_change();
        for (path, _) in paths {
            match self.register_path(*path, spare).await {
                Ok(()) => self.registered.borrow_mut().insert(*path),
                Err(_) => self.registered.borrow_mut().remove(path),
            };
        }
    }

    /// Aborts the commands of this process on all paths, and registers those in `paths` again. One
    /// of them has the key `spare` meanwhile, so the reservation stays. The caller may register
    /// (R15). `is_foreign`: other keys that may be on our paths.
    pub async fn abort_own_commands(
        &self,
        paths: &PathKeys,
        spare: ReservationKey,
        is_foreign: impl Fn(ReservationKey) -> bool,
    ) -> Result<()> {
        let Some((first, _)) = paths.iter().find(|(_, key)| *key == Some(self.key())) else {
            return Err(Error::new(Kind::Io, "no registered path answers"));
        };
        {
            let _change = self.begin_key_change();
            self.registered.take();
            self.register_path(*first, spare).await?;
            let answering: Vec<_> = paths.iter().map(|(path, _)| *path).collect();
            self.remove_keys_as(spare, &answering, |key| key == self.key() || is_foreign(key))
                .await?;
        }
        self.register(&paths.iter().map(|(path, _)| (*path, None)).collect()).await
    }
}

fn ensure_intact(status: &ReservationStatus, own: ReservationKey) -> Result<()> {
    match decide_need(status, own, 1, AllRegistrants) {
        Need::Nothing => Ok(()),
        _ => Err(Error::new(Kind::Busy, "this host's key or the reservation is missing")),
    }
}
