//! `lunfs status`: says whether all is well with the mounts of this machine, and what to do if not.
//!
//! `observe` collects facts, `diagnose` judges them, and this file prints the result. The first
//! line and the exit code follow the convention of Nagios plugins.

mod backups;
mod damage;
mod diagnose;
mod exports;
mod ha;
mod observe;
mod pools;
mod sources;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use diagnose::{Level, Problem, diagnose};
use lunfs_api::record;
use lunfs_api::reply::{Host, HostState, Job, UpgradeState};
use lunfs_api::watch::Status;
use lunfs_client::{job, location};
use lunfs_format::BLOCK;
use lunfs_pool::watched;
use lunfs_sys::text::encode;
use lunfs_terminal::out::{self, or_dash, outln};
use lunfs_terminal::size::Size;
use lunfs_terminal::time;
use observe::{Facts, Observation};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point [default: all mounts of this machine, and those in /etc/fstab]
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
    }

    /// A mount point in the output.
    pub struct MountRow {
        /// Absolute path.
        pub mountpoint: String,
        /// The level of its worst problem, or `ok`.
        pub status: String,
        /// The worst first.
        pub problems: Vec<ProblemRow>,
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
    }

    /// A problem in the output.
    pub struct ProblemRow {
        /// `unknown`, `warning` or `critical`.
        pub level: String,
        /// Mount: `not_mounted`, `dead_mount`, `daemon_hung`, `daemon_outdated`, `stopped`,
        /// `unreachable`, `query_failed`; storage: `lease_expired`, `storage_stalled`, `waiting`,
        /// `pool_full`, `no_queueing`, `locking_unsound`, `paths_lost`, `reservation_lost`,
        /// `reservation_renewed`, `reservation_unknown`; hosts: `host_silent`, `host_dead`,
        /// `late_writes`, `takeover`, `takeover_overdue`, `takeover_failed`, `takeover_stuck`,
        /// `slot_damaged`; space:
        /// `space_low`, `space_critical`, `space_unknown`, `space_lagging`, `exports_waiting`;
        /// exports:
        /// `export_moved`, `export_replaced`, `export_deleted`, `export_locked`, `export_missing`,
        /// `export_differs`, `export_socket_lost`, `export_write_protected`,
        /// `export_unchecked`, `guest_waits`, `guest_refused`, `export_no_keeper`,
        /// `export_unserved`; jobs: `job_failed`; damage: `scrub_data`, `scrub_metadata`,
        /// `repaired`, `damaged`; backups:
        /// `backup_failed`, `backup_overdue`, `backup_damaged`, `retention_failed`,
        /// `archive_unreadable`, `archive_unchecked`, `pin_lost`, `pin_renewed`, `pin_unused`;
        /// pools: `member_missing`, `members_split`, `moves_blocked`;
        /// named locks: `lock_frozen`, and the codes of `ha status`.
        pub code: String,
        /// What is wrong, for people.
        pub what: String,
        /// What to do, for people.
        pub advice: String,
    }
}

/// A mount and what is wrong with it.
struct Report {
    point: String,
    observation: Observation,
    /// The worst first.
    problems: Vec<Problem>,
}

/// Exit code 0: all is well. 1: warning. 2: critical. 3: unknown.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (reports, (level, summary)) = match reports(options.dir.as_deref(), options.timeout) {
        Ok(mut reports) => {
            add_backups(&mut reports, |point| options.dir.is_none() || point.is_empty());
            let verdict = verdict(&reports);
            (reports, verdict)
        }
        Err(e) => (Vec::new(), (Level::Unknown, format!("{e:#}"))),
    };
    if options.json {
        let mounts = reports.iter().map(Report::to_row).collect();
        out::json(Output { status: level.name().into(), summary, mounts });
    } else {
        // Nagios takes what follows a bar for performance data.
        outln!("{}: {}", level.name().to_uppercase(), summary.replace('|', "/"));
        reports.iter().for_each(Report::print);
    }
    Ok(ExitCode::from(level.exit_code()))
}

fn reports(dir: Option<&Path>, timeout: Duration) -> Result<Vec<Report>> {
    let observed = observe::all(dir, timeout)?.into_iter();
    Ok(observed.map(|(point, seen)| Report::new(point, seen)).collect())
}

/// The problems of one mount, for the page.
pub fn problems_of(point: &Path, timeout: Duration) -> Result<Vec<ProblemRow>> {
    let mut reports = reports(Some(point), timeout)?;
    add_backups(&mut reports, lunfs_client::backups::lacks_mount());
    Ok(reports.iter().flat_map(|it| it.to_row().problems).collect())
}

/// Gives the problem of each backup to its mount, or else to the first one if its mount point
/// `is_wanted`.
fn add_backups(reports: &mut [Report], is_wanted: impl Fn(&str) -> bool) {
    use lunfs_client::backups::{findings, monitored};

    let examine = |it| Some((backups::examine(&it, lunfs_sys::now_ms())?, it.mountpoint));
    let found = findings().into_iter().map(|it| (backups::problem_of(&it), it.mountpoint));
    for (problem, point) in monitored().into_iter().filter_map(examine).chain(found) {
        let own = reports.iter().position(|report| report.point == point);
        if let Some(report) =
            own.or(is_wanted(&point).then_some(0)).and_then(|at| reports.get_mut(at))
        {
            report.problems.push(problem);
            report.problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
        }
    }
}

