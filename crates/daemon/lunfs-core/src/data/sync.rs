//! `fsync` and `fdatasync`.

use super::DataPath;
use crate::error::Result;
use crate::map_cache::Recall;
use crate::store::cache::Meta;
use crate::types::{Boxed, FileId};

/// Whether a sync makes the file's times durable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Times {
    Always,
    UnlessPoolIsFull,
    Optional,
    /// They are left to a later commit, as are the changes of all other files.
    Later,
}

impl DataPath {
    /// Makes all acknowledged changes to the file durable.
    pub fn fsync(&self, file: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move { self.sync(file, Times::Always, Recall::KeepMap).await.map(drop) })
    }

    /// Like `fsync`, but may omit the times. After overwrites that spares a journal record.
    pub fn sync_data(&self, file: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move { self.sync(file, Times::Optional, Recall::KeepMap).await.map(drop) })
    }

    /// Like `sync_data`, but waits neither for cached I/O nor for the records of other files.
    pub(crate) async fn sync_own_data(&self, file: FileId) -> Result<()> {
        self.sync(file, Times::Later, Recall::Nothing).await.map(drop)
    }

    /// Like `fsync`, but omits the times rather than wait for space in the array's pool. Returns
    /// whether they are durable.
    pub async fn sync_data_and_try_times(&self, file: FileId, recall: Recall) -> Result<bool> {
        match self.device.is_metadata_held() {
            true => self.sync(file, Times::Optional, recall).await.map(|_| false),
            false => self.sync(file, Times::UnlessPoolIsFull, recall).await,
        }
    }

    /// Returns whether all that was logged is durable.
    async fn sync(&self, file: FileId, times: Times, recall: Recall) -> Result<bool> {
        // Write-back may need a map block from a group that another host holds.
        self.store.with_space(async || self.sync_once(file, times, recall).await).await
    }

    async fn sync_once(&self, file: FileId, times: Times, recall: Recall) -> Result<bool> {
        let last_top = || self.inodes.last_top(file);
        // A second round follows only a full pool, on which no further log is opened.
        loop {
            let log = last_top().and_then(|top| Some((top, self.inodes.own_flush_log(top)?)));
            // R52: no record may stay that is older than a write which becomes durable here.
            let cut = match log {
                Some((top, log)) => Box::pin(log.records.cut()).await.map(|cut| (top, log, cut)),
                None => None,
            };
            let top = last_top();
            self.log_changes(file, top, times, recall).await?;
            let Some((of_log, log, cut)) = cut else {
                return self.commit_changes(file, top, times).await;
            };
            let records = &log.records;
            let is_moved = Box::pin(self.inodes.move_flush_log_start(of_log, records, cut)).await?;
            let has_times = self.commit_changes(file, top, times).await?;
            if !is_moved && !cut.is_last {
                records.give_up_records();
                continue;
            }
            if !is_moved {
                // After the commit: a crash in between would leave neither records nor maps.
                Box::pin(self.inodes.void_flush_log(of_log, records, cut)).await?;
            }
            // Last: a crash before this may replay the records.
            records.retire(cut);
            return Ok(has_times);
        }
    }

    /// Closes the flush logs that are idle, and all of them if space is short.
    pub(crate) async fn trim_flush_logs(&self) -> Result<()> {
        for (top, log) in self.inodes.spare_flush_logs() {
            // Retired first, while the guest runs on. The closing then waits for no commit.
            log.records.give_up_records();
            if log.records.has_live_records() {
                let sync = async || self.sync_once(log.disk, Times::Later, Recall::Nothing).await;
                self.store.retry_for_space(sync).await?;
            }
            self.inodes.lock_and_close_flush_log(top).await?;
        }
        Ok(())
    }

    /// Flushes the data of a file and its top, and turns their changes into transactions.
    async fn log_changes(
        &self,
        file: FileId,
        top: Option<FileId>,
        times: Times,
        recall: Recall,
    ) -> Result<()> {
        for id in [Some(file), top].into_iter().flatten() {
            // First, so that it does not count the writes that complete during the write-back.
            let written = self.inodes.last_write_epoch(id);
            let needs_times = matches!(times, Times::Always | Times::UnlessPoolIsFull);
            if needs_times || !self.inodes.has_only_new_times(id) {
                self.inodes.write_back_earlier(id, recall).await?;
            }
            if let Some(flush_epoch) = written {
                self.inodes.flush_data(flush_epoch).await?;
            }
        }
        Ok(())
    }

    async fn commit_changes(
        &self,
        file: FileId,
        top: Option<FileId>,
        times: Times,
    ) -> Result<bool> {
        let journal = self.store.journal();
        match self.logged_top(file).filter(|_| times != Times::Always) {
            Some(logged) => {
                let locks = [file, top.unwrap_or(file), logged].map(|id| id.addr);
                match times {
                    Times::Later => journal.commit_data(&self.device, &locks).await.map(|()| false),
                    _ => journal.commit_for_data(&self.device, &locks).await,
                }
            }
            None => journal.commit(&self.device).await.map(|()| true),
        }
    }

    /// The inode that maps the file's own data, if the file's inode is cached.
    fn logged_top(&self, file: FileId) -> Option<FileId> {
        match &self.store.cache.borrow().get(file.addr.plus(1))?.meta {
            Meta::Inode(inode) => Some(inode.top.map_or(file, FileId::from)),
            Meta::Group(_) | Meta::Node(_) => None,
        }
    }
}
