//! Starts merges. There are three triggers:
//!
//! - A transaction that takes a name or a child from a layer, and leaves it unnamed, puts it on the
//!   host's orphan list. It is thus merged even if the disk is idle, or by the recovering host
//!   after a crash.
//! - A disk's user scans the chain on first use and then periodically, since another host may have
//!   deleted a snapshot or a clone, and its own writes may hide blocks of a shared layer.
//! - An administrator asks for it.
//!
//! A top is listed too while it has a flush log, so that the recovering host replays that.

use std::ops::Bound;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::{BlockNo, Content, EntryBytes};

use super::MERGE_POSTPONEMENT;
use super::report::{Report, RunningMerge};
use super::round::{Cause, Outcome};
use crate::error::{Error, Kind, Result};
use crate::interrupt::Progress;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::family::Family;
use crate::vdisk::family::peek::{Ask, Peeked};

/// Interval between scans of a disk: a minimum, and a time per layer that keeps the load at about
/// one read a second.
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(60);
const SCAN_INTERVAL_PER_LAYER: Duration = Duration::from_secs(1);
/// The interval after damage, or if another host uses the disk and scans it itself.
const SCAN_INTERVAL_LONG: Duration = Duration::from_secs(600);
/// The interval between the attempts to replay a flush log.
const REPLAY_INTERVAL: Duration = Duration::from_secs(10);
/// Listed layers examined per round.
const LISTED_MAX: usize = 64;

impl Disks {
    /// Starts to merge a disk after the merges that are running, even if that was postponed.
    pub fn start_merge(&self, disk: FileId, progress: Rc<Progress>) -> Result<RunningMerge> {
        self.options.ensure_writable()?;
        let (report, running) = Report::requested(disk, progress);
        self.lifecycle.spawn(&self.weak, move |disks| async move {
            disks.merge_on_request(disk, report).await;
        });
        Ok(running)
    }

    async fn merge_on_request(&self, disk: FileId, report: Report) {
        let progress = Rc::clone(&report.progress);
        progress.begin("waiting for another merge", 0);
        let (turn, cancelled) = (pin!(self.merging.lock()), pin!(progress.cancellation.wait()));
        let Either::Left((_merging, _)) = select(turn, cancelled).await else {
            self.postpone_merge(disk);
            return report.end(progress.ensure_not_cancelled());
        };
        if self.lifecycle.is_closing() {
            return;
        }
        progress.begin("scanning", 0);
        self.chains.merge_schedule.borrow_mut().postponed.remove(&disk);
        // The report has the result.
        drop(self.merge_disk(disk, Cause::Requested, report).await);
    }

    /// Starts the merges and replays that are due, unless one is running. A read-only mount only
    /// replays. Before its migration a volume has no flush logs, and takes no subextents.
    pub(crate) fn merge_if_due(&self) {
        if !self.members.is_migrated() {
            return;
        }
        let is_due = self.store.may_have_orphans()
            || !self.chains.merge_schedule.borrow().disks_due(self.device.now()).is_empty();
        if is_due && self.merging.try_lock().is_ok() {
            self.lifecycle.spawn(&self.weak, |disks| async move {
                if let Err(e) = disks.merge_due().await
                    && e.kind != Kind::Stopped
                {
                    tracing::warn!(event = "merge", error = %e, "merging postponed");
                }
            });
        }
    }

