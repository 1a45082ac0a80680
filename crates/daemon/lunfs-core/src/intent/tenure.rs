//! Opens and closes this host's position, and marks its records (R35).
//!
//! Other processes cannot know which of our writes may still land, so the LUN shows it first.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use lunfs_format::{Holder, Mark, SlotNo};

use super::record::Contents;
use super::rules::Entry;
use super::{Intents, TIMEOUT};
use crate::env::IoError;
use crate::waits::waiting_for;

/// How long a write in doubt may hold up an unmount. The position then stays open.
const DOUBT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The relation of this host to its position.
///
/// ```text
///  Outside --opening--> Joining --slot taken--> Member --heartbeats ended--> Leaving
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The position is not ours.
    Outside,
    /// No takeover would wait for our writes.
    Joining,
    /// This incarnation ends only after all our writes, or after a record as `Leaving`.
    Member(Holder),
    /// Only the slot at this offset is changed, once all other changes have ended.
    Leaving(u64),
}

impl Intents {
    /// Moves on to the next standing.
    pub fn advance_to(&self, next: Standing) {
        use Standing::{Joining, Leaving, Member, Outside};
        let step = (self.standing.replace(next), next);
        // Equivalent mutation (with true): it only feeds the assertion.
        let is_next = matches!(
            step,
            (Outside, Joining) | (Joining, Member(_)) | (Member(_) | Leaving(_), Leaving(_))
        );
        assert!(is_next, "{step:?}");
    }

    /// Whether this host has taken a position.
    pub fn has_position(&self) -> bool {
        self.standing.get() != Standing::Outside
    }

    /// Records the highest incarnation that a slot has shown.
    pub fn note_incarnation(&self, slot: SlotNo, incarnation: u64) {
        self.incarnations.borrow_mut().insert(slot, incarnation);
    }

    pub(super) fn has_ended(&self, host: Holder) -> bool {
        self.incarnations.borrow().get(&host.slot).is_some_and(|now| *now > host.incarnation.0)
    }

    /// The mark for our next record.
    pub(super) fn mark(&self) -> Mark {
        let is_partial = self.is_partial.get();
        match self.standing.get() {
            Standing::Member(holder) => Mark::Member { holder, is_partial },
            Standing::Outside | Standing::Joining | Standing::Leaving(_) => Mark::Slotless,
        }
    }

    /// Makes sure that no write of an earlier host can land at our position, which holds `entry`.
    /// `false`: it has slept, and other hosts may have removed our key, since no slot names it.
    pub async fn outlast_predecessor(&self, entry: &Entry) -> Result<bool, IoError> {
        if entry.is_closed(|host| self.has_ended(host)) {
            return Ok(true);
        }
        let since = self.fence(self.position(), entry, true).await?.at;
        // Equivalent mutation (read end again): the value stays the same.
        let end = since + self.registration.late_writes();
        // Equivalent mutation (>= with >): it moves the limit by one nanosecond.
        if self.now() >= end {
            return self.outlast_removal(since).await.map(|()| true);
        }
        // Equivalent mutation (do not hold): it only names the wait.
        let _wait = waiting_for("the late writes of a host that died while it joined or left");
        // Equivalent mutation (before the statement above): it only names the wait.
        self.env.clock.sleep_until(end).await;
        Ok(false)
    }

    /// Writes our opening, and continues the sequence of `entry`.
    pub async fn open(self: &Rc<Self>, entry: &Entry) -> Result<(), IoError> {
        assert_eq!(self.standing.get(), Standing::Outside, "a position is taken once");
        self.own.continue_after(entry.sequence());
        self.write_opening(self.registration.writable()?, self.registration.key()).await
    }

    /// Whether a path may get our key: no later preemption of it would be trusted wrongly.
    pub fn may_register(&self) -> bool {
        self.pending.get() == 0 || self.own.is_marked_partial()
    }

    /// Marks our record so that `may_register`. Some path must admit our writes.
    pub async fn mark_partial(&self) -> Result<(), IoError> {
        let end = self.now() + TIMEOUT;
        while !self.may_register() {
            // Equivalent mutation (>= with >): it moves the limit by one nanosecond.
            if self.now() >= end {
                return Err(IoError::Failed("its intent record cannot be written".into()));
            }
            // Equivalent mutation (` with true): one more round does no harm.
            if !self.is_partial.replace(true) {
                self.changed.notify_waiters();
            }
            // Equivalent mutation (before the statement above): the mark comes one pause later.
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Ends all writes. If none can still land, a last one shows that.
    pub async fn close(self: &Rc<Self>) {
        assert!(!matches!(self.standing.get(), Standing::Member(_)), "its slot is freed first");
        let (began, is_ours) = (self.now(), self.has_position());
        let limit = || if self.doubts.borrow().is_empty() { TIMEOUT } else { DOUBT_MAX };
        // Equivalent mutation (< with <=): it moves the limit by one nanosecond.
        while is_ours && self.pending.get() > 0 && self.now() < began + limit() {
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
        // Sent once: a second attempt could land while the first is still in the array.
        // Equivalent mutation (before the statement above): at worst the position stays open.
        let generation = self.registration.writable().ok();
        let last = generation
            .filter(|_| is_ours && self.pending.get() == 0)
            .and_then(|generation| self.write_record(generation, &Contents::default()).ok()?);
        self.stop();
        if let Some(written) = last {
            select(pin!(written), self.env.clock.sleep(TIMEOUT)).await;
        }
    }
}
