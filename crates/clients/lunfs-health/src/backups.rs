//! The problems of monitored backups, and of repositories.

use lunfs_api::backup::{Code, Finding, Monitored};
use lunfs_terminal::time::duration;

use crate::problem::{Level, Problem};

/// The state of a machine's backups.
pub struct Backups {
    /// The backups that are expected regularly.
    pub monitored: Vec<Monitored>,
    /// What is wrong in the repositories.
    pub findings: Vec<Finding>,
    /// When both were read, since 1970.
    pub now_ms: u64,
}

/// What is wrong with a backup at this time, if anything.
pub fn examine(backup: &Monitored, now_ms: u64) -> Option<Problem> {
    let name = &backup.name;
    let age = now_ms.saturating_sub(backup.last_good_ms);
    let last = match backup.last_good_ms {
        0 => "there is no good one".into(),
        _ => format!("the last good one is {} old", duration(age / 1000)),
    };
    let (code, what) = match &backup.error {
        Some(why) => {
            ("backup_failed", format!("the backup of {name} has failed, and {last}: {why}"))
        }
        None if age > backup.age_max_ms => {
            ("backup_overdue", format!("the backup of {name} is overdue: {last}"))
        }
        None => return None,
    };
    let advice =
        "see `journalctl -u lunfs-backup`; `systemctl start lunfs-backup` tries again".into();
    Some(Problem { level: Level::Warning, code, what, advice })
}

/// A finding as a problem.
pub fn problem_of(finding: &Finding) -> Problem {
    let level = if finding.is_critical() { Level::Critical } else { Level::Warning };
    let code =
        Code::NAMES.iter().find(|name| **name == finding.code.as_str()).unwrap_or(&"backup_failed");
    Problem { level, code, what: finding.what.clone(), advice: finding.advice.clone() }
}
