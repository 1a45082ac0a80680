//! The registrations and the persistent reservation of one LUN, as SPC-4 defines them for the two
//! types that lunfs uses. No I/O and no time.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_core::env::{IoError, Reservation, ReservationStatus, ReservationType};
use lunfs_format::ReservationKey;

/// One path as the array sees it. A path that logs in under another identity is a new nexus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Nexus(pub u32);

/// What an array knows about the paths to a LUN.
#[derive(Clone, Debug, Default)]
pub struct Registrations {
    keys: BTreeMap<Nexus, ReservationKey>,
    /// The type, and the nexus that created it.
    reservation: Option<(ReservationType, Nexus)>,
    /// Set if writes are admitted by initiator, as LIO does: the initiator of each nexus.
    initiator_of: Option<fn(Nexus) -> u32>,
    /// The initiators that have gained a registration since they last lost one.
    admitted: BTreeSet<u32>,
}

impl Registrations {
    /// From now on any new registration admits all paths of its initiator, and any removal ends
    /// that, unless the initiator has the nexus that created the reservation.
    pub fn admit_by_initiator(&mut self, initiator_of: fn(Nexus) -> u32) {
        self.initiator_of = Some(initiator_of);
        self.admitted = self.keys.keys().copied().map(initiator_of).collect();
    }

    /// The keys of all nexuses with the initiator of `nexus`, if that decides about writes.
    pub fn keys_of_initiator(&self, nexus: Nexus) -> Vec<ReservationKey> {
        let is_same = |other: Nexus| self.initiator_of.is_some_and(|of| of(other) == of(nexus));
        self.keys.iter().filter(|(other, _)| is_same(**other)).map(|(_, key)| *key).collect()
    }

    /// READ KEYS and READ RESERVATION.
    pub fn status(&self) -> ReservationStatus {
        let reservation = self.reservation.map(|(kind, _)| Reservation {
            kind,
            holder: self.holder().and_then(|holder| self.key_of(holder)),
        });
        ReservationStatus { keys: self.keys.values().copied().collect(), reservation }
    }

    /// The key of a nexus.
    pub fn key_of(&self, nexus: Nexus) -> Option<ReservationKey> {
        self.keys.get(&nexus).copied()
    }

    /// Whether the LUN has a reservation.
    pub fn is_reserved(&self) -> bool {
        self.reservation.is_some()
    }

    /// The only holder of the reservation; `None` if all registrants hold it.
    pub fn holder(&self) -> Option<Nexus> {
        let (kind, creator) = self.reservation?;
        (kind != ReservationType::AllRegistrants).then_some(creator)
    }

    /// Whether a write, flush or compare-and-write that arrives now is executed.
    pub fn admits(&self, nexus: Nexus) -> bool {
        match self.reservation {
            None => true,
            Some((ReservationType::Other(_), holder)) => nexus == holder,
            Some((_, creator)) => match self.initiator_of {
                Some(of) => self.admitted.contains(&of(nexus)) || of(creator) == of(nexus),
                None => self.keys.contains_key(&nexus),
            },
        }
    }

    /// REGISTER AND IGNORE EXISTING KEY. Aborts nothing, and a holder stays the holder.
    pub fn register(&mut self, nexus: Nexus, key: ReservationKey) {
        if self.keys.insert(nexus, key).is_none() {
            self.admitted.extend(self.initiator_of.map(|of| of(nexus)));
        }
    }

    /// REGISTER with a new key of zero, if the nexus has `key`. The reservation ends with its
    /// holder or with the last registrant.
    pub fn unregister(&mut self, nexus: Nexus, key: ReservationKey) {
        if self.key_of(nexus) == Some(key) {
            self.remove(&[nexus]);
        }
    }

    /// RESERVE. Repeating it is no error for a holder.
    pub fn reserve(
        &mut self,
        nexus: Nexus,
        key: ReservationKey,
        kind: ReservationType,
    ) -> Result<(), IoError> {
        self.ensure_registered(nexus, key)?;
        let (found, _) = *self.reservation.get_or_insert((kind, nexus));
        match found == kind && self.holder().is_none_or(|holder| holder == nexus) {
            true => Ok(()),
            false => Err(conflict("the LUN is reserved")),
        }
    }

