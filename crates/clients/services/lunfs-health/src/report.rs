//! The diagnosis of a machine: all problems of each mount, and the verdict about them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use lunfs_api::backup::{Code, Finding};
use lunfs_api::watchlist::{Expectation, Routine};
use lunfs_rules::census::Survey;

use crate::diagnose::diagnose;
use crate::expected::ExpectedRow;
use crate::facts::{Facts, Local, Machine, Observation};
use crate::problem::{Level, Problem};
use crate::{backups, damage, exports, ha, pools, sources, watchlist};

/// Below this, the daemons cannot log the writes of guests, nor save their state.
const RUN_FREE_MIN: u64 = 1 << 20;

/// A mount and what is wrong with it.
pub struct Report {
    /// The encoded mount point.
    pub point: String,
    /// What is known about it.
    pub observation: Observation,
    /// What is expected of its volume. The first report also has what only the machine keeps.
    pub expected: Vec<ExpectedRow>,
    /// The worst first. The first report also has those that concern no single mount.
    pub problems: Vec<Problem>,
}

/// All that `status`, the metrics, the page and hooks show of a machine's health.
pub struct Diagnosis {
    /// The mounts, and the mount points that lack one.
    pub reports: Vec<Report>,
    /// Why there are no reports, if so.
    pub unexamined: Option<Problem>,
    /// What is known of VMs, for [`Diagnosis::vms`].
    pub(crate) survey: Survey,
    /// When the facts were gathered, since 1970.
    pub now_ms: u64,
}

impl Report {
    /// `down`: the mount points whose daemons are dead or hang.
    fn new(point: String, observation: Observation, down: &[String], now_ms: u64) -> Report {
        let (mut problems, mut expected) = (diagnose(&point, &observation), Vec::new());
        if let Observation::Answered(facts) = &observation {
            let watch = &facts.watch;
            let volume = facts.info.as_ref().and_then(|info| info.properties.volume.as_deref());
            problems.extend(exports::examine(facts));
            problems.extend(damage::examine(&point, watch));
            problems.extend(ha::examine(watch));
            problems.extend(pools::examine(&point, volume, &facts.pool, down));
            problems.extend(watch.sources.iter().filter_map(|used| sources::examine(&point, used)));
            problems.extend(watchlist::examine(&point, facts));
            let listed = facts.watchlist.iter().flat_map(|list| &list.expected);
            expected.extend(listed.map(|listed| with_last_scrub(listed.clone(), facts)));
        }
        let mut report = Report { point, observation, expected: Vec::new(), problems };
        report.add_expected(&expected, now_ms);
        report
    }

    fn add_expected(&mut self, all: &[Expectation], now_ms: u64) {
        let mut rows =
            Vec::from_iter(all.iter().map(|expected| ExpectedRow::new(expected, now_ms)));
        rows.sort_by_cached_key(ExpectedRow::work);
        self.problems.extend(rows.iter().filter_map(|row| row.problem(&self.point, now_ms)));
        self.expected.extend(rows);
    }

    /// A loss is a problem while it concerns a backup that is expected.
    fn add_loss(&mut self, loss: &Finding) {
        let mut is_problem = false;
        for row in self.expected.iter_mut().filter(|row| row.is_outdated_by(loss)) {
            row.fail(&loss.what);
            is_problem = true;
        }
        self.problems.extend(is_problem.then(|| backups::problem_of(loss)));
    }

    /// The level of its worst problem.
    pub fn level(&self) -> Level {
        self.problems.first().map_or(Level::Ok, |worst| worst.level)
    }

    /// The facts, if its daemon has answered.
    pub fn facts(&self) -> Option<&Facts> {
        match &self.observation {
            Observation::Answered(facts) => Some(facts),
            _ => None,
        }
    }
}

/// A scrub counts also if it was not expected yet, or a host of 0.5.0 has made it.
fn with_last_scrub(mut expected: Expectation, facts: &Facts) -> Expectation {
    let last = facts.watch.scrub.as_ref().and_then(|scrub| scrub.scrubbed_ms);
    if let Some(ms) = last.filter(|_| expected.subject.kind == Routine::Scrub) {
        expected.last_good_ms = expected.last_good_ms.max(ms);
    }
    expected
}

