//! The virtio-blk device: its features and configuration space, and the decoding and validation of
//! requests. Virtual I/O Device 1.2, section 5.2.
//!
//! ```text
//!  readable  type, reserved, sector | data to write, or a range
//!  writable  data read                                       | status byte
//! ```
//!
//! A driver may split both parts into buffers at any byte.

use super::memory::{Lost, Span};
use super::virtqueue::{Chain, ProtocolError};
use crate::export::file::BLOCK;
use crate::export::guest::Action;
use crate::lun::Buffer;

/// The unit of virtio-blk offsets.
pub const SECTOR: u64 = 512;
/// Data buffers per request. With header and status they fill the usual ring of 128 entries.
const SEGMENTS_MAX: u32 = 126;
/// Bytes per buffer.
const SEGMENT_MAX: u32 = 256 << 10;
/// A longer read or write is executed in parts of this size, one after the other. UEFI reads a
/// whole file with one request, whatever the limits say.
pub const BYTES_MAX: usize = 32 << 20;
/// Sectors per discard or write-zeroes request.
const SECTORS_MAX: u32 = u32::MAX / SECTOR as u32;
/// Length of the serial that `GET_ID` returns.
pub const SERIAL_LEN: usize = 20;

/// Feature bits of virtio-blk, of the virtqueues and of vhost-user.
pub mod feature {
    pub const SEGMENT_MAX: u64 = 1 << 1;
    pub const SEGMENTS_MAX: u64 = 1 << 2;
    pub const READ_ONLY: u64 = 1 << 5;
    pub const BLOCK_SIZE: u64 = 1 << 6;
    pub const FLUSH: u64 = 1 << 9;
    pub const TOPOLOGY: u64 = 1 << 10;
    pub const MQ: u64 = 1 << 12;
    pub const DISCARD: u64 = 1 << 13;
    pub const WRITE_ZEROES: u64 = 1 << 14;
    pub const LOG_ALL: u64 = 1 << 26;
    pub const INDIRECT: u64 = 1 << 28;
    pub const EVENT_INDEX: u64 = 1 << 29;
    pub const PROTOCOL_FEATURES: u64 = 1 << 30;
    pub const VERSION_1: u64 = 1 << 32;
}

/// The disk as a guest sees it.
#[derive(Clone, Copy, Debug)]
pub struct BlkDevice {
    /// In bytes. The guest does not see a partial last sector.
    pub size: u64,
    pub read_only: bool,
    pub rings: u16,
    /// Its disk is anchored, so a discard frees nothing.
    pub ignores_discards: bool,
    /// In bytes. The guest gets it as its logical block size, if it exceeds a sector.
    pub least_write: u32,
    /// It offers `SEGMENT_MAX`. QEMU 11.1 lacks that feature, so a guest that has taken it cannot
    /// migrate there. Such a guest in turn needs it on every destination.
    pub limits_segments: bool,
    /// The regions of memory that its client may add.
    pub memory_slots: usize,
    /// The negotiated subset of `features`.
    pub negotiated: u64,
}

impl BlkDevice {
    pub fn new(size: u64, read_only: bool, rings: u16) -> BlkDevice {
        BlkDevice {
            size,
            read_only,
            rings,
            ignores_discards: false,
            least_write: 1,
            limits_segments: true,
            memory_slots: super::memory_slots::FEW,
            negotiated: 0,
        }
    }

    /// `VIRTIO_BLK_F_CONFIG_WCE` is not offered: the client does not repeat the guest's choice when
    /// it reconnects, so a write-through disk would silently become write-back.
    pub fn features(&self) -> u64 {
        use feature::*;
        let changes = if self.read_only { READ_ONLY } else { DISCARD | WRITE_ZEROES };
        let segment = if self.limits_segments { SEGMENT_MAX } else { 0 };
        let limits = segment | SEGMENTS_MAX | BLOCK_SIZE | TOPOLOGY;
        let rings = MQ | INDIRECT | EVENT_INDEX | PROTOCOL_FEATURES | VERSION_1;
        changes | limits | rings | FLUSH | LOG_ALL
    }

