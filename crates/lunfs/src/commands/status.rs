//! `lunfs status`: says whether all is well with the mounts of this machine, and what to do if not.
//!
//! `observe` collects facts, `lunfs-health` judges them, and this file prints the result. The first
//! line and the exit code follow the convention of Nagios plugins.

mod observe;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_api::ha::WorkloadState;
use lunfs_api::record;
use lunfs_api::reply::{Assumptions, Host, HostState, Job, UpgradeState};
use lunfs_api::watch::Status;
use lunfs_api::watchlist::Routine;
use lunfs_client::terminal::out::{self, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_client::{job, location};
use lunfs_format::BLOCK;
use lunfs_health::{
    Diagnosis, ExpectedRow, Facts, LunPath, Problem, ProblemRow, Report, VmTable, ago,
};
use lunfs_paths::pool::watched::Watched;
use lunfs_paths::resolve;
use lunfs_sys::now_ms;

/// How long a daemon may take to answer, unless a user says otherwise.
pub const TIMEOUT: Duration = Duration::from_secs(9);

/// The VMs that are listed. More would push the problems off the screen.
const VMS_MAX: usize = 20;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point, or /@POOL [default: all mounts of this machine, and those in /etc/fstab]
    dir: Option<PathBuf>,
    /// How long a daemon may take to answer
    #[arg(long, value_name = "TIME", default_value = "9s", value_parser = time::within(1..=3600))]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The worst level: `ok`, `unknown`, `warning` or `critical`, in rising order.
        pub status: String,
        /// One line about the worst problem.
        pub summary: String,
        /// The mounts, and the mount points that lack one.
        pub mounts: Vec<MountRow>,
        /// Why there are no mounts, if so.
        pub problems: Vec<ProblemRow>,
        /// The VMs.
        #[key(flatten)]
        pub vms: VmTable,
    }

    /// A mount point in the output.
    pub struct MountRow {
        /// Absolute path.
        pub mountpoint: String,
        /// The level of its worst problem, or `ok`.
        pub status: String,
        /// The worst first.
        pub problems: Vec<ProblemRow>,
        /// The backups, replicas and scrubs that are expected.
        pub expected: Vec<ExpectedRow>,
        /// The running jobs, then up to 5 that ended in the last 10 minutes.
        pub jobs: Vec<Job>,
        /// The state of `lunfs upgrade`: `available`, `begun` or `complete`; null if unknown.
        pub upgrade: Option<UpgradeState>,
        /// What `lunfs grow` would add; null if unknown.
        #[unit(bytes)]
        pub room: Option<u64>,
        /// Hosts that `lunfs grow` would wait for.
        #[each("a name")]
        pub grow_waits_for: Vec<String>,
        /// When the last complete scrub began, since 1970; null if there was none.
        #[unit(ms)]
        pub scrubbed_ms: Option<u64>,
        /// What the volume assumes of its array; null without one, or if unknown.
        pub assumptions: Option<Assumptions>,
    }
}

/// Exit code 0: all is well. 1: warning. 2: critical. 3: unknown.
pub fn run(options: &Options) -> Result<ExitCode> {
    let diagnosis = diagnose_argument(options.dir.as_deref(), options.timeout);
    if options.json {
        out::json(output(&diagnosis));
    } else {
        lines(&diagnosis).iter().for_each(|line| outln!("{line}"));
    }
    Ok(ExitCode::from(diagnosis.level().exit_code()))
}

/// The diagnosis of the mounts that an argument stands for, or of all.
pub fn diagnose_argument(dir: Option<&Path>, timeout: Duration) -> Diagnosis {
    match dir.map(resolve::points).transpose() {
        Ok(points) => diagnose(&points.unwrap_or_default(), timeout),
        Err(why) => Diagnosis::failed(format!("{why:#}"), now_ms()),
    }
}

/// The diagnosis of the mounts at these paths; without any, of all that exist or should.
pub fn diagnose(paths: &[PathBuf], timeout: Duration) -> Diagnosis {
    let failed = |why| Diagnosis::failed(format!("{why:#}"), now_ms());
    observe::machine(paths, timeout).map_or_else(failed, Diagnosis::of)
}

/// A diagnosis for scripts and for the page.
pub fn output(diagnosis: &Diagnosis) -> Output {
    Output {
        status: diagnosis.level().name().into(),
        summary: diagnosis.summary(),
        mounts: diagnosis.reports.iter().map(row).collect(),
        problems: diagnosis.unexamined.iter().map(Problem::to_row).collect(),
        vms: diagnosis.vms(),
    }
}

fn row(report: &Report) -> MountRow {
    // A reply that is missing has only zeroes.
    let watch = report.facts().map(|facts| &facts.watch).filter(|watch| watch.started_ms != 0);
    let waited_for = watch.into_iter().flat_map(Status::hosts_before_growth);
    MountRow {
        mountpoint: report.point.clone(),
        status: report.level().name().into(),
        problems: report.problems.iter().map(Problem::to_row).collect(),
        expected: report.expected.clone(),
        jobs: watch.map(|watch| watch.jobs.clone()).unwrap_or_default(),
        upgrade: watch.map(|watch| watch.upgrade.clone()),
        assumptions: watch.and_then(|watch| watch.assumptions.clone()),
        room: watch.map(|watch| watch.room),
        scrubbed_ms: watch.and_then(|watch| watch.scrub.as_ref()?.scrubbed_ms),
        grow_waits_for: waited_for.map(|host| host.name.clone()).collect(),
    }
}

