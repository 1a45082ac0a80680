//! What the agent publishes: its report on the volume, and a summary for its daemon.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::ha::{Lease, Load, Summary};
use lunfs_api::request;
use lunfs_client::local_files;
use lunfs_rules::Instant;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::lock::Presence;
use lunfs_rules::ha::records::{AGENT_VERSION, Report, Roster};
use lunfs_rules::ha::rules::Demand;
use lunfs_sys::text::encode;
use lunfs_sys::{boottime, now_ms};
use lunfs_vm::libvirt;

use super::probe::Findings;
use super::{Agent, TICK, load};
use crate::machines::alias_of;
use crate::table::report_of;
use crate::{markers, view};

/// How often the load is measured. It goes to the board; older agents need it in the report.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(3);
/// A file for each volume and mount point, with the name under which this machine has reported.
const NAMES: &str = "/var/lib/lunfs/hosts";

/// What was last published, and when.
#[derive(Default)]
pub struct Published {
    report: Report,
    load: Load,
    measured_at: Instant,
    /// The daemon has that load.
    is_load_told: bool,
    /// The report on the volume is outdated, so the others must let it expire.
    has_failed: bool,
    summary: Summary,
    told_at: Instant,
    /// The mount for which the name in the observation was chosen.
    named: Option<MountId>,
    /// Another machine has the name of its host.
    taken: bool,
}

impl Agent<'_, '_> {
    /// Chooses the name of this machine in reports, and does what is due once for each mount.
    pub(super) fn take_name(&mut self, lease: &Lease) -> Result<()> {
        let (view, mount) = (&self.observation.view, self.observation.mount);
        let is_first = self.published.named != Some(mount);
        let is_rival = |report: &Report| {
            report.mount != mount && view.is_current(report) && view.is_alive(report.mount)
        };
        // Only if it has replaced ours: an earlier mount of this machine seems alive for a while.
        let has_reported = !is_first && self.published.report.mount == mount;
        let is_taken = has_reported
            && view.reports.iter().any(|report| report.host == lease.host && is_rival(report));
        let has_changed = std::mem::replace(&mut self.published.taken, is_taken) != is_taken;
        let alias = alias_of(&lease.host, mount.slot);
        self.observation.host = if is_taken { alias.clone() } else { lease.host.clone() };
        if view.is_copy() || !is_first && !has_changed {
            return Ok(());
        }
        if view.catalog.volume != view.volume && !view.table.workloads.is_empty() {
            self.site.change_catalog(|catalog| {
                Ok(std::mem::replace(&mut catalog.volume, view.volume.clone()))
            })?;
        }
        if !is_taken {
            self.site.records::<Report>()?.remove(&report_of(&alias))?;
            self.follow_rename()?;
        }
        // A full volume could not create it later.
        drop(
            self.site
                .records::<Roster>()
                .and_then(|rosters| rosters.update(&mount.slot.to_string(), |_| Ok(()))),
        );
        self.published.named = Some(mount);
        Ok(())
    }

    /// A machine that was renamed keeps its evacuation and its rules.
    fn follow_rename(&self) -> Result<()> {
        let (view, new) = (&self.observation.view, &self.observation.host);
        let key =
            format!("{}-{:08x}", view.volume, crc32c::crc32c(encode(&self.site.point).as_bytes()));
        let path = Path::new(NAMES).join(key);
        // An unreadable file keeps the old name for the next agent or mount.
        let Ok(old) = local_files::read_note(&path).map(Option::unwrap_or_default) else {
            return Ok(());
        };
        let is_gone =
            |report: &Report| report.host == old && !view.mounts.contains_key(&report.mount);
        if old != *new && view.reports.iter().any(is_gone) {
            self.site.change_table(|table| {
                Ok(table.evacuated.remove(&old) && table.evacuated.insert(new.clone()))
            })?;
            self.site.change_catalog(|catalog| {
                for rule in catalog.rules.values_mut() {
                    if let Demand::On(hosts) = &mut rule.demand
                        && hosts.remove(&old)
                    {
                        hosts.insert(new.clone());
                    }
                }
                Ok(())
            })?;
            self.site.records::<Report>()?.remove(&report_of(&old))?;
        }
        drop(fs::create_dir_all(NAMES).and_then(|()| fs::write(path, new)));
        Ok(())
    }

