//! The flush logs of tops, as their inodes name them (R52, R53).
//!
//! ```text
//!  none --open--> own --a commit: move the start--> own
//!   ^              |  '--this host dies--> abandoned --any host: replay (data/replay.rs)--.
//!   '----close-----'----------------------------------------------------------------------'
//! ```
//!
//! Invariants:
//! - A log is *own* from its opening to its closing, and this host holds the top meanwhile. Any
//!   other log that an inode names is abandoned.
//! - A guest waits for no transaction that changes only an empty log: a full thin pool may hold the
//!   journal up.
//! - A log is closed before a change that is not its client's, before its top is frozen or
//!   replaced, and before a release.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{EXTENT_BLOCKS, FLUSH_LOG_BLOCKS, FlushLog, FlushRecord};

use super::Inodes;
use super::state::InodeState;
use crate::device::policy::Origin;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::log_buffer::{Cut, LogBuffer};
use crate::map_cache::Recall;
use crate::store::allocate::{Purpose, Reservation};
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::types::FileId;

/// Journal images: the top and a group.
const IMAGES: u64 = 2;
/// Runs that are tried for one log. The first often is the short rest of a group.
const RUNS_MAX: usize = 4;
/// A log is opened only while this many would fit the free space, and closed below half of that.
const ROOM_TO_OPEN: u64 = 16;

/// Which disks get a flush log.
#[derive(Clone, Copy, Debug)]
pub struct FlushLogLimits {
    /// Its size, up to half of a group. Zero: no disk gets one.
    pub blocks: u32,
    /// A disk gets one after this many flushes within a second that had to commit.
    pub commits: u32,
    /// It is closed once it has served no flush for this long.
    pub idle: Duration,
}

impl Default for FlushLogLimits {
    fn default() -> FlushLogLimits {
        FlushLogLimits { blocks: FLUSH_LOG_BLOCKS, commits: 8, idle: Duration::from_secs(10) }
    }
}

/// A flush log that this host writes.
pub(crate) struct OwnFlushLog {
    pub disk: FileId,
    pub records: Arc<LogBuffer>,
    blocks: u32,
    /// When it was last known to have served a flush.
    used: Cell<Instant>,
}

impl Inodes {
    /// Sets the limits for logs that are opened from now on.
    pub fn limit_flush_logs(&self, limits: FlushLogLimits) {
        self.flush_log_limits.set(limits);
    }

    /// Whether disks may get flush logs.
    pub fn permits_flush_logs(&self) -> bool {
        self.flush_log_limits.get().blocks > 0
    }

    /// The space of this host's flush logs.
    pub fn flush_log_blocks_in_use(&self) -> u64 {
        self.own_flush_logs().iter().map(|(_, log)| u64::from(log.blocks)).sum()
    }

    fn own_flush_logs(&self) -> Vec<(FileId, Rc<OwnFlushLog>)> {
        let own = |state: &Rc<InodeState>| Some((state.id, state.flush_log.borrow().clone()?));
        self.states.borrow().values().filter_map(own).collect()
    }

    pub(crate) fn own_flush_log(&self, top: FileId) -> Option<Rc<OwnFlushLog>> {
        self.states.borrow().get(&top)?.flush_log.borrow().clone()
    }

    /// The log that a top names, unless it is this host's. The caller holds the guard.
    pub(crate) fn abandoned_flush_log(&self, top: FileId) -> Option<FlushLog> {
        self.current_ref(top).layer.flush_log.filter(|_| self.own_flush_log(top).is_none())
    }

    /// The size of a new log. `None`: they are turned off, or space is short.
    pub(crate) fn new_flush_log_blocks(&self) -> Option<u32> {
        let blocks = self.flush_log_limits.get().blocks.min(self.sb.group_blocks / 2);
        let has_room = self.store.available_blocks() >= ROOM_TO_OPEN * u64::from(blocks);
        (blocks > 0 && has_room && !self.device.is_pool_full()).then_some(blocks)
    }

