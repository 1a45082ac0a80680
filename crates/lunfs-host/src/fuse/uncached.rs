//! Reads and writes that bypass the page cache. Whole, mapped blocks bypass the core's copies too.

use lunfs_core::{FileId, Result, is_whole_blocks};

use super::server::Server;
use crate::lun::UringLun;

impl Server {
    fn direct_for(&self, at: u64, len: usize) -> Option<&UringLun> {
        self.direct.as_ref().filter(|_| is_whole_blocks(&(at..at.saturating_add(len as u64))))
    }

    pub(super) async fn read_uncached(&self, file: FileId, at: u64, len: usize) -> Result<Vec<u8>> {
        if let Some(lun) = self.direct_for(at, len)
            && let Some(direct) = self.volume.data.map_direct_read(file, at, len as u64).await?
            && let Some(pieces) = Box::pin(self.volume.data.read_direct(lun, direct.into())).await?
        {
            return Ok(pieces.concat());
        }
        self.volume.data.read(file, at, len).await
    }

    pub(super) async fn write_uncached(&self, file: FileId, at: u64, data: Vec<u8>) -> Result<()> {
        let volume = &self.volume;
        if let Some(lun) = self.direct_for(at, data.len())
            && let Some(direct) = volume.data.map_direct_write(file, at, data.len() as u64).await?
        {
            return match Box::pin(volume.data.write_direct(lun, direct.into(), data.into())).await?
            {
                Some(refused) => volume.data.write(file, at, refused.to_vec()).await,
                None => Ok(()),
            };
        }
        volume.data.write(file, at, data).await
    }
}
