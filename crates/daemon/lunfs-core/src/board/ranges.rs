//! The ranges of changed groups in a board entry. No I/O.
//!
//! Invariant: a group that was announced stays in a range whose sequence is at least that of its
//! announcement. A full list gets coarser, and forgets nothing.

use std::collections::BTreeSet;

use lunfs_format::{BOARD_RANGES, BoardEntry, ChangedGroups, Incarnation};

/// How many of the following ranges a range may be joined with.
const WINDOW: usize = 4;

/// The first entry of an incarnation, given what its slot has.
pub fn continued(found: Option<BoardEntry>, incarnation: Incarnation) -> BoardEntry {
    let is_previous = |it: &BoardEntry| it.incarnation.0.checked_add(1) == Some(incarnation.0);
    let new = BoardEntry { incarnation, first_incarnation: incarnation, ..BoardEntry::default() };
    match found.filter(is_previous) {
        Some(BoardEntry { first_incarnation, sequence, ranges, .. }) => {
            BoardEntry { first_incarnation, sequence, ranges, ..new }
        }
        None => new,
    }
}

/// Announces groups.
pub fn add(entry: &mut BoardEntry, groups: &BTreeSet<u32>) {
    entry.sequence = entry.sequence.saturating_add(1);
    let (new, all) = (ranges_of(groups, entry.sequence), &mut entry.ranges);
    all.retain(|old| !new.iter().any(|new| new.first <= old.first && old.end <= new.end));
    all.extend(new);
    all.sort_unstable_by_key(|range| (range.first, range.end));
    while all.len() > BOARD_RANGES {
        let pairs = (0..all.len()).flat_map(|a| (a + 1..).take(WINDOW).map(move |b| (a, b)));
        let cost = |(a, b): &(usize, usize)| cost(all[*a], all[*b], entry.sequence);
        let cheapest = pairs.filter(|(_, b)| *b < all.len()).min_by_key(cost);
        let (a, b) = cheapest.expect("there are several ranges");
        all[a] = joined(all[a], all[b]);
        all.remove(b);
    }
}

/// At most `BOARD_RANGES` ranges that cover the groups, and bridge the smallest gaps.
fn ranges_of(groups: &BTreeSet<u32>, sequence: u64) -> Vec<ChangedGroups> {
    let mut gaps: Vec<u32> = groups.iter().zip(groups.iter().skip(1)).map(|(a, b)| b - a).collect();
    gaps.sort_unstable_by(|a, b| b.cmp(a));
    let bridged = gaps.get(BOARD_RANGES - 1).copied().unwrap_or(1);
    let mut ranges: Vec<ChangedGroups> = Vec::new();
    for &group in groups {
        match ranges.last_mut().filter(|last| group - last.end < bridged) {
            Some(last) => last.end = group + 1,
            None => ranges.push(ChangedGroups { first: group, end: group + 1, sequence }),
        }
    }
    ranges
}

fn joined(a: ChangedGroups, b: ChangedGroups) -> ChangedGroups {
    let sequence = a.sequence.max(b.sequence);
    ChangedGroups { first: a.first.min(b.first), end: a.end.max(b.end), sequence }
}

/// The groups that a join makes seem newer. Old ranges count less: most hosts have read them.
fn cost(a: ChangedGroups, b: ChangedGroups, now: u64) -> u64 {
    let both = joined(a, b);
    let len = |it: &ChangedGroups| u64::from(it.end - it.first);
    let newest: u64 = [a, b].iter().filter(|it| it.sequence == both.sequence).map(len).sum();
    let age = (now - both.sequence).saturating_add(1);
    (len(&both).saturating_sub(newest) << 24) / age.saturating_mul(age)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups_after(entry: &BoardEntry, sequence: u64) -> u32 {
        entry.ranges.iter().filter(|it| it.sequence > sequence).map(|it| it.end - it.first).sum()
    }

    #[test]
    fn a_host_that_keeps_up_reads_only_what_has_changed_however_long_the_history() {
        let mut entry = BoardEntry::default();
        add(&mut entry, &(0..500_000).collect());
        for round in 0..600_u32 {
            let scattered = (0..8).map(|n| (round * 8 + n).wrapping_mul(2_654_435_761) % 1_000_000);
            add(&mut entry, &scattered.collect());
            assert!(entry.ranges.len() <= BOARD_RANGES);
            assert!(groups_after(&entry, entry.sequence - 1) <= 64, "in round {round}");
        }
    }

    #[test]
    fn too_many_groups_at_once_keep_their_largest_gaps() {
        let mut entry = BoardEntry::default();
        add(&mut entry, &(0..1000).chain(900_000..901_000).step_by(2).collect());
        assert_eq!(groups_after(&entry, 0), 2 * 999);
    }

    #[test]
    fn only_the_next_incarnation_continues_an_entry() {
        let mut entry = continued(None, Incarnation(3));
        add(&mut entry, &[7].into());
        for (incarnation, first, ranges) in [(3, 3, 0), (4, 3, 1), (5, 5, 0)] {
            let next = continued(Some(entry.clone()), Incarnation(incarnation));
            assert_eq!((next.first_incarnation.0, next.ranges.len()), (first, ranges));
        }
    }
}
