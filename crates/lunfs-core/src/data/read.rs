//! Reads file data.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{Content, MapEntry, Tree};

use super::{DataPath, may_have_map, to_usize};
use crate::chain::lookup::{BlockRun, Chain};
use crate::error::Result;
use crate::inode::ensure_file;
use crate::inode::map::{
    BLOCK_SIZE, EXTENT, ExtentRange, block_range, entry_in, extent_ranges, mask_of,
};
use crate::inode::view::View;
use crate::lock::table::LockId;
use crate::types::{Boxed, FileId};

/// Runs of an entry's valid grains among those wanted.
pub(super) fn own_patches(entry: &MapEntry, wanted: &std::ops::Range<u64>) -> Vec<BlockRun> {
    let Some(start) = entry.block else { return Vec::new() };
    BlockRun::runs(entry.mask & mask_of(wanted.clone()), start, u64::MAX).collect()
}

impl View<'_> {
    async fn entry(&self, data: &DataPath, map: &Tree, index: u64) -> Result<MapEntry> {
        if self.is_held()
            && let Some(entry) = data.pending_entry(self.id, index)
        {
            return Ok(entry);
        }
        data.store.validate_entry(entry_in(self, self.id, map, index).await?)
    }
}

impl DataPath {
    /// Reads at most `len` bytes; fewer at the end of the file.
    pub fn read(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let bytes = self
                .inodes
                .with_view(file, async |view| {
                    ensure_file(&view.body)?;
                    match view.body.top {
                        Some(_) => Ok(None),
                        None => self.read_view(view, at, len).await.map(Some),
                    }
                })
                .await?;
            match bytes {
                Some(bytes) => Ok(bytes),
                None => self.read_disk(file, at, len).await,
            }
        })
    }

    async fn read_disk(&self, disk: FileId, at: u64, len: usize) -> Result<Vec<u8>> {
        let _operation = self.lifecycle.operation()?;
        let shared = self.chains.lock_disk_shared(disk).await?;
        let view = View::held(&self.inodes, shared.id, shared.guard);
        let bytes = self.read_view(&view, at, len).await;
        drop(shared.disk);
        // R1: what was read is given only by a host whose lease is open.
        self.device.wait_for_lease().await?;
        bytes
    }

    async fn read_view(&self, view: &View<'_>, at: u64, len: usize) -> Result<Vec<u8>> {
        let body = &view.body;
        may_have_map(body)?;
        let len = (len as u64).min(body.size.saturating_sub(at));
        if len == 0 {
            return Ok(Vec::new());
        }
        let mut out = vec![0; to_usize(len)];
        match &body.content {
            Content::Empty if body.layer.below.is_some() => {
                self.read_map(view, &Tree::Empty, at, &mut out).await?;
            }
            Content::Empty => {}
            Content::Bytes(bytes) => {
                let from = to_usize(at.min(bytes.len() as u64));
                let to = to_usize((at + len).min(bytes.len() as u64));
                out[..to - from].copy_from_slice(&bytes[from..to]);
            }
            Content::Tree(map) => self.read_map(view, map, at, &mut out).await?,
        }
        Ok(out)
    }

    async fn read_map(&self, view: &View<'_>, map: &Tree, at: u64, out: &mut [u8]) -> Result<()> {
        let chain = match view.body.layer.below {
            Some(_) => self.chains.chain(view.id).await?,
            None => Rc::default(),
        };
        let mut pieces = Vec::new();
        for part in extent_ranges(at, out.len() as u64) {
            let entry = view.entry(self, map, part.index).await?;
            let patches = self.shown(&chain, &entry, &part).await?;
            pieces.extend(patches.into_iter().map(|patch| (part, patch)));
        }
        self.read_pieces(&pieces, at, out).await
    }

    /// Reads what a stack alone shows.
    pub(crate) async fn read_chain(&self, chain: &Chain, at: u64, out: &mut [u8]) -> Result<()> {
        let mut pieces = Vec::new();
        for part in extent_ranges(at, out.len() as u64) {
            let wanted = block_range(part.from, part.to);
            let below = self.chains.backing_runs(chain, part.index).await?;
            let patches = below.iter().flat_map(|patch| patch.without(0, &wanted));
            pieces.extend(patches.map(|patch| (part, patch)));
        }
        self.read_pieces(&pieces, at, out).await
    }

    async fn read_pieces(
        &self,
        pieces: &[(ExtentRange, BlockRun)],
        at: u64,
        out: &mut [u8],
    ) -> Result<()> {
        let reads =
            pieces.iter().map(|(_, patch)| self.device.read(patch.block, to_usize(patch.blocks())));
        for (data, (part, patch)) in join_all(reads).await.into_iter().zip(pieces) {
            let data = data?;
            let (from, to) = patch.bytes_in(part);
            if from >= to {
                continue;
            }
            let dst = to_usize(part.index * EXTENT + from - at);
            let src = to_usize(from - patch.from * BLOCK_SIZE);
            let n = to_usize(to - from);
            out[dst..dst + n].copy_from_slice(&data[src..src + n]);
        }
        Ok(())
    }

    /// Reads for the page cache under the file's lock, which stays until another host needs it.
    /// `read` takes no lock for the first few reads.
    pub fn read_to_keep(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let operation = self.lifecycle.operation()?;
            drop(self.locks.acquire(LockId::from(file)).await?);
            drop(operation);
            self.read(file, at, len).await
        })
    }
}
