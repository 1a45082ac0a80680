//! Finds unreachable inodes in space that appears to be leaked.
//!
//! If the storage loses all recent writes to a directory, the old directory is self-consistent. The
//! files missing from it can only be found by scanning.

use lunfs_core::Result;
use lunfs_format::{BLOCK, BlockNo, Content, FileKind, Inode, Tree};

use super::media::Media;
use super::space;
use super::suspects::Basis;
use super::walk::Walk;

/// Blocks read at once.
const READ_BLOCKS: usize = 256;

impl Walk<'_, '_> {
    /// Reports inodes in unreferenced blocks. Requires an idle volume, where no file is being
    /// created.
    pub async fn find_nameless(&mut self) -> Result<()> {
        let why = match self.damage.iter().any(|damage| damage.is_deleted) {
            true => "it may be left from a damaged file that was deleted",
            false => "it was never deleted: a directory has lost it",
        };
        for (at, Inode { kind, size, .. }) in self.unreachable_inodes().await? {
            let what = format!(
                "no directory entry refers to this inode ({kind:?}, {size} bytes), and {why}"
            );
            self.suspects.error(at, Basis::Volume, what);
        }
        Ok(())
    }

    /// The inodes in unreferenced blocks, without their trees.
    async fn unreachable_inodes(&self) -> Result<Vec<(BlockNo, Inode)>> {
        let runs: Vec<(u64, u64)> =
            space::mismatches(self).flat_map(|found| found.leaked(&self.media.geometry)).collect();
        let mut found = Vec::new();
        for (start, len) in runs {
            let blocks: Vec<BlockNo> = (start..start + len).map(BlockNo).collect();
            for piece in blocks.chunks(READ_BLOCKS) {
                let bytes = self.media.blocks(piece[0], piece.len()).await?;
                for (at, block) in piece.iter().zip(bytes.chunks_exact(BLOCK)) {
                    let inode = undeleted_inode(self.media, *at, block);
                    let bare =
                        |inode| Inode { content: Content::Empty, xattrs: Tree::Empty, ..inode };
                    found.extend(inode.map(|inode| (*at, bare(inode))));
                }
            }
        }
        Ok(found)
    }
}

/// Decodes an inode that is not deleted. Deletion marks an inode before freeing its blocks.
fn undeleted_inode(media: &Media<'_>, at: BlockNo, block: &[u8]) -> Option<Inode> {
    let inode = Inode::decode(block, media.volume(), at).ok()?;
    (inode.kind != FileKind::Deleted).then_some(inode)
}
