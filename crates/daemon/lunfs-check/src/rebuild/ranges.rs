//! A set of numbers, such as blocks or offsets.

use std::collections::BTreeMap;
use std::ops::Range;

/// The ends of ranges that are neither empty nor adjacent, by their starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    /// How many numbers it has.
    pub fn total(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// Its parts within `range`.
    pub fn within(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<'_> {
        let (from, to) = (range.start, range.end.max(range.start));
        let near = self.0.range(..from).next_back().into_iter().chain(self.0.range(from..to));
        near.map(move |(start, end)| from.max(*start)..to.min(*end)).filter(|part| !part.is_empty())
    }

    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.within(range).next().is_some()
    }

    pub fn covers(&self, range: &Range<u64>) -> bool {
        self.within(range).next().as_ref() == Some(range)
    }

    pub fn insert(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.remove(&range);
        let end = self.0.remove(&range.end).unwrap_or(range.end);
        let before =
            self.0.range(..range.start).next_back().filter(|(_, end)| **end == range.start);
        self.0.insert(before.map_or(range.start, |(start, _)| *start), end);
    }

    pub fn remove(&mut self, range: &Range<u64>) {
        while !range.is_empty()
            && let Some((&start, &end)) = self.0.range(..range.end).next_back()
            && end > range.start
        {
            self.0.remove(&start);
            let rest = [(start, range.start), (range.end, end)];
            self.0.extend(rest.into_iter().filter(|(start, end)| start < end));
        }
    }

    pub fn without(mut self, ranges: impl IntoIterator<Item = Range<u64>>) -> Ranges {
        ranges.into_iter().for_each(|range| self.remove(&range));
        self
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Ranges {
        let mut all = Ranges::default();
        all.extend(ranges);
        all
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{mask_of, ranges_of};

    use super::*;

    #[test]
    fn it_agrees_with_a_mask_of_bits() {
        for (mask, ends) in (0..128).flat_map(|mask| (0..64).map(move |ends| (mask, ends))) {
            let range = ends / 8..ends % 8;
            let (bits, mut set) = (mask_of(range.clone()), ranges_of(mask).collect::<Ranges>());
            assert!(set.within(&range).eq(ranges_of(mask & bits)));
            assert!(set.clone().without([range.clone()]).iter().eq(ranges_of(mask & !bits)));
            set.insert(range);
            assert!(set.iter().eq(ranges_of(mask | bits)));
        }
    }
}
