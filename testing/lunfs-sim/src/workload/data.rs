//! Operations on the bytes of a worker's own files.

use futures_util::future::{join, join_all};
use lunfs_core::{Fallocate, FileId, Recall, Seek, SetAttr};

use super::{Next, SIZE_MAX, Worker};
use crate::model::content::{BLOCK, tagged_bytes};
use crate::model::file::Change;

const BLOCK_: u64 = BLOCK as u64;
/// Largest file with holes.
const SPARSE_MAX: u64 = 12 << 20;

impl Worker {
    pub(super) async fn change_data(&self) -> Next {
        let Some((_, number, id)) = self.pick_file() else {
            return self.change_names().await;
        };
        if self.world.model.with_file(number, |file| file.in_doubt) {
            return self.read_whole(number, id).await;
        }
        match self.rng.below(100) {
            0..23 => self.write(number, id).await,
            23..35 => self.write_many(number, id).await,
            35..60 => self.read(number, id).await,
            60..75 => self.fsync(number, id).await,
            75..82 => self.truncate(number, id).await,
            82..92 => self.allocate(number, id).await,
            92..95 => self.seek(number, id).await,
            _ => self.read_whole(number, id).await,
        }
    }

    /// A range for a write; mostly whole blocks, seldom large.
    fn range(&self, number: u64) -> std::ops::Range<u64> {
        let size = self.world.model.size(number);
        let reach = (size + 64 * 1024).min(SIZE_MAX);
        let len = match self.rng.below(20) {
            0 => self.rng.between(1, 600 * 1024),
            1..8 => self.rng.between(1, 8 * BLOCK_),
            _ => self.rng.between(1, 8) * BLOCK_,
        };
        let mut at = if self.rng.percent(25) { size } else { self.rng.below(reach) };
        if self.rng.percent(70) {
            at = at / BLOCK_ * BLOCK_;
        }
        at..at + len
    }

    async fn write(&self, number: u64, id: FileId) -> Next {
        let range = self.range(number);
        self.write_range(number, id, range).await
    }

    pub(super) async fn write_range(
        &self,
        number: u64,
        id: FileId,
        range: std::ops::Range<u64>,
    ) -> Next {
        let change = Change::Write(range.clone());
        self.bytes("write", number, &change, async |write| {
            let len = usize::try_from(range.end - range.start).unwrap_or(0);
            let bytes = tagged_bytes(number, range.start, len, write);
            if self.rng.percent(30) && self.map_direct_write(id, range.start, &bytes).await? {
                return Ok(());
            }
            self.volume.data.write(id, range.start, bytes).await
        })
        .await
    }

    /// Issues concurrent writes to disjoint blocks within the file, as a guest does, sometimes with
    /// a concurrent `fsync`.
    async fn write_many(&self, number: u64, id: FileId) -> Next {
        let blocks = self.world.model.size(number) / BLOCK_;
        if blocks < 2 {
            return self.write(number, id).await;
        }
        // Often within one extent, where the writes contend.
        let first = self.rng.below(blocks);
        let reach = if self.rng.percent(50) { (blocks - first).min(64) } else { blocks - first };
        let mut ranges: Vec<std::ops::Range<u64>> = Vec::new();
        for _ in 0..self.rng.between(2, 12) {
            let at = (first + self.rng.below(reach)) * BLOCK_;
            let len = if self.rng.percent(25) {
                self.rng.between(1, BLOCK_)
            } else {
                (self.rng.between(1, 4) * BLOCK_).min(blocks * BLOCK_ - at)
            };
            let is_free = |other: &std::ops::Range<u64>| {
                at + len <= other.start / BLOCK_ * BLOCK_
                    || other.end.next_multiple_of(BLOCK_) <= at
            };
            if ranges.iter().all(is_free) {
                ranges.push(at..at + len);
            }
        }
        let writes = ranges.into_iter().map(|range| self.write_range(number, id, range));
        let syncing = async {
            match self.rng.percent(20) {
                true => self.fsync(number, id).await,
                false => Next::Continue,
            }
        };
        let (written, synced) = join(join_all(writes), syncing).await;
        let is_over = |next: Next| matches!(next, Next::Stop);
        match written.into_iter().chain([synced]).any(is_over) {
            true => Next::Stop,
            false => Next::Continue,
        }
    }

