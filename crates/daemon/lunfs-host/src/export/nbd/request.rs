//! Request decoding and validation. Pure.

use super::contexts::Contexts;
use super::decoder::Decoder;
use super::options::{Negotiated, PAYLOAD_MAX};
use crate::export::file::BLOCK;

/// Bytes of a request without its payload.
pub const REQUEST: usize = 28;
const MAGIC: u32 = 0x2560_9513;

/// Command types.
mod kind {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const WRITE_ZEROES: u16 = 6;
    pub const BLOCK_STATUS: u16 = 7;
}

/// Command flags.
mod flag {
    pub const FUA: u16 = 1 << 0;
    pub const NO_HOLE: u16 = 1 << 1;
    pub const DF: u16 = 1 << 2;
    pub const REQ_ONE: u16 = 1 << 3;
    pub const FAST_ZERO: u16 = 1 << 4;
}

/// A request as received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    flags: u16,
    kind: u16,
    /// The client's tag for the request.
    pub cookie: u64,
    pub at: u64,
    pub len: u32,
}

/// A validated request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// With `unfragmented`, the reply is a single chunk.
    Read { at: u64, len: u32, unfragmented: bool },
    /// Writes the payload at `at`.
    Write { at: u64, is_durable: bool },
    /// Makes all acknowledged writes durable.
    Flush,
    /// Discards a range, which then reads as zeroes.
    Trim { at: u64, len: u32, is_durable: bool },
    /// Zeroes a range. With `allocate`, it has space allocated afterwards.
    Zero { at: u64, len: u32, allocate: bool, is_durable: bool },
    /// Block status. With `only_first`, of the first run only.
    Status { at: u64, len: u32, contexts: Contexts, only_first: bool },
}

/// NBD error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Code {
    NotPermitted = 1,
    Io = 5,
    Invalid = 22,
    NoSpace = 28,
    Unsupported = 95,
    /// Never sent: the connection ends instead.
    Shutdown = 108,
}

/// An error reply: code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    pub why: String,
}

impl Request {
    /// `None` if the magic is wrong.
    pub fn decode(bytes: [u8; REQUEST]) -> Option<Request> {
        let mut decoder = Decoder(&bytes);
        let is_request = decoder.u32()? == MAGIC;
        let (flags, kind) = (decoder.u16()?, decoder.u16()?);
        let (cookie, at, len) = (decoder.u64()?, decoder.u64()?, decoder.u32()?);
        is_request.then_some(Request { flags, kind, cookie, at, len })
    }

    pub fn is_disconnect(&self) -> bool {
        self.kind == kind::DISCONNECT
    }

    /// The length of the payload; `None` if it exceeds the maximum.
    pub fn payload(&self) -> Option<u32> {
        match self.kind {
            kind::WRITE => Some(self.len).filter(|len| *len <= PAYLOAD_MAX),
            _ => Some(0),
        }
    }

    /// The memory that the request holds until its reply is sent.
    pub fn memory(&self) -> u32 {
        match self.kind {
            kind::READ | kind::WRITE => self.len.min(PAYLOAD_MAX),
            _ => 0,
        }
    }

    /// Checks the request against an export of `size` bytes.
    pub fn validate(
        &self,
        negotiated: &Negotiated,
        size: u64,
        read_only: bool,
    ) -> Result<Action, Refusal> {
        let &Request { flags, at, len, .. } = self;
        self.ensure_supported(negotiated)?;
        if self.kind == kind::FLUSH {
            return Ok(Action::Flush);
        }
        let changes = [kind::WRITE, kind::TRIM, kind::WRITE_ZEROES].contains(&self.kind);
        if changes && read_only {
            return refuse(Code::NotPermitted, "the export is read-only");
        }
        // Not ENOSPC, on which QEMU would pause the guest to wait for space that never comes.
        if len == 0 || at.checked_add(len.into()).is_none_or(|end| end > size) {
            return refuse(Code::Invalid, "range is empty or outside the export");
        }
        let is_durable = flags & flag::FUA != 0;
        Ok(match self.kind {
            kind::READ if len > PAYLOAD_MAX => {
                return refuse(Code::Invalid, "read exceeds the maximum size");
            }
            kind::READ => Action::Read { at, len, unfragmented: flags & flag::DF != 0 },
            kind::WRITE => Action::Write { at, is_durable },
            kind::TRIM => Action::Trim { at, len, is_durable },
            kind::WRITE_ZEROES if flags & flag::FAST_ZERO != 0 && !has_whole_block(at, len) => {
                return refuse(Code::Unsupported, "fast zeroing needs a whole 4 KiB block");
            }
            kind::WRITE_ZEROES => {
                Action::Zero { at, len, allocate: flags & flag::NO_HOLE != 0, is_durable }
            }
            _ => {
                let (contexts, only_first) = (negotiated.contexts, flags & flag::REQ_ONE != 0);
                Action::Status { at, len, contexts, only_first }
            }
        })
    }

    fn ensure_supported(&self, negotiated: &Negotiated) -> Result<(), Refusal> {
        let flags = match self.kind {
            kind::READ if negotiated.structured => flag::DF,
            kind::READ | kind::WRITE | kind::FLUSH | kind::TRIM => 0,
            kind::WRITE_ZEROES => flag::NO_HOLE | flag::FAST_ZERO,
            kind::BLOCK_STATUS if !negotiated.contexts.is_empty() => flag::REQ_ONE,
            _ => return refuse(Code::Invalid, "unsupported command"),
        };
        // The protocol requires FUA to be accepted on every command.
        if self.flags & !(flags | flag::FUA) != 0 {
            return refuse(Code::Invalid, "unsupported flag");
        }
        Ok(())
    }
}

