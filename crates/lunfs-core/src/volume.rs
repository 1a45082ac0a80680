//! One mount of a volume: its state, and how it joins, serves and leaves.
//!
//! Join (join.rs), heartbeats and doorbells (service.rs) and unmount (leave.rs) are the same in the
//! simulator and in a real host; the caller only polls `serve` beside its operations.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::{Rc, Weak};

use futures_util::future::{Either, join_all, select};
use lunfs_format::{BlockNo, HeartbeatState, Holder, SlotNo, Superblock};
use tokio::sync::{Mutex, Notify};

use crate::allocate::{Allocator, Fruitless, Room};
use crate::counters::Counters;
use crate::device::Device;
use crate::disk::{Later, Stack};
use crate::error::{Error, Kind, Result};
use crate::inode::{InodeState, WriteBackLimits};
use crate::interrupt::Interrupt;
use crate::journal::Journal;
use crate::lifecycle::{Lifecycle, Phase};
use crate::locks::Locks;
use crate::membership::{Membership, Recovered};
use crate::meta::Cache;
use crate::openers;
use crate::page_cache::PageCache;
use crate::range_locks::LockOwners;
use crate::types::{Boxed, FileId, HostStatus, LockStatus, MountOptions, Space, StopReason};
use crate::view::Readings;

/// How often an operation looks for space: what it finds may suffice for a single extent, or
/// another host be faster.
const SPACE_TRIES: u32 = 16;

/// A mounted volume.
pub struct Volume {
    weak: Weak<Volume>,
    pub(crate) sb: Rc<Superblock>,
    pub(crate) device: Rc<Device>,
    pub(crate) lifecycle: Rc<Lifecycle>,
    pub(crate) members: Rc<Membership>,
    pub(crate) options: Rc<MountOptions>,
    pub(crate) locks: Locks,
    pub(crate) cache: RefCell<Cache>,
    pub(crate) alloc: RefCell<Allocator>,
    pub(crate) readings: RefCell<Readings>,
    pub(crate) inodes: RefCell<BTreeMap<FileId, Rc<InodeState>>>,
    /// Files that other hosts have open for writing.
    pub(crate) openers_seen: RefCell<openers::Seen>,
    /// Deleted files, of this host and of others.
    pub(crate) deleted: RefCell<openers::Deleted>,
    /// Other hosts are being asked about some.
    pub(crate) asking: Mutex<()>,
    /// Questions at the doorbell that this host is looking at.
    pub(crate) answering: RefCell<BTreeSet<(u32, u64)>>,
    /// Programs of this host that lock files.
    pub(crate) lock_owners: RefCell<LockOwners>,
    /// What is below the tops and in the snapshots that this host holds, and by which lock.
    pub(crate) stacks: RefCell<BTreeMap<FileId, (BlockNo, Rc<Stack>)>>,
    /// Merging is under way.
    pub(crate) merging: Mutex<()>,
    /// When it is to go on.
    pub(crate) later: RefCell<Later>,
    /// What merges changed below each disk since this host took its lock: locks of layers.
    pub(crate) merged: RefCell<BTreeMap<BlockNo, BTreeSet<BlockNo>>>,
    /// How often a layer got a child beside another one here.
    pub(crate) layers_shared: Cell<u64>,
    /// The page cache above, if there is one.
    pub(crate) page_cache: OnceCell<Weak<dyn PageCache>>,
    pub(crate) journal_cell: OnceCell<Rc<Journal>>,
    /// The last compound in which a file lost set-id bits or capabilities; 0: none did.
    pub(crate) privileges_lost: Cell<u64>,
    pub(crate) orphans_cell: OnceCell<FileId>,
    /// The service that writes back is at work, or unmount, which it must not disturb.
    pub(crate) writing_back: Mutex<()>,
    pub(crate) flushing: Mutex<()>,
    pub(crate) write_back_limits: Cell<WriteBackLimits>,
    pub(crate) dirtied: Notify,
    pub(crate) reaping: Mutex<()>,
    /// What runs now was asked for by a user without privileges.
    pub(crate) is_for_user: Cell<bool>,
    /// When this host last looked for space and found none.
    pub(crate) space_sought: Mutex<Fruitless>,
}

