//! The table of VMs: what the machines have published, joined with HA and with the expectations.
//!
//! A VM that nothing protects is no problem, so the table changes no level.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_api::ha::{Workload, WorkloadState};
use lunfs_api::record;
use lunfs_api::reply::HostState;
use lunfs_api::watchlist::Routine;
use lunfs_client::terminal::time::duration;
use lunfs_rules::advice;
use lunfs_rules::census::{KnownVm, Survey};
use lunfs_rules::vm_record::{Phase, VmRecord};

use crate::expected::ExpectedRow;
use crate::problem::{Level, Problem};
use crate::report::{Diagnosis, Report};

/// A timer reads the records of the other machines every minute.
const AGE_MAX_MS: u64 = 5 * 60_000;
const UNKNOWN: &str = "unknown";

record! {
    /// The VMs that have a disk on a volume.
    pub struct VmTable {
        /// By name.
        pub vms: Vec<VmRow>,
        /// Why VMs may be missing, or out of date.
        #[each("a sentence, for people")]
        pub vm_notes: Vec<String>,
    }

    /// A VM in the output.
    pub struct VmRow {
        /// The name of a domain, or `vm/ID`.
        pub name: String,
        /// Its name in Proxmox VE; otherwise null.
        pub title: Option<String>,
        /// Null if it is unknown.
        pub uuid: Option<String>,
        /// `running`, `stopped`, `unknown`, `elsewhere` at another site, or `waiting` for the
        /// answer of one; under HA any state of `ha status`. That of a VM
        /// outside HA on another machine may be a minute old, and two under Proxmox VE.
        pub state: String,
        /// The host that runs it, or has run or added it last. Without a record, all that have its
        /// definition.
        #[each("the name of a host")]
        pub machines: Vec<String>,
        /// The other site that has it, as for `--to`, or empty if that is unknown. Null if it lives
        /// here.
        pub site: Option<String>,
        /// How it reaches its disks on volumes; empty if that is unknown.
        #[each("`vhost-user-blk`, `file`, `nbd` or `mount`")]
        pub attachments: Vec<String>,
        /// It is under HA, that of lunfs or of Proxmox VE.
        pub ha: bool,
        /// A backup of it is expected.
        pub has_backup: bool,
        /// The time of its last good backup, since 1970; null if none is known.
        #[unit(ms)]
        pub last_backup_ms: Option<u64>,
        /// A person has excluded it from backups.
        pub backup_excluded: bool,
        /// The drives that a person has excluded from them.
        #[each("the name of a drive")]
        pub excluded_drives: Vec<String>,
        /// Its replication is expected.
        pub has_replica: bool,
        /// The time of its last good replica, since 1970; null if none is known.
        #[unit(ms)]
        pub last_replica_ms: Option<u64>,
        /// What an administrator should look at.
        #[each("a remark, for people")]
        pub attention: Vec<String>,
    }
}

/// A definition of a VM, and the machine that has it.
#[derive(Clone, Copy)]
struct Sighting<'s> {
    host: &'s str,
    /// Otherwise the machine may have stopped since it has said that the VM runs.
    is_current: bool,
    is_running: bool,
    vm: &'s KnownVm,
}

fn hosts_of(report: &Report) -> impl Iterator<Item = &str> {
    let hosts = report.facts().into_iter().flat_map(|facts| &facts.hosts);
    let live = hosts.filter(|host| host.state == HostState::Live);
    live.filter_map(|host| host.heartbeat.as_ref()).map(|host| &*host.name)
}

