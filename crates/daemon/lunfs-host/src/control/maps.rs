//! Control requests for the allocation map and changed ranges of a disk, a page of runs at a time.

use lunfs_api::reply::{self, ChangedRun, MappedRun};
use lunfs_core::{Change, DiskVersion, Error, FileId, Kind, Mapping, MappingSource, Page, Result};
use lunfs_format::BlockNo;

use super::disks::id;
use super::error::Outcome;
use super::server::Server;

impl Server {
    /// Ranges that may differ between a snapshot and a disk or another snapshot.
    pub(super) async fn changes(
        &self,
        since_path: &str,
        since: &str,
        path: &str,
        snapshot: Option<&str>,
        from: u64,
    ) -> Outcome<reply::Page<ChangedRun>> {
        let (old, disk) = (self.find_disk(since_path).await?.id, self.find_disk(path).await?.id);
        let moment = DiskVersion { disk, snapshot: snapshot.map(str::as_bytes) };
        let page = self.volume.disks.changes((old, since.as_bytes()), moment, from).await;
        Ok(reply_page(page.map_err(|e| self.with_context(path, e))?, change))
    }

    /// The data of an open disk, or its differences from another.
    pub(super) async fn extents(
        &self,
        inode: u64,
        since: Option<u64>,
        from: u64,
    ) -> Outcome<reply::Page<ChangedRun>> {
        let (disks, disk) = (&self.volume.disks, self.open_file(inode)?);
        if let Some(since) = since.filter(|since| *since != inode) {
            let page = disks.changes_between([self.open_file(since)?, disk], from).await?;
            return Ok(reply_page(page, change));
        }
        let run =
            |it: &Mapping| change(&Change { at: it.at, len: it.len, has_data: it.has_data() });
        let mut page =
            reply_page(disks.map(DiskVersion { disk, snapshot: None }, from).await?, run);
        page.runs.retain(|run| run.data);
        Ok(page)
    }

    pub(super) fn open_file(&self, inode: u64) -> Result<FileId> {
        let file = self.volume.inodes.open_at(BlockNo(inode));
        file.ok_or_else(|| Error::new(Kind::NotFound, format!("inode {inode} is not open")))
    }

    /// The allocation map of a disk or snapshot.
    pub(super) async fn map(
        &self,
        path: &str,
        snapshot: Option<String>,
        from: u64,
    ) -> Outcome<reply::Page<MappedRun>> {
        let disk = self.find_disk(path).await?.id;
        let snapshot = snapshot.as_deref().map(str::as_bytes);
        let page = self.volume.disks.map(DiskVersion { disk, snapshot }, from);
        Ok(reply_page(page.await.map_err(|e| self.with_context(path, e))?, mapped))
    }
}

fn reply_page<T, R: Default>(page: Page<T>, run: fn(&T) -> R) -> reply::Page<R> {
    reply::Page {
        runs: page.runs.iter().map(run).collect(),
        next: page.next,
        size: page.size,
        snapshots: page.origins.into_iter().map(id).collect(),
    }
}

fn change(&Change { at, len, has_data }: &Change) -> ChangedRun {
    ChangedRun { offset: at, length: len, data: has_data, ..ChangedRun::default() }
}

fn mapped(run @ &Mapping { at, len, source }: &Mapping) -> MappedRun {
    let offset = source.and_then(|MappingSource { offset, .. }| offset);
    MappedRun {
        start: at,
        length: len,
        depth: source.map_or(0, |MappingSource { depth, .. }| depth),
        present: source.is_some(),
        zero: !run.has_data(),
        data: run.has_data(),
        offset,
        ..MappedRun::default()
    }
}