impl Volume {
    pub(crate) fn new(sb: Superblock, device: Device, options: MountOptions) -> Rc<Volume> {
        let (device, sb, options) = (Rc::new(device), Rc::new(sb), Rc::new(options));
        let lifecycle = Lifecycle::new();
        Rc::new_cyclic(|weak| Volume {
            weak: weak.clone(),
            alloc: RefCell::new(Allocator::new(sb.geometry(), 0)),
            members: Rc::new(Membership::new(&device, &lifecycle, &sb, &options, weak.clone())),
            sb,
            device,
            lifecycle,
            options,
            locks: Locks::default(),
            cache: RefCell::default(),
            readings: RefCell::default(),
            inodes: RefCell::default(),
            openers_seen: RefCell::default(),
            deleted: RefCell::default(),
            asking: Mutex::new(()),
            answering: RefCell::default(),
            lock_owners: RefCell::default(),
            stacks: RefCell::default(),
            merging: Mutex::new(()),
            later: RefCell::default(),
            merged: RefCell::default(),
            layers_shared: Cell::new(0),
            page_cache: OnceCell::new(),
            journal_cell: OnceCell::new(),
            orphans_cell: OnceCell::new(),
            writing_back: Mutex::new(()),
            flushing: Mutex::new(()),
            write_back_limits: Cell::default(),
            privileges_lost: Cell::default(),
            dirtied: Notify::new(),
            reaping: Mutex::new(()),
            is_for_user: Cell::new(false),
            space_sought: Mutex::default(),
        })
    }

    pub(crate) fn weak(&self) -> Weak<Volume> {
        self.weak.clone()
    }

    /// The root directory.
    pub fn root(&self) -> FileId {
        FileId { addr: self.sb.root, birth: self.sb.root_birth }
    }

    /// This mount's slot.
    pub fn slot(&self) -> SlotNo {
        self.members.slot()
    }

    /// This mount's slot and its incarnation.
    pub fn me(&self) -> Holder {
        self.members.me()
    }

    /// Was this volume ever mounted in this incarnation of a slot?
    pub fn has_had_incarnation(&self, life: Holder) -> bool {
        self.members.has_had_incarnation(life)
    }

    /// What the volume says of itself.
    pub fn superblock(&self) -> &Superblock {
        &self.sb
    }

    /// Why this mount stopped, if it did.
    pub fn stopped(&self) -> Option<StopReason> {
        if self.lifecycle.phase.get() == Phase::Ended {
            return Some(StopReason::Unmounted);
        }
        self.device.stopped().map(StopReason::Stopped)
    }

    /// Did a flush fail? What was answered before may be lost, and no later flush says so.
    pub fn has_lost_writes(&self) -> bool {
        self.device.has_lost_writes()
    }

    /// Is its lease over, so that operations wait?
    pub fn is_lease_expired(&self) -> bool {
        !self.device.has_lease()
    }

    /// What happened so far.
    pub fn counters(&self) -> Counters {
        self.device.counters.get()
    }

    pub(crate) fn journal(&self) -> &Rc<Journal> {
        self.journal_cell.get().expect("a mounted volume has a journal")
    }

    pub(crate) fn own_orphans(&self) -> FileId {
        *self.orphans_cell.get().expect("a mounted volume has an orphan directory")
    }

    /// Our orphan directory: what is given up may need it, so its lock is released only where
    /// another host asks for it, and beside no other.
    pub(crate) fn is_kept(&self, addr: lunfs_format::BlockNo) -> bool {
        self.orphans_cell.get().is_some_and(|o| o.addr == addr)
    }

    pub(crate) fn writable(&self) -> Result<()> {
        if self.options.read_only {
            return Err(Error::new(Kind::ReadOnly, "mounted read-only"));
        }
        Ok(())
    }

    /// Runs a task of the volume's own beside the operations.
    pub(crate) fn spawn<F>(&self, task: impl FnOnce(Rc<Volume>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        self.lifecycle.spawn(&self.weak, task);
    }

    /// Runs a task that other hosts may wait for.
    pub(crate) fn spawn_service<F>(&self, task: impl FnOnce(Rc<Volume>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        self.lifecycle.spawn_service(&self.weak, task);
    }

    /// Runs an operation that `interrupt` may end while it waits.
    pub async fn interruptible<T>(
        &self,
        interrupt: &Rc<Interrupt>,
        operation: impl Future<Output = T>,
    ) -> T {
        self.lifecycle.interruptible(interrupt, operation).await
    }

    /// Waits until this host may write, which a suspended one may not, or until `interrupt` is
    /// raised.
    pub async fn ready(&self, interrupt: &Interrupt) -> Result<()> {
        match select(pin!(self.device.wait_for_lease()), pin!(interrupt.wait())).await {
            Either::Left((passed, _)) => passed.map(drop),
            Either::Right(_) => Err(Kind::Interrupted.into()),
        }
    }

    pub(crate) fn note_dirty(&self) {
        self.dirtied.notify_one();
    }

    /// Runs an operation; when no space is left, other hosts are asked for some and it runs again.
    pub(crate) async fn with_space<T>(&self, op: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let _operation = self.lifecycle.operation()?;
        let answer = self.seeking_space(op).await;
        // What it says of the volume ("exists", attributes) may be of the past on a host that was
        // stopped meanwhile.
        self.device.wait_for_lease().await?;
        answer
    }

    async fn seeking_space<T>(&self, mut op: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut waits = 0;
        for round in 0..SPACE_TRIES {
            match op().await {
                Err(e) if e.kind == Kind::NoSpace => {
                    if round == 0 {
                        self.settle_freed().await?;
                    } else if !self.seek_space(&mut waits).await? {
                        return Err(e);
                    }
                }
                other => return other,
            }
        }
        op().await
    }

    /// Everything acknowledged so far survives any crash from now on.
    pub fn sync(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            self.write_back_with_space().await?;
            self.flush_data(self.device.flushes_begun()).await?;
            self.journal().commit(&self.device).await
        })
    }

