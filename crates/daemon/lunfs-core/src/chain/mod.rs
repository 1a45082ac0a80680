//! The chain layer: finds and locks the top layer of a disk, and reads through its backing chain.
//! It owns the cache of chains and the merge schedule.
//!
//! | file | contents |
//! |---|---|
//! | `lookup` | loading chains and resolving extents |
//! | `runs` | what a chain provides for each extent, and the cache of that |
//! | `absent`, `source` | waiting for blocks that an incomplete layer lacks; where they are |
//! | `ancestors` | read-ahead hints |
//! | `user` | the one host that writes a disk, and the hand-over to the next |
//! | `effect` | what precedes a change, so that no redo log undoes it |
//! | `schedule` | when chains are next examined for merging |
//!
//! Invariants:
//! - A top is not frozen and has one name (its disk) and no children. Backing layers are frozen.
//! - Layers are looked up first, then locked with their disks in address order and revalidated.
//! - R53: no function here returns a top with an abandoned flush log, but `lock_disks_unreplayed`.

pub(crate) mod absent;
pub(crate) mod ancestors;
pub(crate) mod effect;
pub(crate) mod lookup;
pub(crate) mod runs;
pub(crate) mod schedule;
pub(crate) mod source;
pub(crate) mod user;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use futures_util::future::join_all;
use lunfs_format::{Access, BlockNo, Content, FileKind, Inode, Layer, LayerRef, Superblock, Tree};

use self::absent::Absences;
use self::effect::{Effect, Listings};
use self::lookup::Chain;
use self::schedule::MergeSchedule;
use crate::base::Base;
use crate::budget::Budget;
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::inode::{Inodes, ensure_file};
use crate::lifecycle::{Lifecycle, upcall};
use crate::lock::Locks;
use crate::lock::table::{LockId, ReadGuard, WriteGuard};
use crate::membership::Membership;
use crate::store::Store;
use crate::types::{Boxed, FileId};

impl From<LayerRef> for FileId {
    fn from(layer: LayerRef) -> FileId {
        FileId { addr: layer.addr, birth: layer.birth }
    }
}

impl From<FileId> for LayerRef {
    fn from(id: FileId) -> LayerRef {
        LayerRef { addr: id.addr, birth: id.birth }
    }
}

/// Maximum length of a backing chain.
pub(crate) const LAYERS_MAX: u32 = 1024;

/// Exclusive access to the inode that holds a file's data: the file itself, or the top of a disk.
pub(crate) struct Contents {
    /// The file or top layer.
    pub id: FileId,
    pub guard: WriteGuard,
    _disk: Option<WriteGuard>,
}

/// Shared access to a file's data, for reads and for writes that neither resize nor free blocks.
pub(crate) struct SharedContents {
    /// The file or top layer.
    pub id: FileId,
    pub guard: ReadGuard,
    /// The disk's guard, if `id` is a top layer.
    pub disk: Option<ReadGuard>,
}

impl Contents {
    /// Wraps the guard of a plain file, or of an inode whose data is not accessed.
    pub fn of_file(file: FileId, guard: WriteGuard) -> Contents {
        Contents { id: file, guard, _disk: None }
    }
}

/// Replays flush logs, which takes the data path.
pub(crate) trait Replayer {
    /// Leaves a disk without an abandoned flush log. The caller holds no guard.
    fn replay_flush_log(&self, disk: FileId) -> Boxed<'_, Result<()>>;
}

/// Backing chains of disks.
pub(crate) struct Chains {
    weak: Weak<Chains>,
    sb: Rc<Superblock>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    listings: Weak<dyn Listings>,
    replayer: Weak<dyn Replayer>,
    /// Cached backing chains, each with the lock that keeps it valid.
    pub(crate) cached: RefCell<BTreeMap<FileId, (BlockNo, Rc<Chain>)>>,
    /// When chains are next examined for layers to merge.
    pub(crate) merge_schedule: RefCell<MergeSchedule>,
    /// Requests for the blocks that incomplete layers lack.
    pub(crate) absences: Absences,
    /// The memory of all cached maps.
    pub(crate) budget: Budget,
}

/// Decodes an entry of the snapshot table.
pub(crate) fn decode_snapshot(disk: FileId, value: &[u8]) -> Result<lunfs_format::Snapshot> {
    lunfs_format::Snapshot::decode(value)
        .map_err(|e| Error::damaged(disk.addr, format!("an entry of its snapshots: {e}")))
}

