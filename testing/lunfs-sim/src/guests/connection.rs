//! The requests of an admitted guest. An NBD client's run on the core thread. Any other
//! guest first tries direct I/O, as its thread does.

mod aimed;
mod database;
mod records;

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::{OptionFuture, join, join_all, join3};
use lunfs_core::env::{Clock as _, Lun as _};
use lunfs_core::export::machine::{Client, Open};
use lunfs_core::export::redo_log::RedoLog;
use lunfs_core::export::{Attachment, BlockFile};
use lunfs_core::{CachedIo, DirectPermit, FileIo, Kind, MapCache, RecordFlush, Result};

use super::aims::Aim;
use super::contents::{EXTENT, Read, ZEROES, bytes, windows};
use super::daemon::Export;
use super::{Disk, Vm};
use crate::executor::Owner;
use crate::lun::HostLun;
use crate::lun::faults::MILLISECOND;
use crate::world::Process;

pub(super) struct Connection<'a> {
    export: &'a Export,
    file: &'a BlockFile,
    log: &'a RedoLog,
    vm: &'a Vm,
    lun: HostLun,
    /// Requests until it disconnects.
    left: Cell<u64>,
    /// The waiting guests that it was admitted beside.
    beside: Vec<Client>,
    /// That of a process that reads the file on the mount, with `O_DIRECT`.
    mount_cache: Arc<MapCache>,
    records: records::Sender,
}

impl<'a> Connection<'a> {
    pub fn new(export: &'a Export, file: &'a BlockFile, log: &'a RedoLog, vm: &'a Vm) -> Self {
        let Export { world, owner, rng, .. } = export;
        let lun = HostLun::new(&world.lun, *owner, world.clock(vm.host));
        let requests = if export.options.needs_machines() { 15 } else { 80 };
        let left = Cell::new(rng.around(requests));
        let others = export.disk.others(vm).into_iter();
        let beside =
            others.filter(|other| export.is_beside(vm, other)).map(|other| other.client).collect();
        let (mount_cache, records) = Default::default();
        Connection { export, file, log, vm, lun, left, beside, mount_cache, records }
    }

    /// Returns when the guest disconnects, or the daemon is about to unmount.
    pub async fn run(&self) {
        for window in windows() {
            self.read(window).await;
        }
        let Export { world, rng, options, .. } = self.export;
        let queue = async || {
            while self.left.get() > 0 && !self.export.is_ending() {
                self.left.set(self.left.get() - 1);
                self.vm.progress.set(world.model.tick());
                self.request().await;
                world.count(|stats| stats.operations += 1);
                world.executor.sleep(rng.around(options.think)).await;
            }
        };
        let requests = async {
            join_all((0..options.depth).map(|_| queue())).await;
            self.stop_records();
        };
        let filling = self.export.maybe_fill_under_guest(&self.file.volume);
        join3(requests, self.send_records(), filling).await;
        self.export.maybe_idle().await;
    }

    async fn request(&self) {
        let (rng, range) = (&self.export.rng, self.export.draw_range());
        if self.has_thread() && rng.percent(30) {
            // As at the end of another request's flush, which may come at any time.
            self.file.permit_flushes();
        }
        if rng.percent(self.export.options.transactions) {
            return self.commit_transactions().await;
        }
        if rng.percent(self.export.options.flushes) {
            self.flush().await;
            return;
        }
        if self.maybe_aim().await {
            return;
        }
        if rng.percent(2) && self.file.is_disk {
            return self.toggle_snapshot().await;
        }
        if rng.percent(1) && self.file.is_disk {
            return self.scatter().await;
        }
        if rng.percent(1) && self.file.is_disk {
            return self.append_to_log().await;
        }
        let start = range.start / EXTENT * EXTENT;
        // A zeroing makes the next flush commit.
        let first_kind = if self.export.aims_at(Aim::FlushLog) && rng.percent(70) { 7 } else { 0 };
        let (range, kind) = match first_kind + rng.below(100 - first_kind) {
            0..2 => (start..start + EXTENT, 0),
            kind => (range, kind),
        };
        let Some(_busy) = self.export.occupy(&range) else { return };
        match kind {
            0..7 => self.change(&range, ZEROES).await,
            7..20 => drop(self.read(range.clone()).await),
            20..28 => self.read_on_mount(range.clone()).await,
            _ => self.change(&range, self.export.world.model.tick()).await,
        }
    }

