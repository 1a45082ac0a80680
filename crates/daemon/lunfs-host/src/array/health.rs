//! What is known of the condition of one path, from its commands and from sysfs. No I/O.
//!
//! Each method returns what it adds to the counters of `Fabric`. An outage counts when it begins.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use lunfs_core::env::Instant;

use super::outcome::Outcome;
use super::topology::{Access, Port};

/// After this time without an answer, other paths are preferred.
pub const OVERDUE: Duration = Duration::from_millis(300);
/// After this time it is an outage.
pub const STALLED: Duration = Duration::from_secs(2);
/// The unit attention of a failover: asymmetric access state changed.
const ACCESS_CHANGED: [u8; 2] = [0x2a, 0x06];
/// Those that a restart may cause: power on or reset, power on, internal reset, loss of the nexus.
const RESTARTED: [[u8; 2]; 4] = [[0x29, 0x00], [0x29, 0x01], [0x29, 0x04], [0x29, 0x07]];
/// A gap between two looks at sysfs in which a connection may have been lost and made again.
const UNWATCHED: Duration = Duration::from_secs(5);
/// Writes from before such a gap may be seen to complete this long after it.
const REAPING: Duration = Duration::from_secs(1);

/// The meaning of an observation for other hosts and for the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signs {
    pub outage: bool,
    pub attention: bool,
}

#[derive(Default)]
pub struct Health {
    /// The jobs that have not ended, by number.
    jobs: BTreeMap<u64, Job>,
    next_job: u64,
    /// The last answer to a command that needs the medium, and the last end of one.
    last_answer: Instant,
    last_use: Instant,
    /// The last failure, unless the path has carried data since.
    failed: Option<Instant>,
    /// It has answered since its last outage.
    is_up: bool,
    /// Its last answer was that the LUN does not exist.
    pub is_gone: bool,
    /// When a command last ended in doubt, or a connection was found lost.
    pub last_doubt: Option<Instant>,
    ports: Vec<Port>,
    /// When each of them was new, or may last have been down.
    lost: BTreeMap<String, Instant>,
    observed_at: Instant,
    /// A gap between two looks means that the process was stopped.
    pub is_watched: bool,
    /// Our commands that did not succeed, and the kernel's count of all others.
    own_errors: i64,
    other_errors: Option<i64>,
}

struct Job {
    /// `None` for a job that is expected to be slow.
    start: Option<Instant>,
    is_counted: bool,
}

impl Health {
    /// Counts a job, and returns its number.
    pub fn begin(&mut self, start: Option<Instant>) -> u64 {
        self.jobs.insert(self.next_job, Job { start, is_counted: false });
        self.next_job += 1;
        self.next_job - 1
    }

