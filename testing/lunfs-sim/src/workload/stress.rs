//! Sequences that provoke races around flushes, reuse of freed space and merges.

use futures_util::future::{join, join_all};
use lunfs_core::{FileId, FileKind, Kind, XattrMode};

use super::{Next, Worker, new_file};
use crate::model::content;
use crate::model::names::NodeKind;

const BLOCK: u64 = content::BLOCK as u64;

impl Worker {
    /// Creates a file or a disk in the private directory.
    pub(super) async fn create_private(&self) -> Next {
        self.create_as("p", &self.pick_name("p"), NodeKind::File).await
    }

    /// Runs staggered pairs of write and `fsync`, so that writes straddle flushes.
    pub(super) async fn write_and_sync(&self, number: u64, id: FileId) -> Next {
        let blocks = self.world.model.size(number) / BLOCK;
        if blocks < 4 {
            return self.resize(number, id, self.rng.between(4, 160) * BLOCK).await;
        }
        let first = self.rng.below(blocks - 3);
        let jobs = (first..first + self.rng.between(1, 4)).map(async |block| {
            self.rest().await;
            match self.write_range(number, id, block * BLOCK..(block + 1) * BLOCK).await {
                Next::Continue => self.fsync(number, id).await,
                Next::Stop => Next::Stop,
            }
        });
        let (written, deleted) = join(join_all(jobs), self.delete_scratch_file()).await;
        written
            .into_iter()
            .chain([deleted])
            .find(|next| matches!(next, Next::Stop))
            .unwrap_or(Next::Continue)
    }

    /// Sometimes creates and deletes a file. The journal then issues flushes of its own, which are
    /// not serialised with those of `fsync`.
    async fn delete_scratch_file(&self) -> Next {
        let Some(&directory) = self.fixture.arena.get(self.process.host) else {
            return Next::Continue;
        };
        if self.rng.percent(40) {
            return Next::Continue;
        }
        let name = format!("scratch{}", self.world.model.tick());
        let _step = self.world.progress.begin(self.owner, "scratch file");
        let result = async {
            self.volume
                .dirs
                .create_buffered(directory, name.as_bytes(), new_file(FileKind::File))
                .await?;
            self.volume.dirs.unlink(directory, name.as_bytes()).await
        };
        match result.await {
            Ok(()) => self.done(),
            Err(error) => self.check_error("scratch file", &error),
        }
    }

    /// Writes into the first blocks, so that the layers of a disk share extents and blocks.
    pub(super) async fn write_hot(&self, number: u64, id: FileId) -> Next {
        let at = (self.rng.pick(&[0, 0, 64]) + self.rng.below(8)) * BLOCK;
        self.write_range(number, id, at..at + self.rng.between(1, 3) * BLOCK).await
    }

    /// Moves the end of the file within the blocks that `write_hot` fills.
    pub(super) async fn resize_hot(&self, number: u64, id: FileId) -> Next {
        let size = self.rng.pick(&[0, 64 * BLOCK]) + self.rng.below(10 * BLOCK);
        self.resize(number, id, size).await
    }

    /// Frees tree nodes, allocates a short run of data in their place, and grows the tree again.
    pub(super) async fn recycle_nodes(&self, number: u64, id: FileId) -> Next {
        if let Next::Stop = self.resize(number, id, 0).await {
            return Next::Stop;
        }
        if let Next::Stop = self.set_ballast(false).await {
            return Next::Stop;
        }
        if !self.world.model.with_file(number, |file| file.in_doubt)
            && let Next::Stop =
                self.write_range(number, id, 0..self.rng.between(1, 4) * BLOCK).await
        {
            return Next::Stop;
        }
        self.set_ballast(true).await
    }

    /// Sets or removes an attribute of the private directory that is too large for its inode.
    async fn set_ballast(&self, is_present: bool) -> Next {
        const KEY: &[u8] = b"user.ballast";
        let Some(directory) = self.id_at("p") else { return Next::Continue };
        let _step = self.world.progress.begin(self.owner, "ballast");
        let mut result = if is_present {
            let value = vec![b'b'; 3_000 + self.rng.index(9_000)];
            self.volume.files.set_xattr(directory, KEY, &value, XattrMode::Any).await
        } else {
            self.volume.files.remove_xattr(directory, KEY).await
        };
        if result.is_ok() && self.rng.percent(85) {
            result = self.volume.data.fsync(directory).await;
        }
        match result {
            Err(error) if error.kind != Kind::NoAttribute => self.check_error("ballast", &error),
            _ => self.done(),
        }
    }
}
