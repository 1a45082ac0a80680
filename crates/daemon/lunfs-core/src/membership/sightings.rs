//! The slots as they were last read, for display. The board tells when they are worth reading.
//!
//! Invariant: no takeover depends on anything here.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{HeartbeatState, Incarnation, SlotNo};

use super::Membership;
use super::liveness::interval;
use super::peers::is_unused;
use super::slots::SlotReading;
use crate::board::Entries;
use crate::board::follower::SlotUse;
use crate::env::Instant;
use crate::error::Result;

/// The slots are scanned at each survey if they have at most this many bytes.
const SMALL: u64 = 128 << 10;
/// Otherwise as often as these bytes per second allow, besides the scans of the monitor.
const SCAN_RATE: u64 = 256 << 10;
/// More unsettled slots than this are read in one scan.
const SINGLE_READS_MAX: usize = 8;

/// The last reading of a slot.
struct Sighting {
    seen: SlotReading,
    at: Instant,
    /// When it first showed this image.
    since: Instant,
}

/// What the surveys have seen.
#[derive(Default)]
pub(super) struct Sightings {
    slots: BTreeMap<SlotNo, Sighting>,
    /// The start of the last scan of all used slots.
    scanned: Instant,
    /// The announcements of each entry at that scan.
    announced: Vec<Option<(Incarnation, u32)>>,
    /// A second scan after an announcement, which tells silent hosts from live ones.
    rescan: Option<Instant>,
}

impl Membership {
    /// Reads the board.
    pub(crate) async fn read_board(&self) -> Result<Entries> {
        self.board.read(self.used_slots.get()).await
    }

    /// The other slots as the monitor has last seen them, by slot.
    pub(crate) fn slot_uses(&self) -> Vec<Option<SlotUse>> {
        let of = |slot| {
            let seen = self.last_seen(SlotNo(slot))?;
            Some(SlotUse { incarnation: seen.incarnation, is_active: is_active(seen.state) })
        };
        (0..self.used_slots.get()).map(of).collect()
    }

    /// Whether no live host has a lower slot.
    pub(crate) fn is_first(&self) -> bool {
        let mut lower = (0..self.slot().0).filter_map(|slot| self.last_seen(SlotNo(slot)));
        lower.all(|host| host.state != HeartbeatState::Live)
    }

    /// Records readings that began at `at`. `is_whole`: they cover all used slots.
    pub(super) fn note_sightings(&self, seen: &[SlotReading], at: Instant, is_whole: bool) {
        self.note_used(seen);
        let mut all = self.sightings.borrow_mut();
        for seen in seen.iter().filter(|seen| seen.slot.0 < self.used_slots.get()) {
            let old = all.slots.get(&seen.slot);
            if old.is_none_or(|old| old.at <= at) {
                let since = old.filter(|old| old.seen == *seen).map_or(at, |old| old.since);
                all.slots.insert(seen.slot, Sighting { seen: seen.clone(), at, since });
            }
        }
        all.scanned = if is_whole { all.scanned.max(at) } else { all.scanned };
    }

    /// Reads the slots that may have news. Returns all used ones, each with the age of its reading.
    pub(crate) async fn survey(&self) -> Result<Vec<(SlotReading, Duration)>> {
        let entries = self.read_board().await?;
        let mut announced: Vec<_> = entries
            .iter()
            .map(|it| Some((it.as_ref()?.incarnation, it.as_ref()?.host_changes)))
            .collect();
        while announced.pop_if(|it| it.is_none()).is_some() {}
        let (now, unsettled) = (self.device.now(), self.unsettled(&entries));
        let has_news = self.sightings.borrow().announced != announced;
        match unsettled.filter(|_| !has_news && !self.is_scan_due(now)) {
            Some(slots) => {
                let reads = slots.into_iter().map(|slot| self.region.read(&self.device, slot));
                let seen: Vec<_> = join_all(reads).await.into_iter().flatten().collect();
                self.note_sightings(&seen, now, false);
            }
            None => {
                self.scan_for_survey().await?;
                let mut all = self.sightings.borrow_mut();
                let again = has_news.then(|| now + interval(self.sb.timing) * 3 / 2);
                all.rescan = again.or(all.rescan.filter(|at| *at > now));
                all.announced = announced;
            }
        }
        let all = self.sightings.borrow();
        Ok(all.slots.values().map(|it| (it.seen.clone(), now.since(it.at))).collect())
    }

    fn is_scan_due(&self, now: Instant) -> bool {
        let bytes = u64::from(self.used_slots.get() + 1) * self.geometry().slot_len() as u64;
        let (all, pause) = (self.sightings.borrow(), bytes * 1000 / SCAN_RATE);
        bytes <= SMALL
            || now.since(all.scanned) >= Duration::from_millis(pause)
            || all.rescan.is_some_and(|at| at <= now)
    }

    /// The slots that are changing, or whose hosts have missed a heartbeat. `None`: they are many,
    /// or a host announces nothing.
    fn unsettled(&self, entries: &Entries) -> Option<Vec<SlotNo>> {
        let mut slots = Vec::new();
        for Sighting { seen, at, since } in self.sightings.borrow().slots.values() {
            let entry = entries.get(seen.slot.0 as usize).and_then(Option::as_ref);
            match &seen.heartbeat {
                Some(host) if host.state == HeartbeatState::Free => {}
                Some(host) if host.state == HeartbeatState::Live => {
                    entry.filter(|entry| entry.incarnation >= host.incarnation)?;
                    let is_late = at.since(*since) > interval(host.timing) * 5 / 4;
                    slots.extend(is_late.then_some(seen.slot));
                }
                Some(_) | None => slots.push(seen.slot),
            }
        }
        (slots.len() <= SINGLE_READS_MAX).then_some(slots)
    }

    async fn scan_for_survey(&self) -> Result<()> {
        let mut count = self.used_slots.get() + 1;
        // Terminates because `count` rises.
        loop {
            count = count.min(self.sb.slot_count);
            let began = self.device.now();
            let seen = self.region.scan_first(&self.device, count).await?;
            self.note_sightings(&seen, began, true);
            if count == self.sb.slot_count || seen.last().is_none_or(is_unused) {
                return Ok(());
            }
            count *= 2;
        }
    }
}

/// Whether a host in this state may have changed groups that it has yet to announce.
fn is_active(state: HeartbeatState) -> bool {
    !matches!(state, HeartbeatState::Free | HeartbeatState::Joining)
}