/// The definitions of all machines, each machine once.
fn sightings<'s>(reports: &'s [Report], survey: &'s Survey, is_fresh: bool) -> Vec<Sighting<'s>> {
    let own =
        Vec::from_iter(reports.iter().filter_map(Report::facts).map(|facts| &*facts.watch.name));
    let mut machines = BTreeMap::new();
    for (point, census) in survey.others.iter().filter(|(_, census)| !own.contains(&&*census.host))
    {
        let Some(report) = reports.iter().find(|report| report.point == *point) else { continue };
        let is_live = hosts_of(report).any(|host| host == census.host);
        // The copy of a volume has old records.
        if is_live || !machines.contains_key(&*census.host) {
            machines.insert(&*census.host, (is_live && is_fresh, &census.vms));
        }
    }
    let here = (own.first().copied().unwrap_or_default(), (true, &survey.own));
    let mut recorded = Vec::new();
    for (point, record) in
        survey.records.iter().filter(|(_, it)| it.phase == Phase::Ready && is_on_volumes(&it.vm))
    {
        let Some(report) = reports.iter().find(|report| report.point == *point) else { continue };
        let host = &*record.machine;
        recorded.push(Sighting {
            host,
            is_current: is_fresh && hosts_of(report).any(|live| live == host),
            // This machine knows better.
            is_running: record.vm.is_running && !own.contains(&host),
            vm: &record.vm,
        });
    }
    let of_machine = |(host, (is_current, vms)): (&'s str, (bool, &'s Vec<KnownVm>))| {
        let on_volumes = vms.iter().filter(|vm| is_on_volumes(vm));
        // A record stands for all copies that do not run.
        let counting = on_volumes.filter(|vm| vm.is_running || !has_record(survey, vm));
        counting.map(move |vm| Sighting { host, is_current, is_running: vm.is_running, vm })
    };
    recorded.extend([here].into_iter().chain(machines).flat_map(of_machine));
    recorded
}

/// Whether a VM has a disk on a volume, or may have.
fn is_on_volumes(vm: &KnownVm) -> bool {
    !vm.attachments.is_empty() || vm.is_unreadable || !vm.missing_storages.is_empty()
}

/// Whether a record stands for a VM. Proxmox VE lets several have one UUID.
fn has_record(survey: &Survey, vm: &KnownVm) -> bool {
    let record = survey.record(&vm.uuid);
    record.is_some_and(|(_, record)| !vm.name.contains('/') || record.vm.name == vm.name)
}

/// What an administrator should know of the definitions of a VM.
fn remarks_on(record: &VmRecord) -> Vec<String> {
    let conflict = |host| format!("its definition on {host} is in conflict with the stored one");
    let mut all = Vec::from_iter(record.conflicts.iter().map(conflict));
    let is_defined = record.copies.contains(&record.machine) || record.vm.is_running;
    if !is_defined
        && record.residence.is_here()
        && !record.is_under_ha()
        && !record.vm.name.contains('/')
    {
        all.push("`lunfs vm add` defines it on a machine again".into());
    }
    if record.is_test() {
        all.push("it tests a failover, and has no backups".into());
    }
    if record.residence.awaits_ha.is_some() {
        all.push("it has had HA: once an agent runs here, repeat `lunfs vm failover`".into());
    }
    all
}

/// The row of one VM, from its definitions.
fn row_of(all: &[Sighting<'_>]) -> VmRow {
    let running = all.iter().find(|seen| seen.is_current && seen.is_running);
    let in_doubt = all.iter().find(|seen| seen.is_running);
    let vm = running.or(in_doubt).unwrap_or(&all[0]).vm;
    let (state, on) = match (running, in_doubt) {
        (Some(seen), _) => ("running", std::slice::from_ref(seen)),
        (None, Some(seen)) => (UNKNOWN, std::slice::from_ref(seen)),
        (None, None) if vm.is_unreadable => (UNKNOWN, all),
        (None, None) => ("stopped", all),
    };
    VmRow {
        name: vm.name.clone(),
        title: vm.title.clone(),
        uuid: Some(vm.uuid.clone()).filter(|uuid| !uuid.is_empty()),
        state: state.into(),
        machines: on
            .iter()
            .filter(|seen| !seen.host.is_empty())
            .map(|seen| seen.host.into())
            .collect(),
        attachments: vm.attachments.iter().cloned().collect(),
        ha: vm.has_managers_ha,
        attention: vm.remarks.clone(),
        ..VmRow::default()
    }
}

/// The row of a VM, which is added if no machine has published that. An empty UUID fits any.
fn find<'r>(rows: &'r mut Vec<VmRow>, name: &str, uuid: &str) -> &'r mut VmRow {
    let fits = |row: &VmRow| match &row.uuid {
        Some(own) if !uuid.is_empty() => own == uuid && (row.name == name || !name.contains('/')),
        _ => row.name == name,
    };
    let index = rows.iter().position(fits).unwrap_or_else(|| {
        let uuid = Some(uuid.into()).filter(|uuid: &String| !uuid.is_empty());
        rows.push(VmRow { name: name.into(), uuid, state: UNKNOWN.into(), ..VmRow::default() });
        rows.len() - 1
    });
    &mut rows[index]
}