    /// A driver that has not negotiated flush takes every completed write as durable.
    pub fn is_write_through(&self) -> bool {
        self.negotiated & feature::FLUSH == 0
    }

    pub fn sectors(&self) -> u64 {
        self.size / SECTOR
    }

    /// A part of the configuration space, padded with zeroes beyond its end.
    pub fn config(&self, at: usize, len: usize) -> Vec<u8> {
        let all = self.whole_config();
        (at..at + len).map(|at| all.get(at).copied().unwrap_or(0)).collect()
    }

    fn whole_config(&self) -> Vec<u8> {
        let logical_block = self.least_write.max(SECTOR as u32);
        let per_block = BLOCK / u64::from(logical_block);
        let mut config = self.sectors().to_le_bytes().to_vec();
        config.extend([SEGMENT_MAX, SEGMENTS_MAX].map(u32::to_le_bytes).concat());
        // Geometry, which is not offered.
        config.extend([0; 4]);
        config.extend(logical_block.to_le_bytes());
        // Topology: log2 of the logical blocks per block, alignment offset, minimum and optimal
        // I/O size.
        config.extend([per_block.ilog2() as u8, 0, per_block as u8, 0, 0, 0, 0, 0]);
        // Write-back cache.
        config.extend([1, 0]);
        config.extend(self.rings.to_le_bytes());
        // Discard: maximum sectors, ranges per request, alignment. Write zeroes: maximum sectors,
        // ranges per request, may unmap.
        let sectors_max = SECTORS_MAX - SECTORS_MAX % (logical_block / SECTOR as u32);
        let limits = [sectors_max, 1, (BLOCK / SECTOR) as u32, sectors_max, 1, 1];
        config.extend(limits.map(u32::to_le_bytes).concat());
        config
    }
}

/// Size of the request header.
const HEADER: usize = 16;
/// Size of a discard or write-zeroes range: sector, sector count, flags.
const RANGE: usize = 16;
const MAY_UNMAP: u32 = 1 << 0;

/// Request types.
mod kind {
    pub const READ: u32 = 0;
    pub const WRITE: u32 = 1;
    pub const FLUSH: u32 = 4;
    pub const GET_ID: u32 = 8;
    pub const DISCARD: u32 = 11;
    pub const WRITE_ZEROES: u32 = 13;
}

/// The status byte of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Status {
    Ok = 0,
    IoError = 1,
    Unsupported = 2,
}

/// A scatter-gather list.
#[derive(Debug, Default)]
struct Spans(Vec<Span>);

impl Spans {
    fn len(&self) -> usize {
        self.0.iter().map(Span::len).sum()
    }

    /// The spans that cover a byte range, each with its offset within that range.
    fn parts(&self, from: usize, len: usize) -> impl Iterator<Item = (usize, Span)> {
        let mut next = 0;
        self.0.iter().filter_map(move |span| {
            let start = next;
            next += span.len();
            let (first, end) = (start.max(from), next.min(from + len));
            let part = span.part(first.checked_sub(start)?, end.checked_sub(first)?)?;
            (part.len() > 0).then_some((first - from, part))
        })
    }

    /// The list must cover the whole range.
    fn read(&self, from: usize, to: &mut [u8]) -> Result<(), Lost> {
        for (at, part) in self.parts(from, to.len()) {
            part.read(0, &mut to[at..at + part.len()])?;
        }
        Ok(())
    }

    fn write(&self, from: usize, bytes: &[u8]) -> Result<(), Lost> {
        for (at, part) in self.parts(from, bytes.len()) {
            part.write(0, &bytes[at..at + part.len()])?;
        }
        Ok(())
    }
}

