//! When backing chains are next examined for layers to merge.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::env::Instant;
use crate::types::FileId;

/// Next scan times of the disks in use here and of the layers on the orphan list.
#[derive(Default)]
pub(crate) struct MergeSchedule {
    pub disks: BTreeMap<FileId, Instant>,
    pub layers: BTreeMap<FileId, Instant>,
    /// The disks whose merge was cancelled, and when it may resume.
    pub postponed: BTreeMap<FileId, Instant>,
}

impl MergeSchedule {
    pub fn disks_due(&self, now: Instant) -> Vec<FileId> {
        self.disks.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect()
    }

    pub fn is_due(&self, layer: FileId, now: Instant) -> bool {
        self.layers.get(&layer).is_none_or(|at| *at <= now)
    }

    /// How much longer the merge of a disk is postponed.
    pub fn postponement(&mut self, disk: FileId, now: Instant) -> Option<Duration> {
        self.postponed.retain(|_, until| *until > now);
        self.postponed.get(&disk).map(|until| until.since(now))
    }

    /// A layer is down to one child, so listed layers below it may have become mergeable.
    pub fn fork_ended(&mut self) {
        self.layers.clear();
    }
}