impl VmRow {
    fn add_residence(&mut self, survey: &Survey) {
        let Some((_, record)) = self.uuid.as_ref().and_then(|uuid| survey.record(uuid)) else {
            return;
        };
        self.site.clone_from(&record.residence.elsewhere);
        let problem = of_residence(survey, record);
        if self.site.is_some() && problem.is_none() {
            self.state = "elsewhere".into();
            self.machines.clear();
        } else if self.site.is_none() && problem.is_some() {
            self.state = "waiting".into();
        }
        self.attention.extend(problem.map(|problem| problem.what));
    }

    /// `is_current`: the daemon knows the state of HA as it is now.
    fn add_workload(&mut self, workload: &Workload, is_current: bool) {
        self.ha = true;
        if is_current {
            self.state = workload.state.to_string();
            self.machines = Vec::from_iter(workload.host.clone());
            self.attention.extend(workload.error.clone());
        }
    }

    fn add_expected(&mut self, expected: &ExpectedRow) {
        let (is_expected, last_ms) = match expected.subject.kind {
            Routine::Backup => (&mut self.has_backup, &mut self.last_backup_ms),
            _ => (&mut self.has_replica, &mut self.last_replica_ms),
        };
        *is_expected = true;
        *last_ms = expected.last_good_ms.max(*last_ms);
        if expected.is_problem() {
            let verb = if expected.error.is_some() { "has failed" } else { "is overdue" };
            self.attention.push(format!("its {} {verb}", expected.subject.kind));
        }
    }
}

fn notes(survey: &Survey, now_ms: u64) -> Vec<String> {
    let mut notes =
        Vec::from_iter(survey.failures.iter().map(|why| format!("VMs may be missing: {why}")));
    let age_ms = now_ms.saturating_sub(survey.read_ms);
    let cure = "`lunfs vm list` as root and lunfs-vms.timer read it";
    match survey.read_ms {
        0 => notes.push(format!("the list of the machines' VMs has not been read; {cure}")),
        _ if age_ms > AGE_MAX_MS => {
            notes.push(format!(
                "the list of the machines' VMs is {} old; {cure}",
                duration(age_ms / 1000)
            ));
        }
        _ => {}
    }
    notes
}

fn of_residence(survey: &Survey, record: &VmRecord) -> Option<Problem> {
    let KnownVm { name, uuid, is_running, .. } = &record.vm;
    let runs = *is_running && !survey.stranded.contains(uuid)
        || survey.own.iter().any(|vm| vm.uuid == *uuid && vm.name == *name && vm.is_running);
    if record.phase != Phase::Ready {
        return None;
    }
    if let Some(site) = &record.residence.elsewhere {
        if !runs {
            return None;
        }
        let what =
            format!("{name} runs here, although it has failed over to the other site {site}");
        let advice = format!(
            "stop it here; a snapshot will keep its writes. If this site's data counts, stop it \
             there, and run {}",
            advice!("lunfs vm claim --force {}", name)
        );
        return Some(Level::Critical.problem("vm_runs_twice", what.trim_end(), advice).about(uuid));
    }
    let site = survey.waiting.get(uuid)?;
    if runs {
        return None;
    }
    let what = format!("{name} does not start until {site} confirms that it has not failed over");
    let advice =
        format!("restore the link. If you know that, run {}", advice!("lunfs vm claim {}", name));
    let level = if record.should_run { Level::Critical } else { Level::Warning };
    Some(level.problem("vm_waits", what, advice).about(uuid))
}

