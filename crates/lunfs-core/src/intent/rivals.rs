//! The records of other hosts, and the end of one that blocks us and no longer changes (R21).
//!
//! Preempting its host is safe whether or not that is alive: a live one registers again, and starts
//! its changes anew. Only a takeover ends a host.

use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{Position, ReservationKey};
use siphasher::sip::SipHasher13;

use super::Intents;
use super::rules::Entry;
use crate::env::{Instant, IoError};
use crate::error::Error;
use crate::reservation::{Finding, RETRY_PAUSE, Writes};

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
                if let Some(key) = entry.record.as_ref().map(|record| record.key)
                    && !rival.entry.is_blank()
                {
                    // It may have registered again since its last abort.
                    self.registration.note(key, Finding::Used);
                }
                *rival = Rival { entry, ..Rival::default() };
            }
        }
    }

    /// Takes over the records that an earlier attempt to join has read, so that a change shows.
    pub fn inherit(&self, earlier: &Intents) {
        let rivals = earlier.rivals.take().into_iter();
        let unblocked = |(at, Rival { entry, .. })| (at, Rival { entry, ..Rival::default() });
        self.rivals.replace(rivals.map(unblocked).collect());
    }

    /// Whether one of these has blocked us for half the time after which its host is preempted.
    pub(super) fn is_any_stalled(&self, positions: &[Position]) -> bool {
        let rivals = self.rivals.borrow();
        positions.iter().filter_map(|at| rivals.get(at)).any(|it| it.blocked >= self.lease / 4)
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
            if !rival.is_being_ended && (may_preempt || self.was_removed(&rival.entry)) {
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

    /// How much longer a change of this sector may have to wait for the late writes of a rival.
    pub fn late_writes_at(&self, at: u64) -> Option<Duration> {
        let rivals = self.rivals.borrow();
        let mut ending = rivals.values().filter(|rival| rival.is_being_ended);
        ending.any(|rival| rival.entry.may_change(at)).then(|| self.registration.late_writes())
    }

    /// Makes sure that no write which `entry` announces can land. It was read before this call.
    pub(super) async fn end_writes_of(
        &self,
        rival: (Position, &Entry),
        may_preempt: bool,
    ) -> Result<(), IoError> {
        let (writer, others) = self.remove_writers_of(rival, may_preempt).await?;
        if let Some(since) = others {
            self.registration.outlast_removal(since).await.map_err(failed)?;
        }
        self.registration.outlast(writer).await.map_err(failed)
    }

    /// Removes the keys under which the host of `entry` may write. Returns its own, and the time
    /// of the last removal of another that has proven nothing.
    pub(super) async fn remove_writers_of(
        &self,
        (position, entry): (Position, &Entry),
        may_preempt: bool,
    ) -> Result<(ReservationKey, Option<Instant>), IoError> {
        let (host, known) = (host_of(entry), self.known_keys());
        let is_writer = |key| host.map_or(Position::of(key) == position, |host| host == key);
        if !may_preempt {
            let status = self.registration.status().await.map_err(failed)?;
            if status.keys.into_iter().any(is_writer) {
                return Err(IoError::Failed("the host has registered again".into()));
            }
        }
        let busy: Vec<ReservationKey> = {
            let rivals = self.rivals.borrow();
            rivals
                .values()
                .filter(|it| it.entry.is_busy())
                .filter_map(|it| host_of(&it.entry))
                .collect()
        };
        // Other software may have put its key on a path of that host.
        let is_suspect = |key| is_writer(key) || !known.contains(&key);
        let removed = self.registration.remove_keys(is_suspect).await.map_err(failed)?;
        self.count(|c| c.keys_preempted += removed.preempted.len() as u64);
        if let Some(key) = removed.preempted.iter().find(|key| is_writer(**key)) {
            self.count(|c| c.intents_preempted += 1);
            tracing::warn!(
                event = "intent_preempted",
                %key,
                "a host stalled while changing a lock; if it is alive, it registers again"
            );
        }
        // A damaged copy names no key, so one that stands for this image takes the wait.
        let writer = host.unwrap_or_else(|| stand_in(position, entry));
        // All at once, so that the waits for several dead hosts overlap.
        for key in busy.into_iter().chain([writer]).filter(|key| !removed.left.contains(key)) {
            self.registration.note_answer(key, Finding::Absent, removed.confirmed);
        }
        let others = removed.listed.into_iter().filter(|key| *key != writer);
        Ok((writer, others.filter_map(|key| self.registration.unproven_since(key)).max()))
    }

    /// The keys of all records that were last read.
    pub(super) fn known_keys(&self) -> BTreeSet<ReservationKey> {
        let rivals = self.rivals.borrow();
        rivals.values().filter_map(|rival| Some(rival.entry.record.as_ref()?.key)).collect()
    }

    fn was_removed(&self, entry: &Entry) -> bool {
        let writes = host_of(entry).map(|key| self.registration.writes_of(key));
        matches!(writes, Some(Writes::Missing(_) | Writes::Drained(_)))
    }
}

fn failed(error: Error) -> IoError {
    IoError::Failed(error.what)
}

/// A key of the position that differs for each image of a damaged entry.
fn stand_in(position: Position, entry: &Entry) -> ReservationKey {
    let mut hasher = SipHasher13::new_with_keys(entry.sequence(), 0);
    hasher.write(&entry.damage);
    position.key(hasher.finish())
}

/// The key of the host that wrote an entry. `None`: any key of its position.
fn host_of(entry: &Entry) -> Option<ReservationKey> {
    entry.record.as_ref().filter(|_| entry.damage.is_empty()).map(|record| record.key)
}
