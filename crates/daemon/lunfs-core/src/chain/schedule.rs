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
    /// The forks that were scanned for hidden blocks, and when that may be repeated.
    pub resting: BTreeMap<FileId, Instant>,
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

    /// Whether the maps above a fork were scanned too recently to do it again.
    pub fn is_resting(&mut self, fork: FileId, now: Instant) -> bool {
        self.resting.retain(|_, until| *until > now);
        self.resting.contains_key(&fork)
    }

    /// A child of a layer is gone, for which listed layers may have waited.
    pub fn child_freed(&mut self) {
        self.layers.clear();
    }
}