impl Chains {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        listings: Weak<dyn Listings>,
        replayer: Weak<dyn Replayer>,
    ) -> Rc<Chains> {
        Rc::new_cyclic(|weak| Chains {
            weak: weak.clone(),
            sb: base.sb.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            listings,
            replayer,
            cached: RefCell::default(),
            merge_schedule: RefCell::default(),
            absences: Absences::default(),
            budget: Budget::default(),
        })
    }

    /// Locks a file's data exclusively, and prepares a change of it.
    pub(crate) async fn lock_contents(&self, file: FileId, effect: Effect) -> Result<Contents> {
        let guard = self.locks.acquire(file).await?;
        let inode = self.inodes.current(file);
        ensure_file(&inode)?;
        if inode.top.is_none() {
            Box::pin(self.prepare_change([&guard, &guard], effect)).await?;
            return Ok(Contents::of_file(file, guard));
        }
        drop(guard);
        let (disk, id, guard) = self.lock_disk(file).await?;
        self.become_user(file).await?;
        Box::pin(self.prepare_change([&disk, &guard], effect)).await?;
        self.supersede_previous_user(file, effect);
        Ok(Contents { id, guard, _disk: Some(disk) })
    }

    /// Locks a disk and its top. Returns the disk's guard, the top and its guard.
    pub(crate) async fn lock_disk(&self, disk: FileId) -> Result<(WriteGuard, FileId, WriteGuard)> {
        let (mut guards, top) = self.lock_disk_and(disk, None).await?;
        Ok((take_guard(&mut guards, disk)?, top, take_guard(&mut guards, top)?))
    }

    /// Locks a disk, its top and `other`. Returns the guards and the top.
    pub(crate) async fn lock_disk_and(
        &self,
        disk: FileId,
        other: Option<FileId>,
    ) -> Result<(Vec<WriteGuard>, FileId)> {
        let (guards, tops) = self.lock_disks(&[disk], other.as_slice()).await?;
        Ok((guards, tops[0]))
    }

    /// Locks several disks, their tops and `others` together. Returns the guards and the tops.
    pub(crate) async fn lock_disks(
        &self,
        disks: &[FileId],
        others: &[FileId],
    ) -> Result<(Vec<WriteGuard>, Vec<FileId>)> {
        // Each further round follows the death of a host that has had one of the disks since.
        loop {
            let (guards, tops) = self.lock_disks_unreplayed(disks, others).await?;
            let is_abandoned = |top: &FileId| self.inodes.abandoned_flush_log(*top).is_some();
            let Some(index) = tops.iter().position(is_abandoned) else { return Ok((guards, tops)) };
            drop(guards);
            upcall(&self.replayer).replay_flush_log(disks[index]).await?;
        }
    }

    /// The same for work that neither reads nor keeps the current state of the disks, and so also
    /// succeeds with a flush log that cannot be replayed.
    pub(crate) async fn lock_disks_unreplayed(
        &self,
        disks: &[FileId],
        others: &[FileId],
    ) -> Result<(Vec<WriteGuard>, Vec<FileId>)> {
        let mut tops = self.tops_of(disks).await?;
        loop {
            if disks.len() > 1 {
                // Acquire concurrently, so that remote guests stall for the slowest transfer rather
                // than the sum.
                join_all(tops.iter().map(async |top| drop(self.locks.acquire(*top).await))).await;
            }
            let objects = disks.iter().chain(&tops).chain(others).copied();
            let lock_ids: Vec<LockId> = objects.map(LockId::from).collect();
            let held = self.locks.acquire_all(&lock_ids).await;
            let now = match &held {
                Ok(_) => disks.iter().map(|disk| self.top_of(*disk)).collect::<Result<_>>()?,
                // A top was replaced and freed, or the reference is corrupt.
                Err(e) if e.kind == Kind::Stale => self.tops_of(disks).await?,
                Err(_) => tops.clone(),
            };
            if now != tops {
                tops = now;
                continue;
            }
            let guards = held?;
            for (disk, top) in disks.iter().zip(&tops) {
                check_top(*top, &self.inodes.current(*top))?;
                self.inodes.state(*disk).top.set(Some(*top));
            }
            return Ok((guards, tops));
        }
    }

    /// Follows the acquisition of a layer's lock: replays its flush log soon, if it has one. The
    /// checker takes the log of a live holder for open, unless a failed replay has listed it.
    pub(crate) fn spawn_replay(&self, layer: &Layer) {
        let (Some(_), Some(disk), 1..) = (layer.flush_log, layer.disk, layer.names) else { return };
        self.lifecycle.spawn(&self.weak, move |chains| async move {
            // The disk's next use gets the same error.
            let _ = chains.lock_disk(disk.into()).await;
        });
    }

    async fn tops_of(&self, disks: &[FileId]) -> Result<Vec<FileId>> {
        let tops = disks.iter().map(async |disk| {
            let _guard = self.locks.acquire(*disk).await?;
            self.top_of(*disk)
        });
        join_all(tops).await.into_iter().collect()
    }

    /// Takes shared guards on a disk and its top, for reading.
    pub(crate) async fn lock_disk_shared(&self, disk: FileId) -> Result<SharedContents> {
        if let Some(shared) = self.share_held(disk, Access::Read).await {
            return Ok(shared);
        }
        let (guard, id, top) = self.lock_disk(disk).await?;
        if self.inodes.state(disk).handles.writing.get() > 0 {
            // The destination of a migration probes the disk.
            self.release_borrowed_soon(disk);
        }
        Ok(SharedContents { id, guard: top.downgrade(), disk: Some(guard.downgrade()) })
    }

    /// The fast path: this host holds both locks and may use the disk.
    async fn share_held(&self, disk: FileId, access: Access) -> Option<SharedContents> {
        let entry = self.locks.table.find_exact(disk.into())?;
        entry.held()?;
        let top =
            FileId::from(self.inodes.current_ref(disk).top.filter(|top| top.addr != disk.addr)?);
        let lock_ids = if disk < top { [disk, top] } else { [top, disk] };
        let first = self.locks.shared_if_held(LockId::from(lock_ids[0])).await?;
        let second = self.locks.shared_if_held(LockId::from(lock_ids[1])).await?;
        // The top may have changed during the wait for the guards.
        if self.inodes.current_ref(disk).top != Some(top.into())
            || self.inodes.abandoned_flush_log(top).is_some()
            || !self.may_access(disk, access).await
        {
            return None;
        }
        check_top(top, &self.inodes.current_ref(top)).ok()?;
        self.inodes.state(disk).top.set(Some(top));
        let (guard, of_disk) = if disk < top { (second, first) } else { (first, second) };
        Some(SharedContents { id: top, guard, disk: Some(of_disk) })
    }

    /// Takes shared guards on a file's data if this host already holds the locks.
    pub(crate) async fn try_lock_contents_shared(
        &self,
        file: FileId,
        access: Access,
    ) -> Option<SharedContents> {
        let guard = self.locks.shared_if_held(file.into()).await?;
        let inode = self.inodes.current_ref(file);
        ensure_file(&inode).ok()?;
        if inode.top.is_none() {
            return Some(SharedContents { id: file, guard, disk: None });
        }
        drop(guard);
        self.share_held(file, access).await
    }

    /// The top of a disk. The caller holds the disk's guard.
    pub(crate) fn top_of(&self, disk: FileId) -> Result<FileId> {
        let inode = self.inodes.current(disk);
        let top = inode.top.ok_or_else(|| match inode.nlink {
            0 => Error::new(Kind::Stale, format!("the disk at {} is gone", disk.addr)),
            _ => Error::new(Kind::Invalid, "it is a plain file, not a disk"),
        })?;
        if top.addr == disk.addr {
            return Err(own_top_error(disk));
        }
        Ok(top.into())
    }

    /// Schedules a merge scan of the disk, unless one is scheduled.
    fn schedule_merge(&self, disk: FileId) {
        let now = self.device.now();
        self.merge_schedule.borrow_mut().disks.entry(disk).or_insert(now);
    }
}

/// Takes the snapshot table out of a disk's inode.
pub(crate) fn snapshot_table(inode: &mut Inode) -> Tree {
    match std::mem::take(&mut inode.content) {
        Content::Tree(table) => table,
        Content::Empty | Content::Bytes(_) => Tree::Empty,
    }
}

/// Removes the guard of `id` from `guards`.
pub(crate) fn take_guard(guards: &mut Vec<WriteGuard>, id: FileId) -> Result<WriteGuard> {
    let at = guards.iter().position(|guard| guard.entry.addr == id.addr);
    at.map(|at| guards.swap_remove(at)).ok_or_else(|| own_top_error(id))
}

/// Verifies that a top is writable and unshared before the disk writes to it.
fn check_top(id: FileId, inode: &Inode) -> Result<()> {
    let layer = &inode.layer;
    let is_top = inode.kind == FileKind::Layer && !layer.frozen;
    if is_top && (layer.names, layer.children) == (1, 0) {
        return Ok(());
    }
    Err(Error::damaged(id.addr.plus(1), "a disk's top is not a writable, unshared layer"))
}

fn own_top_error(disk: FileId) -> Error {
    Error::damaged(disk.addr.plus(1), "a disk is its own top")
}
