//! Maps the ranges of a disk to layers and LUN offsets.

use std::ops::Range;

use lunfs_format::MapEntry;

use super::Disks;
use super::version::{Cursor, DiskVersion, LockedVersion, Page, Run, Runs};
use crate::chain::lookup::Collector;
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::types::{Boxed, FileId};

const EXTENT_BLOCKS: usize = 64;

/// A byte range of a disk and its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// Offset in the disk.
    pub at: u64,
    /// Length in bytes.
    pub len: u64,
    /// The defining layer; `None` if the range is unmapped and reads as zeroes.
    pub source: Option<MappingSource>,
}

/// The layer that defines a range, and the location of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappingSource {
    /// Number of layers above it.
    pub depth: usize,
    /// Byte offset on the LUN; `None` if the layer zeroes the range, or lacks it.
    pub offset: Option<u64>,
    /// The range has not arrived from the disk's source.
    pub is_absent: bool,
}

impl Mapping {
    /// Whether the range may hold other bytes than zeroes.
    pub fn has_data(&self) -> bool {
        self.source.is_some_and(|source| source.offset.is_some() || source.is_absent)
    }
}

impl Run for Mapping {
    fn end(&self) -> u64 {
        self.at + self.len
    }

    fn try_extend(&mut self, next: &Mapping) -> bool {
        let is_same = match (self.source, next.source) {
            (Some(one), Some(other)) => {
                let follows = one.offset.map(|offset| offset + self.len);
                MappingSource { offset: follows, ..one } == other
            }
            (one, other) => one == other,
        };
        if is_same {
            self.len += next.len;
        }
        is_same
    }
}

/// The source of each block of an extent.
struct BlockSources([Option<MappingSource>; EXTENT_BLOCKS]);

impl Default for BlockSources {
    fn default() -> BlockSources {
        BlockSources([None; EXTENT_BLOCKS])
    }
}

impl Collector for BlockSources {
    fn add(&mut self, mask: u64, entry: &MapEntry, _: u64, depth: usize) {
        let source = |offset| Some(MappingSource { depth, offset, is_absent: false });
        for blocks in lunfs_format::ranges_of(mask) {
            self.0[blocks.start as usize..blocks.end as usize].fill(source(None));
        }
        for run in entry.parts(entry.mask & mask) {
            for block in 0..run.len {
                self.0[(run.first + block) as usize] = source(Some(run.start.plus(block).offset()));
            }
        }
    }

    fn add_absent(&mut self, mask: u64, depth: usize) {
        for (_, source) in (0..).zip(&mut self.0).filter(|(block, _)| mask >> block & 1 == 1) {
            *source = Some(MappingSource { depth, offset: None, is_absent: true });
        }
    }
}

impl Disks {
    /// Maps `version` from offset `from` on, without gaps.
    pub fn map<'a>(
        &'a self,
        version: DiskVersion<'a>,
        from: u64,
    ) -> Boxed<'a, Result<Page<Mapping>>> {
        Box::pin(async move {
            self.store
                .with_space(async || {
                    let (_guards, locked, _) = self.lock_version(version, None).await?;
                    let mut found = Runs::new(from, locked.size);
                    let mut cursor = Cursor::new(from, locked.size);
                    while let Some(extents) = cursor.region(found.list.len()) {
                        if self.map_region(&locked, extents, &mut found).await? {
                            let gap = cursor.next;
                            let next = self.next_mapped(&[&locked.chain], gap).await?;
                            cursor.skip_to(next);
                            found.add(gap * EXTENT, cursor.next * EXTENT, |at, len| Mapping {
                                at,
                                len,
                                source: None,
                            });
                        }
                    }
                    let origins = locked.origin.into_iter().collect();
                    Ok(Page { runs: found.list, next: cursor.rest(), size: locked.size, origins })
                })
                .await
        })
    }

    /// The layers that a version reads, from the uppermost on. A merge may replace any of them.
    pub fn layers_under<'a>(&'a self, version: DiskVersion<'a>) -> Boxed<'a, Result<Vec<FileId>>> {
        Box::pin(self.store.with_space(async move || {
            let (_guards, locked, _) = self.lock_version(version, None).await?;
            Ok(locked.chain.layers().iter().map(|layer| layer.id).collect())
        }))
    }

    /// Adds the mappings of a region. Returns whether it is entirely unmapped.
    async fn map_region(
        &self,
        locked: &LockedVersion,
        extents: Range<u64>,
        found: &mut Runs<Mapping>,
    ) -> Result<bool> {
        let mut is_blank = true;
        for extent in self.chains.resolve_extents::<BlockSources>(&locked.chain, extents).await? {
            let start = extent.index * EXTENT;
            for (block, source) in (0..).zip(extent.found()?.0) {
                is_blank &= source.is_none();
                let from = start + block * BLOCK_SIZE;
                found.add(from, from + BLOCK_SIZE, |at, len| {
                    let offset = |offset| offset + (at - from);
                    let source =
                        source.map(|it| MappingSource { offset: it.offset.map(offset), ..it });
                    Mapping { at, len, source }
                });
            }
        }
        Ok(is_blank)
    }
}
