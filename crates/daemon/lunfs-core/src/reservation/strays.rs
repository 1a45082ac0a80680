//! Knows for which removals of stray keys the fence of a host has to wait (R16).
//!
//! A stray key may be on any path. But one that appears after a host's own key has gone is that of
//! a joining host, and waiting for each of those could put a takeover off for ever (R14).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use lunfs_format::ReservationKey;

use super::Registration;
use crate::env::{Instant, ReservationStatus};
use crate::error::Result;

/// The removals of stray keys that have proven nothing.
#[derive(Default)]
pub(super) struct Strays {
    last: Cell<Option<Instant>>,
    /// The last one whose wait is over.
    outlasted: Cell<Option<Instant>>,
    /// By the key of a slot.
    absences: RefCell<BTreeMap<ReservationKey, Absence>>,
}

/// The first read that lacked the key of a slot.
struct Absence {
    submitted: Instant,
    listed: Vec<ReservationKey>,
    /// The last removal before that read, or of a key in it.
    removal: Option<Instant>,
}

impl Strays {
    pub fn inherit(&self, earlier: &Strays) {
        self.last.swap(&earlier.last);
        self.absences.swap(&earlier.absences);
    }
}

impl Registration {
    pub(super) fn note_absences(&self, status: &ReservationStatus, submitted: Instant) {
        let mut absent = self.reach.keys_of_slots();
        absent.retain(|key| !status.keys.contains(key));
        let (mut absences, removal) = (self.strays.absences.borrow_mut(), self.strays.last.get());
        absences.retain(|key, it| absent.contains(key) && self.is_unused_since(*key, it.submitted));
        for key in absent {
            let first = || Absence { submitted, listed: status.keys.clone(), removal };
            absences.entry(key).or_insert_with(first);
        }
    }

    /// Records that a key without a live host has just been removed.
    pub fn note_stray(&self, key: ReservationKey) {
        let since = self.unproven_since(key);
        self.strays.last.set(self.strays.last.get().max(since));
        let mut absences = self.strays.absences.borrow_mut();
        for absence in absences.values_mut().filter(|absence| absence.listed.contains(&key)) {
            absence.removal = absence.removal.max(since);
        }
    }

    /// Waits for the writes under stray keys that may have been on a path of the host with `key`.
    pub async fn outlast_strays(&self, key: Option<ReservationKey>) -> Result<()> {
        let of_host = key.and_then(|key| {
            let absences = self.strays.absences.borrow();
            Some(absences.get(&key).filter(|it| self.is_unused_since(key, it.submitted))?.removal)
        });
        let (last, outlasted) = (of_host.unwrap_or(self.strays.last.get()), &self.strays.outlasted);
        if let Some(since) = last.filter(|_| last > outlasted.get()) {
            self.outlast_removal(since).await?;
            outlasted.set(outlasted.get().max(last));
        }
        Ok(())
    }
}
