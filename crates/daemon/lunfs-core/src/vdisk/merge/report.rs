//! Reports the progress and the end of merges to the daemon, which shows them as jobs.

use std::cell::Cell;
use std::rc::Rc;

use tokio::sync::{mpsc, oneshot};

use crate::error::Result;
use crate::interrupt::Progress;
use crate::types::FileId;
use crate::vdisk::Disks;

/// The merge of one disk's layers, as seen from outside.
pub struct RunningMerge {
    /// The disk.
    pub disk: FileId,
    /// Counts the bytes of the unnamed layers. A cancelled merge ends with `Interrupted`.
    pub progress: Rc<Progress>,
    /// Its result. The sender is dropped if the mount ends first.
    pub ended: oneshot::Receiver<Result<()>>,
}

/// The other end of a [`RunningMerge`].
pub(super) struct Report {
    pub progress: Rc<Progress>,
    ended: oneshot::Sender<Result<()>>,
    /// Most scans find nothing to merge, and are never announced.
    unannounced: Cell<Option<RunningMerge>>,
}

impl Report {
    /// For a merge that the caller has asked for.
    pub fn requested(disk: FileId, progress: Rc<Progress>) -> (Report, RunningMerge) {
        let (sender, ended) = oneshot::channel();
        let running = RunningMerge { disk, progress: Rc::clone(&progress), ended };
        (Report { progress, ended: sender, unannounced: Cell::new(None) }, running)
    }

    /// For a scan in the background.
    pub fn scheduled(disk: FileId) -> Report {
        let (report, running) = Report::requested(disk, Rc::default());
        report.unannounced.set(Some(running));
        report
    }

    pub fn end(self, result: Result<()>) {
        // It may have no observer.
        drop(self.ended.send(result));
    }
}

impl Disks {
    /// Delivers each merge that starts in the background from now on, instead of to an earlier
    /// caller. One runs at a time.
    pub fn observe_merges(&self) -> mpsc::UnboundedReceiver<RunningMerge> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.merge_observer.replace(Some(sender));
        receiver
    }

    pub(super) fn announce(&self, report: &Report) {
        let observer = self.merge_observer.borrow();
        if let Some((observer, running)) = observer.as_ref().zip(report.unannounced.take()) {
            drop(observer.send(running));
        }
    }
}

/// The part of a merge's progress that one pair of layers accounts for.
#[derive(Clone, Copy)]
pub(super) struct Share {
    /// The bytes of the earlier pairs.
    pub start: u64,
    /// The bytes of the unnamed layer.
    pub len: u64,
}

impl Share {
    /// The progress when it is complete.
    pub fn end(self) -> u64 {
        self.start.saturating_add(self.len)
    }

    /// The progress when the source layer has `left` of its `initial` blocks. A top may have grown.
    pub fn reached(self, initial: u64, left: u64) -> u64 {
        let moved = u128::from(initial.saturating_sub(left));
        let part = (u128::from(self.len) * moved).checked_div(initial.into()).unwrap_or(0);
        self.start.saturating_add(u64::try_from(part).unwrap_or(self.len))
    }
}
