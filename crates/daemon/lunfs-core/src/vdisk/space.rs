//! Describes a disk and the space of it and its snapshots, without taking any lock.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --+--> 1        deleting the disk frees T, 3 and 2, and those blocks
//!                            |             of 1 that the clone has overwritten
//!   clone -----------> T ----+
//! ```
//!
//! Sizes of whole layers are in their inodes. Whatever depends on the overlap of two layers needs a
//! scan of their maps, which reads about 30 KiB for each GiB of data.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::Holder;
use lunfs_rules::disk_state::{Condition, DiskState};

use super::Disks;
use super::census::{Account, Census, DiskSpace, SnapshotSpace};
use super::family::Family;
use super::family::maps::MapScan;
use super::family::peek::{Ask, PeekedTree};
use super::snapshot::SnapshotStatus;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::file::state::Subject;
use crate::map_cache::Recall;
use crate::types::{Boxed, FileId};

/// How the attempts read: the tree may change under each.
pub(super) const ATTEMPTS: [Ask; 4] =
    [Ask::UnlessRunning, Ask::UnlessRunning, Ask::Always, Ask::Always];
/// Scans of families serve their other disks for this multiple of their duration.
const REUSE_FACTOR: u32 = 4;

/// Which figures of a disk are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Figures {
    /// Those that need no scan. `kept` may then be too low.
    OfLayers,
    /// Also an exact `kept`, which needs a scan only if clones share layers that it would free.
    OfDisk,
    /// All.
    All,
}

/// A disk as its inodes describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskStatus {
    /// Its size in bytes.
    pub size: u64,
    /// The blocks of its top and its snapshot table.
    pub blocks: u64,
    /// The blocks of its flush log.
    pub flush_log: u64,
    /// The host that writes it, unless that is known to have ended.
    pub user: Option<Holder>,
    /// Its space stays allocated.
    pub is_thick: bool,
    /// Some of its data has not arrived from its source.
    pub is_incomplete: bool,
    /// Its state, if all figures were asked for.
    pub state: DiskState,
    /// The values of the extended attributes that were asked for.
    pub attributes: Vec<Option<Vec<u8>>>,
    /// Its snapshots, in the order of their names.
    pub snapshots: Vec<(SnapshotStatus, SnapshotSpace)>,
    /// Its other figures.
    pub space: DiskSpace,
}

/// The last scans of whole families, so that a listing does not repeat one for each disk. They
/// expire together, because a listing alternates between families.
#[derive(Default)]
pub(super) struct RecentScans {
    until: Cell<Instant>,
    accounts: RefCell<BTreeMap<FileId, Rc<Account>>>,
}

