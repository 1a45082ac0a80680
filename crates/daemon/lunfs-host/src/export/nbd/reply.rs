//! Reply encoding. Pure.

use super::contexts::Context;
use super::request::Refusal;
use crate::export::file::StatusRun;
use crate::lun::Buffer;

const SIMPLE: u32 = 0x6744_6698;
const STRUCTURED: u32 = 0x668e_33ef;

/// Maximum length of an error message.
const MESSAGE_MAX: usize = 1024;
/// Shorter pieces are not checked for zeroes.
const HOLE_MIN: usize = 4096;

/// The result of a successful request.
#[derive(Debug)]
pub enum Outcome {
    Done,
    /// The data from `at`. With `unfragmented` it must be sent as a single chunk.
    Read {
        at: u64,
        pieces: Vec<Buffer>,
        unfragmented: bool,
    },
    /// Block status for each selected context.
    Status(Vec<(Context, Vec<StatusRun>)>),
}

/// Chunk types of a structured reply.
mod kind {
    pub const NONE: u16 = 0;
    pub const OFFSET_DATA: u16 = 1;
    pub const OFFSET_HOLE: u16 = 2;
    pub const BLOCK_STATUS: u16 = 5;
    pub const ERROR: u16 = 1 << 15 | 1;
}

/// The buffers to send, in order. Read data is not copied.
pub fn encode(cookie: u64, is_structured: bool, outcome: Result<Outcome, Refusal>) -> Vec<Buffer> {
    if !is_structured {
        return simple(cookie, outcome);
    }
    let mut reply = StructuredReply { cookie, buffers: Vec::new() };
    match outcome {
        Ok(Outcome::Done) => reply.chunk(true, kind::NONE, 0, &[]),
        Ok(Outcome::Read { at, pieces, unfragmented: true }) => reply.data(true, at, pieces),
        Ok(Outcome::Read { at, pieces, unfragmented: false }) => reply.data_and_holes(at, pieces),
        Ok(Outcome::Status(statuses)) => {
            let count = statuses.len();
            for (number, (context, extents)) in (1..).zip(statuses) {
                let list = extents.iter().flat_map(|extent| descriptor(context, extent));
                let data: Vec<u8> = context.id().to_be_bytes().into_iter().chain(list).collect();
                reply.chunk(number == count, kind::BLOCK_STATUS, data.len(), &data);
            }
        }
        Err(refusal) => {
            let why = truncated(&refusal.why);
            let len = u16::try_from(why.len()).expect("it was truncated");
            let data = [&(refusal.code as u32).to_be_bytes()[..], &len.to_be_bytes(), why].concat();
            reply.chunk(true, kind::ERROR, data.len(), &data);
        }
    }
    reply.buffers
}

fn simple(cookie: u64, outcome: Result<Outcome, Refusal>) -> Vec<Buffer> {
    let code = outcome.as_ref().err().map_or(0, |refusal| refusal.code as u32);
    let head = [&SIMPLE.to_be_bytes()[..], &code.to_be_bytes(), &cookie.to_be_bytes()].concat();
    let pieces = match outcome {
        Ok(Outcome::Read { pieces, .. }) => pieces,
        _ => Vec::new(),
    };
    std::iter::once(head.into()).chain(pieces).collect()
}

struct StructuredReply {
    cookie: u64,
    buffers: Vec<Buffer>,
}

impl StructuredReply {
    /// Starts a chunk of `len` bytes with `head`. The caller appends the rest.
    fn chunk(&mut self, is_last: bool, kind: u16, len: usize, head: &[u8]) {
        let len = u32::try_from(len).expect("no reply is longer than the longest read");
        let mut bytes = Vec::with_capacity(20 + head.len());
        bytes.extend(STRUCTURED.to_be_bytes());
        bytes.extend(u16::from(is_last).to_be_bytes());
        bytes.extend(kind.to_be_bytes());
        bytes.extend(self.cookie.to_be_bytes());
        bytes.extend(len.to_be_bytes());
        bytes.extend(head);
        self.buffers.push(bytes.into());
    }

    fn data(&mut self, is_last: bool, at: u64, pieces: Vec<Buffer>) {
        let len: usize = pieces.iter().map(|piece| piece.len()).sum();
        self.chunk(is_last, kind::OFFSET_DATA, 8 + len, &at.to_be_bytes());
        self.buffers.extend(pieces);
    }

    /// Sends zeroes as hole chunks. Only `base:allocation` reports whether they are allocated.
    fn data_and_holes(&mut self, mut at: u64, pieces: Vec<Buffer>) {
        let count = pieces.len();
        for (index, piece) in pieces.into_iter().enumerate() {
            let (len, is_last) = (piece.len(), index + 1 == count);
            if len >= HOLE_MIN && is_zero(&piece) {
                let hole = [&at.to_be_bytes()[..], &len_of(&piece).to_be_bytes()].concat();
                self.chunk(is_last, kind::OFFSET_HOLE, hole.len(), &hole);
            } else {
                self.data(is_last, at, vec![piece]);
            }
            at += len as u64;
        }
    }
}

fn len_of(piece: &[u8]) -> u32 {
    u32::try_from(piece.len()).expect("a piece is short")
}

