//! Combines the entries of two layers for one extent, without I/O.
//!
//! ```text
//!   upper   run a: . 1 2 . . .        blocks 1 and 2 hide those of the lower layer
//!   lower   run b: 0 x . 3 4 .        0, 3 and 4 are visible
//!   copy the smaller set into hidden blocks of the other run: 1 and 2 to b
//!   joined  run b: 0 1 2 3 4 .        run a is freed
//! ```

use lunfs_format::{BlockNo, MapEntry};

use crate::inode::map::EMPTY_ENTRY;

/// Blocks to copy to the same positions in another run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockCopy {
    pub mask: u64,
    /// Start of the source run.
    pub from: BlockNo,
    /// Start of the target run. The overwritten blocks are not visible to any reader.
    pub to: BlockNo,
}

/// The result of joining two entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Joined {
    /// The entry equivalent to both.
    pub entry: MapEntry,
    /// A copy that must be durable before the entry.
    pub copy: Option<BlockCopy>,
    /// The run to free: start and length.
    pub freed: Option<(BlockNo, u64)>,
}

/// Joins two entries of one extent. `has_below`: the lower layer has a backing layer, which a hole
/// would expose.
pub(super) fn joined(upper: &MapEntry, lower: &MapEntry, has_below: bool) -> Joined {
    let visible = if upper.zero { 0 } else { lower.mask & !upper.mask };
    let zero = has_below && (upper.zero || lower.zero);
    let entry = |run: &MapEntry| MapEntry { zero, mask: upper.mask | visible, ..*run };
    let freed = |run: &MapEntry| run.block.map(|start| (start, u64::from(run.blocks)));
    let kept = |run: &MapEntry, other: &MapEntry, mask: u64| {
        let copy = match (run.block, other.block) {
            (Some(to), Some(from)) if mask != 0 => Some(BlockCopy { mask, from, to }),
            _ => None,
        };
        Joined { entry: entry(run), copy, freed: freed(other) }
    };
    if upper.block.is_none() {
        let is_hidden = upper.zero;
        let run = if is_hidden { EMPTY_ENTRY } else { *lower };
        return Joined {
            entry: entry(&run),
            copy: None,
            freed: freed(lower).filter(|_| is_hidden),
        };
    }
    // Only the longer run is certain to fit the blocks of both.
    let is_lower_smaller = visible.count_ones() <= upper.mask.count_ones();
    let keeps_upper = match upper.blocks.cmp(&lower.blocks) {
        _ if visible == 0 => true,
        std::cmp::Ordering::Equal => is_lower_smaller,
        longer => longer.is_gt(),
    };
    if keeps_upper { kept(upper, lower, visible) } else { kept(lower, upper, upper.mask) }
}

/// The number of blocks allocated to an entry.
pub(super) fn allocated(entry: &MapEntry) -> i64 {
    entry.block.map_or(0, |_| i64::from(entry.blocks))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKS: u8 = 3;
    const BELOW: char = 'm';

    /// All entries with a run of up to three blocks at `start`, or with none.
    fn entries(start: u64) -> Vec<MapEntry> {
        let mut all = vec![EMPTY_ENTRY, MapEntry { zero: true, ..EMPTY_ENTRY }];
        for blocks in 1..=BLOCKS {
            for mask in 0..1 << blocks {
                for zero in [false, true] {
                    let block = Some(BlockNo(start));
                    all.push(MapEntry { block, zero, blocks, mask });
                }
            }
        }
        all
    }

    /// Reads each block through `entries`, top down.
    fn read_through(lun: &[char], entries: &[&MapEntry], below: char) -> Vec<char> {
        let block = |block: usize| {
            for entry in entries {
                match entry.block {
                    Some(start) if entry.mask >> block & 1 == 1 => {
                        return lun[start.0 as usize + block];
                    }
                    _ if entry.zero => return '0',
                    _ => {}
                }
            }
            below
        };
        (0..usize::from(BLOCKS)).map(block).collect()
    }

    #[test]
    fn join_preserves_contents_at_every_step() {
        for (upper, lower) in
            entries(1).iter().flat_map(|u| entries(5).into_iter().map(move |l| (*u, l)))
        {
            for below in [BELOW, '0'] {
                let mut lun: Vec<char> = "-abcdefgh".chars().collect();
                let before = read_through(&lun, &[&upper, &lower], below);
                let Joined { entry, copy, freed } = joined(&upper, &lower, below == BELOW);
                if let Some(BlockCopy { mask, from, to }) = copy {
                    for block in (0..usize::from(BLOCKS)).filter(|block| mask >> block & 1 == 1) {
                        lun[to.0 as usize + block] = lun[from.0 as usize + block];
                        let now = read_through(&lun, &[&upper, &lower], below);
                        assert_eq!(now, before, "{upper:?} over {lower:?}, block {block} copied");
                    }
                }
                assert_eq!(
                    read_through(&lun, &[&entry], below),
                    before,
                    "{upper:?} over {lower:?}"
                );
                let freed = freed.map_or(0, |(_, len)| len as i64);
                assert_eq!(allocated(&upper) + allocated(&lower), allocated(&entry) + freed);
                assert_eq!(MapEntry::decode(&entry.encode()), Ok(entry));
            }
        }
    }

    #[test]
    fn the_smaller_set_is_copied() {
        let entry =
            |start, mask| MapEntry { block: Some(BlockNo(start)), zero: false, blocks: 64, mask };
        let copied = |upper, lower| {
            let joined = joined(&entry(100, upper), &entry(200, lower), true);
            joined.copy.map(|copy| (copy.from.0, copy.mask))
        };
        assert_eq!(copied(0b1, u64::MAX), Some((100, 0b1)));
        assert_eq!(copied(u64::MAX - 1, u64::MAX), Some((200, 0b1)));
        assert_eq!(copied(u64::MAX, u64::MAX), None);
        assert_eq!(copied(0, 0b11), None);
    }
}
