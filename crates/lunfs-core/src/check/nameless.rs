//! Files that no name leads to: what looks like lost space and is not.
//!
//! Where the storage lost all that was last written of a directory, the directory is there as it
//! was before, and nothing contradicts it. What it lacks by now is found where it lies.

use lunfs_format::{BLOCK, BlockNo, FileKind, Inode};

use super::claim::Basis;
use super::media::Media;
use super::space;
use super::walk::Walk;
use crate::error::Result;

/// Blocks read at once.
const READ: usize = 256;

impl Walk<'_, '_> {
    /// Reports files in blocks that nothing refers to. Only on a volume at rest are there none that
    /// somebody is just making.
    pub async fn find_nameless(&mut self) -> Result<()> {
        let runs: Vec<(u64, u64)> =
            space::mismatches(self).flat_map(|found| found.leaked(&self.media.geometry)).collect();
        for (start, len) in runs {
            let blocks: Vec<BlockNo> = (start..start + len).map(BlockNo).collect();
            for piece in blocks.chunks(READ) {
                let bytes = self.media.blocks(piece[0], piece.len()).await?;
                for (at, block) in piece.iter().zip(bytes.chunks_exact(BLOCK)) {
                    if let Some(body) = living(self.media, *at, block) {
                        let what = format!(
                            "no name leads to what lies here ({:?}, {} bytes), and it was never \
                             deleted: a directory has lost it",
                            body.kind, body.size
                        );
                        self.claims.error(*at, Basis::Volume, what);
                    }
                }
            }
        }
        Ok(())
    }
}

/// The body of a file that was not deleted: that makes it void before its place is free.
fn living(media: &Media<'_>, at: BlockNo, block: &[u8]) -> Option<Inode> {
    let body = Inode::decode(block, media.volume(), at).ok()?;
    (body.kind != FileKind::Deleted).then_some(body)
}
