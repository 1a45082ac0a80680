//! The record of a named lock, and its changes. The caller makes each change atomic and durable.
//!
//! ```text
//!  waiter --no earlier waiter and no holder conflicts--> holder --release--> gone
//!                                                          |  ^
//!             its mount has ended, and its hold-off passed |  | regain, by a later mount
//!                                  replaced <--------------+--'
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::MountId;

/// The time between the end of a lease and the end of the hold-off, in which the guard must act.
pub const MARGIN: Duration = Duration::from_secs(2);

/// What `lunfs restart` adds to the hold-offs of its mount until the next daemon has them. A join
/// may take 160 s.
pub const RESTART_MAX: Duration = Duration::from_secs(180);

/// The hold-off of a workload that may run for `delay` after its lease. `watchdog`: the time after
/// which its machine is reset if the guard does not run.
pub fn hold_off(lease: Duration, delay: Duration, watchdog: Duration) -> Duration {
    lease + delay + watchdog + MARGIN
}

/// How a lock is held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Without any other holder.
    #[default]
    Exclusive,
    /// Beside other shared holders.
    Shared,
    /// As the destination of a migration: beside a live exclusive holder, and then alone.
    Joining,
}

/// A holder or a waiter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// Random, and never used again.
    pub id: u64,
    /// The mount under whose lease it runs.
    pub mount: MountId,
    /// The name of that host.
    pub host: String,
    /// The process that asked.
    pub pid: u32,
    /// Its mode.
    pub mode: Mode,
    /// How long after the last heartbeat of `mount` its workload may still run.
    pub hold_off_ms: u64,
    /// Its fencing token; 0 for a waiter.
    pub token: u64,
}

/// What is known about a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It has its slot, or is being taken over.
    Mounted,
    /// It has ended, and its last heartbeat is at least this old.
    Gone(Duration),
}

/// The answer to a request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The lock is granted, with this token.
    Granted(u64),
    /// A holder or an earlier waiter is mounted.
    Held,
    /// Only holders on ended mounts are left, which may run for this long.
    HoldOff(Duration),
    /// A migration has no live source.
    NoSource,
}

/// The state of a named lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// The highest token that was given.
    pub token: u64,
    /// The holders, oldest first.
    pub holders: Vec<Entry>,
    /// The waiters, in order of arrival.
    pub waiters: Vec<Entry>,
}

impl Entry {
    fn conflicts(&self, other: &Entry) -> bool {
        (self.mode, other.mode) != (Mode::Shared, Mode::Shared)
    }

    /// How much longer its workload may run; `None` while its mount exists.
    pub fn hold_off_left(&self, presence: Presence) -> Option<Duration> {
        let Presence::Gone(silence) = presence else { return None };
        Some(Duration::from_millis(self.hold_off_ms).saturating_sub(silence))
    }
}

impl Record {
    /// Grants the lock if it is free for `entry`. Otherwise `queues` makes that a waiter. Repeating
    /// a request that was granted returns its token.
    pub fn acquire(
        &mut self,
        entry: &Entry,
        queues: bool,
        presence: &dyn Fn(MountId) -> Presence,
    ) -> Outcome {
        if let Some(own) = self.holders.iter_mut().find(|holder| holder.id == entry.id) {
            own.mount = entry.mount;
            return Outcome::Granted(own.token);
        }
        let is_mounted = |other: &Entry| presence(other.mount) == Presence::Mounted;
        self.waiters.retain(is_mounted);
        let obstacle = match entry.mode {
            Mode::Joining => {
                let is_source = |holder: &Entry| holder.mode != Mode::Shared && is_mounted(holder);
                (!self.holders.iter().any(is_source)).then_some(Outcome::NoSource)
            }
            Mode::Exclusive | Mode::Shared => self.obstacle(entry, presence),
        };
        if let Some(obstacle) = obstacle {
            if queues && self.waiters.iter().all(|waiter| waiter.id != entry.id) {
                self.waiters.push(entry.clone());
            }
            return obstacle;
        }
        self.waiters.retain(|waiter| waiter.id != entry.id);
        self.holders
            .retain(|holder| holder.hold_off_left(presence(holder.mount)) != Some(Duration::ZERO));
        self.token += 1;
        self.holders.push(Entry { token: self.token, ..entry.clone() });
        Outcome::Granted(self.token)
    }

    fn obstacle(&self, entry: &Entry, presence: &dyn Fn(MountId) -> Presence) -> Option<Outcome> {
        let mut earlier = self.waiters.iter().take_while(|waiter| waiter.id != entry.id);
        let mut longest = Duration::ZERO;
        for holder in self.holders.iter().filter(|holder| holder.conflicts(entry)) {
            match holder.hold_off_left(presence(holder.mount)) {
                Some(left) => longest = longest.max(left),
                None => return Some(Outcome::Held),
            }
        }
        if earlier.any(|waiter| waiter.conflicts(entry)) {
            return Some(Outcome::Held);
        }
        (!longest.is_zero()).then_some(Outcome::HoldOff(longest))
    }

    /// Moves a holder to a later mount of its machine. `false`: it has been replaced.
    pub fn regain(&mut self, id: u64, mount: MountId) -> bool {
        let own = self.holders.iter_mut().find(|holder| holder.id == id);
        own.map(|own| own.mount = mount).is_some()
    }

