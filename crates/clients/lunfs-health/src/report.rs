//! All problems of a mount, and the verdict about all mounts.

use std::cmp::Reverse;

use crate::backups::{self, Backups};
use crate::diagnose::diagnose;
use crate::facts::{Facts, Observation};
use crate::problem::{Level, Problem};
use crate::{damage, exports, ha, pools, sources};

/// A mount and what is wrong with it.
pub struct Report {
    /// The encoded mount point.
    pub point: String,
    /// What is known about it.
    pub observation: Observation,
    /// The worst first.
    pub problems: Vec<Problem>,
}

impl Report {
    /// Judges an observation.
    pub fn new(point: String, observation: Observation) -> Report {
        let mut problems = diagnose(&point, &observation);
        if let Observation::Answered(facts) = &observation {
            let watch = &facts.watch;
            let volume = facts.info.as_ref().and_then(|info| info.properties.volume.as_deref());
            problems.extend(exports::examine(facts));
            problems.extend(damage::examine(&point, watch));
            problems.extend(ha::examine(watch));
            problems.extend(pools::examine(&point, volume, &facts.pool));
            problems.extend(watch.sources.iter().filter_map(|used| sources::examine(&point, used)));
        }
        problems.sort_by_key(|problem| Reverse(problem.level));
        Report { point, observation, problems }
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

/// Adds each problem of a backup to the report of its mount point. If there is no such report, the
/// first one gets the problem, provided that its mount point `is_wanted`.
pub fn add_backups(reports: &mut [Report], all: &Backups, is_wanted: impl Fn(&str) -> bool) {
    let mut add = |point: &str, problem: Problem| {
        let own = reports.iter().position(|report| report.point == point);
        let index = own.or(is_wanted(point).then_some(0));
        if let Some(report) = index.and_then(|index| reports.get_mut(index)) {
            report.problems.push(problem);
            report.problems.sort_by_key(|problem| Reverse(problem.level));
        }
    };
    for backup in &all.monitored {
        if let Some(problem) = backups::examine(backup, all.now_ms) {
            add(&backup.mountpoint, problem);
        }
    }
    for finding in &all.findings {
        add(&finding.mountpoint, backups::problem_of(finding));
    }
}

/// The state of all mounts.
pub struct Verdict {
    /// The level of the worst problem.
    pub level: Level,
    /// One line about that problem.
    pub summary: String,
}

impl Verdict {
    /// Names the first of the worst problems.
    pub fn of(reports: &[Report]) -> Verdict {
        let all = reports
            .iter()
            .flat_map(|report| report.problems.iter().map(move |problem| (report, problem)));
        // Reversed, since `max_by_key` returns the last of equals.
        let worst = all.clone().rev().max_by_key(|(_, problem)| problem.level);
        let (level, summary) = match (worst, reports) {
            (Some((report, worst)), _) => {
                let more = match all.count() - 1 {
                    0 => String::new(),
                    others => format!(" (and {others} more)"),
                };
                (worst.level, format!("{}: {}{more}", report.point, worst.what))
            }
            // A check that finds nothing to check must not pass.
            (None, []) => (Level::Unknown, "no lunfs volume is mounted".into()),
            (None, [only]) => (Level::Ok, format!("all is well with {}", only.point)),
            (None, _) => (Level::Ok, format!("all is well with {} mounts", reports.len())),
        };
        Verdict { level, summary }
    }
}
