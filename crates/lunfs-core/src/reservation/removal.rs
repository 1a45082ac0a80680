//! Removes keys with their commands, and remembers for which that is confirmed (R16).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::ReservationKey;

use super::rules::{Need, decide_need};
use super::{ATTEMPTS, PathKeys, RETRY_PAUSE, Registration};
use crate::env::PathId;
use crate::env::ReservationType::AllRegistrants;
use crate::error::{Error, Kind, Result};

/// Keys that are remembered as aborted. Forgetting one only causes a wait.
const ABORTED_MAX: usize = 1024;
/// The time that a controller gets to learn of a preemption if it cannot be asked.
pub(super) const CONTROLLER_LAG: Duration = Duration::from_secs(1);

impl Registration {
    /// Records that no command under this key can take effect, unless it is registered again.
    pub fn note_aborted(&self, key: ReservationKey) {
        let mut aborted = self.aborted.borrow_mut();
        if aborted.len() >= ABORTED_MAX {
            aborted.clear();
        }
        aborted.insert(key);
    }

    /// Records that this key may be in use again.
    pub fn forget_aborted(&self, key: ReservationKey) {
        self.aborted.borrow_mut().remove(&key);
    }

    /// Whether the commands of this key are known to have ended, and it was not listed since.
    pub fn was_aborted(&self, key: ReservationKey) -> bool {
        self.aborted.borrow().contains(&key)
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
        answers.iter().flatten().any(|status| status.keys.iter().any(&is_victim))
    }

    /// Preempts the other keys that are `unwanted`, until none is listed while our key and the
    /// reservation are in place. Returns those that it preempted.
    pub async fn remove_keys(
        &self,
        unwanted: impl Fn(ReservationKey) -> bool,
    ) -> Result<BTreeSet<ReservationKey>> {
        self.remove_keys_as(self.key(), &self.array.paths(), unwanted).await
    }

    async fn remove_keys_as(
        &self,
        own: ReservationKey,
        paths: &[PathId],
        unwanted: impl Fn(ReservationKey) -> bool,
    ) -> Result<BTreeSet<ReservationKey>> {
        let mut removed = BTreeSet::new();
        for _ in 0..ATTEMPTS {
            let status = self.status().await?;
            if decide_need(&status, (own, 1), AllRegistrants) != Need::Nothing {
                return Err(Error::new(
                    Kind::Busy,
                    "this host's key or the reservation is missing",
                ));
            }
            let is_victim = |key: &ReservationKey| *key != own && unwanted(*key);
            let victims: BTreeSet<_> = status.keys.into_iter().filter(is_victim).collect();
            if victims.is_empty() && !self.is_listed_on(paths, is_victim).await {
                return Ok(removed);
            }
            let mut is_done = !victims.is_empty();
            for victim in victims {
                // A conflict means that either key is gone, which the next status shows.
                match self.array.preempt(own, Some(victim), AllRegistrants).await {
                    Ok(()) => {
                        self.note_aborted(victim);
                        removed.insert(victim);
                    }
                    Err(_) => is_done = false,
                }
            }
            if !is_done {
                self.clock.sleep(RETRY_PAUSE).await;
            }
        }
        Err(Error::new(Kind::Io, "a key stays registered although it was preempted"))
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
