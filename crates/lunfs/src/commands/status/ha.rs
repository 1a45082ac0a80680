//! The problems of named locks and HA. No I/O.

use lunfs_api::ha::WorkloadState;
use lunfs_api::watch::Status;
use lunfs_rules::ha::health::CODES;

use super::diagnose::{Level, Problem};

/// What the guard and the agent of a mount have reported.
pub fn examine(watch: &Status) -> Vec<Problem> {
    let frozen = watch.holds.iter().filter(|hold| hold.is_frozen).map(|hold| Problem {
        level: Level::Critical,
        code: "lock_frozen",
        what: format!("the holder of the lock {} is frozen", hold.name),
        advice: "it goes on when this host has its lease again: check the storage".into(),
    });
    let mut problems: Vec<Problem> = frozen.collect();
    let Some(agent) = &watch.ha else { return problems };
    let codes = || CODES.into_iter().chain(["ha_unreadable"]);
    problems.extend(agent.current().into_iter().flat_map(|it| &it.problems).map(|it| Problem {
        level: if it.is_critical { Level::Critical } else { Level::Warning },
        code: codes().find(|code| *code == it.code).unwrap_or("ha"),
        what: it.what.clone(),
        advice: it.advice.clone(),
    }));
    let is_said = problems.iter().any(|problem| problem.code == "ha_no_agent");
    if agent.is_missing(&watch.name) && !agent.summary.workloads.is_empty() && !is_said {
        problems.push(Problem {
            level: Level::Warning,
            code: "ha_no_agent",
            what: "the HA agent of this machine does not run, so nothing is restarted here".into(),
            advice: "run `systemctl start lunfs-ha`; `lunfs ha status` shows the workloads".into(),
        });
    }
    problems
}

/// A line about the workloads, if they are known.
pub fn line(watch: &Status) -> Option<String> {
    let all = &watch.ha.as_ref()?.current()?.workloads;
    let running = all.iter().filter(|workload| workload.state == WorkloadState::Running);
    let here = running.clone().filter(|it| it.host.as_ref() == Some(&watch.name)).count();
    Some(format!("{} of {} workloads run, {here} of them here", running.count(), all.len()))
}
