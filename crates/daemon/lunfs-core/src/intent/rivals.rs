//! The records of other hosts, and the end of one that blocks us and no longer changes (R21).
//!
//! Preempting its host is safe whether or not that is alive: a live one registers again, and starts
//! its changes anew. Only a takeover ends a host.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{Position, ReservationKey};

use super::rules::Entry;
use super::{Intents, Request};
use crate::env::{Instant, IoError};
use crate::error::Error;
use crate::reservation::{ATTEMPTS, Finding, RETRY_PAUSE, Writes};
use crate::waits::waiting_for;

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
    fenced: Option<Fenced>,
    is_being_ended: bool,
    /// No write that it announces can land.
    is_void: bool,
}

/// The removal of all keys that may have been on a path of an image's writer. It is done once: a
/// later unknown key is that of a joining host, and hosts that kept removing those would keep each
/// other from mounting (R14).
#[derive(Clone, Copy)]
pub(super) struct Fenced {
    /// Since when they have all been gone.
    pub at: Instant,
    /// Writes may still land under one that no record names.
    has_unproven_stray: bool,
}

impl Intents {
    /// Reads all positions, with retries.
    pub async fn survey(&self) -> Result<Vec<Entry>, IoError> {
        let mut left = ATTEMPTS;
        loop {
            left -= 1;
            match self.read_area().await {
                Err(_) if left > 0 => self.env.clock.sleep(PAUSE_MAX).await,
                area => return area,
            }
        }
    }

    /// Records what has been read.
    pub fn observe(&self, area: Vec<Entry>) {
        let mut rivals = self.rivals.borrow_mut();
        for (position, entry) in (0..).map(Position).zip(area) {
            let rival = rivals.entry(position).or_default();
            if rival.entry != entry {
                let key = entry.record.as_ref().map(|record| record.key);
                // It may have registered again since its last abort.
                key.filter(|_| !rival.entry.is_blank())
                    .inspect(|key| self.registration.note(*key, Finding::Used));
                self.registration.note_partial(position, key.filter(|_| entry.is_partial()));
                *rival = Rival { entry, ..Rival::default() };
            }
        }
    }

    /// Notices if the host of a key that is gone had registered again since its record was read.
    pub async fn reread(&self, key: ReservationKey) -> Result<(), IoError> {
        let (area, position) = (self.survey().await?, Position::of(key));
        let signs = |entry: &Entry| (entry.opener, entry.nonce, entry.is_partial());
        let known = self.rivals.borrow().get(&position).map(|rival| signs(&rival.entry));
        // Equivalent mutation (with true): a needless use only prolongs a wait.
        if area.get(position.0 as usize).map(signs) != known {
            self.observe(area);
        }
        Ok(())
    }

    /// Takes over the records that an earlier attempt to join has read, so that a change shows, and
    /// completes its waits for them.
    pub async fn inherit(&self, earlier: &Intents) {
        let rivals = earlier.rivals.take();
        let awaited =
            rivals.values().filter(|rival| rival.last_blocked.is_some() && !rival.is_void);
        if let Some(since) = awaited.filter_map(|rival| Some(rival.fenced?.at)).max() {
            // Equivalent mutation (do not hold): it only names the wait.
            let _wait = waiting_for("the late writes of a host that died while it changed a slot");
            // Equivalent mutation (before the statement above): it only names the wait.
            self.env.clock.sleep_until(since + self.registration.late_writes()).await;
        }
        let rivals = rivals.into_iter();
        let unblocked = |Rival { entry, fenced, .. }| Rival { entry, fenced, ..Rival::default() };
        self.rivals.replace(rivals.map(|(at, rival)| (at, unblocked(rival))).collect());
    }

    /// Whether one of these has blocked us for half the time after which its host is preempted.
    pub(super) fn is_any_stalled(&self, positions: &[Position]) -> bool {
        let rivals = self.rivals.borrow();
        // Equivalent mutation (>= with >): it moves the limit by one nanosecond.
        positions.iter().filter_map(|at| rivals.get(at)).any(|it| it.blocked >= self.lease / 4)
    }

