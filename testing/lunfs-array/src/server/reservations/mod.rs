//! Persistent reservations (SPC-4): the state, and the rules of PERSISTENT RESERVE OUT. No I/O.
//!
//! Invariants: a nexus has at most one registration, and no key is zero. A reservation has at least
//! one holder, and every holder is registered. A refused request changes nothing.

mod report;
mod request;
mod state_file;

use serde::{Deserialize, Serialize};

use crate::scsi::{Access, Completion, Nexus, Operation, Sense, Status};
pub use request::{ReservationType, ReserveOut};
pub use state_file::StateFile;

/// The reservation key of an I_T nexus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The registered nexus.
    pub nexus: Nexus,
    /// Its key, never zero.
    pub key: u64,
}

/// The persistent reservation of the logical unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The type.
    pub kind: ReservationType,
    /// The holder; `None` for the all registrants types, which every registrant holds.
    pub holder: Option<Nexus>,
}

impl Reservation {
    fn new(kind: ReservationType, nexus: &Nexus) -> Self {
        Self { kind, holder: (!kind.is_all_registrants()).then(|| nexus.clone()) }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Reservations {
    /// PRgeneration, which every power on sets to zero.
    #[serde(skip)]
    pub generation: u32,
    /// The APTPL bit of the last successful registration, from whichever nexus.
    pub aptpl: bool,
    pub registrations: Vec<Registration>,
    pub reservation: Option<Reservation>,
}

/// What a request does to other nexuses.
#[derive(Default)]
pub struct Effects {
    pub attentions: Vec<(Nexus, Sense)>,
    /// The nexuses whose registration or reservation was preempted.
    pub preempted: Vec<Nexus>,
}

type Applied = Result<Effects, Completion>;

impl Reservations {
    pub fn key_of(&self, nexus: &Nexus) -> Option<u64> {
        self.registrations.iter().find(|entry| entry.nexus == *nexus).map(|entry| entry.key)
    }

    /// The registrations of one controller's portals, with the reservation if they hold it.
    pub fn part_of(&self, controller: u8) -> Reservations {
        let mut part = self.clone();
        let is_foreign = |nexus: &Nexus| nexus.controller() != controller;
        part.reservation.take_if(|held| held.holder.as_ref().is_some_and(is_foreign));
        part.remove(|entry| is_foreign(&entry.nexus));
        part
    }

    fn is_holder(&self, nexus: &Nexus) -> bool {
        match &self.reservation {
            None => false,
            Some(Reservation { holder: Some(holder), .. }) => holder == nexus,
            Some(Reservation { holder: None, .. }) => self.key_of(nexus).is_some(),
        }
    }

    /// The key that READ RESERVATION reports and that preempts the reservation: the holder's, or
    /// zero for the all registrants types.
    fn reservation_key(&self) -> Option<u64> {
        let holder = self.reservation.as_ref()?.holder.as_ref();
        Some(holder.map_or(0, |holder| self.key_of(holder).expect("a holder is registered")))
    }

    fn kind(&self) -> Option<ReservationType> {
        self.reservation.as_ref().map(|reservation| reservation.kind)
    }

    /// `flag` decides instead of the registration whether the reservation admits `nexus`.
    pub fn allows(&self, nexus: &Nexus, access: Access, flag: Option<bool>) -> bool {
        let is_registered = self.key_of(nexus).is_some();
        match (access, self.kind()) {
            (Access::Registrant, _) => is_registered,
            (Access::Unrestricted, _) | (_, None) => true,
            (Access::Read, Some(kind)) if kind.is_write_exclusive() => true,
            (_, Some(kind)) if kind.admits_registrants() => flag.unwrap_or(is_registered),
            _ => self.is_holder(nexus),
        }
    }

    pub fn apply(&mut self, nexus: &Nexus, request: &ReserveOut) -> Applied {
        let key = self.key_of(nexus);
        let is_authorized = match request.operation {
            Operation::RegisterAndIgnoreExistingKey => true,
            Operation::Register => key.unwrap_or(0) == request.key,
            _ => key == Some(request.key),
        };
        if !is_authorized {
            return Err(Status::ReservationConflict.into());
        }
        let effects = match request.operation {
            // These two leave PRgeneration as it is.
            Operation::Reserve => return self.reserve(nexus, request),
            Operation::Release => return self.release(nexus, request),
            Operation::Clear => self.clear(nexus),
            Operation::Preempt | Operation::PreemptAndAbort => self.preempt(nexus, request)?,
            _ => self.register(nexus, request)?,
        };
        self.generation = self.generation.wrapping_add(1);
        Ok(effects)
    }

    fn register(&mut self, nexus: &Nexus, request: &ReserveOut) -> Applied {
        let mut effects = Effects::default();
        let index = self.registrations.iter().position(|entry| entry.nexus == *nexus);
        match (index, request.service_action_key) {
            (None, 0) => return Ok(effects),
            (None, key) => self.registrations.push(Registration { nexus: nexus.clone(), key }),
            (Some(_), 0) => effects = self.unregister(nexus),
            (Some(index), key) => self.registrations[index].key = key,
        }
        self.aptpl = request.aptpl;
        Ok(effects)
    }

    fn unregister(&mut self, nexus: &Nexus) -> Effects {
        let is_only_holder = |held: &Reservation| held.holder.as_ref() == Some(nexus);
        let effects = match self.reservation.as_ref().is_some_and(is_only_holder) {
            true => self.end_reservation(nexus),
            false => Effects::default(),
        };
        self.remove(|entry| entry.nexus == *nexus);
        effects
    }

    fn reserve(&mut self, nexus: &Nexus, request: &ReserveOut) -> Applied {
        let kind = request.kind()?;
        match self.kind() {
            None => self.reservation = Some(Reservation::new(kind, nexus)),
            Some(held) if held == kind && self.is_holder(nexus) => {}
            Some(_) => return Err(Status::ReservationConflict.into()),
        }
        Ok(Effects::default())
    }

    fn release(&mut self, nexus: &Nexus, request: &ReserveOut) -> Applied {
        if !self.is_holder(nexus) {
            return Ok(Effects::default());
        }
        if request.kind().ok() != self.kind() {
            return Err(Sense::INVALID_RELEASE_OF_PERSISTENT_RESERVATION.into());
        }
        Ok(self.end_reservation(nexus))
    }

    /// Other registrants get a unit attention only if the reservation gave them access.
    fn end_reservation(&mut self, sender: &Nexus) -> Effects {
        match self.reservation.take() {
            Some(ended) if ended.kind.admits_registrants() => {
                self.notify_others(sender, Sense::RESERVATIONS_RELEASED)
            }
            _ => Effects::default(),
        }
    }

    fn clear(&mut self, nexus: &Nexus) -> Effects {
        let effects = self.notify_others(nexus, Sense::RESERVATIONS_PREEMPTED);
        self.remove(|_| true);
        effects
    }

    fn preempt(&mut self, nexus: &Nexus, request: &ReserveOut) -> Applied {
        let victim = request.service_action_key;
        if self.reservation_key() == Some(victim) {
            return Ok(self.preempt_reservation(nexus, victim, request.kind()?));
        }
        if victim == 0 {
            return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST.into());
        }
        // SCOPE and TYPE are ignored, and a sender that names its own key loses its registration.
        let preempted = self.remove(|entry| entry.key == victim);
        if preempted.is_empty() {
            return Err(Status::ReservationConflict.into());
        }
        Ok(Effects { attentions: preemption_attentions(&preempted, nexus), preempted })
    }

    /// The sender keeps its registration. A `victim` of zero stands for all other registrants.
    fn preempt_reservation(
        &mut self,
        sender: &Nexus,
        victim: u64,
        kind: ReservationType,
    ) -> Effects {
        let mut preempted =
            self.remove(|entry| entry.nexus != *sender && (victim == 0 || entry.key == victim));
        let mut attentions = preemption_attentions(&preempted, sender);
        if self.kind() != Some(kind) {
            attentions.extend(self.notify_others(sender, Sense::RESERVATIONS_RELEASED).attentions);
        }
        if self.key_of(sender) == Some(victim) {
            preempted.push(sender.clone());
        }
        self.reservation = Some(Reservation::new(kind, sender));
        Effects { attentions, preempted }
    }

    /// Removes registrations and returns their nexuses. The reservation ends with the last one.
    fn remove(&mut self, is_removed: impl Fn(&Registration) -> bool) -> Vec<Nexus> {
        let removed = self.registrations.extract_if(.., |entry| is_removed(entry));
        let removed = removed.map(|entry| entry.nexus).collect();
        if self.registrations.is_empty() {
            self.reservation = None;
        }
        removed
    }

    fn notify_others(&self, sender: &Nexus, sense: Sense) -> Effects {
        let others = self.registrations.iter().filter(|entry| entry.nexus != *sender);
        let attentions = others.map(|entry| (entry.nexus.clone(), sense)).collect();
        Effects { attentions, preempted: Vec::new() }
    }
}

fn preemption_attentions(preempted: &[Nexus], sender: &Nexus) -> Vec<(Nexus, Sense)> {
    let others = preempted.iter().filter(|nexus| *nexus != sender);
    others.map(|nexus| (nexus.clone(), Sense::REGISTRATIONS_PREEMPTED)).collect()
}
