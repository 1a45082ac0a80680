//! Combines the entries of two layers for one extent, without I/O.
//!
//! ```text
//!   upper   runs a, c: . 1 2 . . 5      blocks 1 and 2 hide those of the lower layer
//!   lower   run b:     0 x - 3 4 .      0, 3 and 4 are visible; 2 is allocated
//!   where both have a block, the one with more keeps it: 1 and 2 are copied to b, and a is freed
//!   joined  runs b, c: 0 1 2 3 4 5
//! ```
//!
//! So an extent that was contiguous is contiguous again once its snapshots are deleted.

use std::cmp::Reverse;

use lunfs_format::{BlockNo, MapEntry, MapRun};

/// Contiguous blocks to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockCopy {
    pub from: BlockNo,
    /// The overwritten blocks are not visible to any reader.
    pub to: BlockNo,
    pub len: u64,
}

/// The new entry of an extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Joined {
    /// The entry equivalent to both.
    pub entry: MapEntry,
    /// Copies that must be durable before the entry.
    pub copies: Vec<BlockCopy>,
    pub freed: Vec<MapRun>,
}

/// What a join depends on, besides the entries.
#[derive(Clone, Copy)]
pub(super) struct JoinRules {
    /// The lower layer has a backing layer, which a hole would expose.
    pub has_below: bool,
    /// Zeroed blocks keep their space.
    pub is_thick: bool,
}

/// Joins two entries of one extent. The result has subextents only if one of them has.
pub(super) fn joined(upper: &MapEntry, lower: &MapEntry, rules: JoinRules) -> Joined {
    let visible = lower.mask & !upper.defined();
    let zeroes = if rules.has_below { upper.zeroes | lower.zeroes } else { 0 };
    let trimmed = if rules.is_thick { 0 } else { upper.zeroes & !upper.allocated() };
    let mut lower = lower.clone();
    let mut freed = lower.deallocate(trimmed);
    let shared = upper.allocated() & lower.allocated();
    let merit = |entry: &MapEntry, others: u64| {
        (entry.blocks(), Reverse(entry.runs.len()), Reverse((others & shared).count_ones()))
    };
    let (kept, other, others) = match merit(upper, visible) >= merit(&lower, upper.mask) {
        true => (upper, &lower, visible),
        false => (&lower, upper, upper.mask),
    };
    let mut entry = MapEntry { runs: kept.runs.clone(), mask: upper.mask | visible, zeroes };
    other.parts(!shared).for_each(|run| entry.add_run(run));
    freed.extend(other.parts(shared));
    assert_eq!(entry.mask & !entry.allocated(), 0, "a block that can be read stays allocated");
    let copies = other.parts(others & shared).flat_map(|source| {
        kept.parts(source.mask()).map(move |MapRun { first, len, start: to }| BlockCopy {
            from: source.start.plus(first - source.first),
            to,
            len,
        })
    });
    Joined { entry, copies: copies.collect(), freed }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKS: u64 = 3;
    const BELOW: char = 'm';
    const THIN: JoinRules = JoinRules { has_below: true, is_thick: false };

    /// All entries of three blocks, which lie from `start` on.
    fn entries(start: u64) -> Vec<MapEntry> {
        let (all, mut found) = (MapEntry::with_run(BlockNo(start), BLOCKS, 0), Vec::new());
        for allocated in 0..1 << BLOCKS {
            for mask in (0..1 << BLOCKS).filter(|mask| mask & !allocated == 0) {
                for zeroes in [0, 0b001, 0b110, u64::MAX] {
                    found.push(MapEntry { runs: all.parts(allocated).collect(), mask, zeroes });
                }
            }
        }
        found
    }

    /// Reads each block through `entries`, top down.
    fn read_through(lun: &[char], entries: &[&MapEntry], below: char) -> Vec<char> {
        let block = |block: u64| match entries.iter().find(|it| it.defined() >> block & 1 == 1) {
            Some(it) => {
                it.parts(it.mask & 1 << block).next().map_or('0', |run| lun[run.start.0 as usize])
            }
            None => below,
        };
        (0..BLOCKS).map(block).collect()
    }

    fn check_join(upper: &MapEntry, lower: &MapEntry, rules: JoinRules) {
        let below = if rules.has_below { BELOW } else { '0' };
        let mut lun: Vec<char> = "-abcdefgh".chars().collect();
        let before = read_through(&lun, &[upper, lower], below);
        let Joined { entry, copies, freed } = joined(upper, lower, rules);
        for BlockCopy { from, to, len } in copies {
            for block in 0..len {
                lun[to.plus(block).0 as usize] = lun[from.plus(block).0 as usize];
                assert_eq!(read_through(&lun, &[upper, lower], below), before, "during the copy");
            }
        }
        assert_eq!(read_through(&lun, &[&entry], below), before, "{upper:?} over {lower:?}");
        let addresses = |runs: [&[MapRun]; 2]| {
            let each = runs.concat().into_iter().flat_map(|run| run.start.0..run.start.0 + run.len);
            let mut all: Vec<u64> = each.collect();
            all.sort_unstable();
            all
        };
        assert_eq!(addresses([&upper.runs, &lower.runs]), addresses([&entry.runs, &freed]));
        assert!(!rules.is_thick || entry.allocated() == upper.allocated() | lower.allocated());
        assert!(!entry.has_subextents() || upper.has_subextents() || lower.has_subextents());
        assert_eq!(MapEntry::decode(&entry.encode()), Ok(entry));
    }

    #[test]
    fn join_preserves_contents_at_every_step() {
        for (upper, lower) in
            entries(1).iter().flat_map(|u| entries(5).into_iter().map(move |l| (u, l)))
        {
            for (has_below, is_thick) in
                [(true, true), (true, false), (false, true), (false, false)]
            {
                check_join(upper, &lower, JoinRules { has_below, is_thick });
            }
        }
    }

    #[test]
    fn a_contiguous_extent_stays_and_of_two_the_smaller_set_is_copied() {
        let whole = |start, mask| MapEntry::with_run(BlockNo(start), 64, mask);
        let copied = |upper: MapEntry, lower| {
            let copies = joined(&upper, &whole(200, lower), THIN).copies;
            copies.iter().map(|copy| (copy.from.0, copy.to.0, copy.len)).collect::<Vec<_>>()
        };
        assert_eq!(copied(whole(100, 0b1), u64::MAX), [(100, 200, 1)]);
        assert_eq!(copied(whole(100, u64::MAX - 1), u64::MAX), [(200, 100, 1)]);
        assert_eq!(copied(whole(100, u64::MAX), u64::MAX), []);
        assert_eq!(copied(whole(100, 0), 0b11), []);
        let runs = vec![MapRun { first: 7, len: 2, start: BlockNo(100) }];
        assert_eq!(copied(MapEntry { runs, mask: 0b11 << 7, zeroes: 0 }, 0), [(100, 207, 2)]);
    }

    #[test]
    fn blocks_that_the_upper_layer_has_trimmed_are_freed() {
        let upper = MapEntry { zeroes: 0xf0, ..MapEntry::default() };
        let freed = joined(&upper, &MapEntry::with_run(BlockNo(200), 64, u64::MAX), THIN).freed;
        assert_eq!(freed, [MapRun { first: 4, len: 4, start: BlockNo(204) }]);
    }
}
