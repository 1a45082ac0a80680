//! Decides which reads and writes of a client go straight to the LUN.
//!
//! A direct write is not in the redo log. So its blocks must be committed, and no logged change may
//! be replayed over it.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use lunfs_core::{DirectIo, MapCache, Result};

use super::ExportedFile;
use crate::export::redo_log::RedoLog;
use crate::lun::{Buffer, UringLun};
use crate::sys::clock::boottime;

/// After this many logged writes in a row, only one in `LOOKUP_INTERVAL` tries the direct path.
const STREAK_MIN: u32 = 16;
/// Odd, so that a sequential overwrite gets a lookup at the start of a chunk that is not logged.
const LOOKUP_INTERVAL: u32 = 7;

/// Counts the writes since the last flush or uncached overwrite. It spares a client that fills its
/// disk one of two lookups. An overwrite among them may be logged, which is merely slower.
#[derive(Default)]
pub(super) struct FirstWrites(Cell<u32>);

impl FirstWrites {
    /// Counts a write, and returns whether it should try the direct path.
    fn count(&self) -> bool {
        let streak = self.0.replace(self.0.get().wrapping_add(1));
        streak < STREAK_MIN || streak.is_multiple_of(LOOKUP_INTERVAL)
    }

    pub fn reset(&self) {
        self.0.set(0);
    }
}

impl ExportedFile {
    /// Maps a range for direct I/O. `None`: the caller must use `read` or `write`.
    pub async fn map_direct(&self, range: Range<u64>, is_write: bool) -> Result<Option<DirectIo>> {
        let (at, len) = (range.start, range.end - range.start);
        let log = self.redo_log.as_ref().filter(|_| is_write);
        let needs_log = || log.is_some_and(|log| log.divert_direct_write(at, len));
        if needs_log() || (is_write && self.touches_probed_sector(at, len)) {
            return Ok(None);
        }
        let Some(lun) = self.lun.as_ref().filter(|_| self.snapshot.is_none()) else {
            return Ok(None);
        };
        self.write_back_mappings(at, len).await;
        let direct = match is_write {
            true => self.volume.data.map_direct_write(self.id, at, len).await?,
            false => self.volume.data.map_direct_read(self.id, at, len).await?,
        };
        // The range may have been logged during the lookup. Replaying that entry would overwrite an
        // unlogged direct write.
        let direct = direct.filter(|_| !needs_log());
        // After a crash of the daemon, the guest would read the old data of an uncommitted block.
        let direct = direct.filter(|direct| direct.is_committed || !is_write);
        // A corrupt address would grow an image file. The copying path reports it instead.
        let size = lun.capabilities().size;
        let is_inside = |at: u64, len| at.checked_add(len).is_some_and(|end| end <= size);
        Ok(direct.filter(|direct| {
            direct.segments.iter().all(|piece| piece.at.is_none_or(|at| is_inside(at, piece.len)))
        }))
    }

    /// Caches the map around a range that a guest has just read or overwritten.
    pub async fn fill_cache(&self, cache: &Arc<MapCache>, access: (Range<u64>, bool)) {
        // Each read of a read-only export must first write back the pages of local mappings.
        let Some(log) = &self.redo_log else { return };
        let may_write = |Range { start, end }| {
            log.owns_file()
                && log.is_range_durable(start, end - start)
                && !self.touches_probed_sector(start, end - start)
        };
        let is_write = access.1;
        // The next request for the range reports any failure.
        let _ = self.volume.data.fill_cache((self.id, cache), access, &may_write).await;
        if is_write {
            log.note_changed();
        }
    }

    /// The LUN, if a range qualifies for direct I/O from the daemon's own buffers.
    fn lun_for(&self, at: u64, len: usize) -> Option<&UringLun> {
        self.direct.as_ref().filter(|_| UringLun::is_direct_range(at, len))
    }

    /// `None`: the caller must read through the volume.
    pub(super) async fn try_read_direct(&self, at: u64, len: usize) -> Result<Option<Vec<Buffer>>> {
        let Some(lun) = self.lun_for(at, len) else { return Ok(None) };
        let range = at..at.saturating_add(len as u64);
        match self.cache.begin(range.clone(), false, boottime()) {
            Some(cached) => Ok(lun.read_cached(cached).await),
            // Boxed, since it would bloat the future of every read.
            None => Box::pin(self.map_and_read(lun, range)).await,
        }
    }

    async fn map_and_read(&self, lun: &UringLun, range: Range<u64>) -> Result<Option<Vec<Buffer>>> {
        let Some(direct) = self.map_direct(range.clone(), false).await? else { return Ok(None) };
        let read = lun.read_direct(direct).await?;
        self.fill_cache(&self.cache, (range, false)).await;
        Ok(read)
    }

    /// Returns the data if the caller must write it through the volume.
    pub(super) async fn try_overwrite(&self, at: u64, data: Buffer) -> Result<Option<Buffer>> {
        let Some(lun) = self.lun_for(at, data.len()) else { return Ok(Some(data)) };
        let range = at..at.saturating_add(data.len() as u64);
        // The cache drops an extent only when a logged write to it completes.
        let is_unlogged = |log: &RedoLog| log.is_range_durable(at, data.len() as u64);
        let cached = self.cache.begin(range.clone(), true, boottime());
        // Boxed, since they would bloat the future of every first write.
        match cached.filter(|_| self.redo_log.as_deref().is_some_and(is_unlogged)) {
            Some(cached) => Box::pin(lun.write_cached((&self.volume, cached), data)).await,
            None if self.first_writes.count() => {
                Box::pin(self.map_and_write(lun, range, data)).await
            }
            None => Ok(Some(data)),
        }
    }

    async fn map_and_write(
        &self,
        lun: &UringLun,
        range: Range<u64>,
        data: Buffer,
    ) -> Result<Option<Buffer>> {
        let Some(direct) = self.map_direct(range.clone(), true).await? else {
            return Ok(Some(data));
        };
        self.first_writes.reset();
        let unwritten = lun.write_direct(direct, data).await?;
        self.fill_cache(&self.cache, (range, true)).await;
        Ok(unwritten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streak_of_first_writes_thins_out_the_lookups() {
        let writes = FirstWrites::default();
        let lookups = |count| (0..count).filter(|_| writes.count()).count();
        assert_eq!((lookups(16), lookups(70)), (16, 10));
        writes.reset();
        assert_eq!(lookups(16), 16);
    }
}
