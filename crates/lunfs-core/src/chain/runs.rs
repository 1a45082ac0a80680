//! What a backing chain provides for each extent, and the cache of that.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{BlockNo, MapEntry, MapRun};

use super::Chains;
use super::lookup::{Chain, Collector, REGION};
use crate::error::{Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, ExtentRange, mask_of};

/// Cached extents per chain.
const EXTENTS_MAX: usize = 1 << 15;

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
    fn within(&self, mask: u64) -> impl Iterator<Item = BlockRun> {
        let run = MapRun { first: self.from, len: self.blocks(), start: self.block };
        run.parts(mask).map(|run| BlockRun::of(run, self.limit))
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

/// The resolved extents of one chain.
#[derive(Default)]
pub(super) struct Regions(RefCell<BTreeMap<u64, Rc<Visible>>>);

impl Regions {
    pub fn forget_absent(&self) {
        self.0.borrow_mut().retain(|_, it| it.absent == 0);
    }
}

impl Chain {
    /// Drops the cached runs of extents that a merge moved.
    pub(crate) fn invalidate_extents(&mut self, indices: &[u64]) {
        indices.iter().for_each(|index| drop(self.regions.0.get_mut().remove(index)));
    }
}

impl Chains {
    /// What the chain provides for the `wanted` blocks of an extent.
    pub(crate) async fn backing(&self, chain: &Chain, index: u64, wanted: u64) -> Result<Visible> {
        if chain.is_empty() || wanted == 0 {
            return Ok(Visible::default());
        }
        let known = chain.regions.0.borrow().get(&index).cloned();
        let all = match known {
            Some(known) => known,
            None => Box::pin(self.resolve_region(chain, index)).await?,
        };
        let runs = all.runs.iter().flat_map(|run| run.within(wanted)).collect();
        Ok(Visible { runs, absent: all.absent & wanted })
    }

    /// Resolves the whole region of an extent, since the same leaves cover it.
    async fn resolve_region(&self, chain: &Chain, index: u64) -> Result<Rc<Visible>> {
        let first = index / REGION * REGION;
        let region = match self.resolve_extents(chain, first..first + REGION).await {
            // The corruption may affect only a neighbouring extent.
            Err(e) if e.kind == Kind::Corrupt => {
                self.resolve_extents(chain, index..index + 1).await?
            }
            region => region?,
        };
        let (mut wanted, mut known) = (Ok(Rc::default()), chain.regions.0.borrow_mut());
        if known.len() > EXTENTS_MAX {
            known.clear();
        }
        for extent in region {
            let (number, found) = (extent.index, extent.found().map(Rc::<Visible>::new));
            known.extend(found.iter().map(|it| (number, it.clone())));
            if number == index {
                wanted = found;
            }
        }
        wanted
    }
}