fn of_machine(local: &Local) -> impl Iterator<Item = Problem> {
    let advice = "if access is denied, run `chmod 755 /var/lib/lunfs` as root; a damaged file is \
                  replaced by the next backup, or by `lunfs pool list`";
    let unreadable = local
        .unreadable
        .iter()
        .map(move |why| Level::Unknown.problem("state_unreadable", why, advice));
    let full = local.run_free.filter(|free| *free < RUN_FREE_MIN).map(|_| {
        let what =
            "/run/lunfs is full, so guests may not survive a crash or restart of their daemon";
        Level::Warning.problem(
            "run_full",
            what,
            "free space there, or enlarge it with `mount -o remount,size=`",
        )
    });
    let unserved = exports::of_unserved_sockets(&local.unserved);
    unreadable
        .chain(full)
        .chain(unserved)
        .chain(crate::vms::of_missing_storages(&local.vms))
        .chain(crate::vms::of_residences(&local.vms))
}

/// Each daemon reports the hooks of the whole machine.
fn of_hooks(reports: &[Report]) -> Vec<Problem> {
    let all = reports.iter().filter_map(Report::facts);
    let names = BTreeSet::from_iter(all.flat_map(|facts| &facts.watch.failing_hooks));
    let problem = |name: &String| {
        let what = format!("the hook {name} fails, so its events are not delivered");
        let advice = "`lunfs hooks` shows why, and `lunfs hooks run` tries again";
        Level::Warning.problem("hook_failing", what, advice).about(name)
    };
    names.into_iter().map(problem).collect()
}

impl Diagnosis {
    /// Judges all that is known of a machine.
    pub fn of(Machine { mounts, other_members, local, now_ms }: Machine) -> Diagnosis {
        let all = mounts.iter().chain(&other_members);
        let down =
            Vec::from_iter(all.filter(|(_, seen)| seen.is_down()).map(|(point, _)| point.clone()));
        let report = |(point, seen)| Report::new(point, seen, &down, now_ms);
        let mut reports = Vec::from_iter(mounts.into_iter().map(report));
        let failing_hooks = of_hooks(&reports);
        let Some(first) = reports.first_mut() else {
            // A check that finds nothing to check must not pass.
            let problem =
                Level::Unknown.problem("no_mounts", "no lunfs volume is mounted", "mount one");
            return Diagnosis { reports, unexamined: Some(problem), survey: local.vms, now_ms };
        };
        first.add_expected(&local.expected, now_ms);
        first.problems.extend(of_machine(&local).chain(failing_hooks));
        for finding in &local.findings {
            if finding.code == Code::Lost {
                reports.iter_mut().for_each(|report| report.add_loss(finding));
                continue;
            }
            let own = reports.iter().position(|report| report.point == finding.mountpoint);
            // That of a mount which was not asked for is left out.
            let index = own.or((!local.mounted.contains(&finding.mountpoint)).then_some(0));
            index.inspect(|index| reports[*index].problems.push(backups::problem_of(finding)));
        }
        for report in &mut reports {
            report.problems.sort_by_key(|problem| Reverse(problem.level));
        }
        Diagnosis { reports, unexamined: None, survey: local.vms, now_ms }
    }

    /// That of a machine whose mounts could not be listed.
    pub fn failed(why: String, now_ms: u64) -> Diagnosis {
        let problem = Level::Unknown.problem("query_failed", why, "try again");
        Diagnosis {
            reports: Vec::new(),
            unexamined: Some(problem),
            survey: Survey::default(),
            now_ms,
        }
    }

    /// All problems, each with its mount point. That is empty if there is none.
    pub fn problems(&self) -> impl DoubleEndedIterator<Item = (&str, &Problem)> {
        let of_mounts = self.reports.iter().flat_map(|report| {
            report.problems.iter().map(move |problem| (&*report.point, problem))
        });
        self.unexamined.iter().map(|problem| ("", problem)).chain(of_mounts)
    }

    /// The level of the worst problem.
    pub fn level(&self) -> Level {
        self.problems().map(|(_, problem)| problem.level).max().unwrap_or(Level::Ok)
    }

    /// One line about the first of the worst problems.
    pub fn summary(&self) -> String {
        // Reversed, since `max_by_key` returns the last of equals.
        let worst = self.problems().rev().max_by_key(|(_, problem)| problem.level);
        match (worst, self.problems().count(), &self.reports[..]) {
            (Some((_, worst)), _, []) => worst.what.clone(),
            (Some((point, worst)), 1, _) => format!("{point}: {}", worst.what),
            (Some((point, worst)), all, _) => {
                format!("{point}: {} (and {} more)", worst.what, all - 1)
            }
            (None, _, [only]) => format!("all is well with {}", only.point),
            (None, _, all) => format!("all is well with {} mounts", all.len()),
        }
    }
}
