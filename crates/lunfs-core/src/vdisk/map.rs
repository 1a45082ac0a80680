//! Where the bytes of a disk lie: which layer has them, and on which place of the volume.

use std::ops::Range;

use lunfs_format::MapEntry;

use super::Disks;
use super::moment::{Moment, Page, Run, Runs, Still, Walk};
use crate::chain::lookup::Collector;
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::types::Boxed;

/// Grains of an extent.
const GRAINS: usize = 64;

/// A run of bytes of a disk, and where it lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// Its first byte.
    pub at: u64,
    /// How many there are.
    pub len: u64,
    /// Who says so; `None`: no layer does, and it reads zero.
    pub said: Option<Said>,
}

/// What a layer says of some bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Said {
    /// How many layers lie above it.
    pub depth: usize,
    /// The byte of the volume where the first one lies; `None`: they read zero.
    pub place: Option<u64>,
}

impl Run for Mapped {
    fn end(&self) -> u64 {
        self.at + self.len
    }

    fn take_in(&mut self, next: &Mapped) -> bool {
        let is_same = match (self.said, next.said) {
            (Some(one), Some(other)) => {
                let follows = one.place.map(|place| place + self.len);
                one.depth == other.depth && follows == other.place
            }
            (one, other) => one == other,
        };
        if is_same {
            self.len += next.len;
        }
        is_same
    }
}

/// What is said of each grain of an extent.
struct Grains([Option<Said>; GRAINS]);

impl Default for Grains {
    fn default() -> Grains {
        Grains([None; GRAINS])
    }
}

impl Collector for Grains {
    fn add(&mut self, grains: u64, entry: &MapEntry, _: u64, depth: usize) {
        for (grain, said) in (0..).zip(&mut self.0).filter(|(grain, _)| grains >> grain & 1 == 1) {
            let start = entry.block.filter(|_| entry.mask >> grain & 1 == 1);
            let place = start.map(|start| start.plus(grain).offset());
            *said = Some(Said { depth, place });
        }
    }
}

impl Disks {
    /// Where the bytes of a disk at a moment lie, from one on, without a gap.
    pub fn map<'a>(&'a self, moment: Moment<'a>, from: u64) -> Boxed<'a, Result<Page<Mapped>>> {
        Box::pin(async move {
            self.store
                .with_space(async || {
                    let (_guards, still, _) = self.hold_moment(moment, None).await?;
                    let mut found = Runs::new(from, still.size);
                    let mut walk = Walk::new(from, still.size);
                    while let Some(blocks) = walk.region(found.list.len()) {
                        if self.map_region(&still, blocks, &mut found).await? {
                            let gap = walk.next;
                            let said = self.next_said(&[&still.chain], gap).await?;
                            walk.skip_to(said);
                            found.add(gap * EXTENT, walk.next * EXTENT, |at, len| Mapped {
                                at,
                                len,
                                said: None,
                            });
                        }
                    }
                    let origins = still.origin.into_iter().collect();
                    Ok(Page { runs: found.list, next: walk.rest(), size: still.size, origins })
                })
                .await
        })
    }

    /// Adds where some extents lie. `true`: no layer says anything of them.
    async fn map_region(
        &self,
        still: &Still,
        blocks: Range<u64>,
        found: &mut Runs<Mapped>,
    ) -> Result<bool> {
        let mut is_blank = true;
        for shown in self.chains.resolve_extents::<Grains>(&still.chain, blocks).await? {
            let start = shown.index * EXTENT;
            for (grain, said) in (0..).zip(shown.found()?.0) {
                is_blank &= said.is_none();
                let from = start + grain * BLOCK_SIZE;
                found.add(from, from + BLOCK_SIZE, |at, len| {
                    let place = |place| place + (at - from);
                    let said = said.map(|it| Said { place: it.place.map(place), ..it });
                    Mapped { at, len, said }
                });
            }
        }
        Ok(is_blank)
    }
}