    pub fn end(&mut self, job: u64) {
        self.jobs.remove(&job);
    }

    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }

    pub fn next_job(&self) -> u64 {
        self.next_job
    }

    pub fn has_job_before(&self, job: u64) -> bool {
        self.jobs.range(..job).next().is_some()
    }

    /// The start of the oldest job, if that was at least `age` ago.
    pub fn waiting_since(&self, now: Instant, age: Duration) -> Option<Instant> {
        self.jobs.values().find_map(|job| job.start).filter(|start| now.since(*start) >= age)
    }

    /// The access of its best port. Without sysfs, all paths are equal.
    pub fn access(&self) -> Access {
        self.ports.iter().map(|port| port.access).min().unwrap_or(Access::Optimized)
    }

    /// Whether it is connected, and nothing has tried it for `age`.
    pub fn is_idle(&self, now: Instant, age: Duration) -> bool {
        self.access() != Access::Down && self.jobs.is_empty() && now.since(self.last_use) >= age
    }

    /// Orders paths from best to worst. Answers count for more than the access state, which the
    /// kernel learns late.
    pub fn rank(&self, now: Instant) -> impl Ord + use<> {
        let (access, overdue) = (self.access(), self.waiting_since(now, OVERDUE).map(Reverse));
        (access == Access::Down, self.failed, overdue, access, Reverse(self.last_answer))
    }

    /// Notices jobs that have stalled.
    pub fn check_jobs(&mut self, now: Instant) -> Signs {
        let mut has_stalled = false;
        for job in self.jobs.values_mut() {
            if job.start.is_some_and(|start| now.since(start) >= STALLED) {
                has_stalled |= !std::mem::replace(&mut job.is_counted, true);
            }
        }
        Signs { outage: has_stalled && std::mem::take(&mut self.is_up), attention: false }
    }

    /// Records the end of a command.
    pub fn record(&mut self, outcome: &Outcome, needs_medium: bool, now: Instant) -> Signs {
        self.own_errors += i64::from(!matches!(outcome, Outcome::Good(_)));
        if needs_medium {
            self.last_use = now;
        }
        match outcome {
            Outcome::Attention(code) => {
                if RESTARTED.contains(code) {
                    self.lost.values_mut().for_each(|at| *at = now);
                }
                Signs { outage: *code == ACCESS_CHANGED, attention: true }
            }
            Outcome::Again(_) => Signs::default(),
            Outcome::Rejected(_)
            | Outcome::Gone(_)
            | Outcome::StorageError(_)
            | Outcome::InDoubt(_) => {
                self.failed = Some(now);
                self.is_gone = matches!(outcome, Outcome::Gone(_));
                if matches!(outcome, Outcome::InDoubt(_)) {
                    self.last_doubt = Some(now);
                }
                Signs { outage: std::mem::take(&mut self.is_up), attention: false }
            }
            _ if needs_medium => {
                (self.failed, self.last_answer, self.is_gone) = (None, now, false);
                // The path may have a new session.
                Signs { outage: false, attention: !std::mem::replace(&mut self.is_up, true) }
            }
            _ => Signs::default(),
        }
    }

    /// Ranks a path that leads to another LUN with the failed ones.
    pub fn distrust(&mut self, now: Instant) {
        self.failed = Some(now);
    }

    /// Records the ports as sysfs shows them now.
    pub fn observe(&mut self, ports: Vec<Port>, now: Instant) -> Signs {
        let mut signs = Signs { outage: false, attention: self.has_new_errors(&ports) };
        let has_gap = now.since(std::mem::replace(&mut self.observed_at, now)) > UNWATCHED;
        // A new session need leave no trace. For a tool, which looks rarely, only errors count.
        if has_gap && (signs.attention || self.is_watched) {
            let until = if self.is_watched { now + REAPING } else { now };
            self.lost.values_mut().for_each(|at| *at = until);
            signs.attention = true;
        }
        let old = std::mem::replace(&mut self.ports, ports);
        for Port { name, .. } in old.iter().chain(&self.ports) {
            let access = |all: &[Port]| all.iter().find(|it| it.name == *name).map(|it| it.access);
            let (before, after) = (access(&old), access(&self.ports).unwrap_or(Access::Down));
            if before == Some(after) {
                continue;
            }
            let was_stable = before.is_some_and(|access| access < Access::Changing);
            signs.outage |=
                was_stable || (before == Some(Access::Changing) && after == Access::Down);
            signs.attention |= after != Access::Down;
            if after == Access::Down {
                self.last_doubt = Some(now);
            }
        }
        self.lost.retain(|name, _| self.ports.iter().any(|port| port.name == *name));
        for Port { name, access, .. } in &self.ports {
            if *access == Access::Down || !self.lost.contains_key(name) {
                self.lost.insert(name.clone(), now);
            }
        }
        signs
    }

    /// Whether none of its connections has lasted since then.
    pub fn has_lost_all_ports(&self, since: Instant) -> bool {
        let has_failed = self.ports.len() == 1 && self.last_doubt >= Some(since);
        has_failed || self.lost.values().all(|at| *at >= since)
    }

    /// The kernel consumes the unit attentions that data I/O meets, but counts them among the
    /// errors of the disk. It may have counted a command whose job has yet to record it.
    fn has_new_errors(&mut self, ports: &[Port]) -> bool {
        let [Port { errors: Some(errors), access, .. }] = ports else { return false };
        let at_least = i64::from(*errors) - self.own_errors - self.jobs.len() as i64;
        let has_risen = self.other_errors.is_some_and(|known| at_least > known);
        if has_risen || self.jobs.is_empty() {
            self.other_errors = Some(at_least);
        }
        // Every check of multipathd fails on a standby port.
        has_risen && *access <= Access::NonOptimized
    }
}

#[cfg(test)]
mod tests {
    use Access::{Changing, Down, NonOptimized, Optimized, Standby};

    use super::*;