    /// The other positions that may be changing the sector of a request, lowest first.
    pub(super) fn rivals_for(&self, request: &Request) -> Vec<Position> {
        let (rivals, at) = (self.rivals.borrow(), request.change.at);
        let others = rivals.iter().filter(|(position, _)| **position != self.position());
        let is_void = |rival: &Rival| {
            rival.is_void
                || rival.entry.member().is_some_and(|host| self.has_ended(host))
                || request.reach.owner.is_some_and(|host| rival.entry.exempts(host))
        };
        let naming = others.filter(|(_, rival)| rival.entry.may_change(at) && !is_void(rival));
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
            // Equivalent mutation (>= with >): it moves the limit by one nanosecond.
            let may_preempt = rival.blocked >= self.lease / 2;
            if !rival.is_being_ended && (may_preempt || self.was_removed(&rival.entry)) {
                rival.is_being_ended = true;
                self.spawn(self.clone().end_rival(*position, rival.entry.clone(), may_preempt));
            }
            // Equivalent mutation (/ with *): the pause stays within its bounds.
            (rival.blocked / 4).clamp(PAUSE_MIN, PAUSE_MAX)
        });
        pauses.collect::<Vec<_>>().into_iter().min()
    }

    async fn end_rival(self: Rc<Self>, position: Position, entry: Entry, may_preempt: bool) {
        let is_void = self.end_writes_of(position, &entry, may_preempt).await.is_ok();
        if !is_void {
            self.env.clock.sleep(RETRY_PAUSE).await;
        }
        // Only this image: its host may have registered again, and written another.
        if let Some(rival) = self.rivals.borrow_mut().get_mut(&position)
            && rival.entry == entry
        {
            (rival.is_void, rival.is_being_ended) = (is_void, false);
        }
        // Equivalent mutation (delete): a blocked change reads again after `PAUSE_MAX`.
        self.changed.notify_waiters();
    }

    /// How much longer a change of this sector may have to wait for the late writes of a rival.
    pub fn late_writes_at(&self, at: u64) -> Option<Duration> {
        let rivals = self.rivals.borrow();
        let mut ending = rivals.values().filter(|rival| rival.is_being_ended);
        ending.any(|rival| rival.entry.may_change(at)).then(|| self.registration.late_writes())
    }

    /// Makes sure that no write which `entry` announces can land. It was read before this call.
    async fn end_writes_of(
        &self,
        position: Position,
        entry: &Entry,
        may_preempt: bool,
    ) -> Result<(), IoError> {
        let fenced = self.fence(position, entry, may_preempt).await?;
        if fenced.has_unproven_stray || entry.announcer().is_none() {
            self.outlast_removal(fenced.at).await?;
        }
        let Some(key) = entry.announcer() else { return Ok(()) };
        // Equivalent mutation (ignore the error): a change enters only after a read of its own.
        self.reread(key).await?;
        self.registration.outlast(key).await.map_err(failed)
    }

    pub(super) async fn outlast_removal(&self, since: Instant) -> Result<(), IoError> {
        self.registration.outlast_removal(since).await.map_err(failed)
    }

    /// Removes the keys under which the host of `entry` may write.
    pub(super) async fn fence(
        &self,
        position: Position,
        entry: &Entry,
        may_preempt: bool,
    ) -> Result<Fenced, IoError> {
        // Equivalent mutation (read earlier again): as if the call had begun after that fence.
        let earlier = self.fenced(position, entry);
        let is_writer = |key| match entry.announcer() {
            Some(announcer) => key == announcer,
            None => earlier.is_none() && Position::of(key) == position,
        };
        let listed = self.registration.status().await.map_err(failed)?.keys;
        if !may_preempt && listed.iter().copied().any(is_writer) {
            return Err(IoError::Failed("the host has registered again".into()));
        }
        if earlier.is_none() {
            // Equivalent mutation (ignore the error): a host that is preempted joins again.
            self.await_openings(&listed).await?;
        }
        let (images, known) = (self.images(), self.known_keys());
        // Other software may have put its key on a path of that host.
        let is_suspect = |key| is_writer(key) || (earlier.is_none() && !known.contains(&key));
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
        let absent = |key| self.registration.note_answer(key, Finding::Absent, removed.confirmed);
        entry.announcer().into_iter().for_each(absent);
        if let Some(earlier) = earlier {
            return Ok(earlier);
        }
        // Equivalent mutation (with true): one more stray only prolongs a wait.
        let mut strays = removed.listed.iter().filter(|key| !is_writer(**key));
        strays.clone().for_each(|key| self.registration.note_stray(*key));
        let has_unproven_stray = strays.any(|key| self.registration.unproven_since(*key).is_some());
        let fenced = Fenced { at: self.now(), has_unproven_stray };
        let others = removed.left.iter().filter(|key| **key != self.registration.key());
        let keyed: BTreeSet<Position> = others.copied().map(Position::of).collect();
        // All at once, so that the waits for several dead hosts overlap.
        for (at, image) in images.into_iter().filter(|(at, _)| !keyed.contains(at)) {
            image.announcer().into_iter().for_each(absent);
            let first = self.fenced(at, &image).unwrap_or(fenced);
            if let Some(rival) =
                self.rivals.borrow_mut().get_mut(&at).filter(|it| it.entry == image)
            {
                rival.fenced = Some(first);
            }
        }
        Ok(fenced)
    }

    /// Gives joining hosts a moment to name their keys. One that is preempted right after its
    /// opening leaves one more position to wait for.
    async fn await_openings(&self, listed: &[ReservationKey]) -> Result<(), IoError> {
        let known = self.known_keys();
        if listed.iter().any(|key| *key != self.registration.key() && !known.contains(key)) {
            self.env.clock.sleep(self.lease / 4).await;
            self.observe(self.survey().await?);
        }
        Ok(())
    }

    /// What was last read, apart from our own record.
    fn images(&self) -> Vec<(Position, Entry)> {
        let (rivals, own) = (self.rivals.borrow(), Some(self.registration.key()));
        let others = rivals.iter().filter(|(_, rival)| rival.entry.announcer() != own);
        others.map(|(position, rival)| (*position, rival.entry.clone())).collect()
    }

    /// The fence of an image, unless the reservation has been in question since.
    fn fenced(&self, position: Position, entry: &Entry) -> Option<Fenced> {
        let fenced = self.rivals.borrow().get(&position).filter(|it| it.entry == *entry)?.fenced;
        // Equivalent mutation (> with >=): it moves the limit by one nanosecond.
        fenced.filter(|fenced| fenced.at > self.registration.restarted())
    }

    /// The keys of all records that were last read.
    pub(super) fn known_keys(&self) -> BTreeSet<ReservationKey> {
        let keys = |entry: &Entry| [entry.record.as_ref().map(|record| record.key), entry.opener];
        self.rivals.borrow().values().flat_map(|rival| keys(&rival.entry)).flatten().collect()
    }

    fn was_removed(&self, entry: &Entry) -> bool {
        let writes = entry.announcer().map(|key| self.registration.writes_of(key));
        matches!(writes, Some(Writes::Missing(_) | Writes::Drained(_)))
    }
}

fn failed(error: Error) -> IoError {
    IoError::Failed(error.what)
}
