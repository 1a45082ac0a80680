//! When backing chains are next examined for layers to merge.

use std::collections::BTreeMap;

use crate::env::Instant;
use crate::types::FileId;

/// When disks are looked at next that are used here, and layers that are listed.
#[derive(Default)]
pub(crate) struct MergeSchedule {
    pub disks: BTreeMap<FileId, Instant>,
    pub layers: BTreeMap<FileId, Instant>,
}

impl MergeSchedule {
    pub fn disks_due(&self, now: Instant) -> Vec<FileId> {
        self.disks.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect()
    }

    pub fn is_due(&self, layer: FileId, now: Instant) -> bool {
        self.layers.get(&layer).is_none_or(|at| *at <= now)
    }

    /// A snapshot has one way up only: what is listed and lies below may be merged by now.
    pub fn fork_ended(&mut self) {
        self.layers.clear();
    }
}
