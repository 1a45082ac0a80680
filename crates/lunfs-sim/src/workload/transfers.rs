//! Bytes that a worker moves itself, as a guest does whose memory the disk reaches.

use lunfs_core::env::IoError;
use lunfs_core::{Error, FileId, Kind, Transfer};

use super::Worker;
use crate::disk::faults::MILLISECOND;

impl Worker {
    /// Writes whole grains itself; `false`: that takes more than moving bytes.
    pub(super) async fn transfer_to(
        &self,
        id: FileId,
        at: u64,
        bytes: &[u8],
    ) -> Result<bool, Error> {
        let Some(transfer) = self.volume.transfer_to(id, at, bytes.len() as u64).await? else {
            return Ok(false);
        };
        let disk = self.world.env(self.owner).lun;
        let mut rest = bytes;
        for piece in &transfer.pieces {
            let (some, behind) = rest.split_at(usize::try_from(piece.len).unwrap_or(0));
            rest = behind;
            let place = piece.at.unwrap_or(u64::MAX);
            match disk.write(place, some.to_vec(), false, transfer.until).await {
                Ok(()) => {}
                Err(IoError::TooLate) => return Ok(false),
                Err(error) => {
                    transfer.failed(&format!("a guest's write failed: {error}"));
                    return Err(Error::new(Kind::Stopped, error.to_string()));
                }
            }
        }
        self.world.meet(|met| met.transfers += 1);
        self.note(transfer);
        Ok(true)
    }

    /// A guest is answered before the core hears of it, where the map stays as it is.
    fn note(&self, transfer: Transfer) {
        if self.chance.percent(50) {
            return transfer.wrote();
        }
        let later = self.world.executor.sleep(self.chance.below(20 * MILLISECOND));
        self.world.executor.spawn(self.owner, async move {
            later.await;
            transfer.wrote();
        });
    }

    /// Reads itself what can be.
    pub(super) async fn transfer_from(
        &self,
        id: FileId,
        at: u64,
        len: usize,
    ) -> Result<Vec<u8>, Error> {
        let Some(transfer) = self.volume.transfer_from(id, at, len as u64).await? else {
            return self.volume.read(id, at, len).await;
        };
        let disk = self.world.env(self.owner).lun;
        let mut found = Vec::new();
        for piece in &transfer.pieces {
            let some = usize::try_from(piece.len).unwrap_or(0);
            let Some(place) = piece.at else {
                found.resize(found.len() + some, 0);
                continue;
            };
            let Ok(bytes) = disk.read(place, some).await else {
                // Who waits to change the file waits for us.
                drop(transfer);
                return self.volume.read(id, at, len).await;
            };
            found.extend(bytes);
        }
        transfer.may_believe().await?;
        Ok(found)
    }
}
