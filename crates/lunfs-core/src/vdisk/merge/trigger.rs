//! When layers are merged: what lost its name is listed, and disks in use are looked at.
//!
//! - A transaction that leaves a layer without a name and with one child lists it among the orphans
//!   of its host. So it is merged also where nobody uses the disk, and by whoever recovers that
//!   host.
//! - Who uses a disk looks at its layers when it begins, and then now and then: another host may
//!   have deleted a snapshot or the last clone beside it.

use std::ops::Bound;
use std::time::Duration;

use lunfs_format::{BlockNo, Content, EntryBytes, Lock, LockMode};

use crate::chain::LAYERS_MAX;
use crate::error::{Error, Kind, Result};
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Pause between two looks at a disk that is used here, or has a listed layer: at least, and for
/// each of its layers, so that it is about one read a second.
const LOOK_MIN: Duration = Duration::from_secs(60);
const LOOK_EACH: Duration = Duration::from_secs(1);
/// The same where another host uses the disk, which looks itself, or above a fork.
const LOOK_ELSEWHERE: Duration = Duration::from_secs(600);
/// Listed layers that are looked at in one round.
const LISTED_MAX: usize = 64;

/// What is above a layer that is listed.
#[derive(PartialEq, Eq)]
enum Above {
    /// The layers of one disk, and no others.
    Disk(FileId),
    /// It is gone, or has a name, or there is more than one way up from a layer without a name:
    /// whoever takes the last but one away lists that one.
    Nothing,
    /// A snapshot with more than one way up. Whoever takes the last but one away sees the name and
    /// lists nothing: what is below has to be looked at again.
    Fork,
    /// Somebody is just changing it.
    Unknown,
}

impl Disks {
    /// Begins to merge what can be merged, unless that is under way.
    pub(crate) fn merge_if_due(&self) {
        let is_due = self.store.has_orphans()
            || !self.chains.merge_schedule.borrow().disks_due(self.device.now()).is_empty();
        if is_due && !self.options.read_only && self.merging.try_lock().is_ok() {
            self.lifecycle.spawn(&self.weak, |disks| async move {
                if let Err(e) = disks.merge_due().await
                    && e.kind != Kind::Stopped
                {
                    tracing::warn!(event = "merge", error = %e, "layers stay for now");
                }
            });
        }
    }

    async fn merge_due(&self) -> Result<()> {
        let _alone = self.merging.lock().await;
        for layer in self.listed_layers().await? {
            if self.lifecycle.is_closing() {
                return Ok(());
            }
            let next = match self.merge_above(layer).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // One that is damaged keeps no other one.
                Err(e) => {
                    tracing::warn!(event = "merge", layer = %layer.addr, error = %e, "it stays");
                    Some(LOOK_ELSEWHERE)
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
            self.merge_or_put_off(disk).await?;
        }
        Ok(())
    }

    /// Merges what is above a listed layer, and says when to look at it again. `None`: it needs to
    /// be listed no more.
    async fn merge_above(&self, layer: FileId) -> Result<Option<Duration>> {
        let next = match self.above(layer).await? {
            Above::Disk(disk) => self.merge_or_put_off(disk).await?,
            Above::Nothing | Above::Unknown => LOOK_MIN,
            // It may stay for as long as the volume does.
            Above::Fork => LOOK_ELSEWHERE,
        };
        let is_needed = self.above(layer).await? != Above::Nothing;
        Ok(is_needed.then_some(next))
    }

    /// Merges the layers of a disk, and says when to look at it again. One that cannot be merged
    /// keeps no other one.
    async fn merge_or_put_off(&self, disk: FileId) -> Result<Duration> {
        if self.lifecycle.is_closing() {
            return Ok(LOOK_MIN);
        }
        let next = match self.merge_disk(disk).await {
            Err(e) if e.kind == Kind::Stopped => return Err(e),
            Err(e) if e.kind == Kind::Busy => LOOK_ELSEWHERE,
            Err(e) => {
                tracing::warn!(event = "merge", disk = %disk.addr, error = %e, "its layers stay");
                LOOK_MIN
            }
            Ok(layers) => LOOK_MIN.max(LOOK_EACH * u32::try_from(layers).unwrap_or(u32::MAX)),
        };
        let mut merge_schedule = self.chains.merge_schedule.borrow_mut();
        merge_schedule.disks.remove(&disk);
        if self.inodes.is_open(disk) {
            merge_schedule.disks.insert(disk, self.device.now() + next);
        }
        Ok(next)
    }

    /// Layers that are listed here, and whose time has come.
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
                let Some(Orphan::Layer(layer)) = Orphan::of_key(&key) else {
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

    /// What is above a listed layer. But for that layer it is a hint: nothing is held meanwhile.
    async fn above(&self, layer: FileId) -> Result<Above> {
        let (lock, _) = self.locks.read_inode_lock(layer.addr).await?;
        let is_there =
            |lock: &Lock| lock.generation.birth == layer.birth && lock.mode != LockMode::Deleted;
        if !lock.as_ref().is_some_and(is_there) {
            return Ok(Above::Nothing);
        }
        let mut body = match self.layer_now(layer).await {
            Err(e) if e.kind == Kind::Stale => return Ok(Above::Nothing),
            body => body?,
        };
        if body.layer.names > 0 {
            return Ok(Above::Nothing);
        }
        for _ in 0..=LAYERS_MAX {
            let Some(child) = body.layer.only_child() else {
                if body.layer.names > 0 && body.layer.children > 1 {
                    return Ok(Above::Fork);
                }
                let disk = body.layer.disk.filter(|_| body.layer.children == 0);
                return Ok(disk.map_or(Above::Nothing, |disk| Above::Disk(disk.into())));
            };
            match self.chains.peek_layer(child).await {
                Some(above) => body = above,
                None => return Ok(Above::Unknown),
            }
        }
        Ok(Above::Unknown)
    }
}
