//! At which site a VM lives (R57).
//!
//! ```text
//!           a switch, or news of a promotion at another site
//!     here -------------------------------------------------> elsewhere
//!          <-------------------------------------------------
//!           a switch, a failover, or a person's claim
//! ```
//!
//! A site that has replicas of a VM is its *standby*, and may take it over while this one is down.
//! So a machine starts the VM only if it is a *witness* for each standby: its mount has existed
//! when that last said that it has not, or together with the mount of another witness.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::pairing::Pairing;

/// The way to another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The value of `--to`.
    pub to: String,
    /// The same for each spelling of that. Empty if a site of 0.7.0 has answered.
    pub place: String,
    /// The value of `--ssh`.
    pub ssh: String,
    /// The value of `--keep`.
    pub keep: u16,
    /// The value of `--rate`.
    pub rate: Option<u64>,
}

/// A site that could take a VM over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// The way there.
    pub route: Route,
    /// The incarnations of the mounts that know that it has not.
    pub witnesses: BTreeSet<String>,
}

/// What the record of a VM says about sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Residence {
    /// Rises with each change of its site.
    pub epoch: u64,
    /// The site that has it instead of this one, as for `--to`. Empty if that is unknown.
    pub elsewhere: Option<String>,
    /// The sites that have its replicas.
    pub standbys: Vec<Standby>,
    /// The site from which it has come, while no timer of a user sends it there.
    pub back: Option<Route>,
    /// It starts without asking, since it carries the link.
    pub is_exempt: bool,
    /// It was running at the site from which it has come, and has not run here yet.
    pub awaits_start: bool,
    /// It was under HA there, and is not here yet.
    pub awaits_ha: Option<HaSettings>,
}

/// The settings of a workload that mean the same at any site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct HaSettings {
    /// Higher ones start first.
    pub priority: i32,
    /// Failed starts in a row after which it stays down.
    pub attempts: u32,
    /// How long it may run after the lease.
    pub delay_ms: u64,
    /// How long a shutdown may take.
    pub stop_ms: u64,
    /// It may have devices that nothing fences.
    pub allows_unfenced: bool,
    /// It may start without its TPM or its UEFI variables.
    pub allows_local_state: bool,
}

/// The record of a VM as each of its recovery points has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SentRecord {
    /// As in [`Residence`].
    pub epoch: u64,
    /// As in [`Residence`].
    pub is_exempt: bool,
    /// It was running, or was to.
    pub should_run: bool,
    /// A switch has sent it, so the sender may have replicas of this point.
    pub is_switched: bool,
    /// Its HA.
    pub ha: Option<HaSettings>,
    /// A person wants no backups of it.
    pub is_excluded: bool,
    /// The drives that a person wants in no backup.
    pub excluded_drives: BTreeSet<String>,
    /// The age above which its backup is overdue, if one is expected.
    pub backup_age_ms: Option<u64>,
    /// The same for its replicas.
    pub replica_age_ms: Option<u64>,
    /// The identity of the volume that has the record.
    pub volume: String,
    /// The way to the sender, unless that has sent it to its own machine.
    pub back: Option<Route>,
}

impl Route {
    /// Whether both lead to the same replicas.
    pub fn is_like(&self, other: &Route) -> bool {
        self.to == other.to || !self.place.is_empty() && self.place == other.place
    }
}

impl Residence {
    /// Whether the VM lives at this site.
    pub fn is_here(&self) -> bool {
        self.elsewhere.is_none()
    }

    /// The sites that the machine with this mount must ask before it starts the VM.
    pub fn to_ask(&self, mount: &str) -> Vec<&Route> {
        if self.is_exempt || !self.is_here() {
            return Vec::new();
        }
        let unconfirmed = self.standbys.iter().filter(|it| !it.witnesses.contains(mount));
        unconfirmed.map(|standby| &standby.route).collect()
    }

    /// The sites that are to learn of its deletion.
    pub fn to_tell(&self) -> impl Iterator<Item = &Route> {
        self.standbys.iter().map(|standby| &standby.route).chain(&self.back)
    }

    /// Notes that a site has not taken the VM over. These mounts have existed before it was asked.
    /// A late answer does not bring back a VM that has left meanwhile.
    pub fn confirm(&mut self, route: &Route, mounts: &BTreeSet<String>) {
        let is_known = |old: &Standby| old.route == *route && old.witnesses.is_superset(mounts);
        if !self.standbys.iter().any(is_known) {
            self.standbys.retain(|old| !old.route.is_like(route));
            self.standbys.push(Standby { route: route.clone(), witnesses: mounts.clone() });
        }
    }

    /// Lets a witness with the mount `own` vouch for the mounts that exist together with that.
    pub fn vouch(&mut self, own: &str, mounts: &BTreeSet<String>) {
        for Standby { witnesses, .. } in &mut self.standbys {
            if witnesses.contains(own) && !witnesses.is_superset(mounts) {
                witnesses.clone_from(mounts);
            }
        }
    }

