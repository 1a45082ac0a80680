//! What a backing chain provides for each extent, and the cache of that.

use std::sync::Arc;

use lunfs_format::{BlockNo, MapEntry, MapRun};

use super::Chains;
use super::lookup::{Chain, Collector};
use crate::budget::Cache;
use crate::error::{Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, mask_of};
use crate::units::REGION;

/// Contiguous valid blocks of one extent in one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockRun {
    /// First block within the extent.
    pub from: u64,
    /// End block, exclusive.
    pub to: u64,
    /// LUN address of the first block.
    pub block: BlockNo,
    /// Disk offset from which the run reads as zeroes.
    pub limit: u64,
}

impl BlockRun {
    /// The runs of an entry's valid blocks within `mask`.
    pub fn valid_in(entry: &MapEntry, mask: u64, limit: u64) -> impl Iterator<Item = BlockRun> {
        entry.parts(entry.mask & mask).map(move |run| BlockRun::of(run, limit))
    }

    fn of(run: MapRun, limit: u64) -> BlockRun {
        BlockRun { from: run.first, to: run.first + run.len, block: run.start, limit }
    }

    /// Length in blocks.
    pub fn blocks(&self) -> u64 {
        self.to - self.from
    }

    /// The run as a block mask.
    pub fn mask(&self) -> u64 {
        mask_of(self.from..self.to)
    }

    /// The parts of the run within a mask.
    pub fn within(self, mask: u64) -> impl Iterator<Item = BlockRun> {
        self.unlimited().parts(mask).map(move |run| BlockRun::of(run, self.limit))
    }

    /// Its blocks, whatever its limit.
    pub fn unlimited(&self) -> MapRun {
        MapRun { first: self.from, len: self.blocks(), start: self.block }
    }

    /// The byte range of `part` that the run covers below its limit, relative to the extent.
    pub fn bytes_in(&self, part: &ExtentRange) -> (u64, u64) {
        let end = self.limit.saturating_sub(part.index * EXTENT);
        let to = part.to.min(self.to * BLOCK_SIZE).min(end);
        (part.from.max(self.from * BLOCK_SIZE), to)
    }
}

/// The blocks of an extent that hold data.
#[derive(Clone, Default)]
pub(crate) struct Visible {
    /// Those on the LUN.
    pub runs: Vec<BlockRun>,
    /// Those that have not arrived.
    pub absent: u64,
}

impl Visible {
    /// Both kinds.
    pub fn mask(&self) -> u64 {
        self.runs.iter().fold(self.absent, |mask, run| mask | run.mask())
    }
}

impl Collector for Visible {
    fn add(&mut self, mask: u64, entry: &MapEntry, limit: u64, _: usize) {
        self.runs.extend(BlockRun::valid_in(entry, mask, limit));
    }

    fn add_absent(&mut self, mask: u64, _: usize) {
        self.absent = mask;
    }
}

/// What the chain provides for `REGION` extents.
#[derive(Default)]
struct Region {
    /// With the number of their extent in the region, in that order.
    runs: Vec<PackedRun>,
    absent: Vec<(u8, u64)>,
}

/// The number of an extent, and the fields of a `BlockRun`.
type PackedRun = (u8, u8, u8, BlockNo, u64);

impl Region {
    fn add(&mut self, index: u64, Visible { runs, absent }: Visible) {
        let extent = (index % REGION) as u8;
        let pack = |run: BlockRun| (extent, run.from as u8, run.to as u8, run.block, run.limit);
        self.runs.extend(runs.into_iter().map(pack));
        self.absent.extend((absent != 0).then_some((extent, absent)));
    }

    fn visible(&self, index: u64, wanted: u64) -> Visible {
        let extent = (index % REGION) as u8;
        let rest = &self.runs[self.runs.partition_point(|run| run.0 < extent)..];
        let runs = rest.iter().take_while(|run| run.0 == extent).flat_map(|run| {
            let (_, from, to, block, limit) = *run;
            BlockRun { from: from.into(), to: to.into(), block, limit }.within(wanted)
        });
        let absent = self.absent.iter().find(|(of, _)| *of == extent).map_or(0, |(_, it)| *it);
        Visible { runs: runs.collect(), absent: absent & wanted }
    }
}

/// The resolved regions of one chain, in which a lookup walks no layers.
#[derive(Default)]
pub(super) struct Regions(Arc<Cache<u64, Region>>);

impl Regions {
    pub fn forget_absent(&self) {
        self.0.retain(|region| region.absent.is_empty());
    }
}

impl Chain {
    /// Drops the cached runs of extents that a merge moved.
    pub(crate) fn invalidate_extents(&mut self, indices: &[u64]) {
        indices.iter().for_each(|index| self.regions.0.remove(index / REGION));
    }
}

impl Chains {
    /// What the chain provides for the `wanted` blocks of an extent.
    pub(crate) async fn backing(&self, chain: &Chain, index: u64, wanted: u64) -> Result<Visible> {
        if chain.is_empty() || wanted == 0 {
            return Ok(Visible::default());
        }
        match chain.regions.0.with(index / REGION, |region| region.visible(index, wanted)) {
            Some(known) => Ok(known),
            None => Box::pin(self.resolve_region(chain, index, wanted)).await,
        }
    }

    /// Resolves the whole region of an extent, since the same leaves cover it.
    async fn resolve_region(&self, chain: &Chain, index: u64, wanted: u64) -> Result<Visible> {
        let first = index / REGION * REGION;
        let resolve = async |extents| {
            let mut region = Region::default();
            for extent in self.resolve_extents(chain, extents).await? {
                region.add(extent.index, extent.found()?);
            }
            Result::Ok(region)
        };
        let mut region = match resolve(first..first + REGION).await {
            // The corruption may affect only a neighbouring extent.
            Err(e) if e.kind == Kind::Corrupt => {
                return Ok(resolve(index..index + 1).await?.visible(index, wanted));
            }
            region => region?,
        };
        region.runs.shrink_to_fit();
        let (found, bytes) = (
            region.visible(index, wanted),
            size_of_val(&region.runs[..]) + size_of_val(&region.absent[..]),
        );
        chain.regions.0.put(&self.budget, index / REGION, |_| (region, bytes));
        Ok(found)
    }
}