    const NONE: Signs = Signs { outage: false, attention: false };
    const OUTAGE: Signs = Signs { outage: true, attention: false };
    const ATTENTION: Signs = Signs { outage: false, attention: true };
    const BOTH: Signs = Signs { outage: true, attention: true };
    const GOOD: Outcome = Outcome::Good(Vec::new());

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000_000)
    }

    fn port(access: Access, errors: u32) -> Vec<Port> {
        vec![Port { name: "sda".into(), state: String::new(), access, errors: Some(errors) }]
    }

    fn answered(access: Access, second: u64) -> Health {
        let mut health = Health::default();
        health.observe(port(access, 0), at(0));
        health.record(&GOOD, true, at(second));
        health
    }

    #[test]
    fn a_failure_is_one_outage_and_a_takeover_is_none() {
        let (mut health, not_ready) = (answered(Optimized, 0), Outcome::Rejected(String::new()));
        for (outcome, needs_medium, signs) in [
            (Outcome::Attention([0x2a, 0x05]), true, ATTENTION),
            (Outcome::Conflict, true, NONE),
            (Outcome::Miscompare, true, NONE),
            (Outcome::PoolFull(String::new()), true, NONE),
            (not_ready.clone(), true, OUTAGE),
            // A standby port lists the keys.
            (GOOD, false, NONE),
            (not_ready, true, NONE),
            (GOOD, true, ATTENTION),
            (Outcome::Attention(ACCESS_CHANGED), true, BOTH),
        ] {
            assert_eq!(health.record(&outcome, needs_medium, at(1)), signs, "{outcome:?}");
        }
    }

    #[test]
    fn a_stall_is_one_outage_and_a_slow_preemption_is_none() {
        let mut health = answered(Optimized, 0);
        health.begin(None);
        health.begin(Some(at(10)));
        assert_eq!([11, 12, 13].map(|second| health.check_jobs(at(second))), [NONE, OUTAGE, NONE]);
        health.record(&GOOD, true, at(14));
        assert_eq!(health.check_jobs(at(15)), NONE);
    }

    #[test]
    fn sysfs_shows_the_outages_of_a_path_that_carries_no_command() {
        let mut health = answered(Optimized, 0);
        for (access, signs) in [
            (Optimized, NONE),
            (Changing, BOTH),
            (NonOptimized, ATTENTION),
            (Down, OUTAGE),
            (Down, NONE),
            (Optimized, ATTENTION),
        ] {
            assert_eq!(health.observe(port(access, 0), at(1)), signs, "{access:?}");
        }
        assert_eq!(health.observe(Vec::new(), at(2)), OUTAGE);
        assert_eq!(health.last_doubt, Some(at(2)));
    }

    #[test]
    fn a_port_that_stays_down_is_lost_and_one_of_two_is_not_all() {
        let mut health = Health::default();
        for (second, accesses, expected) in [
            (0, [Optimized, Optimized], true),
            (1, [Optimized, Down], false),
            (2, [Optimized, Down], false),
            (3, [Down, Down], true),
        ] {
            let named =
                |(name, access): (&str, _)| Port { name: name.into(), ..port(access, 0).remove(0) };
            health.observe(["a", "b"].into_iter().zip(accesses).map(named).collect(), at(second));
            assert_eq!(health.has_lost_all_ports(at(second)), expected, "{second}");
        }
    }

    #[test]
    fn a_connection_counts_as_lost_if_a_restart_may_have_passed_unseen() {
        for (second, errors, is_watched, is_lost) in
            [(2, 1, true, false), (9, 0, true, true), (9, 0, false, false), (9, 1, false, true)]
        {
            let mut health = Health { is_watched, ..answered(Optimized, 0) };
            health.observe(port(Optimized, errors), at(second));
            assert_eq!(health.has_lost_all_ports(at(1)), is_lost, "{second} s, {errors} errors");
        }
        // Any machine can reset the logical unit, which loses nothing.
        for (code, is_lost) in [([0x29, 0x01], true), ([0x29, 0x03], false)] {
            let mut health = answered(Optimized, 0);
            health.record(&Outcome::Attention(code), true, at(2));
            assert_eq!(health.has_lost_all_ports(at(1)), is_lost, "{code:x?}");
        }
    }

    #[test]
    fn only_errors_of_other_commands_hint_at_a_unit_attention() {
        let mut health = answered(Optimized, 0);
        let job = health.begin(Some(at(1)));
        assert_eq!(health.observe(port(Optimized, 1), at(1)), NONE);
        health.record(&Outcome::Miscompare, true, at(1));
        health.end(job);
        let signs = [1, 2, 2].map(|errors| health.observe(port(Optimized, errors), at(2)));
        assert_eq!(signs, [NONE, ATTENTION, NONE]);
        assert_eq!(answered(Standby, 0).observe(port(Standby, 5), at(1)), NONE);
    }

    #[test]
    fn paths_are_ranked_by_health_then_access_then_their_last_answer() {
        let (mut overdue, mut failed) = (answered(Optimized, 9), answered(Optimized, 9));
        overdue.begin(Some(at(9)));
        failed.record(&Outcome::InDoubt(String::new()), true, at(9));
        let order = [
            answered(Optimized, 2),
            answered(Optimized, 1),
            answered(NonOptimized, 9),
            overdue,
            failed,
            answered(Down, 9),
        ];
        assert!(order.windows(2).all(|pair| pair[0].rank(at(10)) < pair[1].rank(at(10))));
    }
}
