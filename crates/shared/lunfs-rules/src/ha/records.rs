//! The stored state of HA (docs/reference/format.md). None of it decides who runs a workload: its
//! lock does.
//!
//! Version 0.4.0 rewrites the table without the keys that it does not know. So all later settings
//! are in the catalog, which it does not touch.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::MountId;
use super::cause::Cause;
use super::rehoming::NewHome;
use super::rules::Rules;

/// The version of the agents from 0.7.0 on.
pub const AGENT_VERSION: u32 = 2;

/// All workloads of a volume. It changes only on commands, failures and moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Table {
    /// The workloads, by name.
    pub workloads: BTreeMap<String, Workload>,
    /// Hosts that take no workloads.
    pub evacuated: BTreeSet<String>,
}

/// Millennia. Added to [`Workload::stop_ms`], they keep the agents of all versions from a kill.
const PATIENCE_MS: u64 = 1 << 48;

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
    /// Higher priorities start first.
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

/// What the workloads of a volume need, and where they may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Catalog {
    /// The identity of the volume that they belong to; empty if only 0.4.0 has run them.
    pub volume: String,
    /// It rises when the definition or the snapshots of a stopped domain change.
    pub revision: u64,
    /// The storage of each workload.
    pub needs: BTreeMap<String, Needs>,
    /// The placement rules, by name.
    pub rules: Rules,
    /// Set by `lunfs ha move-records`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_home: Option<NewHome>,
}

/// The storage of a workload. Paths are encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Needs {
    /// The identity of the volume at each mount point.
    pub volumes: BTreeMap<String, String>,
    /// The mount points that an administrator has named. The others follow from its definition.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub declared: BTreeSet<String>,
    /// Its files that have exports. In a pool, any member may have them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub files: BTreeSet<String>,
    /// Its files and devices outside all volumes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub local: BTreeSet<String>,
    /// The directory of each pool of libvirt in which it has a volume.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<String, String>,
    /// The devices that it writes, and that nothing fences.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unfenced: BTreeSet<String>,
    /// Whether it may have unfenced devices; `None` if 0.4.0 has added it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allows_unfenced: Option<bool>,
    /// The file of its UEFI variables, if each machine has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_variables: Option<String>,
    /// The file or the device of its TPM, if each machine has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_tpm: Option<String>,
    /// Whether it may start without that state; `None` if 0.6.0 or older has added it, or has
    /// rewritten the catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allows_local_state: Option<bool>,
}

impl Needs {
    /// The state that a failover would lose, unless an administrator has accepted that.
    pub fn state_at_risk(&self) -> Option<&String> {
        let state = self.local_tpm.as_ref().or(self.local_variables.as_ref());
        state.filter(|_| self.allows_local_state != Some(true))
    }

    /// The state without which no machine starts it. A workload of an older version keeps failing
    /// over with new UEFI variables, with which most guests boot.
    pub fn required_state(&self) -> impl Iterator<Item = &String> {
        let tpm = self.local_tpm.iter().filter(|_| self.allows_local_state != Some(true));
        tpm.chain(self.local_variables.iter().filter(|_| self.allows_local_state == Some(false)))
    }
}

/// What the agent of a machine publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The name of its host.
    pub host: String,
    /// Its mount. The report counts only while that has its slot.
    pub mount: MountId,
    /// [`AGENT_VERSION`]; 0 for an agent of 0.4.0.
    pub version: u32,
    /// When it was written, by its own clock.
    pub time_ms: u64,
    /// The agent has ended.
    pub has_left: bool,
    /// How libvirt reaches it.
    pub uri: String,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes that new workloads can get.
    pub free: u64,
    /// Thousandths of the last minute in which tasks waited for a processor.
    pub pressure: u64,
    /// Its workloads.
    pub running: BTreeSet<String>,
    /// Its workloads that have no process yet, or none any more.
    pub starting: BTreeSet<String>,
    /// Its workloads that run without their lock.
    pub unguarded: BTreeSet<String>,
    /// Why it can start no domain.
    pub libvirt: Option<Cause>,
    /// The workloads that it cannot start for a cause other than libvirt.
    pub obstacles: BTreeMap<String, Cause>,
    /// Its domains whose stored definition or snapshots libvirt does not take, and why.
    pub rejected: BTreeMap<String, String>,
    /// Its running domains that are no workloads of this volume.
    pub others: BTreeSet<String>,
    /// Those of them that are workloads of another volume.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub of_other_volumes: BTreeSet<String>,
    /// Another machine has the name of its host, so this one has its slot added.
    pub has_namesake: bool,
    /// Mounts that have ended, and the least age of their last heartbeat in milliseconds. Only the
    /// host that claimed one knows that, and others would wait a whole hold-off longer.
    pub departed: Vec<(MountId, u64)>,
}

/// What the guard of a machine publishes. It runs wherever a workload does, unlike an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// Its mount. The roster counts only while that has its slot.
    pub mount: MountId,
    /// The workloads whose locks it holds, and why each makes no progress.
    pub workloads: BTreeMap<String, Option<Cause>>,
}

impl Workload {
    /// Whether it has used up its attempts.
    pub fn has_failed(&self) -> bool {
        self.failed_on.len() >= self.attempts as usize
    }

    /// Whether an agent is to start it when it is down.
    pub fn is_due(&self) -> bool {
        self.wanted == Wanted::Started && !self.has_failed()
    }

    /// Sets the wanted state, and forgets failures.
    pub fn switch(&mut self, wanted: Wanted) {
        (self.wanted, self.failed_on, self.error, self.move_to) = (wanted, Vec::new(), None, None);
        self.stop_ms %= PATIENCE_MS;
    }

    /// Orders a stop that never ends in a kill. Any later order replaces it.
    pub fn stop_patiently(&mut self) {
        self.switch(Wanted::Stopped);
        self.stop_ms += PATIENCE_MS;
    }

    /// Whether [`Workload::stop_patiently`] has given the last order.
    pub fn is_stopped_patiently(&self) -> bool {
        self.wanted == Wanted::Stopped && self.stop_ms >= PATIENCE_MS
    }
}

impl Report {
    /// Why its machine cannot start a workload, whatever the load.
    pub fn obstacle(&self, name: &str, workload: &Workload) -> Option<&Cause> {
        self.libvirt.as_ref().filter(|_| workload.is_domain).or(self.obstacles.get(name))
    }
}
