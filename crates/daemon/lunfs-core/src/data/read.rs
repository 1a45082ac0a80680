//! Reads file data.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{Content, MapEntry, Tree};

use super::{DataPath, ensure_has_data, to_usize};
use crate::chain::lookup::Chain;
use crate::chain::runs::{BlockRun, Visible};
use crate::device::policy::Origin;
use crate::error::Result;
use crate::inode::ensure_file;
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, extent_ranges, lookup_entry};
use crate::inode::view::View;
use crate::lock::table::LockId;
use crate::types::{Boxed, FileId};

impl View<'_> {
    async fn entry(&self, data: &DataPath, map: &Tree, index: u64) -> Result<MapEntry> {
        if self.is_held() {
            return data.inodes.current_entry(self.id, index).await;
        }
        data.store.validate_entry(lookup_entry(self, self.id, map, index).await?)
    }
}

impl DataPath {
    /// Reads at most `len` bytes; fewer at the end of the file.
    pub fn read(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let bytes = self
                .inodes
                .with_view(file, async |view| {
                    ensure_file(&view.inode)?;
                    match view.inode.top {
                        Some(_) => Ok(None),
                        None => self.read_view(view, at, len).await.map(Some),
                    }
                })
                .await?;
            match bytes {
                Some(bytes) => Ok(bytes),
                None => self.chains.with_source(async || self.read_disk(file, at, len).await).await,
            }
        })
    }

    async fn read_disk(&self, disk: FileId, at: u64, len: usize) -> Result<Vec<u8>> {
        let _operation = self.lifecycle.operation()?;
        let shared = self.chains.lock_disk_shared(disk).await?;
        let view = View::held(&self.inodes, shared.id, shared.guard);
        let bytes = self.read_view(&view, at, len).await;
        // Equivalent mutation (delete): the top's guard is held during the wait anyway.
        drop(shared.disk);
        // R1: data is returned only under a valid lease.
        // Equivalent mutation (before the statement above): the check still follows the read.
        self.device.wait_for_lease().await?;
        bytes
    }

    async fn read_view(&self, view: &View<'_>, at: u64, len: usize) -> Result<Vec<u8>> {
        let inode = &view.inode;
        ensure_has_data(inode)?;
        let len = (len as u64).min(inode.size.saturating_sub(at));
        if len == 0 {
            return Ok(Vec::new());
        }
        let mut out = vec![0; to_usize(len)];
        match &inode.content {
            Content::Empty if inode.layer.below.is_some() => {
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
        let chain = match view.inode.layer.below {
            Some(_) => self.chains.chain(view.id).await?,
            None => Rc::default(),
        };
        let mut parts = Vec::new();
        for part in extent_ranges(at, out.len() as u64) {
            let entry = view.entry(self, map, part.index).await?;
            parts.push((part, self.visible(&chain, &entry, &part).await?));
        }
        self.read_parts(&chain, parts, at, out).await
    }

    /// Reads from a chain without a top, onto zeroes.
    pub(crate) async fn read_chain(&self, chain: &Chain, at: u64, out: &mut [u8]) -> Result<()> {
        let mut parts = Vec::new();
        for part in extent_ranges(at, out.len() as u64) {
            parts.push((part, self.visible(chain, &MapEntry::default(), &part).await?));
        }
        self.read_parts(chain, parts, at, out).await
    }

    async fn read_parts(
        &self,
        chain: &Chain,
        parts: Vec<(ExtentRange, Visible)>,
        at: u64,
        out: &mut [u8],
    ) -> Result<()> {
        let (mut pieces, mut arrived): (Vec<(ExtentRange, BlockRun)>, _) = (Vec::new(), Ok(()));
        for (part, Visible { runs, absent }) in parts {
            // Also after a miss, so that all absent parts are fetched at once.
            arrived = arrived.and(self.chains.copy_absent(chain, part.index, absent, at, out));
            pieces.extend(runs.into_iter().map(|run| (part, run)));
        }
        arrived?;
        let reads = pieces
            .iter()
            .map(|(_, run)| self.device.read_for(Origin::Guest, run.block, to_usize(run.blocks())));
        for (data, (part, run)) in join_all(reads).await.into_iter().zip(&pieces) {
            let data = data?;
            let (from, to) = run.bytes_in(part);
            if from >= to {
                continue;
            }
            let dst = to_usize(part.index * EXTENT + from - at);
            let src = to_usize(from - run.from * BLOCK_SIZE);
            let n = to_usize(to - from);
            out[dst..dst + n].copy_from_slice(&data[src..src + n]);
        }
        Ok(())
    }

    /// Reads for the page cache under the file's lock, which stays until another host needs it.
    /// `read` takes no lock for the first few reads.
    pub fn read_for_cache(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let operation = self.lifecycle.operation()?;
            drop(self.locks.acquire(LockId::from(file)).await?);
            drop(operation);
            self.read(file, at, len).await
        })
    }
}
