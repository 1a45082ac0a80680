//! The array: a key for each path, one reservation, and the commands that change them (SPC-4).

use lunfs_core::env::{Reservation, ReservationStatus, ReservationType};
use lunfs_format::ReservationKey;

use super::state::{Id, Path, Set};

const PATHS_MAX: usize = 6;

/// The key of other software.
pub const FOREIGN: Id = 7;

/// The reservation, as a host reads it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Held {
    #[default]
    Nobody,
    All,
    /// Registrants only, with the key of the holder.
    By(Id),
}

impl Held {
    /// Converts to the core's type.
    pub fn reservation(self) -> Option<Reservation> {
        let (kind, holder) = match self {
            Held::Nobody => return None,
            Held::All => (ReservationType::AllRegistrants, None),
            Held::By(id) => (ReservationType::RegistrantsOnly, Some(key(id))),
        };
        Some(Reservation { kind, holder })
    }
}

/// The reservation, as the array keeps it: its holder is a path, whose key may be replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Holder {
    #[default]
    Nobody,
    All,
    Path(Path),
}

/// The array and the paths to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Array {
    keys: [Option<Id>; PATHS_MAX],
    holder: Holder,
    pub down: Set,
    /// For each path, the key of a REGISTER in doubt.
    pub pending: [Option<Id>; PATHS_MAX],
}

/// Converts to the core's type.
pub fn key(id: Id) -> ReservationKey {
    ReservationKey::new(u64::from(id) + 1).expect("it is not zero")
}

impl Array {
    /// An array that is reserved for hosts. The caller registers at least one.
    pub fn new(down: Set) -> Array {
        Array { holder: Holder::All, down, ..Array::default() }
    }

    pub fn key_of(&self, path: Path) -> Option<Id> {
        self.keys[usize::from(path)]
    }

    pub fn keys(&self) -> Set {
        self.keys.iter().flatten().copied().collect()
    }

    pub fn held(&self) -> Held {
        match self.holder {
            Holder::Nobody => Held::Nobody,
            Holder::All => Held::All,
            Holder::Path(path) => Held::By(self.key_of(path).expect("a holder is registered")),
        }
    }

    /// READ KEYS and READ RESERVATION.
    pub fn status(&self) -> ReservationStatus {
        let keys = self.keys.iter().flatten().copied().map(key).collect();
        ReservationStatus { keys, reservation: self.held().reservation() }
    }

    /// Whether a write that arrives on this path is executed. The key does not matter.
    pub fn admits(&self, path: Path) -> bool {
        self.holder == Holder::Nobody || self.key_of(path).is_some()
    }

    /// REGISTER AND IGNORE EXISTING KEY. It is never refused, and aborts nothing.
    pub fn register(&mut self, path: Path, id: Id) {
        self.keys[usize::from(path)] = Some(id);
    }

    pub fn land_register(&mut self, path: Path) {
        if let Some(id) = self.pending[usize::from(path)].take() {
            self.register(path, id);
        }
    }

    /// Removes a registration. The reservation ends with its last holder.
    pub fn unregister(&mut self, path: Path) {
        self.keys[usize::from(path)] = None;
        if self.holder == Holder::Path(path) || self.keys().is_empty() {
            self.holder = Holder::Nobody;
        }
    }

    /// RESERVE, over a registered path.
    pub fn reserve(&mut self, over: Path, kind: ReservationType) {
        if self.holder == Holder::Nobody {
            self.set_reservation(over, kind);
        }
    }

    /// PREEMPT, over a registered path. Returns the paths that lost their keys.
    pub fn preempt(&mut self, over: Path, victim: Option<Id>, kind: ReservationType) -> Set {
        let is_holder = self.held() == victim.map_or(Held::All, Held::By);
        let is_victim = |path: &Path| match victim {
            Some(_) => self.key_of(*path) == victim,
            None => is_holder && self.key_of(*path).is_some(),
        };
        let removed = (0..PATHS_MAX as Path).filter(is_victim).collect::<Set>().without(over);
        removed.iter().for_each(|path| self.keys[usize::from(path)] = None);
        if is_holder {
            self.set_reservation(over, kind);
        }
        removed
    }

    /// Drops all keys and the reservation.
    pub fn clear(&mut self) {
        (self.keys, self.holder) = Default::default();
    }

    fn set_reservation(&mut self, path: Path, kind: ReservationType) {
        self.holder = match kind {
            ReservationType::AllRegistrants => Holder::All,
            ReservationType::RegistrantsOnly => Holder::Path(path),
            ReservationType::Other(_) => unreachable!("lunfs uses no other type"),
        };
    }
}

#[cfg(test)]
mod tests {
    use ReservationType::{AllRegistrants, RegistrantsOnly};

    use super::*;

    fn two_hosts() -> Array {
        let mut array = Array::new(Set::default());
        [(0, 0), (1, 0), (2, 1)].into_iter().for_each(|(path, id)| array.register(path, id));
        array
    }

    #[test]
    fn a_preempted_path_is_refused_until_the_last_key_is_gone() {
        let mut array = two_hosts();
        assert_eq!(array.preempt(2, Some(0), AllRegistrants), Set::of(&[0, 1]));
        assert!(!array.admits(0) && array.admits(2));
        array.unregister(2);
        assert!(array.admits(0));
    }

    #[test]
    fn preempting_the_holder_changes_the_type() {
        let mut array = two_hosts();
        assert_eq!(array.preempt(0, None, RegistrantsOnly), Set::of(&[1, 2]));
        assert_eq!(array.held(), Held::By(0));
        array.register(2, 1);
        assert!(array.preempt(2, None, RegistrantsOnly).is_empty());
        array.register(0, 2);
        assert_eq!(array.held(), Held::By(2));
        array.preempt(0, Some(2), AllRegistrants);
        assert_eq!(array.held(), Held::All);
    }
}
