//! The problems of named locks and HA. No I/O.

use lunfs_api::ha::WorkloadState;
use lunfs_api::watch::Status;

use super::diagnose::{Level, Problem};

/// The codes that an agent may report.
const CODES: [&str; 6] =
    ["ha_failed", "ha_unplaced", "ha_unguarded", "ha_pending", "ha_no_agent", "ha_no_reserve"];

/// What the guard and the agent of a mount have reported.
pub fn examine(watch: &Status) -> Vec<Problem> {
    let frozen = watch.holds.iter().filter(|hold| hold.is_frozen).map(|hold| Problem {
        level: Level::Critical,
        code: "lock_frozen",
        what: format!("the holder of the lock {} is frozen", hold.name),
        advice: "it goes on when this host has its lease again: check the storage".into(),
    });
    let mut problems: Vec<Problem> = frozen.collect();
    match &watch.ha {
        Some(agent) if agent.is_running => {
            problems.extend(agent.summary.problems.iter().map(|problem| Problem {
                level: if problem.is_critical { Level::Critical } else { Level::Warning },
                code: CODES.into_iter().find(|code| *code == problem.code).unwrap_or("ha"),
                what: problem.what.clone(),
                advice: problem.advice.clone(),
            }));
        }
        Some(agent) if !agent.summary.workloads.is_empty() => problems.push(Problem {
            level: Level::Warning,
            code: "ha_no_agent",
            what: "the HA agent of this machine does not run, so nothing is restarted here".into(),
            advice: "run `systemctl start lunfs-ha`; `lunfs ha status` shows the workloads".into(),
        }),
        _ => {}
    }
    problems
}

/// A line about the workloads, if an agent reports.
pub fn line(watch: &Status) -> Option<String> {
    let all = &watch.ha.as_ref().filter(|agent| agent.is_running)?.summary.workloads;
    let running = all.iter().filter(|workload| workload.state == WorkloadState::Running);
    let here = running.clone().filter(|it| it.host.as_ref() == Some(&watch.name)).count();
    Some(format!("{} of {} workloads run, {here} of them here", running.count(), all.len()))
}
