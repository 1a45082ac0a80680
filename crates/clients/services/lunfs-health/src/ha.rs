//! The problems of named locks and HA.

use lunfs_api::watch::Status;
use lunfs_rules::ha::health::CODES;

use crate::problem::{Level, Problem};

/// What the guard and the agent of a mount have reported.
pub fn examine(watch: &Status) -> Vec<Problem> {
    let frozen = watch.holds.iter().filter(|hold| hold.is_frozen).map(|hold| Problem {
        level: Level::Critical,
        code: "lock_frozen",
        subject: String::new(),
        what: format!("the holder of the lock {} is frozen", hold.name),
        advice:
            "it goes on when this host has its lease and its lock again: check the storage, and \
                 see `journalctl -u lunfs-guard`"
                .into(),
    });
    let mut problems: Vec<Problem> = frozen.collect();
    let Some(agent) = &watch.ha else { return problems };
    let codes = || CODES.into_iter().chain(["ha_unreadable"]);
    let reported = agent.current().into_iter().flat_map(|summary| &summary.problems);
    problems.extend(reported.map(|problem| Problem {
        level: if problem.is_critical { Level::Critical } else { Level::Warning },
        code: codes().find(|code| *code == problem.code).unwrap_or("ha"),
        subject: String::new(),
        what: problem.what.clone(),
        advice: problem.advice.clone(),
    }));
    let is_reported = problems.iter().any(|problem| problem.code == "ha_no_agent");
    if agent.is_missing(&watch.name) && !agent.summary.workloads.is_empty() && !is_reported {
        problems.push(Problem {
            level: Level::Warning,
            code: "ha_no_agent",
            subject: String::new(),
            what: "the HA agent of this machine does not run, so nothing is restarted here".into(),
            advice: "run `systemctl start lunfs-ha`; `lunfs ha status` shows the workloads".into(),
        });
    }
    problems
}
