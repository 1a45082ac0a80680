//! The flush of an exported file (R24).
//!
//! A full flush also commits the file's change time, by which the next daemon recognises a restored
//! volume. That costs a journal record, so a client that flushes often gets only some full ones.

use std::cell::Cell;
use std::time::Duration;

use super::BlockFile;
use super::redo_log::nanoseconds;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::types::Boxed;

/// Full flushes in each period.
const FULL_MAX: u32 = 4;
const PERIOD: Duration = Duration::from_millis(100);
/// How far behind the clock of another machine that writes the same file may be, in nanoseconds.
const SKEW_MAX: u64 = 10_000_000_000;

/// Counts a flush that begins now, and returns whether it is a full one.
fn count_flush(period: &Cell<Option<(Instant, u32)>>, now: Instant) -> bool {
    let current = period.get().filter(|(start, _)| now < *start + PERIOD);
    let (start, count) = current.unwrap_or((now, 0));
    period.set(Some((start, FULL_MAX.min(count + 1))));
    count < FULL_MAX
}

impl BlockFile {
    /// A client's flush: makes all writes durable that any connection or mount of this host has
    /// acknowledged.
    pub fn flush_for_client(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.cache.end_streak();
            self.save_trace_if_due();
            let arrived = self.volume.device.now();
            let flushed = match count_flush(&self.full_flushes, arrived) {
                true => self.flush().await,
                false => self.flush_without_times().await,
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

    /// A full flush.
    pub(super) fn flush(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let sync = || self.volume.data.sync_data_and_try_times(self.id);
            let Some(log) = self.redo_log() else { return sync().await.map(drop) };
            let (flush, is_changed) =
                (log.start_flush(self.volume.device.now()), log.take_changed());
            // Read before the flush, so that no crash can leave the file with an older change time.
            let attr =
                if is_changed { self.volume.files.getattr(self.id).await.ok() } else { None };
            let has_times = sync().await?;
            if !has_times && is_changed {
                log.note_changed();
            }
            let skew = if self.is_shared() && self.volume.key().is_some() { SKEW_MAX } else { 0 };
            let ctime = attr.filter(|_| has_times).map(|attr| nanoseconds(attr.ctime));
            log.flushed(flush, ctime.map(|ctime| ctime.saturating_sub(skew)));
            Ok(())
        })
    }

    async fn flush_without_times(&self) -> Result<()> {
        let flush = self.redo_log().map(|log| (log, log.start_flush(self.volume.device.now())));
        self.volume.data.sync_data(self.id).await?;
        flush.into_iter().for_each(|(log, flush)| log.flushed(flush, None));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_flushes_of_each_period_are_full() {
        let period = Cell::default();
        let full = [0, 1, 2, 3, 4, 99, 100, 101].map(Duration::from_millis);
        let full = full.map(|after| count_flush(&period, Instant(0) + after));
        assert_eq!(full, [true, true, true, true, false, false, true, true]);
    }
}
