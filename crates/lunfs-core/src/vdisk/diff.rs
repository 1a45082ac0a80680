//! What may differ between a snapshot and a disk as it is now, or between two snapshots.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --+--> 1 --> ...     what 3 and 2 and T say may differ,
//!                            |                  and what the other side says for itself,
//!   snapshot -----------> 4 -+                  and where only one side shows 1
//! ```
//!
//! Invariants:
//! - Whatever differs is named. What is named may be the same: somebody wrote what was there.
//! - Nothing but layers and limits counts, so a merge of layers between two moments changes no
//!   answer.

use std::collections::BTreeMap;
use std::ops::Range;

use lunfs_format::MapEntry;

use super::Disks;
use super::moment::{Moment, Page, Run, Runs, Still, Walk};
use crate::chain::lookup::{Chain, Collector, blocks_below_limit};
use crate::error::Result;
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::types::{Boxed, FileId};

/// A run of bytes that may differ from what it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Its first byte.
    pub at: u64,
    /// How many there are.
    pub len: u64,
    /// Something was written there; if not, it reads zero now.
    pub has_data: bool,
}

impl Run for Change {
    fn end(&self) -> u64 {
        self.at + self.len
    }

    fn take_in(&mut self, next: &Change) -> bool {
        let is_same = self.has_data == next.has_data;
        if is_same {
            self.len += next.len;
        }
        is_same
    }
}

/// Grains of an extent that were written.
#[derive(Default)]
struct Written(u64);

impl Collector for Written {
    fn add(&mut self, grains: u64, entry: &MapEntry, _: u64, _: usize) {
        self.0 |= entry.mask & grains;
    }
}

/// What a moment has of an extent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Own {
    /// Grains with data that the other moment has not.
    data: u64,
    /// Grains that show what both have.
    shared: u64,
}

/// One of two moments.
struct Side {
    /// The layers that the other one has not.
    own: Chain,
    /// Bytes up to which it shows what both have, as far as the new one reaches.
    limit: u64,
    size: u64,
}

/// Two moments, and the layers that both have.
struct Fork {
    old: Side,
    new: Side,
    shared: Chain,
}

impl Fork {
    fn of(old: &Still, new: &Still) -> Fork {
        let (above, below) = (old.chain.layers(), new.chain.layers());
        let known: BTreeMap<FileId, usize> = above.iter().map(|it| it.id).zip(0..).collect();
        // Below the first layer that both have, both have all.
        let meet = below.iter().position(|layer| known.contains_key(&layer.id));
        let [from_old, from_new] = match meet {
            Some(at) => [known[&below[at].id], at],
            None => [above.len(), below.len()],
        };
        let side = |still: &Still, from: usize| Side {
            own: still.chain.part(&still.chain.layers()[..from]),
            limit: still.chain.layers().get(from).map_or(0, |layer| layer.limit.min(new.size)),
            size: still.size,
        };
        let (before, now) = (side(old, from_old), side(new, from_new));
        // All that shows on either side.
        let shared = match before.limit > now.limit {
            true => old.chain.part(&above[from_old..]),
            false => new.chain.part(&below[from_new..]),
        };
        Fork { old: before, new: now, shared }
    }

    /// Grains of an extent that may differ, and those with data now. `shared`: those with data
    /// in the layers that both have.
    fn judge(&self, index: u64, old: Own, new: Own, shared: u64) -> (u64, u64) {
        let apart = (old.shared | new.shared) & !self.same(index, old, new);
        let changed = old.data | new.data | (apart & shared) | self.added(index);
        (changed, new.data | (new.shared & shared))
    }

    /// Does it matter whether the layers that both have hold data in an extent?
    fn needs_shared(&self, index: u64, old: Own, new: Own) -> bool {
        let apart = (old.shared | new.shared) & !self.same(index, old, new);
        apart | (new.shared & (old.data | self.added(index))) != 0
    }

    /// Grains that show the same of what both have.
    fn same(&self, index: u64, old: Own, new: Own) -> u64 {
        let both = old.shared & new.shared;
        match self.old.limit == self.new.limit {
            true => both,
            // The grain with the lower limit shows only in part.
            false => both & whole_below(index, self.edge()),
        }
    }

    /// Byte from which on what both have may show on one side only.
    fn edge(&self) -> u64 {
        self.old.limit.min(self.new.limit)
    }

