//! Changed ranges between a snapshot and a disk or another snapshot.
//!
//! ```text
//!   disk --> T --> 3 --> 2 --+--> 1 --> ...     reported: blocks defined by T, 3, 2 or 4,
//!                            |                  and blocks of 1 visible on one side only
//!   snapshot -----------> 4 -+
//! ```
//!
//! Invariants:
//! - Every difference is reported. A range rewritten with the same data may be reported too.
//! - The result depends only on layers and limits, so merging layers between the two versions
//!   does not change it.
//! - `changes` adds the ranges that a repair or a mend has altered: a copy of the older version may
//!   be from before that.

use std::collections::BTreeMap;
use std::ops::Range;

use lunfs_format::{Altered, MapEntry};

use super::Disks;
use super::version::{Cursor, DiskVersion, LockedVersion, Page, Run, Runs};
use crate::chain::lookup::{Chain, Collector, blocks_below_limit};
use crate::error::{Error, Result};
use crate::file::attributes::read_value;
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::lock::table::WriteGuard;
use crate::store::load::HeldTree;
use crate::types::{Boxed, FileId};

/// A byte range that may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Offset in the disk.
    pub at: u64,
    /// Length in bytes.
    pub len: u64,
    /// Whether the range holds data; otherwise it now reads as zeroes.
    pub has_data: bool,
}

impl Run for Change {
    fn end(&self) -> u64 {
        self.at + self.len
    }

    fn try_extend(&mut self, next: &Change) -> bool {
        let is_same = self.has_data == next.has_data;
        if is_same {
            self.len += next.len;
        }
        is_same
    }
}

/// Mask of the blocks of an extent that hold data.
#[derive(Default)]
struct Written(u64);

impl Collector for Written {
    fn add(&mut self, mask: u64, entry: &MapEntry, _: u64, _: usize) {
        self.0 |= entry.mask & mask;
    }

    fn add_absent(&mut self, mask: u64, _: usize) {
        self.0 |= mask;
    }
}

/// One side's block masks for an extent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SideMasks {
    /// Blocks with data in this side's private layers.
    data: u64,
    /// Blocks that fall through to the shared layers.
    shared: u64,
}

/// One of the two compared versions.
struct Side {
    /// Its private layers.
    own: Chain,
    /// Offset up to which the shared layers are visible, capped at the new size.
    limit: u64,
    size: u64,
}

/// Two versions and their shared layers.
struct Fork {
    old: Side,
    new: Side,
    shared: Chain,
    /// Bytes that count as changed, whatever the layers say.
    altered: Vec<Range<u64>>,
}

impl Fork {
    fn of(old: &LockedVersion, new: &LockedVersion) -> Fork {
        let (above, below) = (old.chain.layers(), new.chain.layers());
        let known: BTreeMap<FileId, usize> = above.iter().map(|it| it.id).zip(0..).collect();
        // The chains are identical from their first common layer down.
        let meet = below.iter().position(|layer| known.contains_key(&layer.id));
        let [from_old, from_new] = match meet {
            Some(at) => [known[&below[at].id], at],
            None => [above.len(), below.len()],
        };
        let side = |locked: &LockedVersion, from: usize| Side {
            own: locked.chain.part(&locked.chain.layers()[..from]),
            limit: locked.chain.layers().get(from).map_or(0, |layer| layer.limit.min(new.size)),
            size: locked.size,
        };
        let (before, now) = (side(old, from_old), side(new, from_new));
        // The higher limit covers everything visible on either side.
        let shared = match before.limit > now.limit {
            true => old.chain.part(&above[from_old..]),
            false => new.chain.part(&below[from_new..]),
        };
        Fork { old: before, new: now, shared, altered: Vec::new() }
    }

    /// Returns the masks of changed blocks and of blocks that now hold data. `shared` masks the
    /// data in the shared layers.
    fn classify(&self, index: u64, old: SideMasks, new: SideMasks, shared: u64) -> (u64, u64) {
        let diverging = (old.shared | new.shared) & !self.same(index, old, new);
        let changed = old.data | new.data | (diverging & shared) | self.added(index);
        (changed, new.data | (new.shared & shared))
    }

