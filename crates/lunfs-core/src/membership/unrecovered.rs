//! Dead hosts that this one cannot recover: when it tries again, and what it tells those who wait
//! for their locks.
//!
//! ```text
//!  recovery fails --> tried again after a pause --> it succeeds: the locks are free
//!                          |   for longer than a host may be silent
//!                          v
//!                     tried again at once for whoever waits, who gets the error if that fails, too
//! ```

use std::time::Duration;

use lunfs_format::{Heartbeat, Holder, SlotNo};

use super::Membership;
use super::liveness::claim_wait;
use super::takeover::{CLAIM_DEADLINE, dead_of};
use crate::env::Instant;
use crate::error::{Error, Kind};

/// Why a dead host is not recovered.
pub(crate) struct Unrecovered {
    /// When it may be tried again. `FAR`: this host keeps the claim for as long as it lives.
    pub again: Instant,
    /// When it failed first, and when last.
    since: Instant,
    last: Instant,
    why: Error,
}

/// Pause between two tries that somebody waits for.
const ASKED_PAUSE: Duration = Duration::from_secs(1);

impl Unrecovered {
    /// Why a program should not wait for it that has waited since `began`. It may have been mended
    /// since the last try: then there is another one first.
    fn obstacle(&mut self, began: Instant, now: Instant, patience: Duration) -> Option<Error> {
        if now.since(self.since) < patience {
            return None;
        }
        if self.again == Instant::FAR || self.last >= began {
            return Some(self.why.clone());
        }
        self.again = self.again.min(self.last + ASKED_PAUSE);
        None
    }
}

impl Membership {
    /// A recovery failed, and is tried again after a pause; never, if that is `Duration::MAX`.
    pub(crate) fn note_unrecovered(&self, dead: &Heartbeat, pause: Duration, why: Error) {
        let now = self.device.now();
        let mut unrecovered = self.unrecovered.borrow_mut();
        let since = unrecovered.get(&dead_of(dead)).map_or(now, |before| before.since);
        let failed = Unrecovered { again: now + pause, since, last: now, why };
        let _ = unrecovered.insert(dead_of(dead), failed);
    }

    /// A host that was silent and could not be fenced has pulsed again, so it is not dead. But a
    /// claim that this host keeps ends with its own life only.
    pub(crate) fn note_pulsing(&self, heartbeat: &Heartbeat) {
        let life = dead_of(heartbeat);
        let mut unrecovered = self.unrecovered.borrow_mut();
        unrecovered.retain(|of, failed| *of != life || failed.again == Instant::FAR);
    }

    /// Was this host unable to recover that life, or does another one not get on with it?
    pub(crate) fn is_unrecovered(&self, dead: Holder) -> bool {
        self.unrecovered.borrow().contains_key(&dead) || self.is_claimed_for_long(dead)
    }

    /// Why a program that has waited since `began` should not wait on for a lock of this host.
    /// `None`: it lives, or may yet be recovered.
    pub(crate) fn obstacle(&self, holder: Holder, began: Instant) -> Option<Error> {
        if let Some(failed) = self.unrecovered.borrow_mut().get_mut(&holder) {
            return failed.obstacle(began, self.device.now(), claim_wait(self.sb.timing));
        }
        // Another host recovers it, which may have had to begin again.
        self.is_claimed_for(holder, 2 * CLAIM_DEADLINE).then(|| {
            let why = "the host that recovers it does not come to an end; look at the log of that \
                       one, which `lunfs hosts` names, and at its storage, then unmount it";
            Error::new(Kind::Io, why)
        })
    }

    /// A slot whose claim this host keeps.
    pub(crate) fn kept_claim(&self) -> Option<SlotNo> {
        let unrecovered = self.unrecovered.borrow();
        let kept = unrecovered.iter().find(|(_, failed)| failed.again == Instant::FAR);
        kept.map(|(dead, _)| dead.slot)
    }
}
