//! Where symbolic links point.
//!
//! A short target lies in the inode, a longer one in a tree of its own: hosts of earlier
//! versions refuse to read that one.

use std::ops::Bound;

use lunfs_format::{Content, FileKind, Inode, Tree};

use super::Directories;
use crate::error::{Error, Kind, Result};
use crate::inode::view::View;
use crate::store::transaction::Transaction;
use crate::store::tree;
use crate::types::{Boxed, FileId};

/// Longest target in bytes, as of any path.
pub(super) const TARGET_MAX: usize = 4095;
/// Longest one in the inode, beside extended attributes.
const INSIDE_MAX: usize = 2600;
/// Bytes of one piece of a longer one.
const PIECE: usize = 1024;

impl Directories {
    /// Where a symbolic link points.
    pub fn readlink(&self, file: FileId) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            self.inodes
                .with_view(file, async |view| match (&view.body.kind, &view.body.content) {
                    (FileKind::Symlink, Content::Bytes(target)) => Ok(target.clone()),
                    (FileKind::Symlink, Content::Tree(pieces)) => long(view, pieces).await,
                    _ => Err(Error::new(Kind::Invalid, "not a symbolic link")),
                })
                .await
        })
    }
}

async fn long(view: &View<'_>, pieces: &Tree) -> Result<Vec<u8>> {
    let found = tree::scan(view, pieces, Bound::Unbounded, TARGET_MAX / PIECE + 2).await?;
    let target: Vec<u8> = found.into_iter().flat_map(|(_, piece)| piece).collect();
    if target.len() as u64 != view.body.size {
        return Err(Error::damaged(view.id.addr.plus(1), "a part of the link's target is lost"));
    }
    Ok(target)
}

/// Puts the target of a new link into its inode, or beside it.
pub(super) async fn place(
    tx: &mut Transaction<'_>,
    id: FileId,
    body: &mut Inode,
    target: &[u8],
) -> Result<()> {
    body.size = target.len() as u64;
    if target.len() <= INSIDE_MAX {
        body.content = Content::Bytes(target.to_vec());
        return Ok(());
    }
    let (mut store, mut pieces) = (tx.tree(id.addr), Tree::Empty);
    for (number, piece) in (0u8..).zip(target.chunks(PIECE)) {
        tree::insert(&mut store, &mut pieces, 0, &[number], piece).await?;
    }
    body.blocks = body.blocks.saturating_add_signed(store.nodes);
    body.content = Content::Tree(pieces);
    Ok(())
}
