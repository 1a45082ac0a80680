//! A map entry: the mapping of one extent.
//!
//! Layout: docs/reference/format.md#map-entry.

use std::ops::Range;

use crate::error::{DecodeError, assert_valid, require};
use crate::units::BlockNo;

/// Blocks per extent, and bits in the masks of a map entry.
pub const EXTENT_BLOCKS: u32 = 64;

/// Name, first bit and end bit (exclusive) of each field.
pub(crate) const BITS: [(&str, u32, u32); 7] = [
    ("block", 0, ZERO_BIT),
    ("zero", ZERO_BIT, LENGTH_BIT),
    ("blocks", LENGTH_BIT, FIRST_BIT),
    ("first", FIRST_BIT, HAS_ZEROES_BIT),
    ("has_zeroes", HAS_ZEROES_BIT, RESERVED_BIT),
    ("reserved", RESERVED_BIT, 64),
    ("mask", 64, 128),
];

const ZERO_BIT: u32 = 40;
const LENGTH_BIT: u32 = 41;
const FIRST_BIT: u32 = 47;
const HAS_ZEROES_BIT: u32 = 53;
const RESERVED_BIT: u32 = 54;
/// The bits that only the word of the first run has.
const FLAGS: u64 = 1 << ZERO_BIT | 1 << HAS_ZEROES_BIT;

/// The mask of a range of blocks of an extent.
pub fn mask_of(blocks: Range<u64>) -> u64 {
    match blocks.end.saturating_sub(blocks.start) {
        0 => 0,
        len => u64::MAX >> (64 - len) << blocks.start,
    }
}

/// The ranges of set bits, in ascending order.
pub fn ranges_of(mut mask: u64) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let from = u64::from(mask.trailing_zeros());
        let len = u64::from((!mask.checked_shr(mask.trailing_zeros())?).trailing_zeros());
        mask &= !mask_of(from..from + len);
        Some(from..from + len)
    })
}

/// Blocks of an extent that are contiguous in the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapRun {
    /// The first block within the extent.
    pub first: u64,
    /// Length in blocks.
    pub len: u64,
    /// The address of the first block.
    pub start: BlockNo,
}

impl MapRun {
    /// Its blocks of the extent.
    pub fn mask(&self) -> u64 {
        mask_of(self.first..self.first + self.len)
    }

    /// Its parts within `mask`.
    pub fn parts(self, mask: u64) -> impl Iterator<Item = MapRun> {
        ranges_of(self.mask() & mask).map(move |Range { start: first, end }| MapRun {
            first,
            len: end - first,
            start: self.start.plus(first - self.first),
        })
    }

    fn encode(&self) -> u64 {
        self.start.0 | (self.len - 1) << LENGTH_BIT | self.first << FIRST_BIT
    }

    fn decode(word: u64) -> MapRun {
        MapRun {
            first: word >> FIRST_BIT & 63,
            len: (word >> LENGTH_BIT & 63) + 1,
            start: BlockNo(word & ((1 << ZERO_BIT) - 1)),
        }
    }
}

/// The mapping of one extent. The default is an extent without an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapEntry {
    /// The allocated blocks, in ascending order of `first` and without overlap.
    pub runs: Vec<MapRun>,
    /// Bit i is set if block i of the extent is valid. It is then allocated.
    pub mask: u64,
    /// Blocks that, unless they are valid, read as zeroes instead of from the backing layer.
    pub zeroes: u64,
}

impl MapEntry {
    /// An entry with one run from the start of the extent.
    pub fn with_run(start: BlockNo, len: u64, mask: u64) -> MapEntry {
        MapEntry { runs: vec![MapRun { first: 0, len, start }], mask, zeroes: 0 }
    }

