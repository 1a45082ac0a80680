//! The records on the volume, and the mounts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::definition::{Disks, Version};
use lunfs_rules::ha::lock::{Entry, Outcome, Presence, Record};
use lunfs_rules::ha::records::{Catalog, Report, Roster, Table, Wanted, Workload};
use lunfs_rules::ha::rules::{Demand, Rule};
use lunfs_rules::ha::view::{Lock, View};

use crate::rng::{SeededRng, mix};

/// Others see that a host is silent after this long, and take it over after the second.
const SILENCE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6)];

/// The definition of a domain with one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    pub disk: u32,
    /// A bit for each edit of something else.
    pub edits: u64,
}

/// All that hosts share.
#[derive(Default)]
pub struct Volume {
    pub table: Table,
    pub catalog: Catalog,
    /// Each with its doubt.
    pub stored: BTreeMap<String, (Definition, Option<String>)>,
    pub locks: BTreeMap<String, Record>,
    pub reports: BTreeMap<String, Report>,
    pub rosters: BTreeMap<u32, Roster>,
    /// The last heartbeat of each, and whether it has unmounted.
    pub mounts: BTreeMap<MountId, (Instant, bool)>,
}

pub fn disks(disk: u32) -> Disks {
    Disks::from([("vda".into(), vec![disk.to_string()])])
}

impl Definition {
    pub fn version(self) -> Version {
        let [sum, rest] =
            [self.edits ^ mix(self.disk.into()), self.edits].map(|it| mix(it) as u32 | 1);
        Version { sum, rest, disks: disks(self.disk) }
    }
}

impl Volume {
    /// With up to four workloads, of which the last may be a command, and perhaps a rule.
    pub fn new(rng: &SeededRng) -> Volume {
        let mut volume = Volume::default();
        for number in 0..rng.between(1, 4) {
            let workload = Workload {
                is_domain: number < 3,
                wanted: Wanted::Started,
                priority: rng.below(2) as i32,
                memory: rng.between(1, 20),
                attempts: 3,
                stop_ms: 20_000,
                ..Workload::default()
            };
            volume.table.workloads.insert(format!("w{number}"), workload);
            volume.stored.insert(format!("w{number}"), Default::default());
        }
        let demands = [Demand::Apart, Demand::Together, Demand::On(["m0".into()].into())];
        let workloads = volume.table.workloads.keys().take(2).cloned().collect();
        let rule = Rule { demand: rng.pick(&demands).clone(), workloads, is_soft: rng.percent(30) };
        volume.catalog.rules.extend(rng.percent(50).then_some(("rule".into(), rule)));
        volume
    }

    fn presence(
        mounts: &BTreeMap<MountId, (Instant, bool)>,
        of: MountId,
        now: Instant,
    ) -> Presence {
        match mounts[&of] {
            (last, has_left) if has_left || now.since(last) >= SILENCE[1] => {
                Presence::Gone(now.since(last))
            }
            _ => Presence::Mounted,
        }
    }

    pub fn acquire(&mut self, name: &str, entry: &Entry, now: Instant) -> bool {
        let (record, mounts) = (self.locks.entry(name.into()).or_default(), &self.mounts);
        matches!(
            record.acquire(entry, false, &|of| Volume::presence(mounts, of, now)),
            Outcome::Granted(_)
        )
    }

    pub fn lock(&self, name: &str, now: Instant) -> Lock {
        let mut record = self.locks.get(name).cloned().unwrap_or_default();
        let presence = |of| Volume::presence(&self.mounts, of, now);
        let mounted = record.holders.iter().filter(|it| presence(it.mount) == Presence::Mounted);
        let holders = mounted.map(|it| (it.mount, it.host.clone())).collect();
        let outcome = record.acquire(&Entry::default(), false, &presence);
        Lock { holders, is_free: matches!(outcome, Outcome::Granted(_)) }
    }

    /// Reads what an agent reads at each tick. Returns whether that has changed.
    pub fn read_table(&self, view: &mut View, now: Instant) -> bool {
        let is_mounted =
            |of: &MountId| Volume::presence(&self.mounts, *of, now) == Presence::Mounted;
        let mounts = self.mounts.iter().filter(|(mount, _)| is_mounted(mount));
        let mounts =
            mounts.map(|(mount, (last, _))| (*mount, now.since(*last) < SILENCE[0])).collect();
        // Late enough for `balance` to move a workload that has never moved.
        view.now_ms = (now.since(Instant(0)).as_millis() + (1 << 32)) as u64;
        let is_new = view.table != self.table;
        if is_new {
            (view.table, view.catalog) = (self.table.clone(), self.catalog.clone());
        }
        std::mem::replace(&mut view.mounts, mounts) != view.mounts || is_new
    }

    /// Reads what it reads less often.
    pub fn read_machines(&self, view: &mut View, now: Instant) {
        view.reports = self.reports.values().cloned().collect();
        view.rosters = self.rosters.values().cloned().collect();
        view.locks.clear();
        self.read_locks(view, view.unconfirmed(), now);
    }

    pub fn read_locks(&self, view: &mut View, names: BTreeSet<String>, now: Instant) {
        view.locks.extend(names.into_iter().map(|name| (name.clone(), self.lock(&name, now))));
    }

    /// Reads everything, as a command does.
    pub fn view(&self, now: Instant) -> View {
        let mut view = View::default();
        self.read_table(&mut view, now);
        self.read_machines(&mut view, now);
        self.read_locks(&mut view, self.table.workloads.keys().cloned().collect(), now);
        view
    }
}
