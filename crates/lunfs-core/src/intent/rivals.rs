//! The records of other hosts, and the end of one that blocks us and no longer changes (R21).
//!
//! Preempting its host is safe whether or not that is alive: a live one registers again, and starts
//! its changes anew. Only a takeover ends a host.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{Position, ReservationKey};

use super::Intents;
use super::rules::Entry;
use crate::env::{Instant, IoError};
use crate::error::Error;
use crate::reservation::RETRY_PAUSE;

/// Bounds of the pause between two reads while a record blocks us.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The most that one read adds to the time blocked, so that a stall of the LUN counts little.
const GAP_MAX: Duration = Duration::from_millis(250);

/// One image of another position.
#[derive(Default)]
pub(super) struct Rival {
    entry: Entry,
    /// How long it has blocked us, and when last.
    blocked: Duration,
    last_blocked: Option<Instant>,
    is_being_ended: bool,
    /// No write that it announces can land.
    is_void: bool,
}

impl Intents {
    pub(super) fn observe(&self, area: Vec<Entry>) {
        let mut rivals = self.rivals.borrow_mut();
        for (position, entry) in (0..).map(Position).zip(area) {
            let rival = rivals.entry(position).or_default();
            if rival.entry != entry {
                if let Some(key) = host_of(&entry).filter(|key| host_of(&rival.entry) == Some(*key))
                {
                    // It may have registered again since its last abort.
                    self.registration.forget_aborted(key);
                }
                *rival = Rival { entry, ..Rival::default() };
            }
        }
    }

    /// The other positions that may be changing a sector, lowest first.
    pub(super) fn rivals_for(&self, at: u64) -> Vec<Position> {
        let rivals = self.rivals.borrow();
        let others = rivals.iter().filter(|(position, _)| **position != self.position());
        let naming = others.filter(|(_, rival)| !rival.is_void && rival.entry.may_change(at));
        naming.map(|(position, _)| *position).collect()
    }

    /// Records that these positions block us, and ends those that have done so for too long: a
    /// live host writes its record with each heartbeat. Returns the pause before the next read.
    pub(super) fn wait_for(self: &Rc<Self>, blocking: &BTreeSet<Position>) -> Option<Duration> {
        let (now, mut rivals) = (self.now(), self.rivals.borrow_mut());
        let rivals = rivals.iter_mut().filter(|(position, _)| blocking.contains(position));
        let pauses = rivals.map(|(position, rival)| {
            let gap = rival.last_blocked.replace(now).map(|last| now.since(last).min(GAP_MAX));
            rival.blocked += gap.unwrap_or_default();
            let may_preempt = rival.blocked >= self.lease / 2;
            if !rival.is_being_ended && (may_preempt || self.was_aborted(&rival.entry)) {
                rival.is_being_ended = true;
                self.spawn(self.clone().end_rival(*position, rival.entry.clone(), may_preempt));
            }
            (rival.blocked / 4).clamp(PAUSE_MIN, PAUSE_MAX)
        });
        pauses.collect::<Vec<_>>().into_iter().min()
    }

    async fn end_rival(self: Rc<Self>, position: Position, entry: Entry, may_preempt: bool) {
        let is_void = self.end_writes_of((position, &entry), may_preempt).await.is_ok();
        if !is_void {
            self.env.clock.sleep(RETRY_PAUSE).await;
        }
        // Only this image: its host may have registered again, and written another.
        if let Some(rival) = self.rivals.borrow_mut().get_mut(&position)
            && rival.entry == entry
        {
            (rival.is_void, rival.is_being_ended) = (is_void, false);
        }
        self.changed.notify_waiters();
    }

    /// Makes sure that no write which `entry` announces can land. It was read before this call.
    pub(super) async fn end_writes_of(
        &self,
        (position, entry): (Position, &Entry),
        may_preempt: bool,
    ) -> Result<(), IoError> {
        let (host, known) = (host_of(entry), self.known_keys());
        let is_writer = |key| host.map_or(Position::of(key) == position, |host| host == key);
        let failed = |e: Error| IoError::Failed(e.what);
        if !may_preempt {
            let status = self.registration.status().await.map_err(failed)?;
            if status.keys.into_iter().any(is_writer) {
                return Err(IoError::Failed("the host has registered again".into()));
            }
        }
        // Other software may have put its key on a path of that host.
        let is_suspect = |key| is_writer(key) || !known.contains(&key);
        let removed = self.registration.remove_keys(is_suspect).await.map_err(failed)?;
        self.count(|c| c.keys_preempted += removed.len() as u64);
        if let Some(key) = removed.into_iter().find(|key| is_writer(*key)) {
            self.count(|c| c.intents_preempted += 1);
            tracing::warn!(
                event = "intent_preempted",
                %key,
                "a host stalled while changing a lock; if it is alive, it registers again"
            );
        }
        if !self.was_aborted(entry) {
            // The key vanished without an abort that we saw confirmed (R16).
            self.env.clock.sleep(self.lease).await;
        }
        Ok(())
    }

    /// The keys of all records that were last read.
    pub(super) fn known_keys(&self) -> BTreeSet<ReservationKey> {
        let rivals = self.rivals.borrow();
        rivals.values().filter_map(|rival| Some(rival.entry.record.as_ref()?.key)).collect()
    }

    fn was_aborted(&self, entry: &Entry) -> bool {
        host_of(entry).is_some_and(|key| self.registration.was_aborted(key))
    }
}

/// The key of the host that wrote an entry. `None`: any key of its position.
fn host_of(entry: &Entry) -> Option<ReservationKey> {
    entry.record.as_ref().filter(|_| entry.damage.is_empty()).map(|record| record.key)
}