/// The VMs that wait for another site, or run although that has them.
pub(crate) fn of_residences(survey: &Survey) -> Vec<Problem> {
    survey.records.iter().filter_map(|(_, record)| of_residence(survey, record)).collect()
}

/// A node of Proxmox VE without the plugin drops its storages from the list of the cluster.
pub(crate) fn of_missing_storages(survey: &Survey) -> Vec<Problem> {
    let problem = |storage: &String| {
        let what = format!(
            "Proxmox VE lacks the storage {storage}: its VMs cannot start, and get no backups"
        );
        let advice = "if it was on lunfs, install lunfs on all nodes, and repeat `lunfs setup`";
        Level::Critical.problem("storage_missing", what, advice).about(storage)
    };
    let missing = BTreeSet::from_iter(survey.own.iter().flat_map(|vm| &vm.missing_storages));
    missing.into_iter().map(problem).collect()
}

impl Diagnosis {
    /// Joins all that is known of VMs.
    pub fn vms(&self) -> VmTable {
        table(&self.reports, &self.survey, self.now_ms)
    }
}

fn table(reports: &[Report], survey: &Survey, now_ms: u64) -> VmTable {
    let is_fresh = now_ms.saturating_sub(survey.read_ms) <= AGE_MAX_MS;
    let mut by_vm: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for seen in sightings(reports, survey, is_fresh) {
        let name = if has_record(survey, seen.vm) { "" } else { &seen.vm.name };
        by_vm.entry((name, &seen.vm.uuid)).or_default().push(seen);
    }
    let mut writers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for vm in by_vm.values().flatten().map(|seen| seen.vm) {
        for path in &vm.exclusive {
            writers.entry(path).or_default().insert((&vm.uuid, &vm.name));
        }
    }
    let mut vms = Vec::new();
    for all in by_vm.values() {
        let mut row = row_of(all);
        let own = all[0].vm;
        if let Some((_, record)) = survey.record(&own.uuid) {
            row.ha |= record.is_under_ha();
            row.backup_excluded = record.is_excluded;
            row.excluded_drives = record.excluded_drives.keys().cloned().collect();
            row.attention.extend(remarks_on(record));
        }
        // virt-clone makes such a pair.
        let mut rivals =
            own.exclusive.iter().flat_map(|path| writers[path].iter().map(move |vm| (path, vm)));
        let rival = rivals.find(|(_, (uuid, _))| **uuid != own.uuid);
        let remark = rival.map(|(path, (_, name))| format!("{name} writes {path} too"));
        row.attention.splice(..0, remark);
        vms.push(row);
    }
    for agent in reports.iter().filter_map(|report| report.facts()?.watch.ha.as_ref()) {
        let is_vm = |workload: &&Workload| {
            workload.kind == "domain" && workload.state != WorkloadState::Dormant
        };
        for workload in agent.summary.workloads.iter().filter(is_vm) {
            find(&mut vms, &workload.name, "").add_workload(workload, agent.current().is_some());
        }
    }
    for expected in reports.iter().flat_map(|report| &report.expected) {
        let subject = &expected.subject;
        // The others are disks and directories, or stand for a list of VMs that has failed.
        let is_vm = !subject.uuid.is_empty() || !subject.name.starts_with(['/', '(']);
        if is_vm && matches!(subject.kind, Routine::Backup | Routine::Replication) {
            find(&mut vms, &subject.name, &subject.uuid).add_expected(expected);
        }
    }
    vms.iter_mut().for_each(|row| row.add_residence(survey));
    vms.sort_by(|one, other| one.name.cmp(&other.name));
    VmTable { vms, vm_notes: notes(survey, now_ms) }
}
