//! The header of an allocation group, with its block bitmap.
//!
//! Invariants: the bits of the lock and the header are always set; bits beyond the end of the group
//! are always clear.
//!
//! Layout: docs/reference/format.md#allocation-group.

use zerocopy::little_endian::{U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::schema::{Layout, raw};
use crate::units::{BLOCK, Block, BlockNo, Version, VolumeId};

/// Blocks of a group that are never free: its lock and its header.
const RESERVED_BLOCKS: u32 = 2;
const WORD: u32 = u64::BITS;

raw! {
    RawGroup, LAYOUT, "Allocation group" {
        header: RawHeader,
        index: U64,
        blocks: U32,
        free: U32,
        reserved1: [u8; 48] = zero,
        bitmap: [U64; 256],
        reserved2: [u8; 1920] = zero,
    }
}

const _: () = assert!(size_of::<RawGroup>() == BLOCK);

impl Structure for RawGroup {
    const KIND: u16 = kind::GROUP;
    const FIELDS: Layout = LAYOUT;
}

/// The header of an allocation group.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Group {
    /// Version of the header.
    pub version: Version,
    /// Address of the lock that protects it.
    pub owner: BlockNo,
    /// Number of the group.
    pub index: u64,
    /// Size of the group in blocks.
    pub blocks: u32,
    /// The allocation bitmap.
    pub bitmap: Bitmap,
}

impl Group {
    /// An empty group, with version and owner unset.
    ///
    /// # Panics
    /// If `blocks` is not a valid group size.
    pub fn new(index: u64, blocks: u32) -> Group {
        assert_valid("group", check_blocks(blocks));
        let mut bitmap = Bitmap { blocks, words: vec![0; (blocks / WORD) as usize] };
        bitmap.set_run(0, RESERVED_BLOCKS, true);
        Group { version: Version::default(), owner: BlockNo(0), index, blocks, bitmap }
    }

    /// Decodes the header at `at`.
    pub fn decode(bytes: &[u8], volume: VolumeId, at: BlockNo) -> Result<Group, DecodeError> {
        let raw = decode_raw::<RawGroup>(bytes, Some(volume), at.0)?;
        let blocks = raw.blocks.get();
        check_blocks(blocks)?;
        let Some((words, beyond)) = raw.bitmap.split_at_checked((blocks / WORD) as usize) else {
            return Err(DecodeError::field("blocks", blocks));
        };
        for word in beyond {
            require(*word == 0, "bitmap", *word)?;
        }
        let group = Group {
            version: raw.header.version(),
            owner: raw.header.owner(),
            index: raw.index.get(),
            blocks,
            bitmap: Bitmap { blocks, words: words.iter().map(|word| word.get()).collect() },
        };
        group.check()?;
        require(raw.free == group.bitmap.count_free(), "free", raw.free)?;
        Ok(group)
    }

    /// Encodes the block for address `at`.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, volume: VolumeId, at: BlockNo) -> Box<Block> {
        assert_valid("group", self.check());
        let fields =
            HeaderFields { volume, address: at.0, version: self.version, owner: self.owner };
        encode_with(fields, |raw: &mut RawGroup| {
            raw.index = self.index.into();
            raw.blocks = self.blocks.into();
            raw.free = self.bitmap.count_free().into();
            for (field, word) in raw.bitmap.iter_mut().zip(&self.bitmap.words) {
                *field = (*word).into();
            }
        })
    }

    /// Whether only the lock and the header are allocated.
    pub fn is_empty(&self) -> bool {
        self.bitmap.count_free() == self.blocks - RESERVED_BLOCKS
    }

    fn check(&self) -> Result<(), DecodeError> {
        check_blocks(self.blocks)?;
        require(self.bitmap.blocks == self.blocks, "blocks", self.bitmap.blocks)?;
        let fixed_in_use = (0..RESERVED_BLOCKS).all(|block| self.bitmap.get(block));
        require(fixed_in_use, "bitmap", self.bitmap.word(0))
    }
}

fn check_blocks(blocks: u32) -> Result<(), DecodeError> {
    let good = blocks.is_power_of_two() && (1024..=16384).contains(&blocks);
    require(good, "blocks", blocks)
}

/// The allocation bitmap of a group.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Bitmap {
    blocks: u32,
    words: Vec<u64>,
}

impl Bitmap {
    /// Whether block `index` is in use. Blocks beyond the end of the group count as used.
    pub fn get(&self, index: u32) -> bool {
        index >= self.blocks || self.word(index / WORD) & (1 << (index % WORD)) != 0
    }

