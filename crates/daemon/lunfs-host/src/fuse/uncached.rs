//! Reads and writes that bypass the page cache. Whole, mapped blocks bypass the core's copies too,
//! and those of a disk its lookups.

use std::ops::Range;
use std::sync::Arc;

use lunfs_core::env::{Bytes, Clock as _};
use lunfs_core::{DirectPermit, FileId, FileIo, MapCache, Result, is_whole_blocks};

use super::server::Server;
use crate::lun::UringLun;
use crate::sys::clock::HostClock;

impl Server {
    fn direct_for(&self, range: &Range<u64>) -> Option<&UringLun> {
        self.direct.as_ref().filter(|_| is_whole_blocks(range))
    }

    /// Also returns the cache that should have had the range.
    async fn permit_direct(
        &self,
        file: FileId,
        range: &Range<u64>,
        is_write: bool,
    ) -> Result<Option<(DirectPermit, Option<Arc<MapCache>>)>> {
        let cache = self.open_files.map_cache(file);
        let cached =
            cache.as_ref().and_then(|it| it.begin(range.clone(), is_write, HostClock.now()));
        if let Some(cached) = cached {
            return Ok(Some((DirectPermit::Cached(cached), None)));
        }
        let (data, len) = (&self.volume.data, range.end - range.start);
        let direct = match is_write {
            true => data.map_direct_write(file, range.start, len).await?,
            false => data.map_direct_read(file, range.start, len).await?,
        };
        // The cache takes no writes to blocks that are not committed.
        let missed =
            cache.filter(|_| direct.as_ref().is_some_and(|it| !is_write || it.is_committed));
        Ok(direct.map(|direct| (direct.into(), missed)))
    }

    /// Follows the I/O: its permit must not wait for guards that queue behind its own.
    async fn load_map_cache(&self, file: FileId, missed: Option<Arc<MapCache>>, miss: FileIo) {
        if let Some(cache) = missed {
            // The next request for the range reports any failure.
            let _ = self.volume.data.load_cache(file, &cache, miss).await;
        }
    }

    pub(super) async fn read_uncached(&self, file: FileId, at: u64, len: usize) -> Result<Bytes> {
        let (data, range) = (&self.volume.data, at..at.saturating_add(len as u64));
        if let Some(lun) = self.direct_for(&range)
            && let Some((permit, missed)) = self.permit_direct(file, &range, false).await?
            && let Some(mut pieces) = Box::pin(data.read_direct(lun, permit)).await?
        {
            self.load_map_cache(file, missed, FileIo { range, is_write: false }).await;
            return Ok(match pieces.len() {
                1 => Bytes::from_owner(pieces.remove(0)),
                _ => pieces.concat().into(),
            });
        }
        data.read(file, at, len).await.map(Bytes::from)
    }

    pub(super) async fn write_uncached(&self, file: FileId, at: u64, bytes: Bytes) -> Result<()> {
        let (data, range) = (&self.volume.data, at..at.saturating_add(bytes.len() as u64));
        if let Some(lun) = self.direct_for(&range)
            && let Some((permit, missed)) = self.permit_direct(file, &range, true).await?
            && Box::pin(data.write_direct(lun, permit, bytes.clone().into())).await?.is_none()
        {
            self.load_map_cache(file, missed, FileIo { range, is_write: true }).await;
            return Ok(());
        }
        data.write_bytes(file, at, bytes).await
    }
}
