//! The state of each expected backup, replica and scrub, and its problem.

use lunfs_api::backup::Finding;
use lunfs_api::record;
use lunfs_api::watchlist::{Expectation, Routine, Subject};
use lunfs_client::terminal::time::duration;
use lunfs_rules::advice;

use crate::problem::{Level, Problem};

/// A first attempt that runs for longer is overdue after all.
const FIRST_RUN_MAX_MS: u64 = 7 * 24 * 3_600_000;
/// The clocks of hosts may differ by this much.
const SKEW_MAX_MS: u64 = 3_600_000;

record! {
    /// An expectation in the output.
    pub struct ExpectedRow {
        /// Its work.
        #[key(flatten)]
        pub subject: Subject,
        /// `ok`, `failed` or `overdue`; before the first success also `waiting` or `running`.
        pub state: String,
        /// The age of the last success above which it is overdue.
        #[unit(ms)]
        pub age_max_ms: u64,
        /// The time of the data of the last success, since 1970; null if there was none.
        #[unit(ms)]
        pub last_good_ms: Option<u64>,
        /// When the last attempt began, since 1970; null if there was none.
        #[unit(ms)]
        pub last_attempt_ms: Option<u64>,
        /// The host of that attempt; null if that is unknown.
        pub host: Option<String>,
        /// Why the last attempt has failed, or its backup is lost; or null.
        pub error: Option<String>,
    }
}

/// The states that are problems.
const FAILED: &str = "failed";
const OVERDUE: &str = "overdue";

fn state(expected: &Expectation, now_ms: u64) -> &'static str {
    let is_old = |ms: u64, limit| now_ms.saturating_sub(ms) > limit || ms > now_ms + SKEW_MAX_MS;
    let is_running =
        expected.process.is_some() && !is_old(expected.last_attempt_ms, FIRST_RUN_MAX_MS);
    match expected.last_good_ms {
        _ if expected.error.is_some() => FAILED,
        0 if is_running => "running",
        0 if is_old(expected.since_ms, expected.age_max_ms) => OVERDUE,
        0 => "waiting",
        last if is_old(last, expected.age_max_ms) => OVERDUE,
        _ => "ok",
    }
}

impl ExpectedRow {
    /// Judges an expectation.
    pub fn new(expected: &Expectation, now_ms: u64) -> ExpectedRow {
        let if_any = |ms| Some(ms).filter(|ms| *ms > 0);
        ExpectedRow {
            subject: expected.subject.clone(),
            state: state(expected, now_ms).into(),
            age_max_ms: expected.age_max_ms,
            last_good_ms: if_any(expected.last_good_ms),
            last_attempt_ms: if_any(expected.last_attempt_ms),
            host: Some(expected.host.clone()).filter(|host| !host.is_empty()),
            error: expected.error.clone(),
        }
    }

    /// Whether it has failed or is overdue.
    pub fn is_problem(&self) -> bool {
        [FAILED, OVERDUE].contains(&&*self.state)
    }

    /// Whether it looks well, although its repository has lost its last backup since.
    pub(crate) fn is_outdated_by(&self, loss: &Finding) -> bool {
        loss.concerns(&self.subject)
            && self.error.is_none()
            && self.last_good_ms.is_some_and(|ms| ms <= loss.due_ms)
    }

    pub(crate) fn fail(&mut self, why: &str) {
        self.state = FAILED.into();
        self.error = Some(why.into());
    }

    /// Its work, as in `the backup of db to /mnt/nas`.
    pub fn work(&self) -> String {
        let Subject { kind, name, target, .. } = &self.subject;
        let to = if target.is_empty() { String::new() } else { format!(" to {target}") };
        match kind {
            Routine::Scrub => "the scrub".into(),
            Routine::Replica => format!("the update of the replica {name}"),
            _ => format!("the {kind} of {name}{to}"),
        }
    }

    /// A clause about its last success.
    pub fn age(&self, now_ms: u64) -> String {
        match self.last_good_ms {
            None => "there is no good one".into(),
            Some(ms) if ms > now_ms + SKEW_MAX_MS => "the last good one is from the future".into(),
            Some(ms) => {
                format!("the last good one is {} old", duration(now_ms.saturating_sub(ms) / 1000))
            }
        }
    }

    /// What is wrong with it, on the mount at `point`.
    pub(crate) fn problem(&self, point: &str, now_ms: u64) -> Option<Problem> {
        let Subject { kind, name, target, uuid } = &self.subject;
        let ([failed, overdue], remedy) = match kind {
            Routine::Backup => (["backup_failed", "backup_overdue"], retry("backup")),
            Routine::Scrub => (["scrub_failed", "scrub_overdue"], retry("scrub")),
            Routine::Replica => (
                ["replica_failed", "replica_overdue"],
                "run `lunfs status` at the site that sends it".into(),
            ),
            _ => (["replication_failed", "replication_overdue"], retry("replicate")),
        };
        let (work, age) = (self.work(), self.age(now_ms));
        let on = self.host.as_ref().map(|host| format!(" on host {host}")).unwrap_or_default();
        let (code, what) = match &self.error {
            Some(why) => (failed, format!("{work} has failed{on}, and {age}: {why}")),
            None if self.is_problem() => (overdue, format!("{work} is overdue: {age}")),
            None => return None,
        };
        let name = if *kind == Routine::Scrub { point } else { name };
        let remove = match target.is_empty() {
            true => advice!("lunfs expect remove {} {}", kind, name),
            false => advice!("lunfs expect remove {} {} --to {}", kind, name, target),
        };
        let mut advice = format!("{remedy}. If it is no longer wanted, run {remove}");
        if *kind == Routine::Backup && !uuid.is_empty() {
            let exclude = advice!("lunfs backup exclude {}", name);
            advice += &format!(", or {exclude} if the VM needs no backups at all");
        }
        Some(Level::Warning.problem(code, what, advice).about(&work))
    }
}

fn retry(unit: &str) -> String {
    format!(
        "see {journalctl}; {systemctl} tries again",
        journalctl = advice!("journalctl -u lunfs-{}", unit),
        systemctl = advice!("systemctl start lunfs-{}", unit)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_run_in_progress_is_not_overdue_but_a_later_one_is() {
        let (now_ms, old) = (10 * FIRST_RUN_MAX_MS, 10 * FIRST_RUN_MAX_MS - 11);
        for (since_ms, last_good_ms, running_since, wanted) in [
            (now_ms - 10, 0, None, "waiting"),
            (old, 0, None, OVERDUE),
            (old, 0, Some(old), "running"),
            (1, 0, Some(1), OVERDUE),
            (1, now_ms - 10, None, "ok"),
            (now_ms, old, Some(now_ms), OVERDUE),
            (1, now_ms + 1000, None, "ok"),
            (1, 2 * now_ms, None, OVERDUE),
        ] {
            let expected = Expectation {
                age_max_ms: 10,
                since_ms,
                last_good_ms,
                last_attempt_ms: running_since.unwrap_or(0),
                process: running_since.map(|_| "p".into()),
                ..Expectation::default()
            };
            assert_eq!(state(&expected, now_ms), wanted, "{expected:?}");
        }
    }
}