    /// Whether `len` blocks from `start` on lie within the group, and are all used or all free.
    pub fn is_run(&self, start: u32, len: u32, used: bool) -> bool {
        start.checked_add(len).is_some_and(|end| end <= self.next_before(start..end, !used))
    }

    /// The number of consecutive free blocks from `start` on.
    pub fn free_from(&self, start: u32) -> u32 {
        self.next(start, true).saturating_sub(start)
    }

    /// Marks the `len` blocks from `start` on as in use or free.
    ///
    /// # Panics
    /// If the run extends beyond the group, or the lock or header would become free.
    pub fn set_run(&mut self, start: u32, len: u32, used: bool) {
        let end = start.checked_add(len).filter(|end| *end <= self.blocks);
        let end = end.expect("a run of blocks ends within its group");
        assert!(used || start >= RESERVED_BLOCKS, "a group's lock and header are never free");
        let mut at = start;
        while at < end {
            let bits = (WORD - at % WORD).min(end - at);
            let mask = (u64::MAX >> (WORD - bits)) << (at % WORD);
            if let Some(word) = self.words.get_mut((at / WORD) as usize) {
                *word = if used { *word | mask } else { *word & !mask };
            }
            at += bits;
        }
    }

    /// The first run of `len` free blocks that starts at or after `from`.
    pub fn find_run(&self, len: u32, from: u32) -> Option<u32> {
        let mut start = self.next(from, false);
        while start < self.blocks {
            let end = self.next(start, true);
            if end - start >= len {
                return Some(start);
            }
            start = self.next(end, false);
        }
        None
    }

    /// The first aligned run of 64 free blocks that starts at or after `from`.
    pub fn find_aligned_run(&self, from: u32) -> Option<u32> {
        let first = from.div_ceil(WORD);
        (first..self.blocks / WORD).find(|index| self.word(*index) == 0).map(|index| index * WORD)
    }

    /// The first run of `len` free blocks within a partly used aligned run of 64.
    pub fn find_in_partial_run(&self, len: u32) -> Option<u32> {
        (0..self.blocks / WORD).find_map(|index| {
            let word = self.word(index);
            let start = if word == 0 { None } else { first_run(!word, len) }?;
            Some(index * WORD + start)
        })
    }

    /// The blocks used in either bitmap. Both must have the same size.
    pub fn union(&self, other: &Bitmap) -> Bitmap {
        let words = self.words.iter().zip(&other.words).map(|(one, two)| one | two).collect();
        Bitmap { blocks: self.blocks, words }
    }

    /// The number of free blocks.
    pub fn count_free(&self) -> u32 {
        self.words.iter().map(|word| word.count_zeros()).sum()
    }

    /// The first block at or after `from` whose bit equals `used`, or the end of the group.
    fn next(&self, from: u32, used: bool) -> u32 {
        self.next_before(from..self.blocks, used)
    }

    /// The same if that block is in `range`. Otherwise the search may end early, without a result.
    fn next_before(&self, range: std::ops::Range<u32>, used: bool) -> u32 {
        let mut at = range.start;
        while at < self.blocks.min(range.end) {
            let word = self.word(at / WORD);
            let wanted = if used { word } else { !word } >> (at % WORD);
            if wanted != 0 {
                return at + wanted.trailing_zeros();
            }
            at = (at / WORD + 1) * WORD;
        }
        self.blocks
    }

    fn word(&self, index: u32) -> u64 {
        self.words.get(index as usize).copied().unwrap_or(u64::MAX)
    }
}

