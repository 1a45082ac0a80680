//! The reservation of format, tune and repair: one machine holds it, and no other key is left.
//!
//! ```text
//!  all registrants --preempt--> registrants only --preempt our own key--> all registrants
//! ```
//!
//! No host opens its gate under a reservation of the second type. After a crash it stays, and with
//! it the proof that the work is unfinished, until this machine mounts or the command is repeated.

use lunfs_format::{Heartbeat, ReservationKey, Superblock};

use crate::env::{Env, Instant, ReservationStatus, ReservationType};
use crate::error::{Kind, Result};
use crate::reservation::rules::{describe, obstacle};
use crate::reservation::{Finding, Registration, covered_keys, keys_of};

/// The paths of this machine, and the state of the LUN before anything was changed.
pub struct ExclusiveReservation {
    registration: Registration,
    before: ReservationStatus,
    local: Vec<ReservationKey>,
    /// Those among them that were on no other path.
    covered: Vec<ReservationKey>,
}

impl ExclusiveReservation {
    /// Locks the paths and reads the keys. `None`: the LUN is used without reservations.
    pub async fn prepare(env: &Env) -> Result<Option<ExclusiveReservation>> {
        let Some(registration) = Registration::new(env) else { return Ok(None) };
        registration.lock_paths()?;
        let (before, paths) = registration.survey().await?;
        let (local, covered) = (keys_of(&paths), covered_keys(&before, &paths));
        registration.adopt_tool(before.reservation, &covered);
        Ok(Some(ExclusiveReservation { registration, before, local, covered }))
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

    /// The keys of other machines that `acquire` removes.
    pub fn foreign_keys(&self) -> impl Iterator<Item = ReservationKey> {
        self.before.keys.iter().copied().filter(|key| !self.local.contains(key))
    }

    /// Takes the reservation from the `hosts` of a `volume`, and removes all other keys.
    /// `may_release`: no machine relies on being kept out.
    pub async fn acquire(
        &self,
        hosts: &[&Heartbeat],
        volume: Option<&Superblock>,
        may_release: bool,
    ) -> Result<()> {
        volume.inspect(|volume| self.registration.adopt_settings(volume));
        self.registration.may_release.set(may_release);
        hosts.iter().for_each(|host| self.registration.note_registrations(host));
        let result = self.registration.establish_alone(self.before.reservation, &self.local).await;
        let is_refused = result.as_ref().is_err_and(|error| error.kind == Kind::Unsupported);
        if is_refused && self.before.reservation.is_none() {
            self.registration.withdraw().await?;
        }
        result
    }

    /// Whether the reservation was that of an interrupted tool.
    pub fn is_inherited(&self) -> bool {
        self.before.reservation.is_some_and(|reservation| reservation.holder.is_some())
    }

    /// Waits for all writes that the array had admitted by `since`, under whatever key.
    pub async fn outlast_all(&self, since: Instant) -> Result<()> {
        self.registration.outlast_removal(since).await
    }

    /// Waits until no write can land of the `hosts`, or under the other `keys`. `boot` is ours.
    pub async fn outlast(
        &self,
        hosts: &[&Heartbeat],
        mut keys: Vec<ReservationKey>,
        boot: [u8; 16],
    ) -> Result<()> {
        if hosts.iter().any(|host| host.boot == boot) {
            self.registration.outlast_connections().await;
        }
        keys.extend(hosts.iter().filter_map(|host| host.fence_key));
        for key in &keys {
            let is_of_this_boot =
                |host: &&Heartbeat| host.fence_key == Some(*key) && host.boot == boot;
            match self.covered.contains(key) {
                true => self.registration.note_replaced(*key, hosts.iter().any(is_of_this_boot)),
                false => self.registration.note(*key, Finding::Absent),
            }
        }
        for key in keys {
            self.registration.outlast(key).await?;
        }
        Ok(())
    }

    /// Admits hosts again. Our key stays: with it the reservation would go, and a fenced machine
    /// could write again.
    pub async fn share(&self) -> Result<()> {
        self.registration.establish(ReservationType::AllRegistrants, None, async |_| Ok(())).await
    }

    /// Leaves the LUN without keys and reservation.
    pub async fn release(&self) -> Result<()> {
        self.registration.unregister().await
    }
}
