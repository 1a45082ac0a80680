//! Everything besides its guests that changes an exported file: processes on a mount, clients of a
//! shared export, and commands. Each host has such a neighbour, wherever the guests run.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_core::env::Clock as _;
use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::RedoLog;
use lunfs_core::export::{Attachment, BlockFile, Writable};
use lunfs_core::{
    Access, DirectPermit, Fallocate, FileIo, Kind, MapCache, Result, SetAttr, Volume,
};
use lunfs_format::xattr::THICK_XATTR;

use super::aims::Aim;
use super::contents::{DISK_SIZE, EXTENT, NO_GUEST, ZEROES, bytes};
use super::daemon::Export;
use crate::lun::HostLun;

/// A snapshot of zeroes, which some disks have.
pub const EMPTY: &[u8] = b"empty";

/// A change in progress, for which the guests that have no daemon meanwhile may be refused.
struct Disturbance<'a>(&'a Export);

impl Disturbance<'_> {
    fn begin(export: &Export) -> Disturbance<'_> {
        export.disk.disturbances.set(export.disk.disturbances.get() + 1);
        Disturbance(export)
    }
}

impl Drop for Disturbance<'_> {
    fn drop(&mut self) {
        let (export, disk) = (self.0, &self.0.disk);
        disk.disturbances.set(disk.disturbances.get() - 1);
        let sharers = disk.sharers.iter().flat_map(|all| all.borrow().clone().into_values());
        for vm in sharers.chain(disk.vms.borrow().clone()) {
            vm.is_disturbed.set(vm.is_disturbed.get() || !export.is_serving(vm.daemon.get()));
        }
    }
}

impl Export {
    /// Changes the file until the daemon is about to unmount.
    pub(super) async fn run_neighbour(&self, volume: &Rc<Volume>, log: &Rc<RedoLog>) {
        let cache = Arc::default();
        while let Some(pause) = self.options.neighbours.filter(|_| !self.is_ending()) {
            self.world.executor.sleep(self.rng.below(2 * pause)).await;
            if self.must_neighbour_wait() {
                continue;
            }
            let step = async {
                // A client would make its host look for ended daemons.
                match self.rng.below(if self.aims_at(Aim::LateWriter) { 55 } else { 100 }) {
                    0..55 => self.change_on_mount(volume, &cache).await,
                    55..75 => self.change_as_client(volume, log).await,
                    75..85 if self.disk.anchored_by.is_some() => self.grow_or_shrink(volume).await,
                    75..85 => self.cut_and_grow(volume).await,
                    _ => self.reconfigure(volume).await,
                }
            };
            self.disturb("a neighbour", step).await;
            self.maybe_kill_serving_daemon();
        }
        self.stop_working().await;
    }

    /// May roll the disk back or fill it as a replica, which needs it closed.
    pub(super) async fn replace_contents(&self, volume: &Volume) {
        let is_replaceable = self.disk.is_disk && self.disk.anchored_by.is_none();
        if self.options.neighbours.is_none() || !is_replaceable || !self.rng.percent(10) {
            return;
        }
        let (disks, id, _disturbance) = (&volume.disks, self.disk.id, Disturbance::begin(self));
        let replacing = async {
            if disks.snapshots(id).await?.iter().any(|snapshot| snapshot.name == EMPTY) {
                return disks.rollback(id, EMPTY).await.map(|()| true);
            }
            disks.set_role(id, Some(b"replica"), None).await?;
            self.disk.contents.size_min.set(0);
            // Another host may have ended the role.
            let filled = disks.reset_target(id, None, DISK_SIZE).await;
            disks.set_role(id, None, None).await.map(|()| filled.is_ok())
        };
        self.attempt_beside_roles("a replacement", self.track(0..DISK_SIZE, ZEROES, replacing))
            .await;
    }

    /// Runs a change for which a waiting guest may be refused, unless its export is shared.
    pub(super) async fn disturb(
        &self,
        what: &'static str,
        change: impl Future<Output = Result<()>>,
    ) {
        let _disturbance = self.disk.sharers.is_none().then(|| Disturbance::begin(self));
        self.attempt_beside_roles(what, change).await;
    }

    async fn attempt_beside_roles(
        &self,
        what: &'static str,
        step: impl Future<Output = Result<()>>,
    ) {
        let step = async {
            step.await.or_else(|e| if e.kind == Kind::ReadOnly { Ok(()) } else { Err(e) })
        };
        self.attempt(what, step).await;
    }

    /// Runs a change unless its range is busy, and tells the model. Returns whether it is durable.
    async fn track(
        &self,
        range: Range<u64>,
        value: u64,
        change: impl Future<Output = Result<bool>>,
    ) -> Result<()> {
        let contents = &self.disk.contents;
        let busy = self.occupy(&range).filter(|_| !self.has_late_writer(|_| true));
        let Some(_busy) = busy else { return Ok(()) };
        contents.begin(NO_GUEST, &range, value);
        let changed = change.await;
        self.confirm_alive().await;
        self.world
            .log(self.owner, || format!("a neighbour writes {value} to {range:?}: {changed:?}"));
        match &changed {
            Ok(true) => contents.settle(&range, self.world.model.tick()),
            Err(e) if matches!(e.kind, Kind::Busy | Kind::Locked) => contents.retract(&range),
            Ok(false) | Err(_) => {}
        }
        self.world.count(|stats| stats.changes_beside_guests += u64::from(changed.is_ok()));
        changed.map(drop)
    }

