//! The flush of an exported file (R24).
//!
//! The next daemon recognises a restored volume by the file's change time. Committing that takes a
//! journal record, for which no client waits: it follows `TIMES_DELAY` after a client's flush.

use std::rc::Rc;

use super::BlockFile;
use super::redo_log::{RedoLog, nanoseconds};
use crate::error::{Error, Kind, Result};
use crate::map_cache::{Recall, TIMES_DELAY};
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// How far behind the clock of another machine that writes the same file may be, in nanoseconds.
const SKEW_MAX: u64 = 10_000_000_000;

impl BlockFile {
    /// A client's flush: makes all writes durable that any connection or mount of this host has
    /// acknowledged.
    pub fn flush_for_client(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let arrived = self.volume.device.now();
            if self.cache.note_flush(arrived) {
                self.commit_times_later();
            }
            let flushed = match self.is_anchored() {
                true => self.flush_anchored().await,
                false => self.flush_by_records_or_commit().await,
            };
            let Some(log) = self.redo_log() else { return flushed };
            if self.volume.has_lost_writes() {
                // Without an error the guest would resubmit to the next daemon, whose flush may
                // succeed although writes were lost.
                log.set_lost_writes();
            }
            let during = arrived..self.volume.device.now();
            if self.volume.has_lost_writes()
                || log.report_lost_writes(&self.admitted.borrow(), during)
            {
                let why = "the storage failed to flush: earlier writes may be lost";
                return Err(Error::new(Kind::Io, why));
            }
            flushed
        })
    }

    async fn flush_by_records_or_commit(&self) -> Result<()> {
        let volume = &self.volume;
        let log = self.redo_log();
        let changed = log.filter(|log| log.has_unflushed());
        if let Some(log) = changed
            && volume.data.flush_records(self.id, &log.buffer).await?
        {
            return Ok(());
        }
        flush_without_times(volume, self.id, log).await?;
        changed.into_iter().for_each(|log| self.open_flush_log_if_due(log));
        Ok(())
    }

    /// Lets a guest thread flush the LUN itself, if that is all the file needs (R43).
    pub fn permit_flushes(&self) {
        if let Some(log) = self.redo_log().filter(|log| !log.has_uninformed()) {
            match self.is_anchored() {
                true => self.mark_anchored_clean(log),
                false => self.volume.data.mark_if_clean(self.id, &self.cache, &log.buffer),
            }
        }
    }

    /// Follows a client's flush for which `MapCache::note_flush` asks.
    pub fn commit_times_later(&self) {
        if self.is_anchored() {
            return;
        }
        self.save_trace_if_due();
        let Some(log) = self.redo_log().map(Rc::downgrade) else { return };
        let (id, skew) = (self.id, self.skew());
        self.volume.lifecycle.spawn(&self.volume.weak, |volume| async move {
            volume.device.sleep(TIMES_DELAY).await;
            if let Some(log) = log.upgrade().filter(|log| log.has_clients()) {
                // A client's next flush reports any failure that concerns it.
                let _ = flush_with_times(&volume, id, &log, skew, Recall::Nothing).await;
            }
        });
    }

    /// Also commits the change time, and notes it in the log.
    pub(super) fn flush(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let (volume, recall) = (&self.volume, Recall::KeepMap);
            match self.redo_log() {
                _ if self.is_anchored() => self.flush_anchored().await,
                Some(log) => flush_with_times(volume, self.id, log, self.skew(), recall).await,
                None => volume.data.sync_data_and_try_times(self.id, recall).await.map(drop),
            }
        })
    }

    /// Starts a flush in the background once the log is half full, so that no write waits for one.
    pub(super) fn flush_if_due(&self) {
        let Some(log) = self.redo_log().filter(|log| log.begin_background_flush()) else { return };
        let (id, log) = (self.id, Rc::clone(log));
        self.volume.lifecycle.spawn(&self.volume.weak, |volume| async move {
            // A client's next flush, or the write that finds the log full, reports any failure.
            let _ = flush_without_times(&volume, id, Some(&log)).await;
            log.end_background_flush();
        });
    }

    fn skew(&self) -> u64 {
        if self.is_shared() && self.volume.key().is_some() { SKEW_MAX } else { 0 }
    }
}

async fn flush_without_times(volume: &Volume, id: FileId, log: Option<&Rc<RedoLog>>) -> Result<()> {
    let flush = log.map(|log| (log, log.start_flush()));
    volume.data.sync_own_data(id).await?;
    flush.map_or(Ok(()), |(log, flush)| log.flushed(flush, None))
}

async fn flush_with_times(
    volume: &Volume,
    id: FileId,
    log: &RedoLog,
    skew: u64,
    recall: Recall,
) -> Result<()> {
    let (flush, is_changed) = (log.start_flush(), log.take_changed());
    if volume.data.note_cached_writes(id).await {
        // Those writes may go on, and the log does not learn of them.
        log.note_changed();
    }
    // Read before the flush, so that no crash can leave the file with an older change time.
    let attr = if is_changed { volume.files.getattr(id).await.ok() } else { None };
    let has_times = volume.data.sync_data_and_try_times(id, recall).await;
    if is_changed && !matches!(has_times, Ok(true)) {
        log.note_changed();
    }
    let ctime = attr.filter(|_| matches!(has_times, Ok(true))).map(|attr| nanoseconds(attr.ctime));
    has_times.and_then(|_| log.flushed(flush, ctime.map(|ctime| ctime.saturating_sub(skew))))
}
