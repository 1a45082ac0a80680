//! Follows the hosts of the volume from one reading of the slots to the next. No I/O.
//!
//! ```text
//!  joining --> live ----------------------------------> left
//!               `--> (silent) --> dead --> claimed --> recovered
//! ```
//!
//! A free slot does not tell how it was freed. If a third host takes over between two readings of
//! a host that was not silent yet, that host counts as `left`.

use std::time::Duration;

use lunfs_api::reply::HostState;
use lunfs_api::watch::Host;
use lunfs_core::HostStatus;
use lunfs_core::env::Instant;

/// Hosts that are remembered after they have left, and for how long.
const DEPARTED_MAX: usize = 8;
const DEPARTED_MS: u64 = 60 * 60 * 1000;
/// Missing heartbeats of a silent host.
const SILENT_HEARTBEATS: u32 = 3;

/// A change that is worth a line of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Joined,
    Silent,
    Resumed,
    Left,
    Recovered,
}

/// One reading of the slots.
pub(super) struct Reading {
    pub hosts: Vec<HostStatus>,
    /// How long before `at` each was read.
    pub ages: Vec<Duration>,
    pub at: Instant,
    pub time_ms: u64,
}

pub(super) struct Hosts {
    heartbeat: Duration,
    /// With the time at which the counter was first seen. Empty before the first reading.
    present: Vec<(Host, Instant)>,
    departed: Vec<Host>,
}

impl Hosts {
    pub fn new(heartbeat: Duration) -> Hosts {
        Hosts { heartbeat, present: Vec::new(), departed: Vec::new() }
    }

    pub fn list(&self) -> Vec<Host> {
        self.present.iter().map(|(host, _)| host).chain(&self.departed).cloned().collect()
    }

    /// Applies a reading. `has_claimed` tells whether this host has claimed a slot's incarnation.
    pub fn update(
        &mut self,
        reading: &Reading,
        has_claimed: impl Fn(u32, u64) -> bool,
    ) -> Vec<(Change, Host)> {
        let mut before = std::mem::take(&mut self.present);
        let (is_first, mut changes) = (before.is_empty(), Vec::new());
        for (status, age) in reading.hosts.iter().zip(&reading.ages) {
            let mut host = describe(status, &reading.hosts);
            // A corrupt slot shows no incarnation, and its host has not left.
            let is_same = |old: &Host| {
                let is_unknown = old.incarnation == 0 || host.incarnation == 0;
                old.slot == host.slot && (old.incarnation == host.incarnation || is_unknown)
            };
            let old = before.iter().position(|(old, _)| is_same(old)).map(|at| before.remove(at));
            let unchanged = old.as_ref().filter(|(old, _)| old.counter == host.counter);
            let read = Instant(reading.at.0.saturating_sub(age.as_nanos() as u64));
            let since = unchanged.map_or(read, |(_, since)| *since);
            let silence = read.since(since);
            host.silence_ms = u64::try_from(silence.as_millis()).ok();
            host.is_silent = silence >= self.heartbeat * SILENT_HEARTBEATS;
            let change = match old.map(|(old, _)| (old.is_silent, host.is_silent)) {
                None if !is_first => Some(Change::Joined),
                Some((false, true)) if host.claimed_by.is_none() => Some(Change::Silent),
                Some((true, false)) => Some(Change::Resumed),
                _ => None,
            };
            changes.extend(change.map(|change| (change, host.clone())));
            self.present.push((host, since));
        }
        for (host, _) in before {
            let is_ours = has_claimed(host.slot, host.incarnation);
            changes.insert(0, self.depart(host, is_ours, reading.time_ms));
        }
        self.forget_departed(reading.time_ms);
        changes
    }

    fn depart(&mut self, mut host: Host, is_ours: bool, time_ms: u64) -> (Change, Host) {
        if is_ours {
            let own = self.present.iter().find(|(host, _)| host.is_self);
            host.claimed_by = own.map(|(own, _)| own.name.clone());
        }
        let was_dead =
            is_ours || host.is_silent || matches!(host.state, HostState::Dead | HostState::Claimed);
        let (change, state) = match was_dead {
            true => (Change::Recovered, HostState::Recovered),
            false => (Change::Left, HostState::Left),
        };
        let left_ms = Some(time_ms);
        let host = Host {
            state,
            left_ms,
            silence_ms: None,
            late_writes_ms: None,
            is_silent: false,
            ..host
        };
        self.departed.insert(0, host.clone());
        (change, host)
    }

