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
    /// Some could not be read.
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
    !lease.mounts.is_empty() && lease.mounts.iter().all(|it| it.record_changes.is_some())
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
            let kept = known.remove(&name).filter(|it| is_current(&name, it));
            all.extend(kept.or_else(|| records.read(&name).ok()).map(|it| (name, it)));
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

    /// Reads those that these mounts may have written, and those that are missing.
    pub fn read_of(
        &mut self,
        site: &Site,
        writers: &BTreeSet<MountId>,
        lease: &Lease,
    ) -> Result<()> {
        // A mount may have replaced the report of an earlier one, or of a namesake.
        let peers = lease.mounts.iter().filter(|it| writers.contains(&mount_of_peer(it)));
        let hosts = peers.flat_map(|it| [it.host.clone(), alias_of(&it.host, it.slot)]);
        let names: BTreeSet<_> = hosts.map(|host| report_of(&host)).collect();
        let is_current =
            |name: &str, it: &Report| !names.contains(name) && !writers.contains(&it.mount);
        self.has_gaps = refresh(site, &mut self.reports, is_current)?;
        let is_written = |name: &str| writers.iter().any(|it| it.slot.to_string() == name);
        self.has_gaps |= refresh(site, &mut self.rosters, |name, _| !is_written(name))?;
        Ok(())
    }

    /// Whether a mount's report was found.
    pub fn has_report_of(&self, mount: MountId) -> bool {
        self.reports.values().any(|it| it.mount == mount)
    }

    /// Puts them into a view, with what the agents have announced since they wrote their reports.
    pub fn show(&self, view: &mut View, lease: &Lease) {
        view.reports = self.reports.values().filter(|it| !it.host.is_empty()).cloned().collect();
        view.rosters = self.rosters.values().cloned().collect();
        for report in &mut view.reports {
            let peer = lease.mounts.iter().find(|it| mount_of_peer(it) == report.mount);
            let Some(Peer { load: Some(load), silence_ms, .. }) = peer else { continue };
            if load.report_ms == report.time_ms {
                (report.free, report.pressure) = (load.free, load.pressure.into());
            }
            report.time_ms = view.now_ms.saturating_sub(*silence_ms);
        }
    }
}