/// Zeroing a whole block only changes the map, whereas a partial block must be written.
fn has_whole_block(at: u64, len: u32) -> bool {
    let end = at + u64::from(len);
    at.next_multiple_of(BLOCK) + BLOCK <= end
}

fn refuse<T>(code: Code, why: &str) -> Result<T, Refusal> {
    Err(Refusal { code, why: why.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 20;
    const NONE: Contexts = Contexts { allocation: false, changes: false };
    const PLAIN: Negotiated = Negotiated { no_zeroes: true, structured: false, contexts: NONE };
    const ALL: Negotiated = Negotiated {
        structured: true,
        contexts: Contexts { allocation: true, changes: false },
        ..PLAIN
    };

    fn request(kind: u16, flags: u16, at: u64, len: u32) -> Request {
        Request { flags, kind, cookie: 7, at, len }
    }

    fn refused(request: Request, negotiated: &Negotiated) -> Option<Code> {
        request.validate(negotiated, SIZE, false).err().map(|refusal| refusal.code)
    }

    #[test]
    fn request_has_28_bytes_and_starts_with_its_magic() {
        let mut bytes = [0; REQUEST];
        bytes[..8].copy_from_slice(&[0x25, 0x60, 0x95, 0x13, 0, 1, 0, 1]);
        (bytes[15], bytes[22], bytes[26]) = (7, 0x10, 0x20);
        let request = Request::decode(bytes).unwrap();
        assert_eq!(request, self::request(kind::WRITE, flag::FUA, 0x1000, 0x2000));
        let done = request.validate(&PLAIN, SIZE, false);
        assert_eq!(done, Ok(Action::Write { at: 0x1000, is_durable: true }));
        for bit in 0..32 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Request::decode(bytes), None, "bit {bit}");
        }
    }

    #[test]
    fn each_command_accepts_only_its_own_flags() {
        let known = [
            (kind::READ, flag::DF),
            (kind::WRITE, 0),
            (kind::FLUSH, 0),
            (kind::TRIM, 0),
            (kind::WRITE_ZEROES, flag::NO_HOLE | flag::FAST_ZERO),
            (kind::BLOCK_STATUS, flag::REQ_ONE),
        ];
        for (kind, flags) in known {
            for bit in 0..16 {
                let is_fine = (flags | flag::FUA) >> bit & 1 == 1;
                let refused = refused(request(kind, 1 << bit, 0, 8192), &ALL);
                assert_eq!(refused, (!is_fine).then_some(Code::Invalid), "{kind} {bit}");
            }
        }
        for kind in [kind::DISCONNECT, 5, 8, 99, u16::MAX] {
            assert_eq!(refused(request(kind, 0, 0, 1), &ALL), Some(Code::Invalid), "{kind}");
        }
        assert_eq!(refused(request(kind::READ, flag::DF, 0, 1), &PLAIN), Some(Code::Invalid));
        assert_eq!(refused(request(kind::BLOCK_STATUS, 0, 0, 1), &PLAIN), Some(Code::Invalid));
    }

    #[test]
    fn range_must_lie_within_the_export() {
        for kind in [kind::READ, kind::WRITE, kind::TRIM, kind::WRITE_ZEROES, kind::BLOCK_STATUS] {
            assert_eq!(refused(request(kind, 0, SIZE - 1, 1), &ALL), None);
            for (at, len) in [(SIZE, 1), (SIZE - 1, 2), (0, 0), (u64::MAX, 1), (u64::MAX, 0)] {
                let refused = refused(request(kind, 0, at, len), &ALL);
                assert_eq!(refused, Some(Code::Invalid), "{kind} {at} {len}");
            }
        }
        let flush = request(kind::FLUSH, 0, u64::MAX, u32::MAX);
        assert_eq!(flush.validate(&ALL, SIZE, true), Ok(Action::Flush));
    }

    #[test]
    fn read_only_export_refuses_changes() {
        for kind in [kind::WRITE, kind::TRIM, kind::WRITE_ZEROES] {
            let refusal = request(kind, 0, SIZE, 1).validate(&ALL, SIZE, true).unwrap_err();
            assert_eq!(refusal.code, Code::NotPermitted, "{kind}");
        }
        assert!(request(kind::READ, 0, 0, 1).validate(&ALL, SIZE, true).is_ok());
    }

    #[test]
    fn request_size_is_bounded() {
        let read = |len| request(kind::READ, 0, 0, len);
        let size = 1 << 40;
        assert!(read(PAYLOAD_MAX).validate(&ALL, size, false).is_ok());
        assert!(read(PAYLOAD_MAX + 1).validate(&ALL, size, false).is_err());
        assert_eq!(read(u32::MAX).memory(), PAYLOAD_MAX);
        let write = |len| request(kind::WRITE, 0, 0, len);
        assert_eq!(write(PAYLOAD_MAX).payload(), Some(PAYLOAD_MAX));
        assert_eq!(write(PAYLOAD_MAX + 1).payload(), None);
        assert_eq!(request(kind::TRIM, 0, 0, u32::MAX).payload(), Some(0));
    }

    #[test]
    fn fast_zero_needs_a_whole_block() {
        let cases = [(0, 4096, true), (0, 4095, false), (1, 4096, false), (1, 8191, true)];
        for (at, len, is_fast) in cases {
            let fast = request(kind::WRITE_ZEROES, flag::FAST_ZERO, at, len);
            let expected = (!is_fast).then_some(Code::Unsupported);
            assert_eq!(refused(fast, &ALL), expected, "{at} {len}");
        }
    }
}