    /// Writes our report if it has changed or is due, and puts it into the view.
    pub(super) fn publish(&mut self, has_left: bool) -> Result<()> {
        let (view, old) = (&self.observation.view, &self.published.report);
        if view.is_copy() || self.published.named.is_none() {
            return Ok(());
        }
        let Findings { libvirt, obstacles } = self.probe.findings();
        let mut new = Report {
            host: self.observation.host.clone(),
            mount: self.observation.mount,
            version: AGENT_VERSION,
            has_left,
            uri: self.options.uri.into(),
            libvirt,
            obstacles,
            others: libvirt::running(),
            has_namesake: self.published.taken,
            ..old.clone()
        };
        self.rules.describe(boottime(), &mut new);
        new.others.retain(|name| !new.running.contains(name));
        // One whose marker cannot be read may be a workload.
        let is_of_other = |name: &&String| {
            !view.table.workloads.contains_key(*name) && markers::is_marked(name).unwrap_or(true)
        };
        new.of_other_volumes = new.others.iter().filter(is_of_other).cloned().collect();
        let departed = self.departed()?;
        let is_reported = |mount: &MountId| old.departed.iter().any(|(known, _)| known == mount);
        let has_news = departed.iter().any(|(mount, _)| !is_reported(mount));
        let has_changed = new != *old || has_news;
        let mut result = Ok(());
        let age = Duration::from_millis(now_ms().saturating_sub(old.time_ms));
        let is_due = self.reader.is_blind() && age > REPORT_INTERVAL;
        if has_changed || is_due || boottime().since(self.published.measured_at) > REPORT_INTERVAL {
            let promised = new.running.iter().filter_map(|name| view.table.workloads.get(name));
            let promised = promised.fold(0, |sum, workload| workload.memory.saturating_add(sum));
            load::measure(&mut new, promised)?;
            let is_lost = !self.reader.machines.has_report_of(new.mount);
            if has_changed || is_lost || self.reader.is_blind() {
                (new.departed, new.time_ms) = (departed, now_ms());
                result = self.site.replace(&report_of(&new.host), new.clone());
            }
            if result.is_ok() {
                let (report_ms, free) = (new.time_ms, new.free);
                let load = Load { report_ms, free, pressure: new.pressure.try_into()? };
                (self.published.load, self.published.measured_at) = (load, boottime());
                self.published.is_load_told = false;
                self.published.report = new.clone();
            }
        }
        (new.time_ms, self.published.has_failed) = (now_ms(), result.is_err());
        let reports = &mut self.observation.view.reports;
        reports.retain(|report| report.host != new.host && report.mount != new.mount);
        reports.push(new);
        result
    }

    /// The silence of the mounts that this one has taken over under workloads. If each agent told
    /// what it knows, all would have to read all reports in the midst of a failover.
    fn departed(&self) -> Result<Vec<(MountId, u64)>> {
        let (view, mut all) = (&self.observation.view, Vec::new());
        let reports = view.reports.iter().filter(|report| !report.running.is_empty());
        for report in reports.filter(|report| !view.mounts.contains_key(&report.mount)) {
            if let Presence::Gone(silence) = self.site.presence(report.mount)?
                && self.site.has_claimed(report.mount)
            {
                all.push((report.mount, silence.as_millis().try_into()?));
            }
        }
        Ok(all)
    }

    /// Gives the daemon what `status`, the metrics, the page and the hooks show.
    pub(super) fn tell_daemon(&mut self, is_running: bool) -> Result<()> {
        let is_urgent = !self.events.is_empty() || !is_running || !self.published.is_load_told;
        let age = boottime().since(self.published.told_at);
        if !is_urgent && age < TICK * 5 {
            return Ok(());
        }
        let summary = view::summary(&self.observation.view);
        if summary != self.published.summary || is_urgent || age > SUMMARY_INTERVAL {
            let (events, sent) = (self.events.clone(), summary.clone());
            let load = Some(self.published.load).filter(|_| !self.published.has_failed);
            self.site.call(request::ReportHa { summary: sent, events, is_running, load })?;
            self.events.clear();
            self.published.is_load_told = true;
            (self.published.summary, self.published.told_at) = (summary, boottime());
        }
        Ok(())
    }
}