    /// Above a snapshot, so many runs make an extent move. They lie outside the windows.
    async fn scatter(&self) {
        for at in (8..40).step_by(2).map(|block| EXTENT + block * 4096) {
            let Some(_busy) = self.export.occupy(&(at..at + 4096)) else { return };
            self.change(&(at..at + 4096), self.export.world.model.tick()).await;
        }
    }

    /// A stream that ends in short writes within the last window. Above a snapshot, the core then
    /// copies the blocks that follow.
    async fn append_to_log(&self) {
        let mut at = 2 * EXTENT - (8 << 10);
        for len in [[32 << 10; 8], [2560; 8]].concat() {
            let Some(_busy) = self.export.occupy(&(at..at + len)) else { return };
            self.change(&(at..at + len), self.export.world.model.tick()).await;
            at += len;
        }
    }

    async fn change(&self, range: &Range<u64>, value: u64) {
        let Export { world, disk, .. } = self.export;
        disk.contents.begin(self.vm.guest, range, value);
        if self.submit(range, value).await {
            disk.contents.acknowledge(range, world.model.tick());
        }
    }

    /// Returns whether the change is acknowledged.
    async fn submit(&self, range: &Range<u64>, value: u64) -> bool {
        let (Export { world, owner, disk, rng, .. }, guest) = (self.export, self.vm.guest);
        world.log(*owner, || format!("guest {guest} submits write {value} to {range:?}"));
        let is_beside = |other: &Vm| self.beside.contains(&other.client);
        // The write may land although it is never answered.
        for other in disk.others(self.vm).iter().filter(|other| is_beside(other)) {
            other.has_second_writer.set(true);
        }
        let changing = async {
            match value {
                ZEROES => {
                    self.file.zero(range.start, range.end - range.start, rng.percent(30)).await
                }
                _ => self.write(range, bytes(value, range)).await,
            }
        };
        let is_acknowledged = self.export.attempt("a guest's write", changing).await.is_some();
        if is_acknowledged {
            world.log(*owner, || format!("guest {guest} has written {value} to {range:?}"));
            for other in disk.others(self.vm).iter().filter(|other| !is_beside(other)) {
                other.is_stale.set(true);
            }
            let left_behind = disk.left_behind.borrow();
            left_behind.iter().filter(|it| it.guest == guest).for_each(|it| it.is_stale.set(true));
            world.count(|stats| stats.anchored_writes += u64::from(self.file.is_anchored()));
            self.vm.has_written.set(true);
            self.vm.is_logged.set(self.log.owns_file());
            self.vm.is_listed.set(self.log.owns_file());
        }
        is_acknowledged
    }

    async fn write(&self, range: &Range<u64>, mut data: Vec<u8>) -> Result<()> {
        let (Export { world, rng, .. }, file) = (self.export, self.file);
        let permit = self.permit(range, true).await?;
        let lun = (permit.is_some() || !self.qualifies(range)).then_some(&self.lun);
        if let Some(mut permit) = permit {
            let is_logged = matches!(&permit, DirectPermit::Cached(write) if write.needs_entry());
            let is_due = is_logged && file.cache.begin_replenishing();
            let writing = async {
                if let DirectPermit::Cached(write) = &mut permit {
                    self.begin_entry_early(write, &data);
                }
                // A thread may be slow to submit it, and its blocks must stay until then.
                if rng.percent(10) {
                    self.delay(&mut permit, &data).await;
                }
                file.volume.data.write_direct(&self.lun, permit, data).await
            };
            let replenishing = OptionFuture::from(is_due.then(|| file.replenish()));
            let (unwritten, _) = join(writing, replenishing).await;
            file.cache.grow_log_ahead();
            let Some(unwritten) = unwritten? else {
                world.count(|stats| match is_logged {
                    true => stats.guest_writes_logged += 1,
                    false => stats.guest_overwrites += 1,
                });
                return Ok(());
            };
            data = unwritten;
        }
        file.write(lun, range.start, data).await?;
        world.count(|stats| stats.guest_writes_on_core += 1);
        Ok(())
    }

