//! The reports and rosters of all machines, of which only those are read again that may have
//! changed.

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

/// Reads all records of a kind, except those that `is_current`. Returns whether it has left out
/// a damaged one, which its writer replaces.
fn refresh<T: Stored>(
    site: &Site,
    known: &mut BTreeMap<String, T>,
    is_current: impl Fn(&str, &T) -> bool,
) -> Result<bool> {
    let (mut all, mut count) = (BTreeMap::new(), 0);
    if let Some(records) = site.find::<T>()? {
        for name in records.names()? {
            let kept = known.remove(&name).filter(|record| is_current(&name, record));
            all.extend(kept.or_else(|| records.read(&name).ok()).map(|record| (name, record)));
            count += 1;
        }
    }
    *known = all;
    Ok(known.len() < count)
}

impl Machines {
    /// Reads all records.
    pub fn read(&mut self, site: &Site) -> Result<()> {
        self.has_gaps = refresh(site, &mut self.reports, |_, _| false)?;
        self.has_gaps |= refresh(site, &mut self.rosters, |_, _| false)?;
        Ok(())
    }

    /// Reads the records that these mounts may have written, and those that are missing.
    pub fn read_of(
        &mut self,
        site: &Site,
        writers: &BTreeSet<MountId>,
        lease: &Lease,
    ) -> Result<()> {
        // A mount may have replaced the report of an earlier one, or of a namesake.
        let peers = lease.mounts.iter().filter(|peer| writers.contains(&mount_of_peer(peer)));
        let hosts = peers.flat_map(|peer| [peer.host.clone(), alias_of(&peer.host, peer.slot)]);
        let names: BTreeSet<_> = hosts.map(|host| report_of(&host)).collect();
        let is_current =
            |name: &str, report: &Report| !names.contains(name) && !writers.contains(&report.mount);
        self.has_gaps = refresh(site, &mut self.reports, is_current)?;
        let is_written = |name: &str| writers.iter().any(|mount| mount.slot.to_string() == name);
        self.has_gaps |= refresh(site, &mut self.rosters, |name, _| !is_written(name))?;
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
            if load.report_ms == report.time_ms {
                (report.free, report.pressure) = (load.free, load.pressure.into());
            }
            report.time_ms = view.now_ms.saturating_sub(*silence_ms);
        }
    }
}