/// A request with its buffers.
#[derive(Debug)]
pub struct Request {
    kind: u32,
    sector: u64,
    readable: Spans,
    writable: Spans,
    /// The bytes of its earlier parts.
    done: usize,
}

impl Request {
    /// Decodes a descriptor chain, which must have a header and room for the status byte.
    pub fn decode(chain: Chain) -> Result<Request, ProtocolError> {
        let (readable, writable) = (Spans(chain.readable), Spans(chain.writable));
        if readable.len() < HEADER || writable.len() == 0 {
            return Err(ProtocolError("request without a header or a status byte"));
        }
        let mut header = [0; HEADER];
        readable.read(0, &mut header)?;
        Ok(Request {
            kind: le(&header[..4]) as u32,
            sector: le(&header[8..]),
            readable,
            writable,
            done: 0,
        })
    }

    /// Whether it asks for the disk's serial, which needs no I/O.
    pub fn is_get_id(&self) -> bool {
        self.kind == kind::GET_ID
    }

    /// Whether its current part is the last.
    pub fn is_at_last_part(&self) -> bool {
        let len = match self.kind {
            kind::READ => self.writable.len() - 1,
            kind::WRITE => self.readable.len() - HEADER,
            _ => 0,
        };
        len - self.done <= BYTES_MAX
    }

    /// Continues with its next part.
    pub fn next_part(self) -> Request {
        assert!(!self.is_at_last_part(), "a part lies within its request");
        Request { done: self.done + BYTES_MAX, ..self }
    }

    /// Checks the request against the device's size and limits. Returns its current part.
    pub fn validate(&self, device: &BlkDevice) -> Result<Action, Status> {
        let sector = self.sector;
        let (reads, writes) = (self.writable.len() - 1, self.readable.len() - HEADER);
        let action = match self.kind {
            kind::READ => {
                let at = checked_offset(device, sector, reads as u64)? + self.done as u64;
                Action::Read { at, len: self.len_of_part(reads)? }
            }
            kind::WRITE => {
                let at = checked_offset(device, sector, writes as u64)? + self.done as u64;
                Action::Write { at, len: self.len_of_part(writes)? }
            }
            kind::FLUSH => Action::Flush,
            kind @ (kind::DISCARD | kind::WRITE_ZEROES) => {
                // The device offers one range per request.
                let mut bytes = [0; RANGE];
                if writes != RANGE || self.readable.read(HEADER, &mut bytes).is_err() {
                    return Err(Status::IoError);
                }
                let (count, flags) = (le(&bytes[8..12]), le(&bytes[12..]) as u32);
                let len = count * SECTOR;
                let at = checked_offset(device, le(&bytes[..8]), len)?;
                match (kind, flags) {
                    (kind::DISCARD, 0) if device.ignores_discards => {
                        Action::Zero { at, len: 0, allocate: false }
                    }
                    (kind::DISCARD, 0) => Action::Zero { at, len, allocate: false },
                    (kind::WRITE_ZEROES, 0 | MAY_UNMAP) => {
                        Action::Zero { at, len, allocate: flags & MAY_UNMAP == 0 }
                    }
                    _ => return Err(Status::Unsupported),
                }
            }
            _ => return Err(Status::Unsupported),
        };
        let changes = !matches!(action, Action::Read { .. } | Action::Flush);
        if changes && device.read_only { Err(Status::IoError) } else { Ok(action) }
    }

    /// The used ring has 32 bits for the length of a response, with its status byte.
    fn len_of_part(&self, whole: usize) -> Result<u32, Status> {
        let len = (whole - self.done).min(BYTES_MAX);
        if whole < u32::MAX as usize { Ok(len as u32) } else { Err(Status::IoError) }
    }

    /// The guest memory of a range of its current part.
    pub fn data(&self, is_write: bool, from: usize, len: usize) -> Vec<Span> {
        let from = self.done + from;
        let (spans, from) =
            if is_write { (&self.readable, HEADER + from) } else { (&self.writable, from) };
        spans.parts(from, len).map(|(_, span)| span).collect()
    }