    /// Whether the result for an extent depends on the shared layers.
    fn needs_shared(&self, index: u64, old: SideMasks, new: SideMasks) -> bool {
        let diverging = (old.shared | new.shared) & !self.same(index, old, new);
        diverging | (new.shared & (old.data | self.added(index))) != 0
    }

    /// Blocks that read identically from the shared layers on both sides.
    fn same(&self, index: u64, old: SideMasks, new: SideMasks) -> u64 {
        let both = old.shared & new.shared;
        match self.old.limit == self.new.limit {
            true => both,
            // The block containing the lower limit is only partly visible.
            false => both & whole_below(index, self.edge()),
        }
    }

    /// Offset from which the shared layers may be visible on one side only.
    fn edge(&self) -> u64 {
        self.old.limit.min(self.new.limit)
    }

    /// Blocks wholly or partly beyond the old size, if the disk grew, and altered ones.
    fn added(&self, index: u64) -> u64 {
        let grown = match self.new.size > self.old.size {
            true => !whole_below(index, self.old.size),
            false => 0,
        };
        let blocks =
            |it: &Range<u64>| blocks_below_limit(index, it.end) & !whole_below(index, it.start);
        self.altered.iter().fold(grown, |mask, range| mask | blocks(range))
    }

    /// The first altered extent at or after `from`.
    fn next_altered(&self, from: u64) -> Option<u64> {
        let later = self.altered.iter().filter(|range| range.end.div_ceil(EXTENT) > from);
        later.map(|range| from.max(range.start / EXTENT)).min()
    }
}

/// Mask of the blocks of an extent that end at or below `byte`.
fn whole_below(index: u64, byte: u64) -> u64 {
    blocks_below_limit(index, byte / BLOCK_SIZE * BLOCK_SIZE)
}

