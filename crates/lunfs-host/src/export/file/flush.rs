//! The flush of an exported file.
//!
//! A full flush also commits the file's change time, by which the next daemon recognises a restored
//! volume. That costs a journal record, so a client that flushes often gets only some full ones.

use std::cell::Cell;
use std::time::{Duration, Instant};

use lunfs_core::{Boxed, Error, Kind, Result};

use super::ExportedFile;
use super::admission::change_time;

/// Full flushes in each period.
const FULL_MAX: u32 = 4;
const PERIOD: Duration = Duration::from_millis(100);

/// The start of the current period, and its full flushes.
#[derive(Default)]
pub(super) struct FullFlushes(Cell<Option<(Instant, u32)>>);

impl FullFlushes {
    /// Whether the flush that begins now is a full one.
    fn admit(&self, now: Instant) -> bool {
        let current = self.0.get().filter(|(start, _)| now < *start + PERIOD);
        let (start, count) = current.unwrap_or((now, 0));
        self.0.set(Some((start, FULL_MAX.min(count + 1))));
        count < FULL_MAX
    }
}

impl ExportedFile {
    /// A client's flush: makes all writes durable that any connection or mount of this host has
    /// acknowledged.
    pub async fn sync(&self) -> Result<()> {
        self.first_writes.reset();
        let flushed = match self.full_flushes.admit(Instant::now()) {
            true => self.flush().await,
            false => self.flush_data().await,
        };
        if let Some(log) = &self.redo_log {
            if self.volume.has_lost_writes() {
                // Without an error the guest would resubmit to the next daemon, whose flush may
                // succeed although writes were lost.
                log.set_lost_writes();
            }
            // Reported once, after which the guest knows that it cannot trust the disk.
            if log.take_lost_writes() {
                let why = "the storage failed to flush: earlier writes may be lost";
                return Err(Error::new(Kind::Io, why));
            }
        }
        flushed
    }

    /// Boxed, since it would bloat the future of every write.
    pub(super) fn flush(&self) -> Boxed<'_, Result<()>> {
        Box::pin(self.flush_with_times())
    }

    async fn flush_with_times(&self) -> Result<()> {
        let sync = || self.volume.data.sync_data_and_try_times(self.id);
        let Some(log) = &self.redo_log else { return sync().await.map(drop) };
        let flush = log.start_flush();
        // Read before the flush, so that no crash can leave the file with an older change time.
        let change = match flush.is_changed {
            true => self.volume.files.getattr(self.id).await.ok().as_ref().map(change_time),
            false => None,
        };
        let has_times = sync().await?;
        if !has_times && flush.is_changed {
            log.note_changed();
        }
        log.flushed(flush, change.filter(|_| has_times));
        Ok(())
    }

    async fn flush_data(&self) -> Result<()> {
        let flush = self.redo_log.as_ref().map(|log| (log, log.start_data_flush()));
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
        let (flushes, start) = (FullFlushes::default(), Instant::now());
        let full = [0, 1, 2, 3, 4, 99, 100, 101].map(Duration::from_millis);
        let full = full.map(|after| flushes.admit(start + after));
        assert_eq!(full, [true, true, true, true, false, false, true, true]);
    }
}