    pub(super) fn lun(&self) -> HostLun {
        HostLun::new(&self.world.lun, self.owner, self.world.clock(self.process.host))
    }

    /// Usually syncs the file, and returns whether it has.
    async fn maybe_sync(&self, volume: &Volume) -> bool {
        self.rng.percent(80) && volume.data.sync_data(self.disk.id).await.is_ok()
    }

    async fn change_on_mount(&self, volume: &Volume, cache: &Arc<MapCache>) -> Result<()> {
        let waiting = self.disk.vms.borrow().clone().into_iter().filter(|vm| self.is_orphaned(vm));
        let orphans =
            Vec::from_iter(waiting.map(|vm| (vm.listed_by.borrow().clone(), Rc::clone(&vm))));
        volume.files.open(self.disk.id, Access::Write).await?;
        let mut changed = Ok(());
        for _ in 0..self.rng.between(1, 4) {
            let range = self.draw_range();
            let value = if self.rng.percent(25) { ZEROES } else { self.world.model.tick() };
            let change = async {
                self.write_on_mount(volume, cache, &range, value).await?;
                self.confirm_alive().await;
                for (daemons, vm) in &orphans {
                    let still_waits = *vm.listed_by.borrow() == *daemons;
                    vm.is_stale.set(vm.is_stale.get() || still_waits);
                }
                Ok(self.maybe_sync(volume).await)
            };
            changed = changed.and(self.track(range.clone(), value, change).await);
        }
        volume.files.close(self.disk.id, Access::Write);
        changed
    }

    /// As the kernel passes it on: copied, or with `O_DIRECT`.
    async fn write_on_mount(
        &self,
        volume: &Volume,
        cache: &Arc<MapCache>,
        range: &Range<u64>,
        value: u64,
    ) -> Result<()> {
        let (data, id, len) = (&volume.data, self.disk.id, range.end - range.start);
        if value == ZEROES {
            let modes = [Fallocate::PunchHole, Fallocate::ZeroRange { keep_size: true }];
            return data.fallocate(id, range.start, len, *self.rng.pick(&modes)).await;
        }
        let permit =
            match cache.begin(range.clone(), true, self.world.clock(self.process.host).now()) {
                Some(cached) => Some(DirectPermit::Cached(cached)),
                None if self.rng.percent(30) => None,
                None => data.map_direct_write(id, range.start, len).await?.map(DirectPermit::from),
            };
        if let Some(permit) = permit
            && data.write_direct(&self.lun(), permit, bytes(value, range)).await?.is_none()
        {
            return data
                .load_cache(id, cache, FileIo { range: range.clone(), is_write: true })
                .await;
        }
        data.write(id, range.start, bytes(value, range)).await
    }

    /// A process that writes once through a shared export, and does not outlive the daemon.
    async fn change_as_client(&self, volume: &Rc<Volume>, log: &Rc<RedoLog>) -> Result<()> {
        let writable = Some(Writable { redo_log: Rc::clone(log), writer_lock: None });
        let file = BlockFile::open(volume, &self.location.machine, self.disk.id, writable).await?;
        let (range, value) = (self.draw_range(), self.world.model.tick());
        let client = Some(Client { pid: value, start: 1, socket: 0 });
        file.enter(client, Attachment::Client).await?;
        let change = async {
            file.write(Some(&self.lun()), range.start, bytes(value, &range)).await?;
            Ok(file.flush_for_client().await.is_ok())
        };
        let changed = self.track(range.clone(), value, change).await;
        file.exit(client).await;
        changed
    }

    pub(super) async fn cut_and_grow(&self, volume: &Volume) -> Result<()> {
        self.cut(volume, 3 * EXTENT + 512 * self.rng.below(48)).await?;
        self.resize(volume, DISK_SIZE).await
    }

    pub(super) async fn cut(&self, volume: &Volume, size: u64) -> Result<()> {
        let size_min = &self.disk.contents.size_min;
        size_min.set(size.min(size_min.get()));
        let cut = async {
            self.resize(volume, size).await?;
            Ok(self.maybe_sync(volume).await)
        };
        self.track(size..DISK_SIZE, ZEROES, cut).await
    }

    async fn resize(&self, volume: &Volume, size: u64) -> Result<()> {
        if self.disk.is_disk && self.rng.percent(60) {
            return volume.disks.resize_disk(self.disk.id, size).await;
        }
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        volume.files.setattr(self.disk.id, set).await.map(drop)
    }

    /// Makes a disk shared or thick, or ends that; or allocates the file.
    async fn reconfigure(&self, volume: &Volume) -> Result<()> {
        let (disk, is_on) = (&self.disk, self.rng.percent(50));
        match self.rng.below(4) {
            0..2 if disk.is_disk && disk.sharers.is_none() => {
                disk.was_shared.set(disk.was_shared.get() || is_on);
                volume.disks.set_shared(disk.id, is_on).await
            }
            2 if disk.is_disk => volume.files.set_flag(disk.id, THICK_XATTR, is_on).await,
            _ => {
                volume
                    .data
                    .fallocate(disk.id, 0, DISK_SIZE, Fallocate::Allocate { keep_size: false })
                    .await
            }
        }
    }
}
