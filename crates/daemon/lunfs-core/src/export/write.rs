//! The paths of a client's change (R23), and direct reads.
//!
//! | path | for | after the daemon's death |
//! |---|---|---|
//! | direct | overwrites of committed blocks that the redo log does not name | the LUN has it |
//! | direct and logged | other writes that need no read | the next daemon replays its entry |
//! | copied and logged | every other change | the same |
//! | flushed | the same, of a shared export, without a log, or beyond the end | it is durable |
//! | in place | every change of an anchored disk (`anchored`) | the LUN has it |
//!
//! The entry is published after the LUN has executed the change. A crash between the two is
//! harmless: the client has no acknowledgement, and resubmits.

use std::ops::Range;
use std::rc::Rc;

use lunfs_format::Access;

use super::BlockFile;
use super::redo_log::{Change, RedoLog};
use crate::chain::effect::Effect;
use crate::data::direct::DirectIo;
use crate::data::transfer::{DirectLun, DirectPermit, is_whole_blocks};
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::log_buffer::Entry;
use crate::map_cache::{FileIo, Route, WriteTerms, are_inside};
use crate::types::{Boxed, Fallocate};

/// Loads for one request. Only its first attempt shows which blocks a write needs.
const LOADS_MAX: usize = 3;

impl BlockFile {
    /// Writes within the file's size, directly if `lun` is given and the range allows it. Returns
    /// whether it was direct.
    pub async fn write<L: DirectLun>(
        &self,
        lun: Option<&L>,
        at: u64,
        mut data: L::Buffer,
    ) -> Result<bool> {
        if self.incoming.is_due() {
            self.take_over().await?;
        }
        let range = at..at.saturating_add(data.as_ref().len() as u64);
        if let Some(lun) = lun.filter(|_| self.volume.data.is_whole_sectors(&range))
            && let Some(permit) = self.permit(range, true).await?
        {
            let unwritten = self.volume.data.write_direct(lun, permit, data).await?;
            if self.cache.begin_replenishing() {
                self.replenish().await;
            }
            let Some(unwritten) = unwritten else { return Ok(true) };
            data = unwritten;
        }
        self.change_logged(Change::Write { at, bytes: Bytes::from_owner(data) }).await?;
        Ok(false)
    }