    /// The guest memory of a response of `len` bytes: its data, and the status byte.
    pub fn response(&self, len: u32) -> impl Iterator<Item = Span> {
        let parts = [(0, len as usize - 1), (self.writable.len() - 1, 1)].into_iter();
        parts.flat_map(|(from, len)| self.writable.parts(from, len)).map(|(_, span)| span)
    }

    /// Copies a part of the data of a write.
    pub fn read_payload(&self, from: usize, to: &mut [u8]) -> Result<(), Lost> {
        self.readable.read(HEADER + self.done + from, to)
    }

    /// Copies all of it into buffers of the given lengths.
    pub fn copy_payload(&self, lens: impl Iterator<Item = usize>) -> Result<Vec<Buffer>, Lost> {
        let mut from = 0;
        let piece = |len| {
            let mut piece = Buffer::unfilled(len);
            self.read_payload(from, &mut piece)?;
            from += len;
            Ok(piece)
        };
        lens.map(piece).collect()
    }

    /// Stores the data that its current part has read. Returns the bytes stored since its start.
    pub fn write_data(&self, read: &[Buffer]) -> Result<usize, Lost> {
        let mut from = if self.kind == kind::READ { self.done } else { 0 };
        let end = self.writable.len() - 1;
        for piece in read {
            let some = &piece[..piece.len().min(end - from)];
            self.writable.write(from, some)?;
            from += some.len();
        }
        Ok(from)
    }

    /// The same for its last part, with the status byte.
    pub fn write_response(&self, status: Status, read: &[Buffer]) -> Result<u32, Lost> {
        let stored = self.write_data(read)?;
        self.writable.write(self.writable.len() - 1, &[status as u8])?;
        Ok(u32::try_from(stored + 1).unwrap_or(u32::MAX))
    }
}

/// The byte offset of a range of whole sectors within the disk.
fn checked_offset(device: &BlkDevice, sector: u64, len: u64) -> Result<u64, Status> {
    let sectors = len.div_ceil(SECTOR);
    let end = sector.checked_add(sectors).filter(|end| *end <= device.sectors());
    let is_whole = len.is_multiple_of(SECTOR) && len > 0;
    end.filter(|_| is_whole).map(|_| sector * SECTOR).ok_or(Status::IoError)
}

fn le(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The serial, truncated or padded with zeroes.
pub fn encode_serial(serial: &str) -> Vec<u8> {
    let mut bytes = serial.as_bytes().to_vec();
    bytes.resize(SERIAL_LEN, 0);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_space_has_the_virtio_layout() {
        let device = BlkDevice::new((8 << 30) + 700, false, 4);
        let config = device.config(0, 64);
        let word = |at: usize| u32::from_le_bytes(config[at..at + 4].try_into().unwrap());
        assert_eq!(device.config(0, 8), ((8_u64 << 30) / 512 + 1).to_le_bytes());
        assert_eq!((word(8), word(12), word(20)), (256 << 10, 126, 512));
        assert_eq!((config[24], config[26], config[32], config[34]), (3, 8, 1, 4));
        assert_eq!((word(36), word(40), word(44)), (SECTORS_MAX, 1, 8));
        assert_eq!((word(48), word(52), config[56]), (SECTORS_MAX, 1, 1));
        assert_eq!(device.config(59, 4), [0; 4], "beyond the end");
    }

    #[test]
    fn driver_without_flush_gets_write_through() {
        let mut device = BlkDevice::new(4096, false, 1);
        assert!(device.is_write_through(), "firmware without flush support");
        device.negotiated = feature::FLUSH;
        assert!(!device.is_write_through());
        assert_eq!(device.features() & 1 << 11, 0, "CONFIG_WCE is not offered");
    }
}
