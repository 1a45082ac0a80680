//! Direct I/O: the worker submits requests to the LUN itself, as a vhost-user-blk export does.

use std::ops::Range;

use lunfs_core::env::{Instant, IoError};
use lunfs_core::{CachedIo, DirectIo, Error, FileId, Kind, Segment};

use super::Worker;
use crate::lun::faults::MILLISECOND;

impl Worker {
    /// Writes whole blocks directly. Returns `false` if the copying path is needed.
    pub(super) async fn map_direct_write(
        &self,
        id: FileId,
        at: u64,
        bytes: &[u8],
    ) -> Result<bool, Error> {
        if let Some(cached) = self.begin_cached(id, at..at + bytes.len() as u64, true).await {
            let written = self.write_segments(&cached.segments, cached.until, bytes).await;
            self.world.count(|stats| stats.cached_writes += u64::from(written == Ok(true)));
            return written.inspect_err(|e| self.volume.data.fail_cached_write(cached, &e.what));
        }
        let Some(transfer) = self.volume.data.map_direct_write(id, at, bytes.len() as u64).await?
        else {
            return Ok(false);
        };
        let written = self.write_segments(&transfer.segments, transfer.until, bytes).await;
        match &written {
            Ok(true) => {
                self.world.count(|stats| stats.direct_writes += 1);
                self.report_completion(transfer);
            }
            Ok(false) => {}
            Err(error) => transfer.self_fence(&error.what),
        }
        written
    }

    /// Begins an I/O from the file's map cache, which outlives any number of other operations.
    async fn begin_cached(
        &self,
        id: FileId,
        range: Range<u64>,
        is_write: bool,
    ) -> Option<CachedIo> {
        let cache = self.map_caches.borrow_mut().entry(id).or_default().clone();
        if self.rng.percent(50) {
            let access = (range.clone(), is_write);
            self.volume.data.fill_cache((id, &cache), access, &|_| true).await.ok()?;
            self.world.executor.sleep(self.rng.below(5 * MILLISECOND)).await;
        }
        cache.begin(range, is_write, self.world.env(self.owner).clock.now())
    }

    /// Returns `false` if a write was refused. After an error it may still land.
    async fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        mut rest: &[u8],
    ) -> Result<bool, Error> {
        let lun = self.world.env(self.owner).lun;
        for piece in segments {
            let (some, remainder) = rest.split_at(usize::try_from(piece.len).unwrap_or(0));
            rest = remainder;
            match lun.write(piece.at.unwrap_or(u64::MAX), some.to_vec(), false, until).await {
                Ok(()) => {}
                Err(IoError::LeaseExpired | IoError::Refused(_) | IoError::PoolFull(_)) => {
                    return Ok(false);
                }
                Err(e) => {
                    return Err(Error::new(Kind::Stopped, format!("a guest's write failed: {e}")));
                }
            }
        }
        Ok(true)
    }

    /// Reports the completion to the core, sometimes only after the guest has been acknowledged.
    fn report_completion(&self, transfer: DirectIo) {
        if self.rng.percent(50) {
            return transfer.complete_write();
        }
        let later = self.world.executor.sleep(self.rng.below(20 * MILLISECOND));
        self.world.executor.spawn(self.owner, async move {
            later.await;
            transfer.complete_write();
        });
    }

    /// Reads directly where possible.
    pub(super) async fn map_direct_read(
        &self,
        id: FileId,
        at: u64,
        len: usize,
    ) -> Result<Vec<u8>, Error> {
        if let Some(cached) = self.begin_cached(id, at..at + len as u64, false).await
            && let Some(found) = self.read_segments(&cached.segments).await
            && self.world.env(self.owner).clock.now() < cached.until
        {
            return Ok(found);
        }
        if let Some(transfer) = self.volume.data.map_direct_read(id, at, len as u64).await?
            && let Some(found) = self.read_segments(&transfer.segments).await
        {
            return transfer.confirm_read().await.map(|()| found);
        }
        self.volume.data.read(id, at, len).await
    }

    async fn read_segments(&self, segments: &[Segment]) -> Option<Vec<u8>> {
        let lun = self.world.env(self.owner).lun;
        let mut found = Vec::new();
        for piece in segments {
            let len = usize::try_from(piece.len).unwrap_or(0);
            match piece.at {
                Some(at) => found.extend(lun.read(at, len).await.ok()?),
                None => found.resize(found.len() + len, 0),
            }
        }
        Some(found)
    }
}
