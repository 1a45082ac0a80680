//! What becomes of an extent that two layers have. Pure.
//!
//! ```text
//!   upper   run a: . 1 2 . . .        grains 1 and 2 hide those of the lower layer
//!   lower   run b: 0 x . 3 4 .        0, 3 and 4 show
//!   copy the smaller set to where the other run does not show: 1 and 2 to b
//!   joined  run b: 0 1 2 3 4 .        run a is free
//! ```

use lunfs_format::{BlockNo, MapEntry};

use crate::inode::map::EMPTY_ENTRY;

/// Grains of one run that are to lie in another, each at its own place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Copy {
    /// Which grains.
    pub mask: u64,
    /// The run that has them,
    pub from: BlockNo,
    /// and the one that is to have them. What it has there shows nowhere.
    pub to: BlockNo,
}

/// One extent of two layers, as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Joined {
    /// The entry that says what both said.
    pub entry: MapEntry,
    /// What has to be durable before that entry is.
    pub copy: Option<Copy>,
    /// The run that it does not need: first block, blocks.
    pub freed: Option<(BlockNo, u64)>,
}

/// Joins two entries of one extent. `has_below`: something is below the lower layer, which a
/// hole would show.
pub(super) fn joined(upper: &MapEntry, lower: &MapEntry, has_below: bool) -> Joined {
    let shown = if upper.zero { 0 } else { lower.mask & !upper.mask };
    let zero = has_below && (upper.zero || lower.zero);
    let entry = |run: &MapEntry| MapEntry { zero, mask: upper.mask | shown, ..*run };
    let freed = |run: &MapEntry| run.block.map(|start| (start, u64::from(run.grains)));
    let kept = |run: &MapEntry, other: &MapEntry, mask: u64| {
        let copy = match (run.block, other.block) {
            (Some(to), Some(from)) if mask != 0 => Some(Copy { mask, from, to }),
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
    // The longer run has room for all that either has; a shorter one may not.
    let is_lower_smaller = shown.count_ones() <= upper.mask.count_ones();
    let keeps_upper = match upper.grains.cmp(&lower.grains) {
        _ if shown == 0 => true,
        std::cmp::Ordering::Equal => is_lower_smaller,
        longer => longer.is_gt(),
    };
    if keeps_upper { kept(upper, lower, shown) } else { kept(lower, upper, upper.mask) }
}

/// Blocks that an entry holds.
pub(super) fn held(entry: &MapEntry) -> i64 {
    entry.block.map_or(0, |_| i64::from(entry.grains))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRAINS: u8 = 3;
    const BELOW: char = 'm';

    /// All entries with a run of up to three grains at `start`, and without one.
    fn entries(start: u64) -> Vec<MapEntry> {
        let mut all = vec![EMPTY_ENTRY, MapEntry { zero: true, ..EMPTY_ENTRY }];
        for grains in 1..=GRAINS {
            for mask in 0..1 << grains {
                for zero in [false, true] {
                    let block = Some(BlockNo(start));
                    all.push(MapEntry { block, zero, grains, mask });
                }
            }
        }
        all
    }

    /// What a reader finds of each grain, through some entries from above. `disk`: its blocks.
    fn seen(disk: &[char], entries: &[&MapEntry], below: char) -> Vec<char> {
        let grain = |grain: usize| {
            for entry in entries {
                match entry.block {
                    Some(start) if entry.mask >> grain & 1 == 1 => {
                        return disk[start.0 as usize + grain];
                    }
                    _ if entry.zero => return '0',
                    _ => {}
                }
            }
            below
        };
        (0..usize::from(GRAINS)).map(grain).collect()
    }

    #[test]
    fn the_joined_entry_reads_as_both_did_and_so_does_each_moment_before() {
        for (upper, lower) in
            entries(1).iter().flat_map(|u| entries(5).into_iter().map(move |l| (*u, l)))
        {
            for below in [BELOW, '0'] {
                let mut disk: Vec<char> = "-abcdefgh".chars().collect();
                let before = seen(&disk, &[&upper, &lower], below);
                let Joined { entry, copy, freed } = joined(&upper, &lower, below == BELOW);
                if let Some(Copy { mask, from, to }) = copy {
                    for grain in (0..usize::from(GRAINS)).filter(|grain| mask >> grain & 1 == 1) {
                        disk[to.0 as usize + grain] = disk[from.0 as usize + grain];
                        let now = seen(&disk, &[&upper, &lower], below);
                        assert_eq!(now, before, "{upper:?} over {lower:?}, grain {grain} copied");
                    }
                }
                assert_eq!(seen(&disk, &[&entry], below), before, "{upper:?} over {lower:?}");
                let freed = freed.map_or(0, |(_, len)| len as i64);
                assert_eq!(held(&upper) + held(&lower), held(&entry) + freed);
                assert_eq!(MapEntry::decode(&entry.encode()), Ok(entry));
            }
        }
    }

    #[test]
    fn the_smaller_set_is_copied() {
        let entry =
            |start, mask| MapEntry { block: Some(BlockNo(start)), zero: false, grains: 64, mask };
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