/// A diagnosis for people.
fn lines(diagnosis: &Diagnosis) -> Vec<String> {
    // Nagios takes what follows a bar for performance data.
    let (level, summary) = (diagnosis.level(), diagnosis.summary().replace('|', "/"));
    let mut lines = vec![format!("{}: {summary}", level.name().to_uppercase())];
    let vms = diagnosis.vms();
    if !vms.vms.is_empty() {
        lines.push(String::new());
        lines.extend(super::vm::lines(vms, diagnosis.now_ms, VMS_MAX));
    }
    for report in &diagnosis.reports {
        lines.extend([String::new(), format!("{}: {}", report.point, report.level().name())]);
        let mut line = |title: &str, text: String| lines.push(format!("  {title:10}{text}"));
        if let Some(facts) = report.facts() {
            describe_facts(&report.point, facts, &mut line);
        }
        describe_expected(&report.expected, diagnosis.now_ms, &mut line);
        for problem in &report.problems {
            line(&problem.level.name().to_uppercase(), problem.what.clone());
            line("  to do", problem.advice.clone());
        }
    }
    lines
}

fn describe_expected(rows: &[ExpectedRow], now_ms: u64, line: &mut dyn FnMut(&str, String)) {
    let backups = rows.iter().filter(|row| row.subject.kind == Routine::Backup);
    let (good, all) = (backups.clone().filter(|row| row.state == "ok").count(), backups.count());
    if all > 0 {
        line("backups", format!("{good} of {all} are up to date; see `lunfs expect list`"));
    }
    for row in rows {
        let (name, age) = (&row.subject.name, row.age(now_ms));
        match row.subject.kind {
            Routine::Replica => line("replica", format!("{name}: {age}")),
            Routine::Replication => line("replica", format!("{}: {age}", row.work())),
            _ => {}
        }
    }
}

fn describe_facts(
    point: &str,
    Facts { info, hosts, exports, paths, watch, counters, source, pool, .. }: &Facts,
    line: &mut dyn FnMut(&str, String),
) {
    let source = location::source_shown(source);
    let info = info.clone().unwrap_or_default();
    let access = if info.mount.read_only { ", read-only" } else { "" };
    match info.properties.label.as_str() {
        "" => line("volume", format!("{source}{access}")),
        label => line("volume", format!("{label} on {source}{access}")),
    }
    let size = |blocks: u64| Size(blocks.saturating_mul(BLOCK as u64));
    if let Some((available, total)) = info.mount.blocks_available.zip(info.mount.blocks_total) {
        line("space", format!("{} of {} available", size(available), size(total)));
    }
    if let Some(pool) = pool_line(point, pool) {
        line("pool", pool);
    }
    for advice in super::grow::advice(point, &info.properties.source, watch) {
        line("grow", advice);
    }
    if let Some(advice) = super::info::upgrade_advice(&info.properties) {
        line("upgrade", advice.into());
    }
    if !hosts.is_empty() {
        line("hosts", hosts.iter().map(name_and_state).collect::<Vec<_>>().join(", "));
    }
    if counters.takeovers > 0 {
        line("takeovers", format!("{} by this host since it mounted", counters.takeovers));
    }
    if watch.fence == lunfs_host::array::FENCE && !watch.locking.is_empty() {
        line("locking", watch.locking.clone());
    }
    if let Some(assumptions) = &watch.assumptions {
        line("fence", format!("rests on {}", assumptions.rests_on));
        line("cache", crate::source::trust::describe_cache(assumptions).into());
    }
    if !paths.is_empty() {
        let paths = paths.iter().map(|LunPath { device, state }| format!("{device} ({state})"));
        line("paths", paths.collect::<Vec<_>>().join(", "));
    }
    if !exports.is_empty() {
        let used = exports.iter().filter(|export| export.clients != 0).count();
        let anchored = match exports.iter().filter(|export| export.anchored).count() {
            0 => String::new(),
            count => format!(", {count} of anchored disks"),
        };
        line("exports", format!("{}, {used} in use{anchored}", exports.len()));
    }
    if let Some(began) = watch.scrub.as_ref().and_then(|scrub| scrub.scrubbed_ms) {
        line("scrubbed", ago(began, watch));
    }
    if let Some(workloads) = workloads_line(watch) {
        line("ha", workloads);
    }
    if !watch.holds.is_empty() {
        line("locks", format!("named locks held here: {}", watch.holds.len()));
    }
    for job in &watch.jobs {
        let path = job.path.as_ref().map(|path| format!(" {path}")).unwrap_or_default();
        line("job", format!("{} {}{path}: {}", job.id, job.kind, job::state(job)));
    }
}

/// The line about a mount's pool, if it has one.
fn pool_line(point: &str, members: &[Watched]) -> Option<String> {
    let own = members.iter().find(|member| member.point == point)?;
    let mut text = format!("/@{}, members: {}", own.pool, members.len());
    text.extend(own.is_draining.then_some("; this one is draining"));
    text.extend(
        (own.backlog.pending > 0).then(|| format!("; files to move: {}", own.backlog.pending)),
    );
    let still_read = own.backlog.still_read;
    text.extend(
        (still_read > 0).then(|| format!("; moved media that VMs still read here: {still_read}")),
    );
    Some(text)
}

/// The line about the workloads, if they are known.
fn workloads_line(watch: &Status) -> Option<String> {
    let all = &watch.ha.as_ref()?.current()?.workloads;
    let running = all.iter().filter(|workload| workload.state == WorkloadState::Running);
    let here =
        running.clone().filter(|workload| workload.host.as_ref() == Some(&watch.name)).count();
    Some(format!("{} of {} workloads run, {here} of them here", running.count(), all.len()))
}

fn name_and_state(host: &Host) -> String {
    let name = or_dash(host.name());
    match &host.state {
        _ if host.is_self == Some(true) => format!("{name} (this mount)"),
        HostState::Live => name,
        state => format!("{name} ({state})"),
    }
}
