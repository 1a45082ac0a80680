//! The reservation of format, tune and repair: one machine holds it, and no other key is left.
//!
//! ```text
//!  all registrants --preempt--> registrants only --preempt our own key--> all registrants
//! ```
//!
//! No host opens its gate under a reservation of the second type. After a crash it stays, and with
//! it the proof that the work is unfinished, until this machine mounts or the command is repeated.

use lunfs_format::{Heartbeat, ReservationKey};

use crate::env::{Env, ReservationStatus, ReservationType};
use crate::error::Result;
use crate::reservation::rules::{describe, obstacle};
use crate::reservation::{Registration, keys_of};

/// The paths of this machine, and the state of the LUN before anything was changed.
pub struct ExclusiveReservation {
    registration: Registration,
    before: ReservationStatus,
    local: Vec<ReservationKey>,
}

impl ExclusiveReservation {
    /// Locks the paths and reads the keys. `None`: the LUN is used without reservations.
    pub async fn prepare(env: &Env) -> Result<Option<ExclusiveReservation>> {
        let Some(registration) = Registration::new(env) else { return Ok(None) };
        registration.lock_paths()?;
        let (before, paths) = registration.survey().await?;
        Ok(Some(ExclusiveReservation { registration, before, local: keys_of(&paths) }))
    }

    /// Whether `acquire` fences this host: it has a key, which is not on our paths.
    pub fn fences(&self, host: &Heartbeat) -> bool {
        host.fence_key.is_some_and(|key| !self.local.contains(&key))
    }

    /// Why the LUN should not be taken from its present users. `has_hosts`: it holds a volume whose
    /// hosts register, and whose slots show whether they are alive.
    pub fn objection(&self, has_hosts: bool) -> Option<String> {
        if let Some(reservation) = obstacle(&self.before, &self.local) {
            return Some(describe(reservation));
        }
        let foreign =
            self.before.keys.iter().find(|key| !has_hosts && !self.local.contains(key))?;
        Some(format!(
            "another machine is registered with the LUN under the key {foreign}; `sg_persist \
             --read-full-status` names it. If it no longer uses the LUN, add --others-are-gone"
        ))
    }

    /// Takes the reservation, and removes all other keys with their commands.
    pub async fn acquire(&self) -> Result<()> {
        self.registration.establish_alone(self.before.reservation, &self.local).await
    }

    /// Admits hosts again. Our key stays: with it the reservation would go, and a fenced machine
    /// could write again.
    pub async fn share(&self) -> Result<()> {
        self.registration.establish((ReservationType::AllRegistrants, None), |_| Ok(())).await
    }

    /// Leaves the LUN without keys and reservation.
    pub async fn release(&self) -> Result<()> {
        self.registration.unregister().await
    }
}
