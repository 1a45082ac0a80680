//! What a replay writes: each byte once, with its last value.
//!
//! A log may have entries whose changes are durable, as after an `fsync` on the mount. Replayed in
//! order, an early one would overwrite a later one, and a crash between the two would lose a synced
//! write.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Change;

/// The parts of `changes` that no later one overwrites, in their order.
pub fn last_values<'a>(changes: impl DoubleEndedIterator<Item = &'a Change>) -> Vec<Change> {
    let (mut covered, mut parts) = (BTreeMap::new(), Vec::new());
    for change in changes.rev() {
        let (at, len) = change.range();
        parts.extend(cover(&mut covered, at..at + len).into_iter().map(|it| part(change, it)));
    }
    parts.reverse();
    parts
}

/// The part of a change below `size`, if any.
pub fn within(change: &Change, size: u64) -> Option<Change> {
    let (at, len) = change.range();
    (at < size).then(|| part(change, at..size.min(at.saturating_add(len))))
}

/// Adds a range to disjoint ones, given by start and end. Returns what was missing, last first.
fn cover(covered: &mut BTreeMap<u64, u64>, range: Range<u64>) -> Vec<Range<u64>> {
    let (mut gaps, mut gap_end, mut merged) = (Vec::new(), range.end, range.clone());
    while let Some((&start, &end)) =
        covered.range(..=range.end).next_back().filter(|(_, end)| **end >= range.start)
    {
        covered.remove(&start);
        gaps.push(end..gap_end);
        gap_end = start;
        merged = merged.start.min(start)..merged.end.max(end);
    }
    gaps.push(range.start..gap_end);
    gaps.retain(|gap| !gap.is_empty());
    covered.insert(merged.start, merged.end);
    gaps
}

fn part(change: &Change, Range { start, end }: Range<u64>) -> Change {
    match change {
        Change::Write { at, bytes } => {
            let offset = |byte: u64| usize::try_from(byte - at).expect("it is within the bytes");
            Change::Write { at: start, bytes: bytes.slice(offset(start)..offset(end)) }
        }
        Change::Zero { allocate, .. } => {
            Change::Zero { at: start, len: end - start, allocate: *allocate }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values that each byte gets, in their order.
    fn history(changes: &[Change]) -> [Vec<u8>; 6] {
        let mut history = <[Vec<u8>; 6]>::default();
        for change in changes {
            let (at, len) = change.range();
            for (index, byte) in (at..at + len).enumerate() {
                history[byte as usize].push(match change {
                    Change::Write { bytes, .. } => bytes[index],
                    Change::Zero { .. } => 0,
                });
            }
        }
        history
    }

    /// A power failure during a replay left an older value in place of a flushed one.
    #[test]
    fn each_byte_is_written_once_with_its_last_value() {
        let ranges = || (0..6u8).flat_map(|start| (start..=6).map(move |end| start..end));
        let write = |range: &Range<u8>, base: u8| Change::Write {
            at: range.start.into(),
            bytes: range.clone().map(|byte| base + byte).collect(),
        };
        for first in ranges() {
            for (second, third) in ranges().flat_map(|a| ranges().map(move |b| (a.clone(), b))) {
                let (at, len) = (second.start.into(), second.len() as u64);
                let all = [
                    write(&first, 10),
                    Change::Zero { at, len, allocate: false },
                    write(&third, 20),
                ];
                let expected = history(&all).map(|values| Vec::from_iter(values.last().copied()));
                assert_eq!(history(&last_values(all.iter())), expected, "{all:?}");
            }
        }
    }
}
