//! The I/O of flush logs on the core thread: a client's flush, and the replay (R51, R53).

use std::sync::Arc;

use lunfs_format::{Access, BLOCK, FlushLog, Inode};

use super::{DataPath, to_usize};
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::inode::state::Pending;
use crate::lock::table::WriteGuard;
use crate::log_buffer::{FlushStep, LogBuffer};
use crate::types::FileId;

/// The blocks of one read of a log.
const READ_MAX: u64 = 256;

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

    /// Repeats the writes in the abandoned flush log of a disk, and frees the log. It also runs on
    /// a read-only mount, and counts as no change of the disk: these writes were its client's.
    pub(crate) async fn replay_flush_log(&self, disk: FileId) -> Result<()> {
        let replay = async || {
            let (guards, tops) = self.chains.lock_disks_unreplayed(&[disk], &[]).await?;
            let top = guards.iter().find(|guard| guard.entry.file() == tops[0]);
            let top = top.expect("the top is locked with its disk");
            match self.inodes.abandoned_flush_log(tops[0]) {
                Some(log) => self.replay_records(disk, top, log).await,
                None => Ok(()),
            }
        };
        self.store.for_replay(self.store.with_space(replay)).await.map_err(|e| match e.kind {
            Kind::NoSpace => {
                let why = "the volume has no space for the last writes of this disk, which its \
                           flush log keeps safe; grow the volume or delete other files, as this \
                           disk's snapshots free no space until then";
                Error::new(Kind::NoSpace, why)
            }
            _ => e,
        })
    }

    /// A crash at any step leaves the log as it was, and the next replay has the same result.
    async fn replay_records(&self, disk: FileId, guard: &WriteGuard, log: FlushLog) -> Result<()> {
        let top = guard.entry.file();
        self.store.check_run(log.at, log.blocks.into())?;
        let _memory = self.replays.acquire().await;
        let mut bytes = Vec::with_capacity(log.blocks as usize * BLOCK);
        for (at, len) in log.runs_from_start() {
            for from in (0..len).step_by(to_usize(READ_MAX)) {
                let blocks = to_usize(READ_MAX.min(len - from));
                bytes.extend(self.device.read_for(Origin::Guest, at.plus(from), blocks).await?);
            }
        }
        let found = log.scan(&bytes, self.sb.volume, top.into());
        if let Some(gap) = found.gaps.first() {
            let why = "a record in the flush log of a disk is damaged, so flushed writes are lost";
            return Err(Error::damaged(log.block_at(gap.start), why));
        }
        let Inode { size, mtime, ctime, .. } = self.inodes.current(top);
        if found.end() > size {
            return Err(Error::damaged(log.at, "a flush log has a write beyond its disk's end"));
        }
        for (at, data) in &found.writes {
            self.write_exclusive(guard, top, *at, &Bytes::copy_from_slice(data)).await?;
            // A new change time would hide from a waiting guest that the volume was restored (R25).
            let current = || self.store.cached_inode(top.addr);
            let keep = |p: &mut Pending| (p.inode.mtime, p.inode.ctime) = (mtime, ctime);
            self.inodes.state(top).change(current, keep);
        }
        self.inodes.commit_and_free_flush_log(guard).await?;
        let writes = found.writes.len() as u64;
        self.device.count(|c| c.flush_log_writes_replayed += writes);
        let disk = disk.addr;
        let layer = top.addr;
        tracing::info!(event = "flush_log", %disk, %layer, writes, "replayed a flush log");
        Ok(())
    }
}