    /// Holds up a write. The data of a logged one may already lie in the log, as a file export
    /// receives it there.
    async fn delay(&self, permit: &mut DirectPermit, data: &[u8]) {
        let Export { world, rng, .. } = self.export;
        let pause = world.executor.sleep(rng.below(20 * MILLISECOND));
        let DirectPermit::Cached(write) = permit else { return pause.await };
        let Some(mut space) = write.reserve().filter(|_| write.needs_entry() && rng.percent(50))
        else {
            return pause.await;
        };
        let (log, place) = space.location();
        log.fill(place.start, data);
        pause.await;
        if !log.read(place.end).expect("it is in memory").ends_with(data) {
            self.export.report(46, self.vm, "finds other data in its space of the redo log");
        }
        // Without an entry, the write tries again for one, and then goes through the core.
        write.begin_entry(&mut space);
        self.wake_records();
    }

    /// Whether a guest thread tries direct I/O.
    fn qualifies(&self, range: &Range<u64>) -> bool {
        self.has_thread() && self.file.volume.data.is_whole_sectors(range)
    }

    fn has_thread(&self) -> bool {
        self.vm.attachment != Attachment::Client || self.vm.handles.is_some()
    }

    /// The permit of a guest thread. `None`: the core thread executes the request.
    async fn permit(&self, range: &Range<u64>, is_write: bool) -> Result<Option<DirectPermit>> {
        match self.qualifies(range) {
            true => self.file.permit(range.clone(), is_write).await,
            false => Ok(None),
        }
    }

    async fn read(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let direct = async {
            match self.permit(&range, false).await? {
                Some(DirectPermit::Cached(permit)) => self.read_cached(permit).await,
                Some(permit) => self.file.volume.data.read_direct(&self.lun, permit).await,
                None => self.file.read_direct(&self.lun, range.clone()).await,
            }
        };
        self.check_read(&range, direct).await
    }

    /// Another reader of this host must see what the guest sees.
    async fn read_on_mount(&self, range: Range<u64>) {
        let (clock, cache) = (self.export.world.clock(self.vm.host), &self.mount_cache);
        let direct = async {
            if let Some(permit) = cache.begin(range.clone(), false, clock.now()) {
                return self.read_cached(permit).await;
            }
            let miss = FileIo { range: range.clone(), is_write: false };
            self.file.volume.data.load_cache(self.file.id, cache, miss).await.map(|()| None)
        };
        self.check_read(&range, direct).await;
    }

    /// Checks what `direct` reads, or the core if that gives nothing.
    async fn check_read(
        &self,
        range: &Range<u64>,
        direct: impl Future<Output = Result<Option<Vec<Vec<u8>>>>>,
    ) -> Option<Vec<u8>> {
        let Export { world, owner, disk, .. } = self.export;
        let reading = async {
            match direct.await? {
                Some(pieces) => Ok(pieces.concat()),
                None => self.file.read(range.start, (range.end - range.start) as usize).await,
            }
        };
        let by = Read { guest: self.vm.guest, begun: world.model.tick() };
        let read = self.export.attempt_read("a guest's read", reading).await?;
        if let Err(what) = disk.contents.check(by, range, &read) {
            world.findings.add(*owner, what);
        }
        Some(read)
    }

    /// A thread may be slow to submit it, and its blocks must stay until then.
    async fn read_cached(&self, permit: CachedIo) -> Result<Option<Vec<Vec<u8>>>> {
        let (Export { world, owner, rng, .. }, segments) = (self.export, permit.segments.clone());
        world.checkers.set_cached_read(*owner, &segments, true);
        if rng.percent(20) {
            world.executor.sleep(rng.below(50 * MILLISECOND)).await;
        }
        let read = self.file.volume.data.read_direct(&self.lun, DirectPermit::Cached(permit)).await;
        world.checkers.set_cached_read(*owner, &segments, false);
        read
    }