impl Disks {
    /// Lists the ranges from `from` on in which `version` may differ from the snapshot `since`, of
    /// any disk. Everything beyond the snapshot's end counts as changed; nothing beyond the end of
    /// `version` is listed.
    pub fn changes<'a>(
        &'a self,
        since: (FileId, &'a [u8]),
        version: DiskVersion<'a>,
        from: u64,
    ) -> Boxed<'a, Result<Page<Change>>> {
        Box::pin(async move {
            self.store
                .with_space(async || {
                    let (_guards, new, old) = self.lock_version(version, Some(since)).await?;
                    let old = old.expect("a second version was requested");
                    let mut fork = Fork::of(&old, &new);
                    let base = self.find_snapshot(since.0, since.1).await?;
                    let altered = self.altered(since.0).await?;
                    if base.is_some_and(|base| base.created <= altered.until) {
                        fork.altered = altered.ranges;
                    }
                    let (runs, next) = self.compare(&fork, from).await?;
                    let origins = new.origin.into_iter().chain(old.origin).collect();
                    Ok(Page { runs, next, size: new.size, origins })
                })
                .await
        })
    }

    /// Like `changes`, between the current states of two disks of this host, such as clones.
    pub fn changes_between(
        &self,
        disks: [FileId; 2],
        from: u64,
    ) -> Boxed<'_, Result<Page<Change>>> {
        Box::pin(async move {
            let list = async || {
                let (guards, tops) = self.chains.lock_disks(&disks, &[]).await?;
                self.inodes.write_back_all(&guards).await?;
                let _guards: Vec<_> = guards.into_iter().map(WriteGuard::downgrade).collect();
                let (old, new) =
                    (self.top_version(tops[0]).await?, self.top_version(tops[1]).await?);
                let (runs, next) = self.compare(&Fork::of(&old, &new), from).await?;
                Ok(Page { runs, next, size: new.size, origins: Vec::new() })
            };
            self.store.with_space(list).await
        })
    }

    /// What has changed without a write. The caller holds the guard of the disk.
    pub(super) async fn altered(&self, disk: FileId) -> Result<Altered> {
        let (store, inode) =
            (HeldTree { store: &self.store, id: disk }, self.inodes.current_ref(disk));
        let value = read_value(&store, &inode.xattrs, Altered::NAME).await?;
        let altered = value.map_or(Some(Altered::default()), |value| Altered::decode(&value));
        altered.ok_or_else(|| Error::damaged(disk.addr.plus(1), "its altered ranges are invalid"))
    }

    /// Whether no range may differ.
    pub(super) async fn are_equal(&self, old: &LockedVersion, new: &LockedVersion) -> Result<bool> {
        let (fork, mut next) = (Fork::of(old, new), Some(0));
        while let Some(from) = next {
            let (runs, rest) = self.compare(&fork, from).await?;
            if !runs.is_empty() {
                return Ok(false);
            }
            next = rest;
        }
        Ok(old.size == new.size)
    }

    async fn compare(&self, fork: &Fork, from: u64) -> Result<(Vec<Change>, Option<u64>)> {
        let size = fork.new.size;
        let mut found = Runs::new(from, size);
        let mut cursor = Cursor::new(from, size);
        while let Some(extents) = cursor.region(found.list.len()) {
            if self.compare_region(fork, extents, &mut found).await? {
                let gap = cursor.next;
                cursor.skip_to(self.next_diverging(fork, gap).await?);
                if size > fork.old.size {
                    let added = (gap * EXTENT).max(fork.old.size / BLOCK_SIZE * BLOCK_SIZE);
                    let hole = |at, len| Change { at, len, has_data: false };
                    found.add(added, cursor.next * EXTENT, hole);
                }
            }
        }
        Ok((found.list, cursor.rest()))
    }

    /// Adds the changes in a region. Returns whether no data was found in it.
    async fn compare_region(
        &self,
        fork: &Fork,
        extents: Range<u64>,
        found: &mut Runs<Change>,
    ) -> Result<bool> {
        let old = self.side_masks(&fork.old, extents.clone()).await?;
        let new = self.side_masks(&fork.new, extents.clone()).await?;
        let each = || extents.clone().zip(old.iter().copied().zip(new.iter().copied()));
        let mut shared = vec![0; old.len()];
        if each().any(|(index, (old, new))| fork.needs_shared(index, old, new)) {
            let resolved =
                self.chains.resolve_extents::<Written>(&fork.shared, extents.clone()).await?;
            for (data, extent) in shared.iter_mut().zip(resolved) {
                *data = extent.found()?.0;
            }
        }
        let mut is_blank = true;
        for ((index, (old, new)), shared) in each().zip(shared) {
            let (changed, data) = fork.classify(index, old, new, shared);
            for block in (0..u64::from(u64::BITS)).filter(|block| changed >> block & 1 == 1) {
                let (at, has_data) = (index * EXTENT + block * BLOCK_SIZE, data >> block & 1 == 1);
                found.add(at, at + BLOCK_SIZE, |at, len| Change { at, len, has_data });
            }
            is_blank &= old.data | new.data | shared == 0;
        }
        Ok(is_blank)
    }

    async fn side_masks(&self, side: &Side, extents: Range<u64>) -> Result<Vec<SideMasks>> {
        let resolved = self.chains.resolve_extents::<Written>(&side.own, extents).await?;
        let own = resolved.into_iter().map(|extent| {
            let shared = extent.missing & blocks_below_limit(extent.index, side.limit);
            Ok(SideMasks { data: extent.found()?.0, shared })
        });
        own.collect()
    }

    /// The next extent at or after `from` that may differ for a reason other than size.
    async fn next_diverging(&self, fork: &Fork, from: u64) -> Result<Option<u64>> {
        let next = self.next_mapped(&[&fork.old.own, &fork.new.own], from).await?;
        let next = next.into_iter().chain(fork.next_altered(from)).min();
        let edge = fork.edge() / EXTENT;
        if fork.old.limit == fork.new.limit || next.is_some_and(|next| next <= edge) {
            return Ok(next);
        }
        let shared = self.next_mapped(&[&fork.shared], from.max(edge)).await?;
        Ok(next.into_iter().chain(shared).min())
    }
}
