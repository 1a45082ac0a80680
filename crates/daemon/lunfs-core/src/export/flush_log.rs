//! Gives a disk a flush log once its client often flushes writes that need a commit.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use super::BlockFile;
use super::redo_log::RedoLog;
use crate::env::Instant;
use crate::error::Result;
use crate::types::FileId;
use crate::volume::Volume;

const WINDOW: Duration = Duration::from_secs(1);

/// Counts the flushes that had to commit, and since when.
#[derive(Default)]
pub(super) struct Commits(Cell<(u32, Instant)>);

impl Commits {
    /// Counts one. Returns whether there have been `wanted` within a window, and begins anew.
    fn reaches(&self, wanted: u32, now: Instant) -> bool {
        let (count, since) = self.0.get();
        let (count, since) = if now < since + WINDOW { (count + 1, since) } else { (1, now) };
        self.0.set(if count >= wanted { (0, now) } else { (count, since) });
        count >= wanted
    }
}

impl BlockFile {
    /// Follows a client's flush that has committed entries of the redo log.
    pub(super) fn open_flush_log_if_due(&self, log: &Rc<RedoLog>) {
        let volume = &self.volume;
        let wanted = volume.inodes.flush_log_limits.get().commits;
        let is_due = volume.inodes.last_top(self.id).is_some()
            && !log.buffer.has_flush_log()
            && self.commits.reaches(wanted, volume.device.now());
        let Some(blocks) = is_due.then(|| volume.inodes.new_flush_log_blocks()).flatten() else {
            return;
        };
        let disk = self.id;
        let log = Rc::clone(log);
        volume.lifecycle.spawn(&volume.weak, move |volume| async move {
            // Without a log, each flush commits, and reports any failure that concerns it.
            let _ = open(&volume, disk, &log, blocks).await;
        });
    }
}

async fn open(volume: &Volume, disk: FileId, log: &RedoLog, blocks: u32) -> Result<()> {
    let _operation = volume.lifecycle.operation()?;
    if !log.is_armed() || volume.device.is_metadata_held() {
        return Ok(());
    }
    // The guards end all writes that no entry or map cache knows of.
    let (of_disk, top, of_top) = volume.chains.lock_disk(disk).await?;
    // The replay of a partial write would need the source.
    let may_open = volume.chains.source_mode(disk).await?.is_none()
        && log.is_armed()
        && volume.inodes.own_flush_log(top).is_none();
    match may_open {
        true => volume.inodes.open_flush_log(disk, [of_disk, of_top], &log.buffer, blocks).await,
        false => Ok(()),
    }
}
