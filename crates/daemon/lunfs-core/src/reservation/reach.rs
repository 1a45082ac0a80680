//! Knows whether the removal of a key reaches all writes of its process (R16).
//!
//! An abort, or the answer of a path, concerns only paths that have the key at that time. One that
//! lost it earlier may still hold a write. So a host publishes how many registrations it has, and
//! marks its record as partial before its key comes back beside a pending write.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{Heartbeat, Position, ReservationKey, SlotNo};

use super::{Finding, Registration};
use crate::env::PathId;

/// Where the keys of other processes are, and where they should be.
#[derive(Default)]
pub(super) struct Reach {
    /// The key in each slot, and how often its host has registered it.
    published: RefCell<BTreeMap<SlotNo, (Option<ReservationKey>, usize)>>,
    /// The key of each record that is marked as partial.
    partial: RefCell<BTreeMap<Position, Option<ReservationKey>>>,
    /// The keys that paths of this machine had when they answered.
    pub local: RefCell<BTreeSet<(ReservationKey, PathId)>>,
    /// The keys as last listed.
    pub listed: RefCell<Vec<ReservationKey>>,
}

impl Reach {
    pub fn inherit(&self, earlier: &Reach) {
        self.partial.swap(&earlier.partial);
        self.local.swap(&earlier.local);
        self.published.swap(&earlier.published);
    }

    pub fn keys_of_slots(&self) -> Vec<ReservationKey> {
        self.published.borrow().values().filter_map(|(key, _)| *key).collect()
    }

    /// Whether all writes under `key` took paths that were last listed with it, or are ours.
    pub fn is_complete(&self, key: ReservationKey) -> bool {
        let found = self.listed.borrow().iter().filter(|listed| **listed == key).count()
            + self.local.borrow().iter().filter(|(local, _)| *local == key).count();
        let is_short = |(of, count): &(_, usize)| *of == Some(key) && found < *count;
        !self.published.borrow().values().any(is_short)
            && self.partial.borrow().get(&Position::of(key)) != Some(&Some(key))
    }
}

impl Registration {
    /// Whether a successful preemption of `key`, as it was last listed, would end all its writes.
    pub fn can_abort(&self, key: ReservationKey) -> bool {
        self.assurances().awaits_aborts && self.reach.is_complete(key)
    }

    /// Records how many registrations the host of a slot has.
    pub fn note_registrations(&self, host: &Heartbeat) {
        self.reach
            .published
            .borrow_mut()
            .insert(host.slot, (host.fence_key, host.tag().registrations));
    }

    /// Records the key of the record at a position, if that is marked as partial.
    pub fn note_partial(&self, position: Position, key: Option<ReservationKey>) {
        self.reach.partial.borrow_mut().insert(position, key);
    }

    /// Records that our key has replaced that of an ended process wherever it was listed. One of
    /// this boot counts only after `outlast_connections`.
    pub fn note_replaced(&self, key: ReservationKey, is_of_this_boot: bool) {
        let are_paths_idle = match is_of_this_boot {
            true => self.clock.now() >= self.locked_at.get() + self.assurances().linger,
            false => self.assurances().awaits_old_sessions,
        };
        let has_ended = are_paths_idle && self.reach.is_complete(key);
        self.note(key, if has_ended { Finding::Ended } else { Finding::Removed });
    }

    /// Waits until the array has dropped the commands of connections that were lost under an
    /// earlier process, which left no trace of that.
    pub async fn outlast_connections(&self) {
        let end = self.locked_at.get() + self.assurances().linger;
        if self.clock.now() < end {
            let _wait = crate::waits::waiting_for("the array to drop the last daemon's commands");
            self.clock.sleep_until(end).await;
        }
    }
}
