//! Lets the array write whole extents of a file (R32).
//!
//! Invariant: the blocks of a copy belong to the file durably before the array is asked, so one
//! that outlives this host hits no other file. Blocks become valid only after its answer.

use lunfs_format::MapRun;
use lunfs_rules::limits::OFFLOAD_MAX;

use super::DataPath;
use super::plan::ExtentWrite;
use crate::chain::effect::Effect;
use crate::env::Offload;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::inode::state::InodeState;
use crate::types::{Boxed, Fallocate, FileId};

fn unfit() -> Error {
    Error::new(Kind::Unsupported, "the range does not consist of whole extents")
}

impl DataPath {
    /// Writes a range inside a file that has no other writer. After `Unsupported`, its contents are
    /// undefined, and `write` may follow. It is durable after `fsync`. A caller that has allocated
    /// the range beforehand must have synced that.
    pub fn offload<'a>(
        &'a self,
        file: FileId,
        at: u64,
        len: u64,
        what: &'a Offload,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let is_whole = at.is_multiple_of(EXTENT) && len.is_multiple_of(EXTENT);
            let end = at.checked_add(len).filter(|_| is_whole && (1..=OFFLOAD_MAX).contains(&len));
            let end = end.ok_or_else(unfit)?;
            if !self.owns_durably(file, at, end).await? {
                self.fallocate(file, at, len, Fallocate::Allocate { keep_size: true }).await?;
                if *what != Offload::Zeroes {
                    // After a crash before this, the blocks would be free under a running copy.
                    self.fsync(file).await?;
                }
            }
            let shared = self.share_for_writing(file, end, Effect::Write).await?;
            let (contents, state) = shared.ok_or_else(unfit)?;
            let mut plans = Vec::new();
            for index in at / EXTENT..end / EXTENT {
                plans.push(self.plan_allocated(&state, index).await?.ok_or_else(unfit)?);
            }
            self.offload_and_install(&state, plans, what.clone()).await?;
            self.note_written(&state, contents.id, end);
            Ok(())
        })
    }

    /// Whether all blocks of these extents are the file's, even after a crash.
    async fn owns_durably(&self, file: FileId, at: u64, end: u64) -> Result<bool> {
        let Some((contents, state)) = self.share_for_writing(file, end, Effect::None).await? else {
            return Ok(false);
        };
        for index in at / EXTENT..end / EXTENT {
            let is_allocated =
                self.inodes.current_entry(contents.id, index).await?.allocated() == u64::MAX;
            if !is_allocated || !self.inodes.is_committed(&state, index, end) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn offload_and_install(
        &self,
        state: &InodeState,
        plans: Vec<ExtentWrite>,
        mut what: Offload,
    ) -> Result<()> {
        let mut runs: Vec<MapRun> = Vec::new();
        for run in plans.iter().flat_map(ExtentWrite::written_runs) {
            match runs.last_mut().filter(|last| last.start.plus(last.len) == run.start) {
                Some(last) => last.len += run.len,
                None => runs.push(run),
            }
        }
        for run in runs {
            self.device.offload(run.start, run.len, &what).await?;
            if let Offload::Copy { from, .. } = &mut what {
                *from = from.saturating_add(run.len * BLOCK_SIZE);
            }
        }
        // R10: after a crash before the next flush, no entry makes these blocks valid.
        let flush_epoch = self.device.flushes_begun();
        state.written.set(Some(flush_epoch));
        for plan in plans {
            plan.install(state, flush_epoch, || self.store.cached_inode(state.id.addr));
        }
        Ok(())
    }
}
