//! Direct I/O: the worker submits requests to the LUN itself, as a vhost-user-blk export does.

use lunfs_core::env::IoError;
use lunfs_core::{DirectIo, Error, FileId, Kind};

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
        let Some(transfer) = self.volume.data.map_direct_write(id, at, bytes.len() as u64).await?
        else {
            return Ok(false);
        };
        let lun = self.world.env(self.owner).lun;
        let mut rest = bytes;
        for piece in &transfer.segments {
            let (some, remainder) = rest.split_at(usize::try_from(piece.len).unwrap_or(0));
            rest = remainder;
            let offset = piece.at.unwrap_or(u64::MAX);
            match lun.write(offset, some.to_vec(), false, transfer.until).await {
                Ok(()) => {}
                Err(IoError::LeaseExpired | IoError::Refused(_)) => return Ok(false),
                Err(error) => {
                    transfer.self_fence(&format!("a guest's write failed: {error}"));
                    return Err(Error::new(Kind::Stopped, error.to_string()));
                }
            }
        }
        self.world.count(|stats| stats.direct_writes += 1);
        self.report_completion(transfer);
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
        let Some(transfer) = self.volume.data.map_direct_read(id, at, len as u64).await? else {
            return self.volume.data.read(id, at, len).await;
        };
        let lun = self.world.env(self.owner).lun;
        let mut found = Vec::new();
        for piece in &transfer.segments {
            let some = usize::try_from(piece.len).unwrap_or(0);
            let Some(offset) = piece.at else {
                found.resize(found.len() + some, 0);
                continue;
            };
            let Ok(bytes) = lun.read(offset, some).await else {
                // A writer may be waiting for the guards.
                drop(transfer);
                return self.volume.data.read(id, at, len).await;
            };
            found.extend(bytes);
        }
        transfer.confirm_read().await?;
        Ok(found)
    }
}