    /// Whether it says nothing, so that a map omits it.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.zeroes == 0
    }

    /// Whether only a volume with the feature `subextents` may store it.
    pub fn has_subextents(&self) -> bool {
        self.runs.iter().any(|run| run.first > 0) || self.has_zeroes_word()
    }

    fn has_zeroes_word(&self) -> bool {
        !matches!(self.zeroes, 0 | u64::MAX)
    }

    /// The mask of the allocated blocks.
    pub fn allocated(&self) -> u64 {
        self.runs.iter().fold(0, |mask, run| mask | run.mask())
    }

    /// The number of allocated blocks.
    pub fn blocks(&self) -> u64 {
        self.runs.iter().map(|run| run.len).sum()
    }

    /// The blocks that hide those of the backing layer.
    pub fn defined(&self) -> u64 {
        self.mask | self.zeroes
    }

    /// The parts of its runs within `mask`, in ascending order.
    pub fn parts(&self, mask: u64) -> impl Iterator<Item = MapRun> {
        self.runs.iter().flat_map(move |run| run.parts(mask))
    }

    /// Adds a run for blocks that have none.
    pub fn add_run(&mut self, run: MapRun) {
        assert_eq!(self.allocated() & run.mask(), 0, "a block has one address");
        let at = self.runs.partition_point(|other| other.first < run.first);
        self.runs.insert(at, run);
        self.runs.dedup_by(|next, last| {
            let follows =
                (next.first, next.start) == (last.first + last.len, last.start.plus(last.len));
            last.len += if follows { next.len } else { 0 };
            follows
        });
    }

    /// Removes the blocks in `mask` from its runs, and returns them.
    pub fn deallocate(&mut self, mask: u64) -> Vec<MapRun> {
        let freed = self.parts(mask).collect();
        self.runs = self.parts(!mask).collect();
        self.mask &= !mask;
        freed
    }

    /// The length of the encoded value in bytes.
    pub fn encoded_len(&self) -> usize {
        8 * (1 + self.runs.len().max(1) + usize::from(self.has_zeroes_word()))
    }

    /// Encodes the value.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self) -> Vec<u8> {
        assert_valid("map entry", self.check());
        let head = self.runs.first().map_or(0, MapRun::encode)
            | u64::from(self.zeroes == u64::MAX) << ZERO_BIT
            | u64::from(self.has_zeroes_word()) << HAS_ZEROES_BIT;
        let zeroes = self.has_zeroes_word().then_some(self.zeroes);
        let more = self.runs.iter().skip(1).map(MapRun::encode);
        let mut bytes = Vec::with_capacity(self.encoded_len());
        for word in [head, self.mask].into_iter().chain(zeroes).chain(more) {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    /// Decodes the value.
    pub fn decode(bytes: &[u8]) -> Result<MapEntry, DecodeError> {
        let (words, []) = bytes.as_chunks::<8>() else { return Err(DecodeError::BadLength) };
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word)).enumerate();
        let mut next = || words.next().map(|(_, word)| word).ok_or(DecodeError::BadLength);
        let (head, mask) = (next()?, next()?);
        ensure_clear(head & u64::MAX << RESERVED_BIT, 0)?;
        let has_word = head >> HAS_ZEROES_BIT & 1 == 1;
        let zeroes = if has_word { next()? } else { (head >> ZERO_BIT & 1) * u64::MAX };
        let first = Some(MapRun::decode(head)).filter(|run| run.start.0 != 0 || run.first != 0);
        let mut entry = MapEntry { runs: first.into_iter().collect(), mask, zeroes };
        require(head & FLAGS != FLAGS && has_word == entry.has_zeroes_word(), "zeroes", zeroes)?;
        for (index, word) in words {
            ensure_clear(word & (FLAGS | u64::MAX << RESERVED_BIT), index)?;
            require(!entry.runs.is_empty(), "block", 0u64)?;
            entry.runs.push(MapRun::decode(word));
        }
        entry.check()?;
        Ok(entry)
    }

    fn check(&self) -> Result<(), DecodeError> {
        let mut end = 0;
        for run in &self.runs {
            require(run.start.0 != 0 && run.start.0 < 1 << ZERO_BIT, "block", run.start.0)?;
            require((end..64).contains(&run.first), "first", run.first)?;
            require((1..=64 - run.first).contains(&run.len), "blocks", run.len)?;
            end = run.first + run.len;
        }
        require(self.mask & !self.allocated() == 0, "mask", self.mask)
    }
}

