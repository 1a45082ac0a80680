//! An agent's copy of the reports and rosters of all machines.
//!
//! Reading all of them in each round would load the LUN. A mount announces in its heartbeat that it
//! has written a record, so the agent reads again only what those mounts may have written.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use lunfs_api::ha::{Lease, Peer};
use lunfs_rules::Stored;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::records::{Report, Roster};
use lunfs_rules::ha::view::View;

use crate::site::Site;
use crate::table::report_of;

/// The records as they were last read, by their names.
#[derive(Default)]
pub struct Machines {
    reports: BTreeMap<String, Report>,
    rosters: BTreeMap<String, Roster>,
    /// Some records could not be read.
    pub has_gaps: bool,
}

/// The mount of a peer.
pub fn mount_of_peer(peer: &Peer) -> MountId {
    MountId { slot: peer.slot, incarnation: peer.incarnation }
}

/// The name under which a host reports while another machine has its own.
pub fn alias_of(host: &str, slot: u32) -> String {
    format!("{host}@{slot}")
}

/// Whether each change of a record, and the life of each agent, shows in a lease.
pub fn are_changes_announced(lease: &Lease) -> bool {
    !lease.mounts.is_empty() && lease.mounts.iter().all(|peer| peer.record_changes.is_some())
}

/// Brings `known` up to date: reads the records that are new or `outdated`, and drops those that
/// are gone. Returns whether it has left out an unreadable one, which its writer replaces.
fn refresh<T: Stored>(
    site: &Site,
    known: &mut BTreeMap<String, T>,
    outdated: &BTreeSet<String>,
) -> Result<bool> {
    let Some(records) = site.find::<T>()? else {
        known.clear();
        return Ok(false);
    };
    let names = BTreeSet::from_iter(records.names()?);
    known.retain(|name, _| names.contains(name) && !outdated.contains(name));
    let mut has_gaps = false;
    for name in names {
        if known.contains_key(&name) {
            continue;
        }
        if let Ok(record) = records.read(&name) {
            known.insert(name, record);
        } else {
            has_gaps = true;
        }
    }
    Ok(has_gaps)
}

impl Machines {
    /// Reads all records.
    pub fn read(&mut self, site: &Site) -> Result<()> {
        let reports = self.reports.keys().cloned().collect();
        let rosters = self.rosters.keys().cloned().collect();
        self.read_again(site, &reports, &rosters)
    }

    /// Reads the records that these mounts may have written, and those that are missing.
    pub fn read_of(
        &mut self,
        site: &Site,
        writers: &BTreeSet<MountId>,
        lease: &Lease,
    ) -> Result<()> {
        let reports = self.reports_of(writers, lease);
        // A roster has the name of its writer's slot.
        let rosters = writers.iter().map(|mount| mount.slot.to_string()).collect();
        self.read_again(site, &reports, &rosters)
    }

    /// The names of the reports that these mounts may have written.
    fn reports_of(&self, writers: &BTreeSet<MountId>, lease: &Lease) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for (name, report) in &self.reports {
            if writers.contains(&report.mount) {
                names.insert(name.clone());
            }
        }
        // A mount may have replaced the report of an earlier one, or of a namesake.
        for peer in &lease.mounts {
            if writers.contains(&mount_of_peer(peer)) {
                names.insert(report_of(&peer.host));
                names.insert(report_of(&alias_of(&peer.host, peer.slot)));
            }
        }
        names
    }

    fn read_again(
        &mut self,
        site: &Site,
        reports: &BTreeSet<String>,
        rosters: &BTreeSet<String>,
    ) -> Result<()> {
        self.has_gaps = refresh(site, &mut self.reports, reports)?;
        self.has_gaps |= refresh(site, &mut self.rosters, rosters)?;
        Ok(())
    }

    /// Whether a mount's report was found.
    pub fn has_report_of(&self, mount: MountId) -> bool {
        self.reports.values().any(|report| report.mount == mount)
    }

    /// Puts the records into a view, with what the agents have announced since their last reports.
    pub fn show(&self, view: &mut View, lease: &Lease) {
        view.reports =
            self.reports.values().filter(|report| !report.host.is_empty()).cloned().collect();
        view.rosters = self.rosters.values().cloned().collect();
        for report in &mut view.reports {
            let peer = lease.mounts.iter().find(|peer| mount_of_peer(peer) == report.mount);
            let Some(Peer { load: Some(load), silence_ms, .. }) = peer else { continue };
            // The load belongs to one report, and a newer report has newer figures.
            if load.report_ms == report.time_ms {
                report.free = load.free;
                report.pressure = load.pressure.into();
            }
            // An agent that announces its load lives as long as its host sends heartbeats.
            report.time_ms = view.now_ms.saturating_sub(*silence_ms);
        }
    }
}