    /// Returns whether it has succeeded.
    async fn flush(&self) -> bool {
        let (Export { world, owner, disk, .. }, guest) = (self.export, self.vm.guest);
        let (tick, mut was_direct) = (world.model.tick(), false);
        let flushing = async {
            was_direct = self.flush_beside_core().await;
            if was_direct {
                return Ok(());
            }
            let flushed = self.file.flush_for_client().await;
            if flushed.is_ok() && self.has_thread() {
                self.file.permit_flushes();
            }
            let has_failed = flushed.as_ref().is_err_and(|error| error.kind == Kind::Io);
            self.vm.has_failed_flush.set(self.vm.has_failed_flush.get() || has_failed);
            flushed
        };
        let has_succeeded = self.export.attempt("a guest's flush", flushing).await.is_some();
        if has_succeeded {
            world.log(*owner, || format!("guest {guest} has flushed up to {tick}"));
            disk.contents.flushed(guest, tick);
            if was_direct {
                self.export.maybe_die_after_flush(self.vm).await;
            }
            if self.file.volume.inodes.flush_log_blocks_in_use() > 0 {
                if self.export.rng.percent(5) {
                    self.export.copy_lun();
                }
                self.export.maybe_end_after_records(self.vm).await;
            }
        }
        has_succeeded
    }

    /// The flush of a guest thread. `false`: the core must flush.
    async fn flush_beside_core(&self) -> bool {
        let (world, volume) = (&self.export.world, &self.file.volume);
        let now = world.clock(self.vm.host).now();
        let by_records = match self.file.cache.is_clean(now) {
            true => None,
            false => match self.await_records().await {
                None => return false,
                flush => flush,
            },
        };
        let now = world.clock(self.vm.host).now();
        if self.has_undelivered_failure() {
            self.export.report(43, self.vm, "flushes directly while its log has a failed flush");
        }
        if self.file.cache.note_flush(now) {
            self.file.commit_times_later();
        }
        world.count(|stats| stats.guest_flushes_direct += 1);
        // A real LUN latches the failure of any flush.
        let has_counted = self.lun.flush().await.is_ok() && !volume.has_lost_writes();
        by_records.filter(|_| has_counted).into_iter().for_each(RecordFlush::finish);
        has_counted
    }

    /// Whether the next daemon would report a failed flush, which only the core can deliver.
    fn has_undelivered_failure(&self) -> bool {
        let location = &self.export.location;
        let file =
            location.machine.open_log(&location.path, Open::Unlocked).expect("it is in memory");
        let header = file.and_then(|file| location.header_of(&*file).expect("it is in memory"));
        self.log.owns_file() && header.is_some_and(|header| header.has_lost_writes)
    }

    /// After a snapshot every write is a first one again, and its deletion starts a merge.
    async fn toggle_snapshot(&self) {
        let (disks, id) = (&self.file.volume.disks, self.file.id);
        let toggling = async {
            let toggled = match disks.snapshot_all(&[(id, b"s")]).await {
                Err(e) if e.kind == Kind::Exists => disks.delete_snapshot(id, b"s").await.map(drop),
                taken => taken.map(drop),
            };
            toggled.or_else(|e| if e.kind == Kind::NotFound { Ok(()) } else { Err(e) })
        };
        self.export.attempt("a snapshot under a guest", toggling).await;
    }
}

/// Keeps all other requests away from a range.
pub(super) struct Busy<'a>(&'a Disk, (Owner, Range<u64>));

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.busy.borrow_mut().retain(|it| *it != self.1);
    }
}

impl Export {
    pub(super) fn draw_range(&self) -> Range<u64> {
        let rng = &self.rng;
        let window = rng.pick(&Vec::from_iter(windows())).clone();
        // An anchored disk refuses parts of the LUN's sectors.
        let sector =
            self.disk.anchored_by.as_ref().map_or(512, |_| self.lun().capabilities().logical_block);
        let unit = if rng.percent(85) { 4096 } else { sector.into() };
        let start = window.start + rng.below((window.end - window.start) / unit) * unit;
        start..window.end.min(start + rng.pick(&[1, 1, 2, 4]) * unit)
    }

    /// `None`: a request in flight overlaps the range.
    pub(super) fn occupy(&self, range: &Range<u64>) -> Option<Busy<'_>> {
        let overlaps = |(by, it): &(Owner, Range<u64>)| {
            it.start < range.end && range.start < it.end && self.is_serving(Some(*by))
        };
        let is_foreign = |process: &Process| {
            process.host != self.process.host || process.boot != self.process.boot
        };
        if self.disk.busy.borrow().iter().any(overlaps) || self.has_late_writer(is_foreign) {
            return None;
        }
        self.disk.busy.borrow_mut().push((self.owner, range.clone()));
        Some(Busy(&self.disk, (self.owner, range.clone())))
    }
}
