//! A client's flush by the records of its flush log, on the core thread (R51).

use std::sync::Arc;

use lunfs_format::{Access, BLOCK};

use super::{DataPath, to_usize};
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Kind, Result};
use crate::log_buffer::{FlushStep, LogBuffer};
use crate::types::FileId;

impl DataPath {
    /// Makes a client's writes durable by their records. `false`: they need a commit.
    pub(crate) async fn flush_records(&self, disk: FileId, log: &Arc<LogBuffer>) -> Result<bool> {
        let Some(flush) = log.begin_record_flush() else { return Ok(false) };
        let _operation = self.lifecycle.operation()?;
        loop {
            let ended = log.ended.notified();
            match flush.step() {
                FlushStep::Send if Box::pin(self.send_record(disk, log)).await? => {}
                FlushStep::Send | FlushStep::Commit => return Ok(false),
                FlushStep::Wait => ended.await,
                FlushStep::FlushLun => break,
            }
        }
        // R51: after the records. A crash before this completes may lose them, like the writes.
        self.inodes.flush_data(self.device.flushes_begun()).await?;
        flush.finish();
        self.device.wait_for_lease().await.map(|_| true)
    }

    /// Writes the oldest unsent record, if there still is one. `false`: the flush must commit.
    async fn send_record(&self, disk: FileId, log: &Arc<LogBuffer>) -> Result<bool> {
        let Some(_guards) = self.chains.try_lock_contents_shared(disk, Access::Read).await else {
            return Ok(false);
        };
        let Some((record, bytes)) = log.take_record(|len| vec![0; len]) else { return Ok(true) };
        let mut rest = Bytes::from(bytes);
        for (at, len) in &record.runs {
            let part = rest.split_to(to_usize(*len) * BLOCK);
            match self.device.write_for(Origin::Background, *at, part, false).await {
                // The array's pool is full. A commit may need none of its space.
                Err(e) if e.kind == Kind::Io => {
                    log.give_up_records();
                    return Ok(false);
                }
                written => written?,
            }
        }
        record.complete();
        Ok(true)
    }
}
