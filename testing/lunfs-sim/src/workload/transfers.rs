//! Direct I/O: the worker submits requests to the LUN itself, as a vhost-user-blk export does.

use std::ops::Range;

use lunfs_core::env::Clock as _;
use lunfs_core::{DirectEnd, DirectLun as _, DirectPermit, Error, FileId, FileIo, Kind};

use super::Worker;
use crate::lun::HostLun;
use crate::lun::faults::MILLISECOND;

impl Worker {
    fn direct_lun(&self) -> HostLun {
        HostLun::new(&self.world.lun, self.owner, self.world.clock(self.process.host))
    }

    /// Writes whole blocks directly. Returns `false` if the copying path is needed.
    pub(super) async fn map_direct_write(
        &self,
        id: FileId,
        at: u64,
        bytes: &[u8],
    ) -> Result<bool, Error> {
        let (data, lun) = (&self.volume.data, self.direct_lun());
        if let Some(cached) = self.begin_cached(id, at..at + bytes.len() as u64, true).await {
            let is_written = data.write_direct(&lun, cached, bytes.to_vec()).await?.is_none();
            self.world.count(|stats| stats.cached_writes += u64::from(is_written));
            return Ok(is_written);
        }
        let Some(direct) = data.map_direct_write(id, at, bytes.len() as u64).await? else {
            return Ok(false);
        };
        let (_, errors) = lun.write_segments(&direct.segments, direct.until, bytes.to_vec()).await;
        let end = DirectEnd::decide(true, &errors, || false);
        self.world.count(|stats| stats.direct_writes += u64::from(end == DirectEnd::Complete));
        if end == DirectEnd::Complete && self.rng.percent(50) {
            // The core learns of it only after the guest has been acknowledged.
            let later = self.world.executor.sleep(self.rng.below(20 * MILLISECOND));
            self.world.executor.spawn(self.owner, async move {
                later.await;
                direct.end(&end);
            });
            return Ok(true);
        }
        direct.end(&end);
        match end {
            DirectEnd::InDoubt(why) => Err(Error::new(Kind::Stopped, why)),
            end => Ok(end == DirectEnd::Complete),
        }
    }

    /// Begins an I/O from the file's map cache, which outlives any number of other operations.
    async fn begin_cached(
        &self,
        id: FileId,
        range: Range<u64>,
        is_write: bool,
    ) -> Option<DirectPermit> {
        let cache = self.map_caches.borrow_mut().entry(id).or_default().clone();
        if self.rng.percent(50) {
            let miss = FileIo { range: range.clone(), is_write };
            self.volume.data.load_cache(id, &cache, miss).await.ok()?;
            self.world.executor.sleep(self.rng.below(5 * MILLISECOND)).await;
        }
        cache
            .begin(range, is_write, self.world.clock(self.process.host).now())
            .map(DirectPermit::Cached)
    }

    /// Reads directly where possible.
    pub(super) async fn map_direct_read(
        &self,
        id: FileId,
        at: u64,
        len: usize,
    ) -> Result<Vec<u8>, Error> {
        let data = &self.volume.data;
        let permit = match self.begin_cached(id, at..at + len as u64, false).await {
            None => data.map_direct_read(id, at, len as u64).await?.map(DirectPermit::from),
            cached => cached,
        };
        if let Some(permit) = permit
            && let Some(pieces) = data.read_direct(&self.direct_lun(), permit).await?
        {
            return Ok(pieces.concat());
        }
        data.read(id, at, len).await
    }
}