impl Disks {
    /// Describes a disk, or returns `None` for another file. If another host uses the disk, its
    /// size and space may be a few seconds old.
    pub fn disk_status<'a>(
        &'a self,
        disk: FileId,
        figures: Figures,
        attributes: &'a [&'a [u8]],
    ) -> Boxed<'a, Result<Option<DiskStatus>>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let mut status = Err(Kind::Stale.into());
            for ask in ATTEMPTS {
                status = self.try_disk_status(disk, ask, figures, attributes).await;
                if !status.as_ref().is_err_and(|e| matches!(e.kind, Kind::Stale | Kind::Corrupt)) {
                    break;
                }
            }
            // R1: even cached data is returned only under a valid lease.
            self.device.wait_for_lease().await?;
            match status {
                Err(e) if e.kind == Kind::Invalid => Ok(None),
                Err(e) if matches!(e.kind, Kind::Stale | Kind::Corrupt) => {
                    self.explain(disk, e).await
                }
                status => status.map(Some),
            }
        })
    }

    /// Tells damage from deletions and other changes, under the locks.
    async fn explain(&self, disk: FileId, error: Error) -> Result<Option<DiskStatus>> {
        if !self.files.getattr(disk).await?.is_disk {
            return Ok(None);
        }
        let (_guard, top, _top) = self.chains.lock_disk(disk).await?;
        self.chains.chain(top).await?;
        for snapshot in self.held_snapshots(disk).await? {
            self.snapshot_chain(disk, snapshot.layer.into(), snapshot.size).await?;
        }
        match (self.inodes.current(disk).nlink, error.kind) {
            (1.., Kind::Stale) => Err(Error::new(Kind::Busy, "its layers keep changing")),
            _ => Err(error),
        }
    }

    async fn try_disk_status(
        &self,
        disk: FileId,
        ask: Ask,
        figures: Figures,
        names: &[&[u8]],
    ) -> Result<DiskStatus> {
        let top = self.inodes.states.borrow().get(&disk).and_then(|state| state.top.get());
        if let Some(top) = top.filter(|_| figures != Figures::OfLayers) {
            // Without space for it, the pending extents are only missing from the overlaps.
            drop(self.inodes.write_back_earlier(top, Recall::Nothing).await);
        }
        let mut family = self.sound_family_of(disk, ask).await?;
        let account = self.account_for(&mut family, disk, figures).await?;
        let (relative, nodes) = (&family.disks[&disk], PeekedTree::new(self, disk));
        let mut attributes = Vec::new();
        for name in names {
            attributes.push(read_value(&nodes, &relative.inode.xattrs, name).await?);
        }
        let is_incomplete = family.layers.values().any(|it| it.layer.filled.is_some());
        let mut state = DiskState::default();
        if figures == Figures::All {
            let of = Subject { file: disk, inode: &relative.inode, nodes: &nodes, snapshot: None };
            for fact in BTreeSet::from_iter(self.files.read_state(of).await?.0.facts) {
                if is_incomplete || fact.condition != Condition::Incomplete {
                    state.facts.push(self.chains.with_host_name(fact).await);
                }
            }
        }
        let top = &family.layers[&relative.top];
        let pending = self.inodes.states.borrow().get(&relative.top).map_or(0, |it| it.growth());
        let space_of = |it: &SnapshotStatus| account.1.get(&it.layer).copied().unwrap_or_default();
        Ok(DiskStatus {
            size: top.size,
            blocks: relative.inode.blocks.saturating_add(top.blocks).saturating_add_signed(pending),
            flush_log: top.layer.flush_log.map_or(0, |log| log.blocks.into()),
            user: relative.inode.user.filter(|user| !self.members.has_ended(*user)),
            is_thick: relative.is_thick,
            is_incomplete,
            state,
            attributes,
            snapshots: relative.snapshots.iter().map(|it| (it.clone(), space_of(it))).collect(),
            space: account.0,
        })
    }

    async fn account_for(
        &self,
        family: &mut Family,
        disk: FileId,
        figures: Figures,
    ) -> Result<Rc<Account>> {
        let mut census = Census::new(family, [disk]);
        let reduced = &census.disks[&disk].deletion.reduced;
        if let [top] = census.needs.layers[..] {
            let (referenced, freeing) = (Some(family.layers[&top].blocks), Some(0));
            return Ok(Rc::new((
                DiskSpace { referenced, freeing, ..DiskSpace::default() },
                BTreeMap::new(),
            )));
        }
        if figures == Figures::OfLayers || (figures == Figures::OfDisk && reduced.is_empty()) {
            return Ok(Rc::new(census.account(family, disk)));
        }
        let began = self.device.now();
        if let Some(account) = self.recent_scans.get(&family.disks[&disk].snapshots, disk, began) {
            return Ok(account);
        }
        let is_shared = !reduced.iter().all(|at| census.needs.is_closed(*at));
        if is_shared {
            let root = *census.needs.layers.last().expect("a disk has a top");
            self.add_readers(family, root).await?;
            census = Census::new(family, family.disks.keys().copied());
        }
        let layers = census.needs.layers.clone();
        census.scan(MapScan::new(self, family, &layers, 0..u64::MAX, false)).await?;
        let account_of = |id: &FileId| (*id, Rc::new(census.account(family, *id)));
        let accounts: BTreeMap<_, _> = census.disks.keys().map(account_of).collect();
        let account = accounts[&disk].clone();
        if is_shared {
            self.recent_scans.add(accounts, began, self.device.now());
        }
        Ok(account)
    }

    /// Checkpoints a disk that a command has changed, where other hosts read it without its lock.
    pub fn publish(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        self.recent_scans.accounts.take();
        Box::pin(self.store.with_space(async move || self.chains.publish(disk).await))
    }
}

impl RecentScans {
    /// A second scan of a family drops all others, so no figure is kept for longer than one round
    /// through the families.
    fn add(&self, new: BTreeMap<FileId, Rc<Account>>, began: Instant, now: Instant) {
        let mut accounts = self.accounts.borrow_mut();
        let is_repeated = new.keys().any(|disk| accounts.contains_key(disk));
        if began >= self.until.get() || is_repeated || accounts.is_empty() {
            accounts.clear();
            self.until.set(began);
        }
        accounts.extend(new);
        self.until.set(self.until.get() + now.since(began) * (1 + REUSE_FACTOR));
    }

    /// The figures of a disk, if they are recent and cover these snapshots.
    fn get(&self, snapshots: &[SnapshotStatus], disk: FileId, now: Instant) -> Option<Rc<Account>> {
        let accounts = self.accounts.borrow();
        let account = accounts.get(&disk).filter(|_| now < self.until.get())?;
        let layers: BTreeSet<&FileId> = snapshots.iter().map(|it| &it.layer).collect();
        layers.into_iter().eq(account.1.keys()).then(|| account.clone())
    }
}
