//! The stored state of HA: one table, a definition for each workload, a report of each machine.
//!
//! The table changes only on commands, failures and moves. Each machine writes only its own report.
//! None of them decides who runs a workload: its lock does.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use lunfs_core::ha::MountId;
use lunfs_host::sys::text::hex;
use serde::{Deserialize, Serialize};

use crate::site::Site;
use crate::store::{self, Stored};

/// The name of the table's record.
pub(crate) const TABLE: &str = "table";
const LOCK_PREFIX: &str = "ha:";

/// All workloads of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Table {
    /// By name.
    pub workloads: BTreeMap<String, Workload>,
    /// Hosts that take no workloads.
    pub evacuated: BTreeSet<String>,
}

/// The state that an administrator wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    /// It runs on some machine.
    Started,
    /// It is shut down.
    #[default]
    Stopped,
    /// It is ended without a shutdown.
    Killed,
}

/// The settings and the wanted state of a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workload {
    /// A domain of libvirt, or else a command.
    pub is_domain: bool,
    /// The wanted state.
    pub wanted: Wanted,
    /// Higher ones start first.
    pub priority: i32,
    /// Bytes that a machine must have free.
    pub memory: u64,
    /// Failed starts in a row after which it stays down.
    pub attempts: u32,
    /// How long it may run after the lease.
    pub delay_ms: u64,
    /// How long a shutdown may take.
    pub stop_ms: u64,
    /// The hosts of its failed starts in a row.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_on: Vec<String>,
    /// Why its last start or move failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The host to which it is to move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_to: Option<String>,
    /// When it was last told to move.
    pub moved_ms: u64,
}

/// What a machine needs to start a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    /// The XML of a domain.
    pub xml: String,
    /// The encoded words of a command.
    pub command: Vec<String>,
}

/// What the agent of a machine publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The name of its host.
    pub host: String,
    /// Its mount. The report counts only while that has its slot.
    pub mount: MountId,
    /// When it was written, by its own clock.
    pub time_ms: u64,
    /// The agent has ended.
    pub has_left: bool,
    /// How libvirt reaches it.
    pub uri: String,
    /// Bytes.
    pub memory: u64,
    /// Bytes that new workloads can get.
    pub free: u64,
    /// Thousandths of the last minute in which tasks waited for a processor.
    pub pressure: u64,
    /// Its workloads.
    pub running: BTreeSet<String>,
    /// Those of them that have not started yet.
    pub starting: BTreeSet<String>,
    /// Those of them that run without their lock.
    pub unguarded: BTreeSet<String>,
    /// Mounts that have ended, and the least age of their last heartbeat in milliseconds. Only the
    /// host that claimed one knows that, and others would wait a whole hold-off longer.
    pub departed: Vec<(MountId, u64)>,
}

impl Stored for Table {
    const KIND: &str = "ha";
}

impl Stored for Definition {
    const KIND: &str = "workloads";
}

impl Stored for Report {
    const KIND: &str = "machines";
}

/// The name of a workload's lock.
pub fn lock_of(workload: &str) -> String {
    format!("{LOCK_PREFIX}{workload}")
}

/// The workload of a lock.
pub fn workload_of(lock: &str) -> Option<&str> {
    lock.strip_prefix(LOCK_PREFIX)
}

/// Accepts the name of a workload.
pub fn name(text: &str) -> Result<String> {
    store::name(&lock_of(text)).and_then(|_| store::name(text))
}

/// The name of a host's report.
pub(crate) fn report_of(host: &str) -> String {
    store::name(host).unwrap_or_else(|_| format!("@{}", hex(host.as_bytes())))
}

impl Workload {
    /// Whether it has used up its attempts.
    pub fn has_failed(&self) -> bool {
        self.failed_on.len() >= self.attempts as usize
    }
}

impl Table {
    /// Reads the table without its lock.
    pub fn read(site: &Site) -> Result<Table> {
        site.read(TABLE)
    }

    /// Changes the table.
    pub fn change<R>(site: &Site, change: impl FnOnce(&mut Table) -> Result<R>) -> Result<R> {
        site.shelf()?.update(TABLE, change)
    }

    /// Changes one workload, which must exist.
    pub fn edit(site: &Site, name: &str, change: impl FnOnce(&mut Workload)) -> Result<()> {
        Table::change(site, |table| table.get(name).map(change))
    }

    /// A workload that must exist.
    pub fn get(&mut self, name: &str) -> Result<&mut Workload> {
        let unknown = || format!("there is no workload {name}; `lunfs ha status` lists them");
        self.workloads.get_mut(name).with_context(unknown)
    }
}

impl Definition {
    /// Replaces the stored one.
    pub fn save(self, site: &Site, name: &str) -> Result<()> {
        site.shelf()?.update(name, |stored: &mut Definition| {
            *stored = self;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use lunfs_core::ha::lock::Record;

    use super::*;

    /// Every key of a stored record is read, and written again.
    #[track_caller]
    fn assert_kept<T: Stored>(stored: &str) {
        let value: T = serde_json::from_str(stored).unwrap();
        let stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_value(value).unwrap(), stored);
    }

    #[test]
    fn the_records_of_version_1_are_read() {
        assert_kept::<Table>(
            r#"{"evacuated":["c"],"workloads":{"web":{"is_domain":true,"wanted":"killed",
            "priority":-1,"memory":2,"attempts":3,"delay_ms":4,"stop_ms":5,"failed_on":["a"],
            "error":"why","move_to":"b","moved_ms":6}}}"#,
        );
        assert_kept::<Definition>(r#"{"xml":"<domain/>","command":["sleep","1"]}"#);
        assert_kept::<Record>(
            r#"{"token":2,"waiters":[],"holders":[{"id":9,"mount":{"slot":1,"incarnation":3},
            "host":"a","pid":4,"mode":"joining","hold_off_ms":6000,"token":2}]}"#,
        );
        assert_kept::<crate::locks::Decision>(r#"{"winner":"a"}"#);
    }
}
