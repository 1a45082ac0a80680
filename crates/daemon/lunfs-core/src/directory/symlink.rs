//! Targets of symbolic links.
//!
//! A short target is stored inline, a long one as chunks in a tree. Older versions refuse to read
//! the long form.

use std::ops::Bound;

use lunfs_format::{Content, FileKind, Inode, Tree};

use super::Directories;
use crate::error::{Error, Kind, Result};
use crate::inode::view::View;
use crate::store::transaction::Transaction;
use crate::store::tree;
use crate::types::{Boxed, FileId};

/// Maximum target length in bytes, as for any path.
pub(super) const TARGET_MAX: usize = 4095;
/// Maximum inline target. The inode also has to hold extended attributes.
const INLINE_MAX: usize = 2600;
/// Chunk size of a long target.
const CHUNK: usize = 1024;

impl Directories {
    /// Returns the target of a symbolic link.
    pub fn readlink(&self, file: FileId) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            self.inodes
                .with_view(file, async |view| match (&view.inode.kind, &view.inode.content) {
                    (FileKind::Symlink, Content::Bytes(target)) => Ok(target.clone()),
                    (FileKind::Symlink, Content::Tree(chunks)) => {
                        read_long_target(view, chunks).await
                    }
                    _ => Err(Error::new(Kind::Invalid, "not a symbolic link")),
                })
                .await
        })
    }
}

async fn read_long_target(view: &View<'_>, chunks: &Tree) -> Result<Vec<u8>> {
    let found = tree::scan(view, chunks, Bound::Unbounded, TARGET_MAX / CHUNK + 2).await?;
    let target: Vec<u8> = found.into_iter().flat_map(|(_, chunk)| chunk.to_vec()).collect();
    if target.len() as u64 != view.inode.size {
        return Err(Error::damaged(view.id.addr.plus(1), "the link's target is incomplete"));
    }
    Ok(target)
}

/// Stores the target of a new link.
pub(super) async fn write_target(
    tx: &mut Transaction<'_>,
    id: FileId,
    inode: &mut Inode,
    target: &[u8],
) -> Result<()> {
    inode.size = target.len() as u64;
    if target.len() <= INLINE_MAX {
        inode.content = Content::Bytes(target.to_vec());
        return Ok(());
    }
    let (mut store, mut chunks) = (tx.tree(id.addr), Tree::Empty);
    for (number, chunk) in (0u8..).zip(target.chunks(CHUNK)) {
        tree::insert(&mut store, &mut chunks, 0, &[number], chunk).await?;
    }
    inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
    inode.content = Content::Tree(chunks);
    Ok(())
}