    /// Zeroes a range and frees its space where possible. With `allocate` it is allocated instead,
    /// so that a later write there cannot run out of space.
    pub fn zero(&self, at: u64, len: u64, allocate: bool) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            if self.incoming.is_due() {
                self.take_over().await?;
            }
            self.change_logged(Change::Zero { at, len, allocate }).await
        })
    }

    /// Frees the space of a range, whose contents are undefined afterwards.
    pub async fn trim(&self, at: u64, len: u64) -> Result<()> {
        if self.is_anchored() { Ok(()) } else { self.zero(at, len, false).await }
    }

    /// Reads a buffer for each segment. `None`: the caller must read through the volume.
    pub async fn read_direct<L: DirectLun>(
        &self,
        lun: &L,
        range: Range<u64>,
    ) -> Result<Option<Vec<L::Buffer>>> {
        if !is_whole_blocks(&range) {
            return Ok(None);
        }
        let Some(permit) = self.permit(range, false).await? else { return Ok(None) };
        self.volume.data.read_direct(lun, permit).await
    }

    /// The steps of a guest thread before its direct I/O. `None`: the request must be copied.
    pub async fn permit(&self, range: Range<u64>, is_write: bool) -> Result<Option<DirectPermit>> {
        match self.cache.route(range.clone(), is_write, self.volume.device.now()) {
            Route::Cached(cached) => Ok(Some(DirectPermit::Cached(cached))),
            Route::LookUp => self.map_direct(FileIo { range, is_write }).await,
            Route::Core => Ok(None),
        }
    }

    /// Permits direct I/O that has missed the cache. `None`: the caller must copy it.
    pub fn map_direct(&self, io: FileIo) -> Boxed<'_, Result<Option<DirectPermit>>> {
        Box::pin(async move {
            if self.is_anchored() {
                return self.permit_anchored(&io).await;
            }
            for _ in 0..LOADS_MAX {
                self.load_cache(&io).await;
                match self.cache.route_again(&io, self.volume.device.now()) {
                    Route::Cached(cached) => return Ok(Some(DirectPermit::Cached(cached))),
                    Route::Core => return Ok(None),
                    Route::LookUp if io.is_write && self.cache.pool.is_low() => {}
                    Route::LookUp => break,
                }
            }
            let direct = self.look_up(io.range.clone(), io.is_write).await?;
            // A read-only export has no commit that could wait for its reads.
            Ok(direct.map(|direct| match io.is_write || self.is_read_only() {
                true => direct.into(),
                false => DirectPermit::Cached(direct.into_cached_read(&self.cache, io.range)),
            }))
        })
    }

    /// Follows `MapCache::begin_replenishing`: provides blocks and room for further first writes.
    /// The caller has no permit, for which the guards could wait.
    pub fn replenish(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            self.flush_if_due();
            let range = self.cache.take_wanted().map_or(0..0, |at| at..at + 1);
            self.load_cache(&FileIo { range, is_write: true }).await;
            self.cache.end_replenishing();
        })
    }

    async fn load_cache(&self, io: &FileIo) {
        // Each read of a read-only export must first write back the pages of local mappings.
        let Some(log) = self.redo_log() else { return };
        let (data, terms) = (&self.volume.data, || self.write_terms(log));
        // The lookup or the copy that follows reports any failure.
        let _ = data.load_cache_as(Effect::ClientWrite, self.id, &self.cache, io, &terms).await;
        if io.is_write {
            log.note_changed();
        }
    }

    /// `None`: each write must pass the core.
    fn write_terms(&self, log: &RedoLog) -> Option<WriteTerms> {
        let may_write = log.is_listed()
            && (log.owns_file() || self.is_shared())
            && !self.refuses_writes()
            && !self.incoming.is_due();
        let may_log = !self.is_shared() && log.is_armed() && log.knows_all_clients();
        let may_flush = !log.has_uninformed() && self.volume.device.env.lun.has_plain_flush();
        let (range, log) = (self.unprobed(), Some(log.buffer.clone()));
        may_write.then_some(WriteTerms { range, log, may_log, may_flush })
    }

    /// Permits one request that the cache does not take.
    async fn look_up(&self, range: Range<u64>, is_write: bool) -> Result<Option<DirectIo>> {
        let (at, len) = (range.start, range.end - range.start);
        let needs_log = || is_write && self.divert_direct_write(at, len);
        let is_probed = || is_write && self.touches_probed_sector(at, len);
        let is_refused = is_write && self.refuses_writes();
        if self.access.is_none() || is_refused || needs_log() || is_probed() {
            return Ok(None);
        }
        self.write_back_mappings(at, len).await;
        let direct = match is_write {
            true => {
                self.volume.data.map_direct_write_as(Effect::ClientWrite, self.id, at, len).await?
            }
            false => self.volume.data.map_direct_read(self.id, at, len).await?,
        };
        let Some(direct) = direct else { return Ok(None) };
        // The range may have been logged during the lookup. Replaying that entry would
        // overwrite an unlogged direct write.
        if needs_log() {
            return Ok(None);
        }
        // After a crash of the daemon, the guest would read the old data of an uncommitted
        // block.
        if is_write && !direct.is_committed {
            return Ok(None);
        }
        let size = self.volume.device.env.lun.capabilities().size;
        Ok(are_inside(&direct.segments, size).then_some(direct))
    }

    /// Announces a direct write, and returns `true` if it must be copied instead.
    fn divert_direct_write(&self, at: u64, len: u64) -> bool {
        let log = self.log();
        let needs_log = if self.is_shared() {
            log.note_changed();
            !log.buffer.is_range_durable(at, len)
        } else {
            log.divert_direct_write(at, len)
        };
        // No recorded write to the same bytes would learn of it.
        needs_log || !log.is_listed() || log.buffer.has_flush_log()
    }

    fn log(&self) -> &Rc<RedoLog> {
        assert_eq!(self.access, Some(Access::Write), "the protocols refuse writes otherwise");
        self.redo_log().expect("a writable file has a log")
    }

    /// Applies a change. When this returns, it is in the log or durable.
    async fn change_logged(&self, change: Change) -> Result<()> {
        let (log, (at, len)) = (self.log(), change.range());
        if self.refuses_writes() {
            return Err(Error::new(Kind::ReadOnly, "its mount has become read-only"));
        }
        if self.is_anchored() {
            return Box::pin(self.change_anchored(change)).await;
        }
        if let Change::Write { bytes, .. } = &change
            && self.touches_probed_sector(at, len)
        {
            self.keep_raw(at, bytes).await?;
        }
        let entry = self.begin_entry(&change).await?;
        let has_rival = || self.cache.writes_to(&(at..at.saturating_add(len))) > 0;
        entry.iter().for_each(|entry| entry.check_rivals(has_rival));
        self.apply(change, Effect::ClientWrite).await?;
        if entry.is_some_and(Entry::publish) {
            self.flush_if_due();
            return Ok(());
        }
        // Older entries for the range must be durable too, or their replay would overwrite this
        // change.
        self.flush_through(log.buffer.last_of(at, len)).await
    }

    /// Begins the entry of a change that is about to start. `None`: it must be flushed. Each
    /// round waits for a flush or a change, which frees room unless other writers take it first.
    async fn begin_entry(&self, change: &Change) -> Result<Option<Entry>> {
        let log = self.log();
        loop {
            let ended = log.buffer.ended.notified();
            if (self.is_shared() || !log.is_armed()) && !Box::pin(self.prepare_log()).await? {
                return Ok(None);
            }
            // The file could grow unnoted after a crash, and the replay would change those bytes.
            if log.is_beyond_end(change) {
                log.note_changed();
                return Ok(None);
            }
            match log.begin(change) {
                Ok(Some(entry)) => return Ok(Some(entry)),
                Ok(None) if log.has_unflushed() => self.flush().await?,
                // The log is full of changes in flight.
                Ok(None) => ended.await,
                Err(error) => {
                    log.warn(&error);
                    return Ok(None);
                }
            }
        }
    }

    /// Lists the clients and arms the log. Returns whether it is armed for this export.
    ///
    /// A shared export logs nothing. Its clients must resume although others have written since,
    /// and no entry could be replayed then.
    pub(super) async fn prepare_log(&self) -> Result<bool> {
        let log = self.log();
        log.note_changed();
        // The replay of a dead daemon's log may be running, and must come first.
        let _admission = log.admission.lock().await;
        let may_log = !self.is_shared() && log.take_over().inspect_err(|e| log.warn(e)).is_ok();
        if !log.is_listed() {
            self.list_clients(log, None).await?;
        }
        if may_log && !log.is_armed() {
            self.volume.store.with_space(async || self.arm_log().await).await?;
        }
        Ok(may_log && log.is_armed())
    }

    /// The write guards end all other writes, also those from map caches (R34).
    async fn arm_log(&self) -> Result<()> {
        let (volume, log) = (&self.volume, self.log());
        let held = volume.chains.lock_contents(self.id, Effect::ClientWrite).await?;
        if !volume.inodes.is_logged_but_for_times(&volume.inodes.state(held.id)) {
            volume.inodes.write_back(&held.guard).await?;
        }
        // Before the first entry: after a crash, it could lie beyond the size of the file.
        volume.store.journal().commit_for_data(&volume.device, &[held.id.addr]).await?;
        volume.inodes.register_redo_log(self.id, Rc::<RedoLog>::downgrade(log));
        log.arm(volume.inodes.current_ref(held.id).size);
        Ok(())
    }

    /// Executes a change in the volume, for a client or a replay.
    pub(super) async fn apply(&self, change: Change, effect: Effect) -> Result<()> {
        let data = &self.volume.data;
        let (at, len) = change.range();
        let fallocate = |mode| data.fallocate_as(effect, self.id, at, len, mode);
        match change {
            Change::Write { at, bytes } => data.write_within_size(self.id, at, bytes, effect).await,
            Change::Zero { allocate: false, .. } => {
                let range = at..at.saturating_add(len);
                match Box::pin(data.try_trim_shared(effect, self.id, range)).await? {
                    true => Ok(()),
                    false => fallocate(Fallocate::PunchHole).await,
                }
            }
            Change::Zero { allocate: true, .. } => {
                fallocate(Fallocate::ZeroRange { keep_size: true }).await?;
                fallocate(Fallocate::Allocate { keep_size: true }).await
            }
        }
    }

    /// Flushes until an entry is durable: at most once more than changes before it are in flight.
    async fn flush_through(&self, sequence: u64) -> Result<()> {
        loop {
            let ended = self.log().buffer.ended.notified();
            self.flush().await?;
            if self.log().is_durable(sequence) {
                return Ok(());
            }
            ended.await;
        }
    }
}
