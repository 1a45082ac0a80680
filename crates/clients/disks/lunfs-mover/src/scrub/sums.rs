//! The checksums of one snapshot (docs/reference/format.md#checksums), and what a reading means. No
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_format::is_blank;
use twox_hash::XxHash64;

use crate::pipeline::Piece;
use crate::stream::Checksum;

/// The bytes of one checksum.
pub const EXTENT: u64 = Checksum::EXTENT;
/// The extent has only zeroes. This value is not stored.
pub(super) const BLANK: u64 = 0;
/// It has not been read yet.
pub(super) const UNKNOWN: u64 = 1;
/// It has not been read yet, and a part of it comes from a damaged extent. No reading is believed.
pub(super) const TAINTED: u64 = 2;
/// Its read has failed.
pub(super) const UNREADABLE: u64 = 3;
const MAGIC: u64 = u64::from_le_bytes(*b"lunfsum1");

/// The checksum of an extent. A short one counts as padded, so growth does not change it.
pub fn sum_of(bytes: &[u8]) -> u64 {
    match EXTENT as usize - bytes.len() {
        _ if is_blank(bytes) => BLANK,
        0 => XxHash64::oneshot(0, bytes).max(UNREADABLE + 1),
        missing => sum_of(&[bytes, &vec![0; missing]].concat()),
    }
}

/// The extents in which a snapshot may differ from its base, and whether all their bytes may.
pub(super) type Changed = BTreeMap<u64, bool>;

/// The checksums of a snapshot, by the number of the extent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sums {
    expected: BTreeMap<u64, u64>,
    /// What was read instead.
    pub damaged: BTreeMap<u64, u64>,
}

impl Sums {
    pub fn expected(&self, extent: u64) -> u64 {
        self.expected.get(&extent).copied().unwrap_or(BLANK)
    }

    /// The checksum of the right contents, if those were ever read.
    pub fn known(&self, extent: u64) -> Option<u64> {
        Some(self.expected(extent)).filter(|sum| !(UNKNOWN..=UNREADABLE).contains(sum))
    }

    /// The extents that have not been read yet.
    pub fn unknown(&self) -> impl Iterator<Item = u64> {
        self.expected.iter().filter(|(_, sum)| **sum == UNKNOWN).map(|(extent, _)| *extent)
    }

    /// The last reading.
    pub fn found(&self, extent: u64) -> u64 {
        self.damaged.get(&extent).copied().unwrap_or_else(|| self.expected(extent))
    }

    /// The extents of a range that have data, or should. One may come twice.
    pub fn extents(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        self.expected
            .range(range.clone())
            .chain(self.damaged.range(range))
            .map(|(extent, _)| *extent)
    }

    /// Forgets all about an extent, and expects this.
    pub fn reset(&mut self, extent: u64, sum: u64) {
        self.damaged.remove(&extent);
        match sum {
            BLANK => self.expected.remove(&extent),
            _ => self.expected.insert(extent, sum),
        };
    }

    /// Adds a difference between this base and a snapshot of `size` bytes.
    pub fn note_change(&self, changed: &mut Changed, change: Piece, size: u64) {
        let range = change.at / EXTENT..change.end().div_ceil(EXTENT);
        let add = |extent: u64| {
            let is_whole =
                change.at <= extent * EXTENT && size.min((extent + 1) * EXTENT) <= change.end();
            *changed.entry(extent).or_default() |= is_whole;
        };
        if change.has_data { range.for_each(add) } else { self.extents(range).for_each(add) }
    }

    /// What a snapshot expects of an extent that it has not read, if this is its base.
    fn inheritance(&self, extent: u64, changed: &Changed) -> u64 {
        match changed.get(&extent) {
            None => self.expected(extent),
            Some(false) if self.damaged.contains_key(&extent) => TAINTED,
            Some(_) => UNKNOWN,
        }
    }

    /// The checksums of a new snapshot of `size` bytes, as far as this base tells them.
    pub fn derive(&self, changed: &Changed, size: u64) -> Sums {
        let mut new = self.clone();
        new.expected.retain(|extent, _| extent * EXTENT < size);
        new.damaged.retain(|extent, _| extent * EXTENT < size);
        for extent in changed.keys().copied() {
            new.reset(extent, self.inheritance(extent, changed));
            new.damaged.extend((new.expected(extent) == TAINTED).then_some((extent, UNKNOWN)));
        }
        new
    }

    /// Takes a reading. The first one is believed, unless the base knows better.
    pub fn judge(&mut self, extent: u64, found: u64, base: &Sums, changed: &Changed) {
        let known = [self.expected(extent), base.inheritance(extent, changed)];
        let first = if found == UNREADABLE { UNKNOWN } else { found };
        let expected = known.into_iter().find(|sum| *sum != UNKNOWN).unwrap_or(first);
        self.reset(extent, expected);
        self.damaged.extend((found != expected).then_some((extent, found)));
    }