    /// Gives the top of a disk a log for the entries of `records`.
    pub(crate) async fn open_flush_log(
        &self,
        disk: FileId,
        guards: [WriteGuard; 2],
        records: &Arc<LogBuffer>,
        blocks: u32,
    ) -> Result<()> {
        let top = guards[1].entry.file();
        assert!(self.current_ref(top).layer.flush_log.is_none(), "a top has one flush log");
        let mut tx = self.store.begin(IMAGES, Purpose::New).await?;
        let reserved = self.reserve_flush_log(blocks).await?;
        let log = FlushLog::new(reserved.start, reserved.len as u32, self.device.nonce());
        tx.use_reserved(reserved);
        // The host that recovers this one finds the log by that.
        tx.list_orphan(Orphan::Layer(top));
        self.set_flush_log(tx, top, Some(log)).await?;
        records.open_flush_log(self.sb.volume, top.into(), log);
        let used = Cell::new(self.device.now());
        let own = OwnFlushLog { disk, records: Arc::clone(records), blocks: log.blocks, used };
        self.state(top).flush_log.replace(Some(Rc::new(own)));
        drop(guards);
        // Before the first record: after a crash in between, no replay would find a flushed write.
        self.store.journal().commit(&self.device).await?;
        records.begin_records(log);
        self.device.count(|c| c.flush_logs_opened += 1);
        Ok(())
    }

    /// The longest of a few runs, up to `blocks`.
    async fn reserve_flush_log(&self, blocks: u32) -> Result<Reservation> {
        if blocks < EXTENT_BLOCKS {
            return self.store.reserve(blocks, Purpose::New).await;
        }
        let extents = u64::from(blocks / EXTENT_BLOCKS);
        let mut runs = vec![self.store.reserve_extents(extents).await?];
        while runs.len() < RUNS_MAX && runs.iter().all(|run| run.len <= u64::from(blocks / 2)) {
            match self.store.reserve_extents(extents).await {
                Err(e) if e.kind == Kind::NoSpace => break,
                run => runs.push(run?),
            }
        }
        Ok(runs.into_iter().max_by_key(|run| run.len).expect("there is a first one"))
    }

    /// Finishes a transaction that changes nothing of a top but its log.
    async fn set_flush_log(
        &self,
        mut tx: Transaction<'_>,
        top: FileId,
        log: Option<FlushLog>,
    ) -> Result<()> {
        self.locks.assert_guarded(top);
        tx.set_not_needed();
        let mut inode = self.store.cached_inode(top.addr);
        inode.layer.flush_log = log;
        tx.put_inode(top.addr, inode);
        tx.finish().await?;
        if let Some(pending) = self.state(top).pending.borrow_mut().as_mut() {
            pending.inode.layer.flush_log = log;
        }
        Ok(())
    }

    /// Commits a new start. `false`: the array's pool holds the journal up.
    ///
    /// The writes before `cut` are flushed, and their maps are logged: the journal's order keeps a
    /// crash from leaving the start without them (R44).
    pub(crate) async fn move_flush_log_start(
        &self,
        top: FileId,
        records: &LogBuffer,
        cut: Cut,
    ) -> Result<bool> {
        if !records.is_start_before(cut) {
            return Ok(true);
        }
        if self.device.is_metadata_held() {
            return Ok(false);
        }
        if let Some((_guard, log)) = self.lock_flush_log(top, records, cut, Recall::Nothing).await?
            && log.start < cut.position
        {
            let tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
            records.note_logged_start(cut);
            self.set_flush_log(tx, top, Some(FlushLog { start: cut.position, ..log })).await?;
        }
        self.store.journal().commit_for_data(&self.device, &[]).await
    }

    /// Hides all records from a replay, by overwrites that need no space in the array's pool. Their
    /// writes and maps are durable.
    pub(crate) async fn void_flush_log(
        &self,
        top: FileId,
        records: &LogBuffer,
        cut: Cut,
    ) -> Result<()> {
        let locked = self.lock_flush_log(top, records, cut, Recall::KeepMap).await?;
        let Some((_guard, log)) = locked else { return Ok(()) };
        // A crash in between replays all records or the last ones, and no write contradicts them.
        for (start, is_written) in records.possible_starts(cut) {
            let at = log.block_at(start);
            let bytes = self.device.read_for(Origin::Guest, at, 1).await?;
            let head = FlushRecord::decode(&bytes, self.sb.volume, at).ok();
            match head.filter(|head| head.position == start) {
                Some(head) => {
                    let void = head.voided().encode(self.sb.volume, at).to_vec();
                    self.device.write_for(Origin::Guest, at, void, true).await?;
                }
                None if is_written => return Err(Error::damaged(at, "it is no flush record")),
                None => {}
            }
        }
        Ok(())
    }