    /// PREEMPT AND ABORT. Returns the nexuses that lost their registration, whose commands the
    /// caller aborts.
    pub fn preempt(
        &mut self,
        nexus: Nexus,
        key: ReservationKey,
        victim: Option<ReservationKey>,
        kind: ReservationType,
    ) -> Result<Vec<Nexus>, IoError> {
        self.ensure_registered(nexus, key)?;
        let takes_reservation = self.status().reservation.is_some_and(|r| r.holder == victim);
        if victim.is_none() && !takes_reservation {
            return Err(IoError::Failed("illegal request: the key is zero".into()));
        }
        let named = self.keys.iter().filter(|(_, key)| victim.is_none_or(|victim| victim == **key));
        let mut removed: Vec<Nexus> = named.map(|(nexus, _)| *nexus).collect();
        if takes_reservation {
            removed.retain(|other| *other != nexus);
            self.reservation = Some((kind, nexus));
        } else if removed.is_empty() {
            return Err(conflict("no path has that key"));
        }
        self.remove(&removed);
        Ok(removed)
    }

    fn remove(&mut self, nexuses: &[Nexus]) {
        self.keys.retain(|nexus, _| !nexuses.contains(nexus));
        if self.keys.is_empty() || self.holder().is_some_and(|holder| nexuses.contains(&holder)) {
            self.reservation = None;
        }
        if let Some(of) = self.initiator_of {
            self.admitted.retain(|initiator| !nexuses.iter().any(|gone| of(*gone) == *initiator));
        }
        // A reservation of all registrants passes to another one.
        if let (Some((_, creator)), Some(next)) = (&mut self.reservation, self.keys.keys().next())
            && nexuses.contains(creator)
        {
            *creator = *next;
        }
    }

    fn ensure_registered(&self, nexus: Nexus, key: ReservationKey) -> Result<(), IoError> {
        match self.key_of(nexus) == Some(key) {
            true => Ok(()),
            false => Err(conflict("the path is not registered under that key")),
        }
    }
}

fn conflict(why: &str) -> IoError {
    IoError::Refused(why.into())
}

#[cfg(test)]
mod tests {
    use ReservationType::{AllRegistrants, RegistrantsOnly};

    use super::*;

    const A: Nexus = Nexus(0);
    const A2: Nexus = Nexus(1);
    const B: Nexus = Nexus(2);

    fn key(number: u64) -> ReservationKey {
        ReservationKey::new(number).unwrap()
    }

    /// Two paths with key 1, the first of which has reserved, and one with key 2.
    fn reserved(kind: ReservationType) -> Registrations {
        let mut array = Registrations::default();
        [(A, 1), (A2, 1), (B, 2)].into_iter().for_each(|(at, n)| array.register(at, key(n)));
        array.reserve(A, key(1), kind).unwrap();
        array
    }

    fn is_conflict<T>(result: Result<T, IoError>) -> bool {
        matches!(result, Err(IoError::Refused(_)))
    }

    #[test]
    fn of_two_hosts_that_preempt_each_other_one_wins() {
        let mut array = reserved(AllRegistrants);
        assert_eq!(array.preempt(B, key(2), Some(key(1)), AllRegistrants), Ok(vec![A, A2]));
        assert!(is_conflict(array.preempt(A, key(1), Some(key(2)), AllRegistrants)));
        assert!(is_conflict(array.preempt(B, key(2), Some(key(1)), AllRegistrants)));
        assert!(array.admits(B) && !array.admits(A));
    }

    #[test]
    fn a_reservation_ends_with_its_holder_or_the_last_registrant() {
        for (kind, survives) in [(AllRegistrants, true), (RegistrantsOnly, false)] {
            let mut array = reserved(kind);
            array.unregister(A, key(1));
            array.unregister(B, key(1));
            assert_eq!(array.is_reserved(), survives);
            array.unregister(A2, key(1));
            array.unregister(B, key(2));
            assert_eq!(array.status(), ReservationStatus::default());
        }
    }

    #[test]
    fn preemption_changes_the_type_without_a_gap_and_keeps_the_path_used() {
        let mut array = reserved(AllRegistrants);
        assert!(is_conflict(array.reserve(A, key(1), RegistrantsOnly)));
        assert_eq!(array.preempt(A, key(1), None, RegistrantsOnly), Ok(vec![A2, B]));
        assert!(matches!(array.preempt(A, key(1), None, AllRegistrants), Err(IoError::Failed(_))));
        array.register(A2, key(1));
        assert_eq!(array.preempt(A2, key(1), Some(key(1)), AllRegistrants), Ok(vec![A]));
        let reservation = Some(Reservation { kind: AllRegistrants, holder: None });
        assert_eq!(array.status(), ReservationStatus { keys: vec![key(1)], reservation });
    }
}
