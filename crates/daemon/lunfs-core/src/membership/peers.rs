//! Finds the other hosts of the volume, without reading all slots where that can be avoided.

use futures_util::future::join_all;
use lunfs_format::{Heartbeat, HeartbeatState, Holder, Incarnation, SlotNo};

use super::Membership;
use super::claim::holder_of;
use super::join::{UNUSABLE_MAX, heartbeats};
use super::slots::{SlotReading, is_running};
use crate::error::{Error, Kind, Result};

/// No host is behind this many slots that were never used: a joining host takes the first of them
/// that it can write, and gives up after `UNUSABLE_MAX`.
const UNUSED_RUN: u32 = 2 * UNUSABLE_MAX as u32;

impl Membership {
    /// All other hosts in state `Live`.
    pub(crate) async fn other_hosts(&self) -> Result<Vec<Holder>> {
        let seen = self.scan_used().await?;
        let is_other =
            |host: &&Heartbeat| host.state == HeartbeatState::Live && host.slot != self.slot();
        Ok(heartbeats(&seen).filter(is_other).map(holder_of).collect())
    }

    /// Whether it is known without I/O that no other host runs.
    pub(crate) fn is_alone(&self) -> bool {
        self.array.is_none() && self.device.env.fence.is_alone(self.slot(), self.sb.slot_count)
    }

    /// All other hosts whose processes may be alive. A host that joins later cannot find a file
    /// that was unlinked before.
    pub(crate) async fn living_hosts(&self) -> Result<Vec<Holder>> {
        let candidates = match self.array {
            Some(_) => self.hosts_in_used_slots().await?,
            None => self.hosts_with_liveness_locks().await?,
        };
        let is_living = |host: &&Heartbeat| {
            // Equivalent mutation (is_proven_gone(host)` with true): its recovery ends the query.
            host.slot != self.slot() && is_running(host) && !self.is_proven_gone(host)
        };
        Ok(candidates.iter().filter(is_living).map(holder_of).collect())
    }

    async fn hosts_with_liveness_locks(&self) -> Result<Vec<Heartbeat>> {
        let slots = (0..self.sb.slot_count).map(SlotNo).filter(|slot| *slot != self.slot());
        let locked = slots.filter(|slot| !self.is_vacant(*slot));
        let reads = locked.map(|slot| self.region.heartbeat(&self.device, slot));
        join_all(reads).await.into_iter().collect()
    }

    /// Fails while a slot is newly unreadable. If that lasts, its host has self-fenced.
    async fn hosts_in_used_slots(&self) -> Result<Vec<Heartbeat>> {
        let seen = self.scan_used().await?;
        match seen.iter().find(|seen| seen.heartbeat.is_none() && !self.is_damaged(seen.slot)) {
            Some(bad) => Err(Error::new(Kind::Io, format!("slot {} cannot be read", bad.slot))),
            None => Ok(heartbeats(&seen).cloned().collect()),
        }
    }

    /// The first slots, behind which no host was at the last scan.
    pub(crate) fn slots_to_scan(&self) -> u32 {
        (self.used_slots.get() + UNUSED_RUN).min(self.sb.slot_count)
    }

    /// Reads and observes all slots that were ever used. Requires `note_used` for a complete scan.
    pub(super) async fn scan_used(&self) -> Result<Vec<SlotReading>> {
        let needed = || self.slots_to_scan();
        // Terminates because `count` rises.
        loop {
            let (count, submitted) = (needed(), self.device.now());
            let seen = self.region.scan_first(&self.device, count).await?;
            self.note_used(&seen);
            if needed() > count {
                continue;
            }
            for SlotReading { slot, heartbeat } in &seen {
                match heartbeat {
                    Some(heartbeat) => self.observe(heartbeat, submitted),
                    None => self.note_damaged(*slot),
                }
            }
            return Ok(seen);
        }
    }

    /// Records the highest slot that has been used, or cannot be read.
    pub(crate) fn note_used(&self, seen: &[SlotReading]) {
        if let Some(last) = seen.iter().filter(|seen| !is_unused(seen)).map(|it| it.slot).max() {
            self.used_slots.set(self.used_slots.get().max(last.0 + 1));
        }
    }
}

/// Whether a slot never had a host.
pub(super) fn is_unused(seen: &SlotReading) -> bool {
    let state = seen.heartbeat.as_ref().map(|it| (it.state, it.incarnation));
    state == Some((HeartbeatState::Free, Incarnation(1)))
}
