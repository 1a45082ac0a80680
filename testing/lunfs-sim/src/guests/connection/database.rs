//! A guest that behaves like a database: it appends to its log, and flushes after each append.
//!
//! Only first writes, and further ones to their bytes, get records. Random writes to the windows
//! are soon plain overwrites, so the database's log takes the whole disk.

use lunfs_format::SECTOR;

use super::Connection;
use crate::guests::contents::DISK_SIZE;
use crate::guests::daemon::Export;

/// Too long for a record.
const BULK: u64 = 72 << 10;

impl Connection<'_> {
    /// Commits a few without a pause.
    pub(super) async fn commit_transactions(&self) {
        for _ in 0..self.export.rng.between(1, 6) {
            self.commit_transaction().await;
        }
    }

    /// Writes whole pages, so most appends repeat the last page of their predecessor. That write
    /// has a record before a commit, and none after it.
    async fn commit_transaction(&self) {
        let Export { world, disk, rng, options, .. } = self.export;
        let len = if rng.percent(4) { BULK } else { rng.between(1, 10) * SECTOR as u64 };
        let start = if disk.log_end.get() + len > DISK_SIZE { 0 } else { disk.log_end.get() };
        let pages = start - start % options.page..(start + len).next_multiple_of(options.page);
        let Some(busy) = self.export.occupy(&pages) else { return };
        disk.log_end.set(start + len);
        self.change(&pages, world.model.tick()).await;
        drop(busy);
        if len == BULK && rng.percent(50) {
            self.sync_on_mount().await;
        } else {
            self.flush().await;
        }
    }

    /// Stands for a flush: no older record may then undo a write that has none (R52).
    async fn sync_on_mount(&self) {
        let Export { world, disk, rng, .. } = self.export;
        let volume = &self.file.volume;
        let tick = world.model.tick();
        let syncing = if rng.percent(70) { volume.data.fsync(disk.id) } else { volume.sync() };
        if self.export.attempt("a sync", syncing).await.is_some() {
            disk.contents.flushed(self.vm.guest, tick);
            if volume.inodes.flush_log_blocks_in_use() > 0 {
                self.export.copy_lun();
            }
        }
    }
}