    /// Changes the hold-off of a holder, if its entry names `mount`. That must be the present mount
    /// of its machine, unless the hold-off grows.
    pub fn set_hold_off(&mut self, id: u64, mount: MountId, hold_off: Duration) -> bool {
        let own = self.holders.iter_mut().find(|holder| (holder.id, holder.mount) == (id, mount));
        let ms = hold_off.as_millis().try_into().unwrap_or(u64::MAX);
        own.map(|own| own.hold_off_ms = ms).is_some()
    }

    /// Removes a waiter, or a holder whose workload has ended.
    pub fn release(&mut self, id: u64) {
        self.holders.retain(|holder| holder.id != id);
        self.waiters.retain(|waiter| waiter.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::Mode::{Exclusive, Joining, Shared};
    use super::Outcome::{Granted, Held, HoldOff, NoSource};
    use super::*;

    fn entry(id: u64, mode: Mode) -> Entry {
        let mount = MountId { slot: id as u32, incarnation: 1 };
        Entry { id, mount, mode, hold_off_ms: 6000, ..Entry::default() }
    }

    /// Asks while the mount in slot 1 has been gone for so many seconds, if at all.
    fn ask(record: &mut Record, id: u64, mode: Mode, gone: Option<u64>) -> Outcome {
        record.acquire(&entry(id, mode), mode != Joining, &|mount| match gone {
            Some(seconds) if mount.slot == 1 => Presence::Gone(Duration::from_secs(seconds)),
            _ => Presence::Mounted,
        })
    }

    #[test]
    fn a_holder_is_replaced_only_after_its_mount_and_its_hold_off() {
        let mut record = Record::default();
        assert_eq!(ask(&mut record, 1, Exclusive, None), Granted(1));
        let outcomes = [None, Some(5), Some(6)].map(|gone| ask(&mut record, 2, Exclusive, gone));
        assert_eq!(outcomes, [Held, HoldOff(Duration::from_secs(1)), Granted(2)]);
        assert!(!record.regain(1, MountId::default()) && record.waiters.is_empty());
    }

    #[test]
    fn a_regained_lock_keeps_its_token_and_holder() {
        let mut record = Record::default();
        ask(&mut record, 1, Exclusive, None);
        assert!(record.regain(1, MountId { slot: 7, incarnation: 1 }));
        assert_eq!((ask(&mut record, 2, Exclusive, Some(60)), record.token), (Held, 1));
        assert_eq!(ask(&mut record, 1, Exclusive, None), Granted(1));
        assert_eq!(record.holders[0].mount, entry(1, Exclusive).mount);
    }

    #[test]
    fn a_longer_hold_off_outlasts_a_slow_restart_and_ends_only_under_the_next_mount() {
        let (mut record, next) = (Record::default(), MountId { slot: 1, incarnation: 2 });
        ask(&mut record, 1, Exclusive, None);
        assert!(record.set_hold_off(1, entry(1, Exclusive).mount, RESTART_MAX));
        assert!(!record.set_hold_off(1, next, MARGIN));
        assert_eq!(ask(&mut record, 2, Exclusive, Some(160)), HoldOff(Duration::from_secs(20)));
        assert!(record.regain(1, next) && record.set_hold_off(1, next, MARGIN));
        assert_eq!(ask(&mut record, 2, Exclusive, Some(2)), Granted(2));
    }

    #[test]
    fn shared_holders_do_not_starve_an_exclusive_waiter() {
        let mut record = Record::default();
        let asked = [(2, Shared), (3, Shared), (1, Exclusive), (4, Shared)];
        assert_eq!(
            asked.map(|(id, mode)| ask(&mut record, id, mode, None)),
            [Granted(1), Granted(2), Held, Held]
        );
        assert_eq!(ask(&mut record.clone(), 4, Shared, Some(0)), Granted(3));
        [2, 3].into_iter().for_each(|id| record.release(id));
        assert_eq!(
            [asked[3], asked[2]].map(|(id, mode)| ask(&mut record, id, mode, None)),
            [Held, Granted(3)]
        );
    }

    #[test]
    fn a_destination_joins_only_a_live_source_and_outlives_it() {
        let mut record = Record::default();
        ask(&mut record, 4, Shared, None);
        assert_eq!(ask(&mut record, 2, Joining, None), NoSource);
        record.release(4);
        ask(&mut record, 1, Exclusive, None);
        assert_eq!(ask(&mut record, 2, Joining, Some(0)), NoSource);
        assert_eq!(ask(&mut record, 2, Joining, None), Granted(3));
        assert_eq!(ask(&mut record, 3, Exclusive, Some(60)), Held);
    }

    #[test]
    fn a_grant_or_a_release_leaves_all_other_holders_and_waiters() {
        let ids = |entries: &[Entry]| Vec::from_iter(entries.iter().map(|entry| entry.id));
        let mut record = Record::default();
        ask(&mut record, 1, Exclusive, None);
        for id in [2, 3, 2, 4, 5] {
            assert_eq!(ask(&mut record, id, Shared, None), Held);
        }
        assert_eq!(ids(&record.waiters), [2, 3, 4, 5]);
        [1, 5].into_iter().for_each(|id| record.release(id));
        assert_eq!([3, 4].map(|id| ask(&mut record, id, Shared, None)), [Granted(2), Granted(3)]);
        assert_eq!([ids(&record.holders), ids(&record.waiters)], [vec![3, 4], vec![2]]);
        record.release(4);
        assert_eq!(ids(&record.holders), [3]);
    }

    #[test]
    fn a_hold_off_covers_the_lease_the_delay_and_the_watchdog() {
        let [lease, delay, watchdog] = [100, 20, 3].map(Duration::from_secs);
        assert_eq!(hold_off(lease, delay, watchdog), Duration::from_secs(123) + MARGIN);
    }
}
