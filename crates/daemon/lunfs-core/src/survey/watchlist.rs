//! Reads the entries of the watchlist, and the disks that they name.
//!
//! The entries are attributes of one directory, and mean nothing to the core. Unlike a survey,
//! these readings tell a failure from an absence.

use std::time::Duration;

use lunfs_format::xattr::{ROLE_XATTR, THICK_XATTR, WATCHLIST_XATTR};
use lunfs_format::{Content, EntryValue, FileKind, Inode};

use super::{Nodes, Reader};
use crate::error::{Error, Kind, Result};
use crate::file::attributes::{Attributes, read_prefixed, read_value};
use crate::store::tree;
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// Readings of blocks that another host may be checkpointing, and the pause between them.
const READS_MAX: u32 = 4;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// What snapshots have made of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SurveyedChain {
    /// The layers below its top, if they have reached the threshold.
    pub layers: Option<u32>,
    /// Whether it is meant to be thick. A disk with a role has no guest, and is not.
    pub is_thick: bool,
    /// Whether its top has fewer blocks than its size.
    pub has_holes: bool,
}

impl Volume {
    /// The entries of the directory with this path, as last checkpointed. None if it is missing.
    pub fn survey_watchlist<'a>(&'a self, path: &'a [&str]) -> Boxed<'a, Result<Attributes>> {
        Box::pin(async move {
            for _ in 1..READS_MAX {
                match Reader::new(self).watchlist(path).await {
                    Err(_) => self.device.sleep(READ_PAUSE).await,
                    entries => return entries,
                }
            }
            Reader::new(self).watchlist(path).await
        })
    }

    /// The chain of a disk. `None`: it is gone.
    pub fn survey_chain(
        &self,
        disk: FileId,
        threshold: u32,
    ) -> Boxed<'_, Result<Option<SurveyedChain>>> {
        Box::pin(async move { Reader::new(self).chain(disk, threshold).await })
    }
}

impl Reader<'_> {
    async fn directory(&self, id: FileId) -> Result<Inode> {
        let inode = self.try_inode(id).await?.filter(|inode| inode.kind == FileKind::Directory);
        inode.ok_or_else(|| Error::new(Kind::Stale, format!("block {} is no directory", id.addr.0)))
    }

    async fn watchlist(&self, path: &[&str]) -> Result<Attributes> {
        let mut id = self.volume.root();
        for name in path {
            let Content::Tree(tree) = self.directory(id).await?.content else {
                return Ok(Attributes::new());
            };
            let key = self.volume.dirs.key(name.as_bytes());
            let Some(value) = tree::get(&Nodes(self, id.addr), &tree, &key).await? else {
                return Ok(Attributes::new());
            };
            let entry = EntryValue::decode(&value);
            let entry = entry.map_err(|_| Error::damaged(id.addr, "an entry is invalid"))?;
            id = FileId { addr: entry.addr, birth: entry.birth };
        }
        let inode = self.directory(id).await?;
        read_prefixed(&Nodes(self, id.addr), &inode.xattrs, WATCHLIST_XATTR).await
    }

    async fn chain(&self, disk: FileId, threshold: u32) -> Result<Option<SurveyedChain>> {
        let inode = self.try_inode(disk).await?;
        let Some(inode) = inode.filter(|inode| inode.kind == FileKind::File && inode.nlink > 0)
        else {
            return Ok(None);
        };
        let Some(top) = inode.top else { return Ok(None) };
        let Some(top) = self.try_inode(top.into()).await? else { return Ok(None) };
        let nodes = Nodes(self, disk.addr);
        let is_thick = read_value(&nodes, &inode.xattrs, THICK_XATTR).await?.is_some()
            && read_value(&nodes, &inode.xattrs, ROLE_XATTR).await?.is_none();
        let has_holes = top.blocks < top.size.div_ceil(lunfs_format::BLOCK as u64);
        // The stored depth is an upper bound, because merges shorten the chain.
        let layers = match top.layer.depth {
            depth if depth < threshold => None,
            _ => Some(self.count_layers(disk, &inode, &top, threshold).await?),
        };
        let layers = layers.filter(|layers| *layers >= threshold);
        Ok(Some(SurveyedChain { layers, is_thick, has_holes }))
    }

    async fn count_layers(
        &self,
        disk: FileId,
        inode: &Inode,
        top: &Inode,
        threshold: u32,
    ) -> Result<u32> {
        // The table of snapshots takes a few blocks, and the chain one for each layer.
        if let Content::Tree(table) = &inode.content {
            let snapshots = self.scan(disk, table, None, top.layer.depth as usize).await.len();
            let snapshots = u32::try_from(snapshots).unwrap_or(u32::MAX);
            if snapshots >= threshold {
                return Ok(snapshots);
            }
        }
        let (mut layers, mut below) = (0, top.layer.below);
        while let Some(layer) = below.filter(|_| layers < top.layer.depth) {
            below = self.try_inode(layer.into()).await?.and_then(|inode| inode.layer.below);
            layers += 1;
        }
        Ok(layers)
    }
}