    /// All that is known about an extent, if anything is.
    pub fn entry(&self, extent: u64) -> Option<Checksum> {
        let (sum, found) = (self.expected(extent), self.damaged.get(&extent).copied());
        (sum != UNKNOWN || found.is_some()).then_some(Checksum { extent, sum, found })
    }

    /// Takes the entry of another copy. Damage that this copy has inherited stays.
    pub fn adopt(&mut self, Checksum { extent, sum, found }: Checksum) {
        let found = found.or(self.damaged.get(&extent).copied());
        self.reset(extent, sum);
        self.damaged.extend(found.map(|found| (extent, found)));
    }

    /// Expects what was read last.
    pub fn accept(&mut self) {
        for (extent, found) in std::mem::take(&mut self.damaged) {
            self.reset(extent, if found == UNREADABLE { UNKNOWN } else { found });
        }
    }

    /// The damaged bytes of a snapshot of this size.
    pub fn damaged_ranges(&self, size: u64) -> Vec<Range<u64>> {
        ranges_of(&self.damaged.keys().copied().collect(), size)
    }

    pub fn encode(&self) -> Vec<u8> {
        let pairs = self.damaged.iter().chain(&self.expected).flat_map(|(at, sum)| [*at, *sum]);
        let words = [MAGIC, self.damaged.len() as u64].into_iter().chain(pairs);
        let mut bytes: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        bytes.extend(XxHash64::oneshot(0, &bytes).to_le_bytes());
        bytes
    }

    /// `None`: they are damaged themselves.
    pub fn decode(bytes: &[u8]) -> Option<Sums> {
        let (bytes, sum) = bytes.split_last_chunk()?;
        let pairs = bytes.as_chunks().0.as_chunks().0.iter();
        let mut pairs = pairs.map(|[a, b]| (u64::from_le_bytes(*a), u64::from_le_bytes(*b)));
        let (magic, count) = pairs.next()?;
        let damaged = pairs.by_ref().take(usize::try_from(count).ok()?).collect();
        let is_valid = magic == MAGIC && XxHash64::oneshot(0, bytes) == u64::from_le_bytes(*sum);
        is_valid.then(|| Sums { damaged, expected: pairs.collect() })
    }
}

/// The bytes of these extents below `size`.
pub fn ranges_of(extents: &BTreeSet<u64>, size: u64) -> Vec<Range<u64>> {
    let all = Vec::from_iter(extents.iter().map(|extent| extent * EXTENT));
    let runs = all.chunk_by(|last, next| last + EXTENT == *next);
    runs.map(|run| run[0]..size.min(run[0] + run.len() as u64 * EXTENT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: u64 = 10;
    const BAD: u64 = 11;
    const NEW: u64 = 12;

    fn one(expected: u64, found: u64) -> Sums {
        let mut sums = Sums::default();
        sums.reset(0, expected);
        sums.damaged.extend((found != expected).then_some((0, found)));
        sums
    }

    #[test]
    fn a_new_snapshot_does_not_make_damage_right() {
        // The base, whether the whole extent was written since, the reading, and the result.
        for (base, written, found, result) in [
            (one(GOOD, GOOD), None, GOOD, one(GOOD, GOOD)),
            (one(GOOD, GOOD), None, BLANK, one(GOOD, BLANK)),
            (one(GOOD, GOOD), Some(false), NEW, one(NEW, NEW)),
            (one(GOOD, GOOD), Some(true), UNREADABLE, one(UNKNOWN, UNREADABLE)),
            (one(GOOD, BAD), None, BAD, one(GOOD, BAD)),
            (one(GOOD, BAD), None, GOOD, one(GOOD, GOOD)),
            (one(GOOD, BAD), Some(false), NEW, one(TAINTED, NEW)),
            (one(GOOD, BAD), Some(true), NEW, one(NEW, NEW)),
        ] {
            let changed = written.map(|is_whole| (0, is_whole)).into_iter().collect();
            let mut sums = base.derive(&changed, EXTENT);
            sums.judge(0, found, &base, &changed);
            assert_eq!(sums, result, "{base:?} {written:?}");
        }
    }

    #[test]
    fn damaged_checksums_are_not_believed() {
        let bytes = one(GOOD, BAD).encode();
        let is_sound = |bytes: &[u8]| bytes.starts_with(lunfs_api::scrub::SOUND_HEADER);
        assert!(!is_sound(&bytes) && is_sound(&one(GOOD, GOOD).encode()));
        assert_eq!(Sums::decode(&bytes), Some(one(GOOD, BAD)));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!((Sums::decode(&flipped), Sums::decode(&bytes[..at])), (None, None));
        }
    }
}
