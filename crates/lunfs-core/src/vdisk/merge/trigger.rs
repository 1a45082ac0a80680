//! Starts merges. There are three triggers:
//!
//! - A transaction that leaves a layer unnamed with one child puts it on the host's orphan list.
//!   It is thus merged even if the disk is idle, or by the recovering host after a crash.
//! - A disk's user scans the chain on first use and then periodically, since another host may have
//!   deleted a snapshot or the last sibling clone.
//! - An administrator asks for it.

use std::ops::Bound;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::{BlockNo, Content, EntryBytes, Lock, LockMode};

use super::MERGE_POSTPONEMENT;
use super::report::{Report, RunningMerge};
use crate::chain::LAYERS_MAX;
use crate::error::{Error, Kind, Result};
use crate::interrupt::Progress;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Interval between scans of a disk: a minimum, and a time per layer that keeps the load at about
/// one read a second.
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(60);
const SCAN_INTERVAL_PER_LAYER: Duration = Duration::from_secs(1);
/// The interval below a fork, or if another host uses the disk and scans it itself.
const SCAN_INTERVAL_LONG: Duration = Duration::from_secs(600);
/// Listed layers examined per round.
const LISTED_MAX: usize = 64;

/// The result of following a listed layer's children.
#[derive(PartialEq, Eq)]
enum Above {
    /// They lead to exactly one disk.
    Disk(FileId),
    /// The layer is freed or named, or the path forks at an unnamed layer. That layer is listed
    /// itself when its fork ends.
    Nothing,
    /// The path forks at a snapshot. A named layer is not listed when its fork ends, so this one
    /// must be polled.
    Fork,
    /// A concurrent change interrupted the walk.
    Unknown,
}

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
        drop(self.merge_disk(disk, report).await);
    }

    /// Starts the merges that are due, unless one is running.
    pub(crate) fn merge_if_due(&self) {
        let is_due = self.store.may_have_orphans()
            || !self.chains.merge_schedule.borrow().disks_due(self.device.now()).is_empty();
        if is_due && !self.options.read_only && self.merging.try_lock().is_ok() {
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
        let due = self.chains.merge_schedule.borrow().disks_due(self.device.now());
        for disk in due {
            self.merge_and_reschedule(disk).await?;
        }
        Ok(())
    }

    /// Merges the disk above a listed layer. Returns the delay until the next scan, or `None` to
    /// unlist the layer.
    async fn merge_above(&self, layer: FileId) -> Result<Option<Duration>> {
        let next = match self.above(layer).await? {
            Above::Disk(disk) => self.merge_and_reschedule(disk).await?,
            Above::Nothing | Above::Unknown => SCAN_INTERVAL_MIN,
            // A fork may last indefinitely.
            Above::Fork => SCAN_INTERVAL_LONG,
        };
        let is_needed = self.above(layer).await? != Above::Nothing;
        Ok(is_needed.then_some(next))
    }

    /// Merges a disk's layers and returns the delay until the next scan. Failures are logged, so
    /// that they do not block other disks.
    async fn merge_and_reschedule(&self, disk: FileId) -> Result<Duration> {
        if self.lifecycle.is_closing() {
            return Ok(SCAN_INTERVAL_MIN);
        }
        let next = self.merge_unless_postponed(disk).await?;
        let mut merge_schedule = self.chains.merge_schedule.borrow_mut();
        merge_schedule.disks.remove(&disk);
        if self.inodes.is_open(disk) {
            merge_schedule.disks.insert(disk, self.device.now() + next);
        }
        Ok(next)
    }

    async fn merge_unless_postponed(&self, disk: FileId) -> Result<Duration> {
        let now = self.device.now();
        if let Some(left) = self.chains.merge_schedule.borrow_mut().postponement(disk, now) {
            return Ok(left);
        }
        Ok(match self.merge_disk(disk, Report::scheduled(disk)).await {
            Err(e) if e.kind == Kind::Stopped => return Err(e),
            Err(e) if e.kind == Kind::Interrupted => MERGE_POSTPONEMENT,
            Err(e) if e.kind == Kind::Busy => SCAN_INTERVAL_LONG,
            Err(e) => {
                tracing::warn!(event = "merge", disk = %disk.addr, error = %e, "postponed");
                SCAN_INTERVAL_MIN
            }
            Ok(layers) => SCAN_INTERVAL_MIN
                .max(SCAN_INTERVAL_PER_LAYER * u32::try_from(layers).unwrap_or(u32::MAX)),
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
                if self.chains.merge_schedule.borrow().is_due(layer, now) {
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

    /// Follows the children of a listed layer. They are read unlocked, so the result is a hint.
    async fn above(&self, layer: FileId) -> Result<Above> {
        let (lock, _) = self.locks.read_inode_lock(layer.addr).await?;
        let is_there =
            // Equivalent mutation (layer.birth` with true): the next read finds that the layer is
            // stale.
            |lock: &Lock| lock.generation.birth == layer.birth && lock.mode != LockMode::Deleted;
        if !lock.as_ref().is_some_and(is_there) {
            return Ok(Above::Nothing);
        }
        let mut inode = match self.read_or_acquire_layer(layer).await {
            Err(e) if e.kind == Kind::Stale => return Ok(Above::Nothing),
            inode => inode?,
        };
        if inode.layer.names > 0 {
            return Ok(Above::Nothing);
        }
        for _ in 0..=LAYERS_MAX {
            let Some(child) = inode.layer.only_child() else {
                if inode.layer.names > 0 && inode.layer.children > 1 {
                    return Ok(Above::Fork);
                }
                let disk = inode.layer.disk.filter(|_| inode.layer.children == 0);
                return Ok(disk.map_or(Above::Nothing, |disk| Above::Disk(disk.into())));
            };
            match self.chains.peek_layer(child).await {
                Some(above) => inode = above,
                None => return Ok(Above::Unknown),
            }
        }
        Ok(Above::Unknown)
    }
}
