//! One mount of a volume: constructs the layers and reports their status.
//!
//! Mounting (join.rs), background tasks (tasks.rs) and unmounting (leave.rs) are the same in the
//! simulator and on a real host. The caller polls `serve` concurrently with its operations.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::{
    AgentState, Heartbeat, HeartbeatState, Holder, ReservationKey, SlotNo, Superblock,
};
use lunfs_rules::rejoin::{Confirmed, Refusal};
use tokio::sync::Mutex;

use crate::base::Base;
use crate::chain::Chains;
use crate::counters::Counters;
use crate::data::DataPath;
use crate::device::Device;
use crate::directory::Directories;
use crate::error::{Kind, Result};
use crate::file::Files;
use crate::inode::Inodes;
use crate::interrupt::Interrupt;
use crate::lifecycle::{Lifecycle, Phase};
use crate::lock::Locks;
use crate::membership::Membership;
use crate::range_lock::FileLocks;
use crate::store::Store;
use crate::types::{Boxed, FileId, HostStatus, LockStatus, MountOptions, StopReason};
use crate::vdisk::Disks;
use crate::waits::LockWaits;

/// The kernel reports a close only after the system call has returned.
const CLOSE_MAX: Duration = Duration::from_millis(100);

/// The default limit of cached inodes.
const INODES_MAX: usize = 150_000;

/// A mounted volume: one of each layer.
pub struct Volume {
    pub(crate) weak: Weak<Volume>,
    pub(crate) sb: Rc<Superblock>,
    pub(crate) lifecycle: Rc<Lifecycle>,
    pub(crate) device: Rc<Device>,
    pub(crate) members: Rc<Membership>,
    pub(crate) locks: Rc<Locks>,
    /// Metadata and free space.
    pub store: Rc<Store>,
    /// In-memory inodes.
    pub inodes: Rc<Inodes>,
    pub(crate) chains: Rc<Chains>,
    /// Reads and writes file data.
    pub data: Rc<DataPath>,
    /// Attributes and handles of files.
    pub files: Rc<Files>,
    /// Operations on names.
    pub dirs: Rc<Directories>,
    /// Byte-range locks and image locks.
    pub file_locks: Rc<FileLocks>,
    /// Disks, snapshots and clones.
    pub disks: Rc<Disks>,
    /// Doorbell queries that are being served.
    pub(crate) queries_in_flight: RefCell<BTreeSet<(u32, u64)>>,
    /// Held by the write-back task, or by unmount to exclude it.
    pub(crate) writing_back: Mutex<()>,
    /// Cached inodes above which idle locks are released.
    pub(crate) inodes_max: Cell<usize>,
}

impl Volume {
    pub(crate) fn new(sb: Superblock, device: Device, options: MountOptions) -> Rc<Volume> {
        let (device, sb, options) = (Rc::new(device), Rc::new(sb), Rc::new(options));
        let lifecycle = Lifecycle::new();
        Rc::new_cyclic(|weak: &Weak<Volume>| {
            let members =
                Rc::new(Membership::new(&device, &lifecycle, &sb, &options, weak.clone()));
            let base = Base { sb, options, lifecycle, device, members };
            let locks = Locks::new(&base, weak.clone());
            let store = Store::new(&base, &locks, weak.clone());
            let inodes = Inodes::new(&base, &locks, &store);
            let chains = Chains::new(&base, &locks, &store, &inodes, weak.clone(), weak.clone());
            let data = DataPath::new(&base, &locks, &store, &inodes, &chains);
            let files = Files::new(&base, &locks, &store, &inodes, &chains, &data, weak.clone());
            let dirs = Directories::new(&base, &locks, &store, &inodes, &files);
            let file_locks = FileLocks::new(&base, &locks, &store, &inodes, &chains, &files);
            let disks = Disks::new(
                &base,
                &locks,
                &store,
                &inodes,
                &chains,
                &data,
                &files,
                &dirs,
                &file_locks,
            );
            Volume {
                weak: weak.clone(),
                sb: base.sb,
                lifecycle: base.lifecycle,
                device: base.device,
                members: base.members,
                locks,
                store,
                inodes,
                chains,
                data,
                files,
                dirs,
                file_locks,
                disks,
                queries_in_flight: RefCell::default(),
                writing_back: Mutex::default(),
                inodes_max: Cell::new(INODES_MAX),
            }
        })
    }

    /// The root directory.
    pub fn root(&self) -> FileId {
        FileId::root(&self.sb)
    }

    /// This mount's slot.
    pub fn slot(&self) -> SlotNo {
        self.members.slot()
    }

    /// This mount's slot and its incarnation.
    pub fn me(&self) -> Holder {
        self.members.me()
    }

    /// Whether the volume was ever mounted in this incarnation of a slot.
    pub fn has_had_incarnation(&self, holder: Holder) -> bool {
        self.members.has_had_incarnation(holder)
    }

    /// The superblock.
    pub fn superblock(&self) -> &Superblock {
        &self.sb
    }

    /// Why this mount stopped, if it did.
    pub fn stopped(&self) -> Option<StopReason> {
        if self.lifecycle.phase.get() == Phase::Ended {
            return Some(StopReason::Unmounted);
        }
        self.device.stop_reason().map(StopReason::Stopped)
    }

    /// Whether a flush has failed. Completed writes may then be lost, and no later flush reports
    /// it.
    pub fn has_lost_writes(&self) -> bool {
        self.device.has_lost_writes()
    }

    /// Whether the lease has expired, which blocks operations.
    pub fn is_lease_expired(&self) -> bool {
        !self.device.has_lease()
    }

    /// How much longer the lease is open.
    pub fn lease_left(&self) -> Duration {
        self.device.lease_until().since(self.device.now())
    }

