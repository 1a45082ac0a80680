//! A set of numbers, such as blocks or offsets.

use std::ops::Range;

use rangemap::RangeSet;

/// Unlike the set within, it accepts empty ranges, which damaged metadata may give.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(RangeSet<u64>);

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// How many numbers it has.
    pub fn total(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// Its parts within `range`.
    pub fn within(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<'_> {
        let Range { start, end } = *range;
        let parts = self.0.overlapping(start..end);
        parts
            .map(move |part| start.max(part.start)..end.min(part.end))
            .filter(|part| !part.is_empty())
    }

    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.within(range).next().is_some()
    }

    pub fn covers(&self, range: &Range<u64>) -> bool {
        self.within(range).next().as_ref() == Some(range)
    }

    pub fn insert(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.0.insert(range);
        }
    }

    pub fn remove(&mut self, range: &Range<u64>) {
        if !range.is_empty() {
            self.0.remove(range.clone());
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
