//! LIO's flags, which admit an initiator in a portal group instead of an I_T nexus.

use std::collections::BTreeSet;

use super::reservations::Reservations;
use crate::Admission;
use crate::scsi::Nexus;

/// An initiator, and a portal unless all are in one group.
type Flag = (String, Option<u16>);

/// The flags that are set.
pub struct Flags {
    admission: Admission,
    set: BTreeSet<Flag>,
}

impl Flags {
    /// The flags after a power on that has restored `reservations`.
    pub fn new(admission: Admission, reservations: &Reservations) -> Self {
        let mut flags = Self { admission, set: BTreeSet::new() };
        flags.follow(&Reservations::default(), reservations);
        flags
    }

    /// Whether `nexus` counts as a registrant. `None` if its own registration decides.
    pub fn admit(&self, nexus: &Nexus) -> Option<bool> {
        self.flag_of(nexus).map(|flag| self.set.contains(&flag))
    }

    /// Applies the registrations that a command has added or removed.
    pub fn follow(&mut self, before: &Reservations, after: &Reservations) {
        self.set = &(&self.set | &self.only_in(after, before)) - &self.only_in(before, after);
    }

    fn only_in(&self, one: &Reservations, other: &Reservations) -> BTreeSet<Flag> {
        let only = one.registrations.iter().filter(|it| other.key_of(&it.nexus).is_none());
        only.filter_map(|it| self.flag_of(&it.nexus)).collect()
    }

    fn flag_of(&self, nexus: &Nexus) -> Option<Flag> {
        match self.admission {
            Admission::Nexus => None,
            Admission::Initiator => Some((nexus.initiator.clone(), None)),
            Admission::InitiatorAndPortal => Some((nexus.initiator.clone(), Some(nexus.portal))),
        }
    }
}
