//! Waits until a write in doubt can no longer land: its path has answered since, or this host has
//! preempted its own key there.

use std::time::Duration;

use super::Intents;
use crate::env::{Instant, IoError, IoFuture, PathId};
use crate::reservation::{Generation, PathKeys, RETRY_PAUSE};

/// How long a path gets to answer. A failover of the transport takes less.
pub(super) const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The longest pause between two questions to a path.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// What a write in doubt may overwrite.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    /// A sector, which no host can change meanwhile.
    Sector,
    /// A copy of our record. Nothing waits for it while others are left.
    Record,
}

/// A write that counts as pending until it is passed to `until_ended`.
#[must_use]
pub(super) struct Pending {
    path: PathId,
}

/// A write that has failed, and may still land.
pub(super) struct Doubt {
    write: Pending,
    subject: Subject,
    since: Instant,
    /// When its path was seen without a key.
    aborted: Option<Instant>,
}

impl Intents {
    /// As `Registration::write_once`.
    pub(super) fn submit(
        &self,
        generation: Generation,
        at: u64,
        data: Vec<u8>,
        until: Instant,
    ) -> Result<(Pending, IoFuture<Result<(), IoError>>), IoError> {
        let (path, write) = self.registration.write_once(generation, at, data, until)?;
        self.pending.set(self.pending.get() + 1);
        Ok((Pending { path }, write))
    }

    /// Returns once a completed write can no longer land.
    pub(super) async fn until_ended(&self, write: Pending, in_doubt: Option<Subject>) {
        if let Some(subject) = in_doubt {
            self.outlast_doubt(write, subject).await;
        }
        self.pending.set(self.pending.get() - 1);
    }

    async fn outlast_doubt(&self, write: Pending, subject: Subject) {
        let (number, since, path) = (self.number(), self.now(), write.path);
        self.doubts.borrow_mut().insert(number, Doubt { write, subject, since, aborted: None });
        self.count(|c| c.intent_writes_in_doubt += 1);
        let is_aborted = async || {
            let aborted = self.doubts.borrow()[&number].aborted;
            let Some(at) = aborted else { return false };
            // Equivalent mutation (with true): `outlast_removal` waits for the bound, too.
            // Equivalent mutation (<= with <): it moves the limit by one nanosecond.
            let is_due = at + self.registration.late_writes() <= self.now();
            // Even an array that aborts proves nothing here: a third host may have removed the key
            // of that path unseen, and our preemption has then missed it (R16).
            // Equivalent mutation (`is_due` with true): `outlast_removal` waits for the bound, too.
            is_due && self.registration.outlast_removal(at).await.is_ok()
        };
        let mut pause = RETRY_PAUSE;
        while !is_aborted().await && !self.registration.answers(path).await {
            self.env.clock.sleep(pause).await;
            // Equivalent mutation (before the statement above): the first pause is longer.
            pause = PAUSE_MAX.min(2 * pause);
        }
        self.doubts.borrow_mut().remove(&number);
    }

    /// The paths with writes that have been in doubt for long, if those hold anything up.
    pub fn stuck_paths(&self) -> Vec<PathId> {
        let doubts = self.doubts.borrow();
        // Equivalent mutation (<= with <): it moves the limit by one nanosecond.
        let is_stuck = |it: &&Doubt| it.aborted.is_none() && it.since + STUCK_AFTER <= self.now();
        let stuck: Vec<&Doubt> = doubts.values().filter(is_stuck).collect();
        let is_harmless =
            matches!(stuck[..], [Doubt { subject: Subject::Record, .. }]) && !self.is_partial.get();
        stuck.iter().filter(|_| !is_harmless).map(|doubt| doubt.write.path).collect()
    }

    /// Aborts all writes in doubt, if one is stuck on a path that does not answer. The caller may
    /// register (R15).
    pub async fn abort_stuck_writes(&self) -> crate::error::Result<()> {
        // Equivalent mutation (with false): the comparison of the paths returns, too.
        if self.stuck_paths().is_empty() {
            return Ok(());
        }
        let paths: PathKeys = self.registration.path_keys().await?;
        if self.stuck_paths().iter().all(|stuck| paths.iter().any(|(path, _)| path == stuck)) {
            return Ok(());
        }
        // Before the key goes and comes back. After a crash in the wait that follows, a preemption
        // would succeed without reaching the path.
        // Equivalent mutation (before the statement above): a needless mark only makes others wait.
        self.mark_partial().await?;
        let (earlier, known, spare) = (self.number(), self.known_keys(), self.spare_key());
        let is_foreign = |key| !known.contains(&key);
        self.registration.abort_own_commands(&paths, spare, is_foreign).await?;
        tracing::warn!(event = "writes_aborted", "a path with a write in doubt was unregistered");
        for (_, doubt) in self.doubts.borrow_mut().range_mut(..earlier) {
            doubt.aborted.get_or_insert(self.now());
        }
        Ok(())
    }
}