    async fn merge_due(&self) -> Result<()> {
        let _merging = self.merging.lock().await;
        for layer in self.listed_layers().await? {
            if self.lifecycle.is_closing() {
                return Ok(());
            }
            let next = match self.merge_above(layer).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // A corrupt layer must not block the others.
                Err(e) => {
                    tracing::warn!(event = "merge", layer = %layer.addr, error = %e, "postponed");
                    Some(SCAN_INTERVAL_LONG)
                }
                Ok(next) => next,
            };
            match next {
                Some(next) => {
                    self.chains
                        .merge_schedule
                        .borrow_mut()
                        .layers
                        .insert(layer, self.device.now() + next);
                }
                None => self.unlist_layer(layer).await?,
            }
        }
        if self.options.read_only {
            return Ok(());
        }
        let due = self.chains.merge_schedule.borrow().disks_due(self.device.now());
        for disk in due {
            self.merge_and_reschedule(disk, Cause::Periodic).await?;
        }
        Ok(())
    }

    /// Merges a disk above a listed layer. Returns the delay until the next scan, or `None` to
    /// unlist the layer.
    async fn merge_above(&self, layer: FileId) -> Result<Option<Duration>> {
        // A top may be that of another host's guest, which a request for its lock would pause.
        match self.peek(layer, Ask::Never).await {
            Ok(top) if !top.inode.layer.frozen => return self.replay_listed(layer, top).await,
            Err(e) if e.kind != Kind::Stale => return Err(e),
            Ok(_) | Err(_) => {}
        }
        if self.options.read_only {
            return Ok(Some(SCAN_INTERVAL_LONG));
        }
        let mut family = Family::default();
        let peeked = match self.peek(layer, Ask::UnlessRunning).await {
            Err(e) if e.kind == Kind::Stale => return Ok(None),
            peeked => peeked?.inode.layer,
        };
        if peeked.names > 0 || peeked.children == 0 {
            return Ok(None);
        }
        let made_for = peeked.disk.map(FileId::from);
        if let Some(disk) = made_for.filter(|_| peeked.filled.is_some()) {
            return self.resume_fill(disk).await.map(|it| it.then_some(SCAN_INTERVAL_MIN));
        }
        self.add_disks(&mut family, made_for.as_slice(), Ask::UnlessRunning).await?;
        self.add_layers(&mut family, vec![(layer, Ask::UnlessRunning)], Ask::UnlessRunning).await?;
        self.add_readers(&mut family, layer).await?;
        let Some(readers) = family.readers(layer) else { return Ok(Some(SCAN_INTERVAL_MIN)) };
        let own = made_for.filter(|disk| readers.contains(disk));
        self.merge_and_reschedule(own.unwrap_or(readers[0]), Cause::Listed).await
    }

    /// Replays the flush log of a listed top. Returns the delay until the next attempt.
    async fn replay_listed(&self, top: FileId, peeked: Peeked) -> Result<Option<Duration>> {
        let layer = peeked.inode.layer;
        let (Some(_), Some(disk)) = (layer.flush_log, layer.disk.map(FileId::from)) else {
            return Ok(None);
        };
        match self.peek(disk, Ask::Never).await {
            Err(e) if e.kind == Kind::Stale => return Ok(None),
            // Its user has replayed the log, and may have opened another.
            Ok(disk) if self.is_used_elsewhere(&disk.inode) => return Ok(None),
            peeked => drop(peeked?),
        }
        // First: if a write of the replay ends this host, the next one must not repeat it unasked.
        // After a crash in between, the disk's next use replays the log.
        self.unlist_layer(top).await?;
        self.store.journal().commit(&self.device).await?;
        match self.chains.lock_disk(disk).await {
            Err(e) if e.kind == Kind::Stopped => Err(e),
            // The replay has listed the top again.
            Err(e) if e.failed_replay().is_some() => Ok(Some(REPLAY_INTERVAL)),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Merges a disk's layers. Returns the delay until the next scan, if work is left. Failures are
    /// logged, so that they do not block other disks.
    async fn merge_and_reschedule(&self, disk: FileId, cause: Cause) -> Result<Option<Duration>> {
        if self.lifecycle.is_closing() {
            return Ok(Some(SCAN_INTERVAL_MIN));
        }
        let (next, is_done) = self.merge_unless_postponed(disk, cause).await?;
        let mut merge_schedule = self.chains.merge_schedule.borrow_mut();
        merge_schedule.disks.remove(&disk);
        let is_resting = cause == Cause::Periodic && !is_done && !merge_schedule.resting.is_empty();
        if self.inodes.is_open(disk) || is_resting {
            merge_schedule.disks.insert(disk, self.device.now() + next);
        }
        Ok((!is_done).then_some(next))
    }

    /// Returns the delay until the next scan, and whether all is done.
    async fn merge_unless_postponed(&self, disk: FileId, cause: Cause) -> Result<(Duration, bool)> {
        let now = self.device.now();
        if let Some(left) = self.chains.merge_schedule.borrow_mut().postponement(disk, now) {
            return Ok((left, false));
        }
        Ok(match self.merge_disk(disk, cause, Report::scheduled(disk)).await {
            Err(e) if e.kind == Kind::Stopped => return Err(e),
            Err(e) if e.kind == Kind::Interrupted => (MERGE_POSTPONEMENT, false),
            Err(e) if e.kind == Kind::Busy => (SCAN_INTERVAL_MIN, false),
            Err(e) => {
                tracing::warn!(event = "merge", disk = %disk.addr, error = %e, "postponed");
                (SCAN_INTERVAL_MIN, false)
            }
            Ok(Outcome { is_left: true, .. }) if cause == Cause::Listed => {
                (SCAN_INTERVAL_LONG, false)
            }
            Ok(Outcome { layers, is_deferred, .. }) => {
                let interval = SCAN_INTERVAL_PER_LAYER * u32::try_from(layers).unwrap_or(u32::MAX);
                (interval.max(SCAN_INTERVAL_MIN), !is_deferred)
            }
        })
    }

    /// The layers on this host's orphan list that are due.
    async fn listed_layers(&self) -> Result<Vec<FileId>> {
        let own = self.store.orphan_list();
        let _guard = self.locks.acquire(own).await?;
        let Content::Tree(tree) = self.inodes.current(own).content else { return Ok(Vec::new()) };
        let store = HeldTree { store: &self.store, id: own };
        let first = Orphan::Layer(FileId { addr: BlockNo(0), birth: 0 }).key();
        let now = self.device.now();
        let mut due = Vec::new();
        let mut from = Bound::Included(first.into());
        while due.len() < LISTED_MAX {
            let found =
                tree::scan(&store, &tree, from.as_ref().map(EntryBytes::as_slice), LISTED_MAX)
                    .await?;
            let Some((last, _)) = found.last() else { break };
            from = Bound::Excluded(last.clone());
            for (key, _) in found {
                let Some(Orphan::Layer(layer)) = Orphan::from_key(&key) else {
                    return Err(Error::damaged(
                        own.addr,
                        "an orphan directory with an unknown entry",
                    ));
                };
                let is_due = self.chains.merge_schedule.borrow().is_due(layer, now);
                if is_due && self.inodes.own_flush_log(layer).is_none() {
                    due.push(layer);
                }
            }
        }
        Ok(due)
    }

    async fn unlist_layer(&self, layer: FileId) -> Result<()> {
        self.chains.merge_schedule.borrow_mut().layers.remove(&layer);
        let mut tx = self.store.begin(4, Purpose::Metadata).await?;
        tx.unlist_orphan(self.store.orphan_list().addr, Orphan::Layer(layer));
        match tx.finish().await {
            Err(e) if e.kind == Kind::NotFound => Ok(()),
            done => done,
        }
    }
}
