//! Moves a workload from the records of one volume to those of another, also while it runs (R41).
//!
//! Invariants:
//! - At most one of the two tables lists it, so only one lock can start it.
//! - Only the sole holder of the old lock takes a step. The new table lists it only when that
//!   holder has no process, so a running copy has the new lock by then.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::records::{Table, Workload};

/// The volume to which the workloads of a catalog move, or have moved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewHome {
    /// Its encoded mount point.
    pub point: String,
    /// Its identity.
    pub volume: String,
    /// The workloads of the table are to move.
    pub is_active: bool,
    /// The workloads that may be in neither table.
    pub leaving: BTreeMap<String, Workload>,
    /// The leaving workloads whose definition counts on the new volume.
    pub confirmed: BTreeSet<String>,
    /// The workloads that a new table has got, with its mount point.
    pub moved: BTreeMap<String, String>,
}

/// A step for one workload. Each may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RehomingStep {
    /// Note it as leaving, and remove it from the old table.
    Withdraw,
    /// Copy its definition, snapshots and needs.
    Copy,
    /// Take the new lock for the running domain. The guard then stores its definition on both.
    Guard,
    /// Note it as confirmed, if both definitions are equal.
    Confirm,
    /// Release the old lock of the running domain.
    Release,
    /// Add it to the new table.
    List,
    /// Note it as moved.
    Forget,
    /// Release the new lock, and return it to the old table.
    Restore,
}

/// What the holder of the old lock does. After a crash, the next holder begins anew.
pub fn steps(runs_here: bool, is_confirmed: bool, is_active: bool) -> &'static [RehomingStep] {
    use RehomingStep::*;
    match (runs_here, is_confirmed) {
        (_, false) if !is_active => &[Restore],
        // The copy comes first, so that a full volume leaves the workload protected.
        (true, false) => &[Copy, Withdraw, Guard, Confirm, Release],
        (true, true) => &[Release],
        (false, false) => &[Copy, Withdraw, Confirm, List, Forget],
        // Its last machine may have stored a later definition on the new volume.
        (false, true) => &[List, Forget],
    }
}

impl NewHome {
    /// The workloads that have yet to move.
    pub fn pending(&self, table: &Table) -> BTreeSet<String> {
        let listed = table.workloads.keys().filter(|_| self.is_active);
        listed.chain(self.leaving.keys()).cloned().collect()
    }

    /// Whether a workload that the table lacks is still under HA.
    pub fn knows(&self, name: &str) -> bool {
        self.leaving.contains_key(name) || self.moved.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_move_returns_only_unconfirmed_workloads() {
        assert_eq!(steps(true, false, false), [RehomingStep::Restore]);
        assert_eq!(steps(true, true, false), [RehomingStep::Release]);
        assert_eq!(steps(true, false, true)[0], RehomingStep::Copy);
    }

    #[test]
    fn a_workload_stays_known_while_it_leaves_and_after_its_move() {
        let mut home = NewHome::default();
        home.leaving.insert("leaving".into(), Workload::default());
        home.moved.insert("moved".into(), "/new".into());
        assert_eq!(["leaving", "moved", "other"].map(|name| home.knows(name)), [true, true, false]);
    }
}