    /// Ends the replication to a site, or to all if `to` is empty.
    pub fn end_replication(&mut self, to: &str) {
        self.standbys.retain(|standby| !to.is_empty() && standby.route.to != to);
        self.back.take_if(|route| to.is_empty() || route.to == to);
    }

    /// Notes that another site has the VM since this epoch.
    pub fn leave(&mut self, site: &str, epoch: u64) {
        if self.elsewhere.as_ref().is_none_or(String::is_empty) {
            self.elsewhere = Some(site.into());
        }
        self.epoch = self.epoch.max(epoch);
        self.back = None;
        self.awaits_start = false;
        self.awaits_ha = None;
    }

    /// Notes a promotion to a point with this record. `back` leads to the site that has had the VM.
    /// It changes nothing if it is repeated.
    pub fn arrive(&mut self, sent: &SentRecord, back: Option<Route>, mounts: &BTreeSet<String>) {
        let own = self.epoch.saturating_add(self.elsewhere.take().is_some().into());
        self.epoch = own.max(sent.epoch.saturating_add(1));
        // A user has spelt that one.
        let known = self.to_tell().find(|old| back.as_ref().is_some_and(|new| new.is_like(old)));
        self.back = known.cloned().or(back);
        self.standbys.clear();
        if sent.is_switched
            && let Some(route) = self.back.clone()
        {
            self.confirm(&route, mounts);
        }
        self.is_exempt |= sent.is_exempt;
        self.awaits_start = sent.should_run;
        self.awaits_ha = sent.ha;
    }

    /// Notes a person's word that the VM lives here.
    pub fn claim(&mut self, mounts: &BTreeSet<String>) {
        if self.elsewhere.take().is_some() {
            self.epoch = self.epoch.saturating_add(1);
        }
        self.standbys.iter_mut().for_each(|standby| standby.witnesses.clone_from(mounts));
    }
}

/// Whether a VM has left the site that asks with this epoch. `disks` has the pairing of each disk
/// here, and the claim of its counterpart there. They decide, since promotions by hand and by 0.7.0
/// change no record. Otherwise `own` does, the epoch of the VM if it is in use here.
pub fn has_left(asked: u64, own: Option<u64>, disks: &[(Pairing, Pairing)]) -> bool {
    let is_ahead = disks.iter().any(|(here, there)| there.is_outdated_by(*here));
    let is_behind = disks.iter().any(|(here, there)| here.is_outdated_by(*there));
    if is_ahead != is_behind {
        return is_ahead;
    }
    own.is_some_and(|own| own > asked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pairing::Place;

    fn mounts(names: &str) -> BTreeSet<String> {
        names.chars().map(String::from).collect()
    }

    fn route(to: &str, place: &str) -> Route {
        Route { to: to.into(), place: place.into(), ..Route::default() }
    }

    #[test]
    fn only_a_mount_that_has_met_a_witness_need_not_ask() {
        let mut residence = Residence::default();
        residence.confirm(&route("b", "1"), &mounts("a"));
        residence.vouch("a", &mounts("ab"));
        residence.vouch("c", &mounts("cd"));
        assert_eq!(["a", "b", "c", "d"].map(|it| residence.to_ask(it).len()), [0, 0, 1, 1]);
        residence.confirm(&route("b1,b2", "1"), &mounts("c"));
        residence.confirm(&route("third", "2"), &mounts("d"));
        assert_eq!(residence.to_ask("c"), [&route("third", "2")]);
        residence.end_replication("third");
        assert!(residence.to_ask("c").is_empty());
    }

    #[test]
    fn a_repeated_arrival_begins_one_epoch_after_all_that_are_known() {
        let mut residence = Residence::default();
        residence.confirm(&route("b1,b2", "1"), &mounts("a"));
        residence.leave("b1,b2", 3);
        for _ in 0..2 {
            residence.arrive(&SentRecord::default(), Some(route("b1", "1")), &mounts("a"));
            assert!(residence.is_here() && residence.standbys.is_empty());
            assert_eq!((residence.epoch, &residence.back), (4, &Some(route("b1,b2", "1"))));
        }
    }

    #[test]
    fn the_disks_tell_which_site_has_a_vm_or_else_its_records() {
        let first = Pairing::to_lead(None, Place { volume: 1, disk: 1 });
        let later = Pairing::to_lead(Some(first.to_promote()), Place { volume: 1, disk: 2 });
        for (own, disks, wanted) in [
            (None, vec![(first, first)], false),
            (None, vec![(first, first), (later, first)], true),
            (Some(9), vec![(first, later)], false),
            (Some(2), vec![], true),
            (Some(1), vec![], false),
        ] {
            assert_eq!(has_left(1, own, &disks), wanted, "{own:?} {disks:?}");
        }
    }
}
