//! The flush log of a top layer: a circle of blocks with records of recent writes and their data.
//!
//! A *position* counts blocks, never repeats, and begins at a random number. A head names its
//! position, so neither an earlier record nor the data of a guest passes for the expected one.
//!
//! Layout: docs/reference/format.md#flush-record.

use std::ops::Range;

use zerocopy::little_endian::{U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::layer::LayerRef;
use crate::schema::{Layout, raw};
use crate::units::{BLOCK, Block, BlockNo, SIZE_MAX, Version, VolumeId};

/// The most writes in one record.
pub const RECORD_WRITES: usize = 250;
/// The most blocks of a log.
pub const FLUSH_LOG_BLOCKS: u32 = 8192;
/// Positions begin below half of this.
const POSITION_END: u64 = 1 << 62;

raw! {
    RawFlushRecord, LAYOUT, "Flush record" {
        header: RawHeader,
        position: U64,
        flushed: U64,
        blocks: U32,
        write_count: U32,
        data_checksum: U32,
        reserved1: [u8; 4] = zero,
        writes: [[U64; 2]; RECORD_WRITES],
    }
}

const _: () = assert!(size_of::<RawFlushRecord>() == BLOCK);

impl Structure for RawFlushRecord {
    const KIND: u16 = kind::FLUSH_RECORD;
    const FIELDS: Layout = LAYOUT;
}

/// The flush log as the inode of its layer names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct FlushLog {
    /// Its first block.
    pub at: BlockNo,
    /// Its size.
    pub blocks: u32,
    /// The position of the first record that is replayed.
    pub start: u64,
}

/// The head of a record. The data of its writes follows without gaps, and then zeroes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlushRecord {
    /// The layer whose log has it.
    pub layer: LayerRef,
    /// The position of the head.
    pub position: u64,
    /// All records that begin before this position were durable when this one was made.
    pub flushed: u64,
    /// Its size, with the head.
    pub blocks: u32,
    /// The bytes of the disk, in the order of the data.
    pub writes: Vec<Range<u64>>,
    /// The CRC-32C of that data.
    pub data_checksum: u32,
}

impl FlushLog {
    /// An empty log.
    pub fn new(at: BlockNo, blocks: u32, random: u64) -> FlushLog {
        FlushLog { at, blocks, start: random % (POSITION_END / 2) }
    }

    /// The block at a position.
    pub fn block_at(&self, position: u64) -> BlockNo {
        self.at.plus(position % u64::from(self.blocks))
    }

    /// The one or two runs of blocks at these positions.
    pub fn runs(&self, positions: Range<u64>) -> impl Iterator<Item = (BlockNo, u64)> + use<> {
        let blocks = u64::from(self.blocks);
        let len = positions.end - positions.start;
        assert!(len <= blocks, "a record fits its log");
        let first = len.min(blocks - positions.start % blocks);
        let both = [(self.block_at(positions.start), first), (self.at, len - first)];
        both.into_iter().filter(|(_, len)| *len > 0)
    }

    /// The position after the last one that fits, counted from the start.
    pub fn end(&self) -> u64 {
        self.start + u64::from(self.blocks)
    }

    pub(crate) fn check(&self) -> Result<(), DecodeError> {
        require((1..=FLUSH_LOG_BLOCKS).contains(&self.blocks), "user_slot", self.blocks)?;
        require((1..SIZE_MAX).contains(&self.at.0), "user_incarnation", self.at.0)?;
        require(self.start < POSITION_END, "rdev", self.start)
    }
}

impl FlushRecord {
    /// The size of a record with this many bytes of data.
    pub fn blocks_for(bytes: u64) -> u64 {
        1 + bytes.div_ceil(BLOCK as u64)
    }

    /// The checksum of the data of all writes.
    pub fn checksum_of(data: &[u8]) -> u32 {
        crc32c::crc32c(data)
    }

    /// A record without writes that takes these positions.
    pub fn filler(layer: LayerRef, positions: Range<u64>) -> FlushRecord {
        let position = positions.start;
        let blocks = (positions.end - position) as u32;
        let data_checksum = FlushRecord::checksum_of(&[]);
        FlushRecord { layer, position, flushed: 0, blocks, writes: Vec::new(), data_checksum }
    }