    /// Grains that there were not, or not wholly.
    fn added(&self, index: u64) -> u64 {
        match self.new.size > self.old.size {
            true => !whole_below(index, self.old.size),
            false => 0,
        }
    }
}

/// Grains of an extent that end at or below a byte.
fn whole_below(index: u64, byte: u64) -> u64 {
    blocks_below_limit(index, byte / BLOCK_SIZE * BLOCK_SIZE)
}

impl Disks {
    /// Which bytes of a disk at a moment, from one on, may differ from a snapshot, of the same disk
    /// or of another one. What lies behind the end of the snapshot may; behind the end of the disk
    /// there is nothing to name.
    pub fn changes<'a>(
        &'a self,
        since: (FileId, &'a [u8]),
        moment: Moment<'a>,
        from: u64,
    ) -> Boxed<'a, Result<Page<Change>>> {
        Box::pin(async move {
            self.store
                .with_space(async || {
                    let (_guards, new, old) = self.hold_moment(moment, Some(since)).await?;
                    let old = old.expect("it was asked for");
                    let (runs, next) = self.compare(&Fork::of(&old, &new), from).await?;
                    let origins = new.origin.into_iter().chain(old.origin).collect();
                    Ok(Page { runs, next, size: new.size, origins })
                })
                .await
        })
    }

    async fn compare(&self, fork: &Fork, from: u64) -> Result<(Vec<Change>, Option<u64>)> {
        let size = fork.new.size;
        let mut found = Runs::new(from, size);
        let mut walk = Walk::new(from, size);
        while let Some(blocks) = walk.region(found.list.len()) {
            if self.compare_region(fork, blocks, &mut found).await? {
                let gap = walk.next;
                walk.skip_to(self.next_apart(fork, gap).await?);
                if size > fork.old.size {
                    let added = (gap * EXTENT).max(fork.old.size / BLOCK_SIZE * BLOCK_SIZE);
                    let hole = |at, len| Change { at, len, has_data: false };
                    found.add(added, walk.next * EXTENT, hole);
                }
            }
        }
        Ok((found.list, walk.rest()))
    }

    /// Adds what may differ in some extents. `true`: no layer says anything of them.
    async fn compare_region(
        &self,
        fork: &Fork,
        blocks: Range<u64>,
        found: &mut Runs<Change>,
    ) -> Result<bool> {
        let old = self.own_of(&fork.old, blocks.clone()).await?;
        let new = self.own_of(&fork.new, blocks.clone()).await?;
        let each = || blocks.clone().zip(old.iter().copied().zip(new.iter().copied()));
        let mut shared = vec![0; old.len()];
        if each().any(|(index, (old, new))| fork.needs_shared(index, old, new)) {
            let looked =
                self.chains.resolve_extents::<Written>(&fork.shared, blocks.clone()).await?;
            for (data, shown) in shared.iter_mut().zip(looked) {
                *data = shown.found()?.0;
            }
        }
        let mut is_blank = true;
        for ((index, (old, new)), shared) in each().zip(shared) {
            let (changed, data) = fork.judge(index, old, new, shared);
            for grain in (0..u64::from(u64::BITS)).filter(|grain| changed >> grain & 1 == 1) {
                let (at, has_data) = (index * EXTENT + grain * BLOCK_SIZE, data >> grain & 1 == 1);
                found.add(at, at + BLOCK_SIZE, |at, len| Change { at, len, has_data });
            }
            is_blank &= old.data | new.data | shared == 0;
        }
        Ok(is_blank)
    }

    async fn own_of(&self, side: &Side, blocks: Range<u64>) -> Result<Vec<Own>> {
        let looked = self.chains.resolve_extents::<Written>(&side.own, blocks).await?;
        let own = looked.into_iter().map(|shown| {
            let shared = shown.missing & blocks_below_limit(shown.index, side.limit);
            Ok(Own { data: shown.found()?.0, shared })
        });
        own.collect()
    }

    /// The next extent from one on that may differ for another reason than the sizes.
    async fn next_apart(&self, fork: &Fork, from: u64) -> Result<Option<u64>> {
        let next = self.next_said(&[&fork.old.own, &fork.new.own], from).await?;
        let edge = fork.edge() / EXTENT;
        if fork.old.limit == fork.new.limit || next.is_some_and(|next| next <= edge) {
            return Ok(next);
        }
        let shared = self.next_said(&[&fork.shared], from.max(edge)).await?;
        Ok(next.into_iter().chain(shared).min())
    }
}