/// Rejects reserved bits of the word at `index`.
fn ensure_clear(bits: u64, index: usize) -> Result<(), DecodeError> {
    match bits {
        0 => Ok(()),
        _ => Err(DecodeError::Reserved { offset: 8 * index + bits.trailing_zeros() as usize / 8 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;
    use crate::testing::biased_byte;

    fn words(entry: &MapEntry) -> Vec<u64> {
        entry.encode().as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect()
    }

    fn decode(words: &[u64]) -> Result<MapEntry, DecodeError> {
        MapEntry::decode(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>())
    }

    fn run(first: u64, len: u64, start: u64) -> MapRun {
        MapRun { first, len, start: BlockNo(start) }
    }

    #[test]
    fn the_bit_order_is_as_documented() {
        let (whole, split) = (samples::map_entry(), samples::map_entry_with_subextents());
        assert_eq!(words(&whole), [0xff_ffff_ffff | 1 << 40 | 47 << 41, 0xffff_0000]);
        let head = 70_000 | 1 << 41 | 3 << 47 | 1 << 53;
        assert_eq!(words(&split), [head, 1 << 63 | 0b1000, 0xff00, 9000 | 63 << 47]);
        assert_eq!(words(&MapEntry::default()), [0, 0]);
        for entry in [whole, split, MapEntry::default()] {
            assert_eq!(entry.encoded_len(), entry.encode().len());
            assert_eq!(MapEntry::decode(&entry.encode()), Ok(entry));
        }
    }

    #[test]
    fn an_entry_has_subextents_exactly_if_older_versions_reject_it() {
        for runs in
            [vec![], vec![run(0, 9, 5)], vec![run(1, 9, 5)], vec![run(0, 1, 5), run(1, 1, 9)]]
        {
            for zeroes in [0, 1, u64::MAX] {
                let entry = MapEntry { runs: runs.clone(), mask: 0, zeroes };
                let is_old = matches!(words(&entry)[..], [head, _] if head >> FIRST_BIT == 0);
                assert_eq!(entry.has_subextents(), !is_old, "{entry:?}");
            }
        }
    }

    #[test]
    fn the_length_of_an_absent_run_is_ignored() {
        assert_eq!(decode(&[63 << 41, 0]), Ok(MapEntry::default()));
    }

    #[test]
    fn malformed_entries_are_refused() {
        let bad = |field, value| DecodeError::BadField { field, value };
        let rows: [(&[u64], DecodeError); 13] = [
            (&[5], DecodeError::BadLength),
            (&[5 | 1 << 53, 0], DecodeError::BadLength),
            (&[5 | 1 << 54, 0], DecodeError::Reserved { offset: 6 }),
            (&[5, 0, 9 | 1 << 40 | 1 << 47], DecodeError::Reserved { offset: 21 }),
            (&[5 | 2 << 41, 8], bad("mask", 8)),
            (&[0, 1], bad("mask", 1)),
            (&[1 << 47, 0], bad("block", 0)),
            (&[0, 0, 5], bad("block", 0)),
            (&[5 | 1 << 41 | 63 << 47, 0], bad("blocks", 2)),
            (&[5 | 1 << 41, 0, 9 | 1 << 47], bad("first", 1)),
            (&[1 << 53, 0, 0], bad("zeroes", 0)),
            (&[1 << 53, 0, u64::MAX], bad("zeroes", u64::MAX)),
            (&[1 << 53 | 1 << 40, 0, 6], bad("zeroes", 6)),
        ];
        for (words, error) in rows {
            assert_eq!(decode(words), Err(error), "{words:x?}");
        }
        assert_eq!(MapEntry::decode(&[0; 17]), Err(DecodeError::BadLength));
    }

    #[test]
    fn a_changed_byte_is_refused_or_encodes_to_the_same_bytes() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..100_000 {
            let mut bytes = samples::map_entry_with_subextents().encode();
            bytes[usize::from(biased_byte(&mut random)) % 32] = biased_byte(&mut random);
            if let Ok(entry) = MapEntry::decode(&bytes) {
                assert_eq!(entry.encode(), bytes);
            }
        }
    }

    #[test]
    fn adjacent_runs_are_joined_and_can_be_split_again() {
        let mut entry = MapEntry::default();
        for added in [run(4, 2, 104), run(9, 1, 106), run(0, 2, 100), run(2, 2, 102)] {
            entry.add_run(added);
        }
        assert_eq!(entry.runs, [run(0, 6, 100), run(9, 1, 106)]);
        entry.mask = 0b111;
        assert_eq!(entry.deallocate(0b11_0000_0110), [run(1, 2, 101), run(9, 1, 106)]);
        assert_eq!((entry.runs, entry.mask), (vec![run(0, 1, 100), run(3, 3, 103)], 1));
    }

    #[test]
    fn ranges_are_the_set_bits_in_order() {
        let all = |mask| ranges_of(mask).map(|it| (it.start, it.end)).collect::<Vec<_>>();
        assert_eq!(all(0), []);
        assert_eq!(all(u64::MAX), [(0, 64)]);
        assert_eq!(all(1 | 1 << 63), [(0, 1), (63, 64)]);
        assert_eq!(all(0b0110_1110), [(1, 4), (5, 7)]);
    }

    #[test]
    #[should_panic(expected = "refusing to write an invalid map entry: blocks must not be 0")]
    fn an_empty_run_is_not_written() {
        MapEntry::with_run(BlockNo(5), 0, 0).encode();
    }
}