    /// Appends. Only this worker changes the size.
    pub(super) async fn append(&self, number: u64, id: FileId) -> Next {
        // Not the model's newest size: an append in doubt may have moved the end or not.
        let observation = self.world.model.begin_observation();
        let step = self.world.progress.begin(self.owner, "getattr");
        let end = match self.volume.files.getattr(id).await {
            Ok(attr) => attr.size,
            Err(error) => return self.check_error("getattr", &error),
        };
        drop(step);
        if !self.world.model.check_size(number, end, self.owner, observation.from) {
            return Next::Continue;
        }
        drop(observation);
        if end >= SIZE_MAX {
            return self.truncate(number, id).await;
        }
        let len = usize::try_from(self.rng.between(1, 9_000)).unwrap_or(1);
        let change = Change::Write(end..end + len as u64);
        self.bytes("append", number, &change, async |write| {
            let at = self.volume.data.append(id, tagged_bytes(number, end, len, write)).await?;
            self.expect("an append", "offset", at, end);
            Ok(())
        })
        .await
    }

    /// Writes far from the file's other data.
    pub(super) async fn write_sparse(&self, number: u64, id: FileId) -> Next {
        let at = self.rng.below(SPARSE_MAX / BLOCK_) * BLOCK_;
        let len = usize::try_from(self.rng.between(1, 16) * BLOCK_).unwrap_or(BLOCK);
        let change = Change::Write(at..at + len as u64);
        self.bytes("write", number, &change, async |write| {
            self.volume.data.write(id, at, tagged_bytes(number, at, len, write)).await
        })
        .await
    }

    pub(super) async fn read(&self, number: u64, id: FileId) -> Next {
        let size = self.world.model.size(number);
        let at = self.rng.below(size + BLOCK_);
        let len = usize::try_from(self.rng.between(1, 64 * 1024)).unwrap_or(1);
        match self.rng.percent(30) {
            true => self.read_range(number, id, at / BLOCK_ * BLOCK_, len.next_multiple_of(BLOCK)),
            false => self.read_range(number, id, at, len),
        }
        .await
    }

    pub(super) async fn read_range(&self, number: u64, id: FileId, at: u64, len: usize) -> Next {
        let observation = self.world.model.begin_observation();
        self.log(|| format!("worker {} reads {len} bytes at {at} of file {number}", self.index));
        let step = self.world.progress.begin(self.owner, "read");
        let result = match self.rng.percent(30) {
            true => self.map_direct_read(id, at, len).await,
            false => self.volume.data.read(id, at, len).await,
        };
        drop(step);
        match result {
            Ok(found) => {
                self.world.model.check_bytes(
                    number,
                    at..at + len as u64,
                    &found,
                    self.owner,
                    observation.from,
                );
                self.done()
            }
            Err(error) => self.check_error("read", &error),
        }
    }

    /// Reads a whole file, which resolves any doubt about its contents.
    pub(super) async fn read_whole(&self, number: u64, id: FileId) -> Next {
        let observation = self.world.model.begin_observation();
        let step = self.world.progress.begin(self.owner, "getattr");
        let attr = match self.volume.files.getattr(id).await {
            Ok(attr) => attr,
            Err(error) => return self.check_error("getattr", &error),
        };
        drop(step);
        if !self.world.model.check_size(number, attr.size, self.owner, observation.from) {
            return Next::Continue;
        }
        let whole = 64 * BLOCK;
        let (mut at, mut tail) = (0, Vec::new());
        while at < attr.size {
            let observation = self.world.model.begin_observation();
            let step = self.world.progress.begin(self.owner, "read");
            let found = match self.volume.data.read(id, at, whole).await {
                Ok(found) => found,
                Err(error) => return self.check_error("read", &error),
            };
            drop(step);
            if !self.world.model.check_bytes(
                number,
                at..at + whole as u64,
                &found,
                self.owner,
                observation.from,
            ) {
                return Next::Continue;
            }
            tail = found[found.len() / BLOCK * BLOCK..].to_vec();
            at += whole as u64;
        }
        self.world.model.settle_file(number, attr.size, &tail, self.owner, observation.from);
        self.done()
    }