/// The worst level, and one line about it.
fn verdict(reports: &[Report]) -> (Level, String) {
    let all = reports.iter().flat_map(|report| report.problems.iter().map(move |it| (report, it)));
    // Of equals, the last one wins.
    let Some((report, worst)) = all.clone().rev().max_by_key(|(_, problem)| problem.level) else {
        return match reports {
            // A check that finds nothing to check must not pass.
            [] => (Level::Unknown, "no lunfs volume is mounted".into()),
            [only] => (Level::Ok, format!("all is well with {}", only.point)),
            _ => (Level::Ok, format!("all is well with {} mounts", reports.len())),
        };
    };
    let more = match all.count() - 1 {
        0 => String::new(),
        others => format!(" (and {others} more)"),
    };
    (worst.level, format!("{}: {}{more}", report.point, worst.what))
}

impl Report {
    fn new(point: PathBuf, observation: Observation) -> Report {
        let point = encode(point);
        let mut problems = diagnose(&point, &observation);
        problems.extend(exports::examine(&point, &observation));
        problems.extend(damage::examine(&point, &observation));
        if let Observation::Answered(facts) = &observation {
            problems.extend(ha::examine(&facts.watch));
            let volume = facts.info.as_ref().and_then(|it| it.properties.volume.as_deref());
            problems.extend(pools::examine(&point, volume, &watched::beside(&point)));
            problems
                .extend(facts.watch.sources.iter().filter_map(|it| sources::examine(&point, it)));
        }
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.level));
        Report { point, observation, problems }
    }

    fn level(&self) -> Level {
        self.problems.first().map_or(Level::Ok, |worst| worst.level)
    }

    fn to_row(&self) -> MountRow {
        let row = |problem: &Problem| ProblemRow {
            level: problem.level.name().into(),
            code: problem.code.into(),
            what: problem.what.clone(),
            advice: problem.advice.clone(),
        };
        let waited_for = self.watch().into_iter().flat_map(Status::hosts_before_growth);
        MountRow {
            mountpoint: self.point.clone(),
            status: self.level().name().into(),
            problems: self.problems.iter().map(row).collect(),
            jobs: self.watch().map(|watch| watch.jobs.clone()).unwrap_or_default(),
            upgrade: self.watch().and_then(|watch| watch.upgrade.clone()),
            room: self.watch().and_then(|watch| watch.room),
            scrubbed_ms: self.watch().and_then(|watch| watch.scrub.as_ref()?.scrubbed_ms),
            grow_waits_for: waited_for.map(|host| host.name.clone()).collect(),
        }
    }

    fn watch(&self) -> Option<&Status> {
        match &self.observation {
            Observation::Answered(facts) => Some(&facts.watch),
            _ => None,
        }
    }

    fn print(&self) {
        outln!("");
        outln!("{}: {}", self.point, self.level().name());
        if let Observation::Answered(facts) = &self.observation {
            print_facts(&self.point, facts);
        }
        for problem in &self.problems {
            outln!("  {:10}{}", problem.level.name().to_uppercase(), problem.what);
            outln!("  {:10}{}", "  to do", problem.advice);
        }
    }
}

fn print_facts(
    point: &str,
    Facts { info, hosts, exports, paths, watch, counters, source, .. }: &Facts,
) {
    let line = |title: &str, text: String| outln!("  {title:10}{text}");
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
    if let Some(pool) = pools::line(point, &watched::beside(point)) {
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
    if !paths.is_empty() {
        let paths = paths.iter().map(|(device, state)| format!("{device} ({state})"));
        line("paths", paths.collect::<Vec<_>>().join(", "));
    }
    if !exports.is_empty() {
        let used = exports.iter().filter(|export| export.clients != 0).count();
        line("exports", format!("{}, {used} in use", exports.len()));
    }
    if let Some(began) = watch.scrub.as_ref().and_then(|it| it.scrubbed_ms) {
        line("scrubbed", damage::ago(began, watch));
    }
    if let Some(workloads) = ha::line(watch) {
        line("ha", workloads);
    }
    if !watch.holds.is_empty() {
        line("locks", format!("{} named locks are held here", watch.holds.len()));
    }
    for job in &watch.jobs {
        let path = job.path.as_ref().map(|path| format!(" {path}")).unwrap_or_default();
        line("job", format!("{} {}{path}: {}", job.id, job.kind, job::state(job)));
    }
}

fn name_and_state(host: &Host) -> String {
    let name = or_dash(host.name());
    match &host.state {
        _ if host.is_self == Some(true) => format!("{name} (this mount)"),
        HostState::Live => name,
        state => format!("{name} ({state})"),
    }
}