    /// `None` while a host has its slot. Afterwards, the least age of its last heartbeat.
    pub fn departure_of(&self, host: Holder) -> Boxed<'_, Result<Option<Duration>>> {
        Box::pin(async move {
            if host.slot.0 >= self.sb.slot_count {
                return Err(Kind::Invalid.into());
            }
            let is_gone = self.heartbeat_of(host).await?.is_none();
            Ok(is_gone.then(|| self.members.silence_of_claimed(host).unwrap_or_default()))
        })
    }

    /// Whether writes wait for space in the array's pool.
    pub fn is_pool_full(&self) -> bool {
        self.device.is_pool_full()
    }

    /// The statistics of this mount.
    pub fn counters(&self) -> Counters {
        self.device.counters.get()
    }

    /// Runs an operation that `interrupt` may end while it waits.
    pub async fn interruptible<T>(
        &self,
        interrupt: &Rc<Interrupt>,
        operation: impl Future<Output = T>,
    ) -> T {
        self.lifecycle.interruptible(interrupt, operation).await
    }

    /// Waits until the lease is valid or `interrupt` is raised.
    pub async fn ready(&self, interrupt: &Interrupt) -> Result<()> {
        match select(pin!(self.device.wait_for_lease()), pin!(interrupt.wait())).await {
            Either::Left((passed, _)) => passed.map(drop),
            Either::Right(_) => Err(Kind::Interrupted.into()),
        }
    }

    /// Makes all acknowledged changes durable.
    pub fn sync(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            self.inodes.write_back_with_space().await?;
            // R52: after a crash, an older record would undo a write that has none.
            self.inodes.close_flush_logs().await?;
            self.inodes.flush_data(self.device.flushes_begun()).await?;
            self.store.journal().commit(&self.device).await
        })
    }

    /// All slots in use, read now.
    pub fn hosts(&self) -> Boxed<'_, Result<Vec<HostStatus>>> {
        Box::pin(async move {
            let seen = self.members.region.scan(&self.device).await?;
            Ok(seen.into_iter().filter_map(|it| self.host_in(it.slot, it.heartbeat)).collect())
        })
    }

    /// The heartbeat of a host, read now. `None`: it is not mounted any more.
    pub fn heartbeat_of(&self, host: Holder) -> Boxed<'_, Result<Option<Heartbeat>>> {
        Box::pin(async move {
            let found = self.members.region.heartbeat(&self.device, host.slot).await?;
            let is_mounted = found.state != HeartbeatState::Free;
            Ok((is_mounted && found.incarnation == host.incarnation).then_some(found))
        })
    }

    /// The host in a slot that was just read, unless the slot is free.
    pub(crate) fn host_in(&self, slot: SlotNo, heartbeat: Option<Heartbeat>) -> Option<HostStatus> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        heartbeat.as_ref().is_none_or(|it| it.state != HeartbeatState::Free).then(|| HostStatus {
            slot,
            is_self: slot == self.members.slot(),
            silence_ms: self.members.silence_of(slot).map(ms),
            timeout_ms: self.members.silence_timeout_of(slot).map(ms),
            late_writes_ms: heartbeat
                .as_ref()
                .and_then(|it| self.members.late_writes_left(it))
                .map(ms),
            heartbeat,
        })
    }

    /// Releases the locks of files that another host must get without waiting for this one. First
    /// waits a moment for their last close, which would acquire them again.
    pub fn release_locks<'a>(&'a self, files: &'a [FileId]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let end = self.device.now() + CLOSE_MAX;
            while files.iter().any(|file| self.inodes.is_open(*file)) && self.device.now() < end {
                self.device.sleep(CLOSE_MAX / 50).await;
            }
            self.locks.release_files(files).await
        })
    }

    /// Tells the other hosts that a record of HA has changed.
    pub fn announce_records(&self) {
        self.members.board.note_records();
    }

    /// Shows this host's agent to the other hosts, for so long.
    pub fn announce_agent(&self, agent: AgentState, valid_for: Duration) {
        self.members.board.note_agent(agent, valid_for);
    }

    /// The waits for locks of other hosts.
    pub fn lock_waits(&self) -> LockWaits {
        self.lifecycle.waits.at(self.device.now())
    }

    /// This mount's reservation key, if the array fences the hosts.
    pub fn key(&self) -> Option<ReservationKey> {
        self.members.key()
    }

    /// How long ago this host last found that the array had dropped the reservation.
    pub fn reservation_lost(&self) -> Option<std::time::Duration> {
        self.members.reservation_lost()
    }

    /// Why this host does not share one reservation with all its paths and all other hosts.
    pub fn separate_reservations(&self) -> Option<String> {
        self.members.separate_reservations()
    }

    /// Fails if a live host writes under another reservation, as a new mount would.
    pub fn ensure_one_reservation(&self) -> Boxed<'_, Result<()>> {
        Box::pin(self.members.ensure_one_reservation(&|_| true))
    }

    /// Fences and recovers the other hosts of this name, even if they are alive, and returns them.
    pub fn fence_host<'a>(&'a self, name: &'a str) -> Boxed<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            self.members.fence_host(name).await
        })
    }

    /// Why this host must not mount again by itself, if its self-fence has shown that.
    pub fn rejoin_refusal(&self) -> Option<Refusal> {
        let other_lun = self.device.other_lun().map(|_| Refusal::OtherLun);
        other_lun.or(self.members.rejoin_refusal.get())
    }

    /// The heartbeats of this host that are known to be on the LUN.
    pub fn confirmed(&self) -> Option<Confirmed> {
        self.members.confirmed()
    }

    /// The locks this host holds.
    pub fn locks(&self) -> Vec<LockStatus> {
        self.locks
            .table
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