/// Stops at the first non-zero block.
fn is_zero(piece: &[u8]) -> bool {
    piece.chunks(4096).all(|part| part.iter().fold(0, |all, byte| all | byte) == 0)
}

fn descriptor(context: Context, extent: &StatusRun) -> impl Iterator<Item = u8> + use<> {
    let state = context.flags(extent.is_set);
    // No run is longer than the request.
    let len = u32::try_from(extent.len).expect("a request is shorter than 4 GiB");
    len.to_be_bytes().into_iter().chain(state.to_be_bytes())
}

fn truncated(why: &str) -> &[u8] {
    let end = (0..=why.len().min(MESSAGE_MAX)).rev().find(|end| why.is_char_boundary(*end));
    &why.as_bytes()[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::super::request::Code;
    use super::*;

    const COOKIE: u64 = 0x0102_0304_0506_0708;

    /// Flags, type and data of each chunk of a structured reply.
    fn chunks(outcome: Result<Outcome, Refusal>) -> Vec<(u16, u16, Vec<u8>)> {
        let bytes = encode(COOKIE, true, outcome).concat();
        let mut decoder = super::super::decoder::Decoder(&bytes);
        let mut chunks = Vec::new();
        while decoder.end().is_none() {
            assert_eq!(decoder.u32(), Some(STRUCTURED));
            let (flags, kind) = (decoder.u16().unwrap(), decoder.u16().unwrap());
            assert_eq!(decoder.u64(), Some(COOKIE));
            chunks.push((flags, kind, decoder.string().unwrap().to_vec()));
        }
        chunks
    }

    fn refusal(why: &str) -> Result<Outcome, Refusal> {
        Err(Refusal { code: Code::NoSpace, why: why.into() })
    }

    #[test]
    fn simple_reply_has_a_code_and_the_data() {
        let pieces = vec![vec![1, 2].into(), vec![3].into()];
        let read = Ok(Outcome::Read { at: 0, pieces, unfragmented: false });
        let head = [&[0x67, 0x44, 0x66, 0x98, 0, 0, 0, 0][..], &COOKIE.to_be_bytes()].concat();
        assert_eq!(encode(COOKIE, false, read).concat(), [&head[..], &[1, 2, 3]].concat());
        assert_eq!(encode(COOKIE, false, Ok(Outcome::Done)).concat(), head);
        assert_eq!(encode(COOKIE, false, refusal("full")).concat()[4..8], [0, 0, 0, 28]);
    }

    #[test]
    fn zeroes_are_sent_as_holes_unless_df_is_set() {
        let pieces = [vec![0; 8192], vec![1; 5000], vec![0; 100]];
        let buffers = || pieces.iter().cloned().map(Buffer::from).collect();
        let read = |unfragmented| Ok(Outcome::Read { at: 4096, pieces: buffers(), unfragmented });
        let reply = chunks(read(false));
        assert_eq!(
            reply[0],
            (0, kind::OFFSET_HOLE, [&4096_u64.to_be_bytes()[..], &[0, 0, 0x20, 0]].concat())
        );
        assert_eq!((reply[1].0, reply[1].1, reply[1].2.len()), (0, kind::OFFSET_DATA, 5008));
        assert_eq!((reply[2].0, reply[2].1), (1, kind::OFFSET_DATA));
        assert_eq!(reply[2].2[..8], (4096 + 8192 + 5000_u64).to_be_bytes());
        let reply = chunks(read(true));
        assert_eq!(reply.len(), 1);
        assert_eq!(reply[0].2, [&4096_u64.to_be_bytes()[..], &pieces.concat()].concat());
    }

    #[test]
    fn block_status_has_a_context_id_and_runs() {
        let hole = StatusRun { len: 0x10000, is_set: false };
        let data = StatusRun { len: u64::from(u32::MAX), is_set: true };
        let allocation = (Context::Allocation, vec![hole, data]);
        let reply = chunks(Ok(Outcome::Status(vec![allocation.clone()])));
        let runs = [0, 0, 0, 1, 0, 1, 0, 0, 0, 0, 0, 3, 255, 255, 255, 255, 0, 0, 0, 0];
        assert_eq!(reply, [(1, kind::BLOCK_STATUS, runs.to_vec())]);
        let both = vec![allocation, (Context::Changes, vec![data])];
        let reply = chunks(Ok(Outcome::Status(both)));
        let changed = [0, 0, 0, 2, 255, 255, 255, 255, 0, 0, 0, 1].to_vec();
        assert_eq!(reply[0], (0, kind::BLOCK_STATUS, runs.to_vec()));
        assert_eq!(reply[1], (1, kind::BLOCK_STATUS, changed));
    }

    #[test]
    fn error_reply_has_a_bounded_message() {
        let reply = chunks(refusal("full"));
        assert_eq!(reply, [(1, kind::ERROR, b"\0\0\0\x1c\0\x04full".to_vec())]);
        let long = "\u{e9}".repeat(MESSAGE_MAX);
        assert_eq!(chunks(refusal(&long))[0].2.len(), 6 + MESSAGE_MAX);
        assert_eq!(chunks(refusal(&format!("x{long}")))[0].2.len(), 6 + MESSAGE_MAX - 1);
        assert_eq!(chunks(Ok(Outcome::Done)), [(1, kind::NONE, vec![])]);
    }
}