    /// Locks a top, unless the records before `cut` are retired or their log is closed.
    async fn lock_flush_log(
        &self,
        top: FileId,
        records: &LogBuffer,
        cut: Cut,
        recall: Recall,
    ) -> Result<Option<(WriteGuard, FlushLog)>> {
        let guard = match self.locks.acquire_recalling(top.into(), recall).await {
            Err(e) if e.kind == Kind::Stale && !records.is_start_before(cut) => return Ok(None),
            guard => guard?,
        };
        if !records.is_start_before(cut) {
            return Ok(None);
        }
        Ok(self.current_ref(top).layer.flush_log.map(|log| (guard, log)))
    }

    /// Closes this host's log of a top, if there is one. The guard has recalled all cached I/O.
    pub(crate) async fn close_flush_log(&self, guard: &WriteGuard) -> Result<()> {
        match self.own_flush_log(guard.entry.file()) {
            Some(_) => Box::pin(self.commit_and_free_flush_log(guard)).await,
            None => Ok(()),
        }
    }

    /// The same for each top among the guards.
    pub(crate) async fn close_flush_logs_of(&self, guards: &[WriteGuard]) -> Result<()> {
        for guard in guards {
            self.close_flush_log(guard).await?;
        }
        Ok(())
    }

    /// Makes the writes to a top durable, and then frees its log.
    pub(crate) async fn commit_and_free_flush_log(&self, guard: &WriteGuard) -> Result<()> {
        self.write_back(guard).await?;
        // A crash before this flush could lose an overwrite of which only a record is durable.
        self.flush_data(self.device.flushes_begun()).await?;
        self.free_flush_log(guard).await
    }

    /// Frees the log of a top, own or abandoned, whatever records it has.
    pub(crate) async fn free_flush_log(&self, guard: &WriteGuard) -> Result<()> {
        let top = guard.entry.file();
        let Some(log) = self.current_ref(top).layer.flush_log else { return Ok(()) };
        let own = self.own_flush_log(top);
        own.iter().for_each(|own| own.records.stop_records());
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        tx.free_run(log.at, log.blocks.into());
        self.set_flush_log(tx, top, None).await?;
        if own.as_ref().is_none_or(|own| own.records.has_live_records()) {
            // Before any write without a record: after a crash in between, a replay would undo it.
            self.store.journal().commit(&self.device).await?;
        }
        if let Some(own) = own {
            self.count_flushes(&own);
            own.records.end_flush_log();
            self.state(top).flush_log.take();
        }
        Ok(())
    }

    fn count_flushes(&self, log: &OwnFlushLog) {
        let flushes = log.records.take_flush_count();
        if flushes > 0 {
            log.used.set(self.device.now());
            self.device.count(|c| c.flushes_by_record += flushes);
        }
    }

    /// The logs that are idle, and all of them if space is short, with their tops.
    pub(crate) fn spare_flush_logs(&self) -> Vec<(FileId, Rc<OwnFlushLog>)> {
        let mut logs = self.own_flush_logs();
        logs.iter().for_each(|(_, log)| self.count_flushes(log));
        logs.retain(|(_, log)| {
            let is_idle = self.device.now() >= log.used.get() + self.flush_log_limits.get().idle;
            let is_short = self.store.available_blocks() < ROOM_TO_OPEN / 2 * u64::from(log.blocks);
            is_idle || is_short || log.records.is_flush_log_closing()
        });
        logs
    }

    /// Closes all logs of this host.
    pub(crate) async fn close_flush_logs(&self) -> Result<()> {
        for (top, _) in self.own_flush_logs() {
            self.lock_and_close_flush_log(top).await?;
        }
        Ok(())
    }

    pub(crate) async fn lock_and_close_flush_log(&self, top: FileId) -> Result<()> {
        let close = async || match self.own_flush_log(top) {
            Some(_) => self.close_flush_log(&self.locks.acquire(top).await?).await,
            None => Ok(()),
        };
        match self.store.retry_for_space(close).await {
            // It was freed with its top.
            Err(e) if e.kind == Kind::Stale && self.own_flush_log(top).is_none() => Ok(()),
            closed => closed,
        }
    }
}