    /// Writes back every file with pending changes, with space from other hosts if need be.
    pub(crate) async fn write_back_with_space(&self) -> Result<()> {
        self.seeking_space(async || self.write_back_dirty().await).await
    }

    /// Writes back every file with pending changes. An error of one does not keep the others.
    async fn write_back_dirty(&self) -> Result<()> {
        let dirty: Vec<FileId> =
            self.inodes.borrow().values().filter(|i| i.is_dirty()).map(|i| i.id).collect();
        let mut first = Ok(());
        for id in dirty {
            match self.write_back_living(id).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Err(e) => {
                    let what = format!("file {} cannot be written back: {e}", id.addr);
                    first = first.and(Err(Error::new(e.kind, what)));
                }
                Ok(()) => {}
            }
        }
        first
    }

    /// Writes back a file's pending changes; what was pending of a file that is gone went with it.
    async fn write_back_living(&self, id: FileId) -> Result<()> {
        match self.hold_dirty(id).await {
            // Its own lock says so. Of any other lock the same would be a failure like others.
            Err(e) if e.kind == Kind::Stale => Ok(()),
            Err(e) => Err(e),
            Ok(Some(guard)) => self.write_back(&guard).await,
            Ok(None) => Ok(()),
        }
    }

    /// Space of the volume, as last seen. A group that cannot be read has none.
    pub fn space(&self) -> Boxed<'_, Result<Space>> {
        Box::pin(async move {
            let initialised = self.initialised().await?;
            let to_read = self.alloc.borrow_mut().unread(initialised);
            for chunk in to_read.chunks(32) {
                let peeks = chunk.iter().map(async |index| (*index, self.peek_group(*index).await));
                for (index, peek) in join_all(peeks).await {
                    match peek {
                        Ok(seen) => {
                            let header = seen.and_then(|(_, header)| header);
                            let free = header.map_or(0, |header| header.bitmap.count_free());
                            self.alloc.borrow_mut().saw(index, Room::new(free));
                        }
                        Err(e) if e.kind == Kind::Io => {
                            if self.alloc.borrow_mut().could_not_see(index) {
                                let error = &e;
                                tracing::warn!(event = "cluster", index, %error, "is not counted");
                            }
                        }
                        Err(e) => return Err(e),
                    }
                }
            }
            let per_group = self.sb.group_blocks - 2;
            let sums = self.alloc.borrow().space(initialised);
            Ok(Space {
                total: self.sb.group_count * u64::from(per_group),
                free: sums.free,
                available: sums.for_users,
                available_to_root: sums.for_root,
            })
        })
    }

    /// All slots in use, read now.
    pub fn hosts(&self) -> Boxed<'_, Result<Vec<HostStatus>>> {
        Box::pin(async move {
            let seen = self.members.region.scan(&self.device).await?;
            Ok(seen
                .into_iter()
                .filter(|s| s.heartbeat.as_ref().is_none_or(|p| p.state != HeartbeatState::Free))
                .map(|s| HostStatus {
                    slot: s.slot,
                    is_self: s.slot == self.members.slot(),
                    silence_ms: self
                        .members
                        .silence_of(s.slot)
                        .map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
                    heartbeat: s.heartbeat,
                })
                .collect())
        })
    }

    /// The locks this host holds.
    pub fn locks(&self) -> Vec<LockStatus> {
        self.locks
            .held()
            .iter()
            .filter_map(|entry| {
                let lock = entry.held()?;
                Some(LockStatus {
                    addr: entry.addr,
                    mode: lock.mode,
                    holder: lock.holder,
                    generation: lock.generation,
                })
            })
            .collect()
    }
}

impl Recovered for Volume {
    fn recovered(&self, journal: BlockNo, slot: SlotNo, incarnation: u64) {
        self.spawn(move |volume| async move {
            match volume.adopt_from(journal, slot, incarnation).await {
                Err(e) if e.kind != Kind::Stopped => {
                    let slot = slot.0;
                    tracing::warn!(event = "adopt", slot, error = %e, "orphans stay listed");
                }
                Ok(()) | Err(_) => {}
            }
        });
    }
}