    fn forget_departed(&mut self, time_ms: u64) {
        self.departed.retain(|gone| {
            let is_back = self.present.iter().any(|(host, _)| host.name == gone.name);
            !is_back && gone.left_ms.is_some_and(|left| time_ms.saturating_sub(left) < DEPARTED_MS)
        });
        self.departed.truncate(DEPARTED_MAX);
    }
}

fn describe(status: &HostStatus, all: &[HostStatus]) -> Host {
    let HostStatus { is_self, timeout_ms, late_writes_ms, .. } = *status;
    let host = Host { slot: status.slot.0, is_self, timeout_ms, late_writes_ms, ..Host::default() };
    let Some(heartbeat) = &status.heartbeat else {
        return Host { state: HostState::Corrupt, ..host };
    };
    let claimer = heartbeat.claimer.and_then(|by| all.iter().find(|other| other.slot == by.slot));
    Host {
        incarnation: heartbeat.incarnation.0,
        name: heartbeat.name.clone(),
        state: format!("{:?}", heartbeat.state).to_lowercase().as_str().into(),
        counter: heartbeat.counter,
        device_size: Some(heartbeat.device_blocks.saturating_mul(lunfs_format::BLOCK as u64))
            .filter(|size| *size > 0),
        claimed_by: claimer.and_then(|by| Some(by.heartbeat.as_ref()?.name.clone())),
        ..host
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Heartbeat, HeartbeatState, Incarnation, SlotNo};

    use super::*;

    /// Reads host `a`, this one, and the counter of host `b` if it is there.
    fn read(hosts: &mut Hosts, second: u64, b: Option<u64>, is_ours: bool) -> Vec<Change> {
        let host = |slot, name: &str, counter| {
            let free = Heartbeat::free(SlotNo(slot), Incarnation(1), 0);
            let (state, name) = (HeartbeatState::Live, name.into());
            let heartbeat = Some(Heartbeat { state, name, counter, ..free });
            let [silence_ms, timeout_ms, late_writes_ms] = [None; 3];
            HostStatus {
                slot: SlotNo(slot),
                heartbeat,
                is_self: slot == 0,
                silence_ms,
                timeout_ms,
                late_writes_ms,
            }
        };
        let all = [Some(host(0, "a", second)), b.map(|counter| host(1, "b", counter))];
        let (at, time_ms) = (Instant(second * 1_000_000_000), second * 1000);
        let ages = vec![Duration::ZERO; 2];
        let reading = Reading { hosts: all.into_iter().flatten().collect(), ages, at, time_ms };
        hosts.update(&reading, |_, _| is_ours).into_iter().map(|(change, _)| change).collect()
    }

    #[test]
    fn a_host_that_leaves_counts_as_recovered_only_with_evidence() {
        use Change::{Joined, Left, Recovered, Resumed, Silent};
        let mut hosts = Hosts::new(Duration::from_secs(1));
        for (second, b, is_ours, changes, state) in [
            (0, Some(1), false, &[][..], Some("live")),
            (2, Some(1), false, &[], Some("live")),
            (3, Some(1), false, &[Silent], Some("live")),
            (4, Some(2), false, &[Resumed], Some("live")),
            (5, None, false, &[Left], Some("left")),
            (6, Some(1), false, &[Joined], Some("live")),
            (9, Some(1), false, &[Silent], Some("live")),
            (10, None, false, &[Recovered], Some("recovered")),
            (11, Some(1), false, &[Joined], Some("live")),
            (12, None, true, &[Recovered], Some("recovered")),
            (3612, None, false, &[], None),
        ] {
            assert_eq!(read(&mut hosts, second, b, is_ours), changes, "at {second} s");
            let b = hosts.list().into_iter().nth(1);
            assert_eq!(b.as_ref().map(|b| b.state.as_str()), state, "at {second} s");
            assert_eq!(b.and_then(|b| b.claimed_by), is_ours.then(|| "a".into()));
        }
    }
}