    /// The same head, at which a replay ends without a look at later ones. It differs only in its
    /// first sector, so its write cannot tear.
    pub fn voided(self) -> FlushRecord {
        if self.is_void() {
            return self;
        }
        FlushRecord { blocks: FLUSH_LOG_BLOCKS, data_checksum: !self.data_checksum, ..self }
    }

    /// Whether it is such a head. Only a filler is as long, and that has no writes.
    pub fn is_void(&self) -> bool {
        self.blocks == FLUSH_LOG_BLOCKS && !self.writes.is_empty()
    }

    /// Decodes the head at `at`.
    pub fn decode(bytes: &[u8], volume: VolumeId, at: BlockNo) -> Result<Self, DecodeError> {
        let raw = decode_raw::<RawFlushRecord>(bytes, Some(volume), at.0)?;
        let Some((used, unused)) = raw.writes.split_at_checked(raw.write_count.get() as usize)
        else {
            return Err(DecodeError::field("write_count", raw.write_count));
        };
        unused.as_flattened().iter().try_for_each(|word| require(*word == 0, "writes", *word))?;
        let version = raw.header.version();
        require(version.count == 0, "version", version.count)?;
        let record = FlushRecord {
            layer: LayerRef { addr: raw.header.owner(), birth: version.birth },
            position: raw.position.get(),
            flushed: raw.flushed.get(),
            blocks: raw.blocks.get(),
            writes: used.iter().map(|[start, end]| start.get()..end.get()).collect(),
            data_checksum: raw.data_checksum.get(),
        };
        record.check()?;
        Ok(record)
    }

    /// Encodes the head for address `at`.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, volume: VolumeId, at: BlockNo) -> Box<Block> {
        assert_valid("flush record", self.check());
        let version = Version { birth: self.layer.birth, count: 0 };
        let fields = HeaderFields { volume, address: at.0, version, owner: self.layer.addr };
        encode_with(fields, |raw: &mut RawFlushRecord| {
            raw.position = self.position.into();
            raw.flushed = self.flushed.into();
            raw.blocks = self.blocks.into();
            raw.write_count = (self.writes.len() as u32).into();
            raw.data_checksum = self.data_checksum.into();
            for (field, write) in raw.writes.iter_mut().zip(&self.writes) {
                *field = [write.start.into(), write.end.into()];
            }
        })
    }

    /// The bytes of its data.
    pub fn data_len(&self) -> u64 {
        self.writes.iter().map(|write| write.end - write.start).sum()
    }

    /// Its data at the start of `bytes`, if that is intact.
    pub fn checked_data<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let data = bytes.get(..self.data_len() as usize)?;
        (FlushRecord::checksum_of(data) == self.data_checksum).then_some(data)
    }

    fn check(&self) -> Result<(), DecodeError> {
        require(self.writes.len() <= RECORD_WRITES, "write_count", self.writes.len() as u64)?;
        for write in &self.writes {
            require(write.start < write.end && write.end <= SIZE_MAX, "writes", write.end)?;
        }
        let least = FlushRecord::blocks_for(self.data_len());
        let allowed = least..=u64::from(FLUSH_LOG_BLOCKS);
        require(allowed.contains(&self.blocks.into()), "blocks", self.blocks)?;
        require(self.position < POSITION_END, "position", self.position)?;
        require(self.flushed <= self.position, "flushed", self.flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;
    use crate::testing::codec_tests;

    const LAYER: LayerRef = LayerRef { addr: BlockNo(2050), birth: 4 };
    const LOG: FlushLog = FlushLog { at: BlockNo(9000), blocks: 8, start: 805 };

    codec_tests! {
        LAYOUT, samples::flush_record(), FlushRecord::filler(LAYER, 5..9);
        encode: |record: &FlushRecord, volume, at| record.encode(volume, BlockNo(at)),
        decode: |bytes: &[u8], volume, at| FlushRecord::decode(bytes, volume, BlockNo(at)),
    }

    #[test]
    fn a_record_wraps_around_the_end() {
        assert_eq!(Vec::from_iter(LOG.runs(805..807)), [(BlockNo(9005), 2)]);
        assert_eq!(Vec::from_iter(LOG.runs(807..809)), [(BlockNo(9007), 1), (BlockNo(9000), 1)]);
    }
}