/// The lowest position in `bits` of `len` consecutive set bits.
fn first_run(bits: u64, len: u32) -> Option<u32> {
    let (mut starts, mut checked) = (bits, 1);
    while checked < len.min(WORD) {
        let step = checked.min(len - checked);
        starts &= starts >> step;
        checked += step;
    }
    (starts != 0 && len <= WORD).then(|| starts.trailing_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{codec_tests, with, with_bytes};

    const AT_BLOCK: BlockNo = BlockNo(2049);

    codec_tests! {
        LAYOUT, samples::group(), Group::new(0, 1024), Group::new(9, 16384);
        encode: |group: &Group, volume, at| group.encode(volume, BlockNo(at)),
        decode: |bytes: &[u8], volume, at| Group::decode(bytes, volume, BlockNo(at)),
    }

    #[test]
    fn a_bitmap_that_contradicts_the_counts_is_refused() {
        let bytes = samples::group().encode(VOLUME, AT_BLOCK);
        let first_word = samples::group().bitmap.word(0);
        for (field, value) in [
            ("blocks", 0),
            ("blocks", 512),
            ("blocks", 32768),
            ("blocks", 1 << 31),
            ("free", 0),
            ("free", 1946),
            ("bitmap", first_word & !1),
            ("bitmap", first_word & !2),
        ] {
            let bytes = with(bytes.as_slice(), &LAYOUT, field, value);
            let error = Group::decode(&bytes, VOLUME, AT_BLOCK).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field, value });
        }
    }

    #[test]
    fn a_run_has_equal_bits_and_ends_within_the_group() {
        let mut bitmap = Group::new(0, 1024).bitmap;
        bitmap.set_run(60, 70, true);
        bitmap.set_run(1020, 4, true);
        for (start, len, is_used, is_free) in [
            (60, 70, true, false),
            (59, 2, false, false),
            (60, 71, false, false),
            (130, 890, false, true),
            (1020, 4, true, false),
            (1020, 5, false, false),
            (u32::MAX, 2, false, false),
        ] {
            let found = [true, false].map(|used| bitmap.is_run(start, len, used));
            assert_eq!(found, [is_used, is_free], "{len} at {start}");
        }
    }

    #[test]
    fn a_bit_beyond_the_end_is_refused() {
        let bytes = samples::group().encode(VOLUME, AT_BLOCK);
        let bytes = with_bytes(bytes.as_slice(), 128 + 2048 / 8, &[1]);
        let error = Group::decode(&bytes, VOLUME, AT_BLOCK).unwrap_err();
        assert_eq!(error, DecodeError::BadField { field: "bitmap", value: 1 });
    }

    #[test]
    fn the_bit_order_is_as_documented() {
        let mut group = Group::new(0, 1024);
        group.bitmap.set_run(13, 1, true);
        let bytes = group.encode(VOLUME, AT_BLOCK);
        assert_eq!(bytes[128..131], [0b11, 1 << 5, 0]);
    }

    fn is_free(model: &[bool], at: usize, len: usize) -> bool {
        !model[at..at + len].contains(&true)
    }

    #[test]
    fn run_searches_agree_with_a_linear_scan() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut bitmap = Group::new(0, 1024).bitmap;
        let mut model = vec![false; 1024];
        model[..2].fill(true);
        for _ in 0..2000 {
            let start = 2 + random.usize(..1022);
            let len = random.usize(..150).min(1024 - start);
            let used = random.usize(..2) == 0;
            bitmap.set_run(start as u32, len as u32, used);
            model[start..start + len].fill(used);

            let len = 1 + random.usize(..100);
            let from = random.usize(..1024);
            let expected = (from..=1024 - len.min(1024 - from))
                .find(|at| model.get(*at..at + len).is_some_and(|run| !run.contains(&true)));
            let found = bitmap.find_run(len as u32, from as u32);
            assert_eq!(found.map(|at| at as usize), expected, "{len} blocks from {from}");
            let aligned = (0..1024).step_by(64).find(|at| *at >= from && is_free(&model, *at, 64));
            assert_eq!(
                bitmap.find_aligned_run(from as u32).map(|at| at as usize),
                aligned,
                "from {from}"
            );
            let len = 1 + len % 64;
            let partial = (0..1024)
                .filter(|at| at % 64 + len <= 64 && is_free(&model, *at, len))
                .find(|at| !is_free(&model, at / 64 * 64, 64));
            assert_eq!(
                bitmap.find_in_partial_run(len as u32).map(|at| at as usize),
                partial,
                "{len}"
            );
            let free = model.iter().filter(|used| !**used).count();
            assert_eq!(bitmap.count_free() as usize, free);
            assert!((0..1024).all(|at| bitmap.get(at) == model[at as usize]));
        }
    }

    #[test]
    fn no_run_is_found_beyond_the_end() {
        let bitmap = Group::new(0, 1024).bitmap;
        assert_eq!(bitmap.find_run(1022, 0), Some(2));
        assert_eq!(bitmap.find_run(1023, 0), None);
        assert_eq!(bitmap.find_run(1, 1024), None);
        assert_eq!(bitmap.find_run(1, u32::MAX), None);
        assert!(bitmap.get(1024) && bitmap.get(u32::MAX));
    }

    #[test]
    #[should_panic(expected = "never free")]
    fn the_header_is_never_freed() {
        Group::new(0, 1024).bitmap.set_run(1, 1, false);
    }

    #[test]
    #[should_panic(expected = "ends within its group")]
    fn setting_a_run_beyond_the_end_panics() {
        Group::new(0, 1024).bitmap.set_run(1023, 2, true);
    }
}