    pub(super) async fn fsync(&self, number: u64, id: FileId) -> Next {
        let tick = self.world.model.tick();
        let _step = self.world.progress.begin(self.owner, "fsync");
        let data = &self.volume.data;
        let synced = match (self.rng.percent(50), tick.is_multiple_of(2)) {
            (true, true) => data.fsync(id).await,
            (true, false) => data.sync_data_and_try_times(id, Recall::Nothing).await.map(drop),
            (false, _) => data.sync_data(id).await,
        };
        match synced {
            Ok(()) => {
                self.log(|| format!("worker {} did fsync of file {number}", self.index));
                self.file_synced(number, tick);
                self.world.model.harden_mode(number, self.owner, tick);
                self.world.model.harden_names(self.index, number, self.owner);
                self.done()
            }
            Err(error) => self.check_error("fsync", &error),
        }
    }

    pub(super) async fn truncate(&self, number: u64, id: FileId) -> Next {
        let old = self.world.model.size(number);
        let size = match self.rng.below(4) {
            0 => 0,
            1 => (old + self.rng.below(128 * 1024)).min(SIZE_MAX),
            _ => self.rng.below(old + 1),
        };
        self.resize(number, id, size).await
    }

    pub(super) async fn resize(&self, number: u64, id: FileId, size: u64) -> Next {
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        self.bytes("truncate", number, &Change::Resize(size), async |_| {
            self.volume.files.setattr(id, set).await
        })
        .await
    }

    pub(super) async fn allocate(&self, number: u64, id: FileId) -> Next {
        let range = self.range(number);
        let (at, len) = (range.start, range.end - range.start);
        let size = self.world.model.size(number);
        let grows = size.max(range.end);
        let (mode, change) = match self.rng.below(4) {
            0 | 1 => (Fallocate::PunchHole, Change::Zero(range)),
            2 if range.end <= size => {
                (Fallocate::ZeroRange { keep_size: true }, Change::Zero(range))
            }
            2 => (Fallocate::Allocate { keep_size: true }, Change::Zero(at..at)),
            _ => (Fallocate::Allocate { keep_size: false }, Change::Resize(grows)),
        };
        self.bytes("fallocate", number, &change, async |_| {
            self.volume.data.fallocate(id, at, len, mode).await
        })
        .await
    }

    /// Checks that `SEEK_HOLE` returns an offset within the file.
    pub(super) async fn seek(&self, number: u64, id: FileId) -> Next {
        // Not the model's newest size: changes by an earlier process may be lost.
        let observation = self.world.model.begin_observation();
        let step = self.world.progress.begin(self.owner, "seek");
        let size = match self.volume.files.getattr(id).await {
            Ok(attr) => attr.size,
            Err(error) => return self.check_error("getattr", &error),
        };
        if !self.world.model.check_size(number, size, self.owner, observation.from) || size == 0 {
            return Next::Continue;
        }
        let at = self.rng.below(size);
        let hole = match self.volume.data.seek(id, at, Seek::Hole).await {
            Ok(hole) => hole,
            Err(error) => return self.check_error("seek", &error),
        };
        drop(step);
        if hole < at || hole > size {
            let text = format!("a hole after {at} of file {number} with {size} bytes: {hole}");
            self.world.findings.add(self.owner, text);
        }
        self.done()
    }
}
