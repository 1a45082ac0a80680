//! Compressed streams: gzip, xz, zstd and bzip2. Each may have several frames and trailing zeroes,
//! as added by tapes and sector-based servers. xz also allows zeroes between streams. OpenWrt
//! appends its metadata to a gzip stream.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

use crate::detect::{CompressionFormat, HEAD, Kind, is_skippable, kind};
use crate::refusal::Reason;
use crate::tables::Number;

/// Trailing bytes searched for metadata.
const REST_MAX: usize = 64 << 10;
/// Magic of an OpenWrt trailer: `| contents | magic | checksum | kind | length |`. The length
/// covers all of it.
const OPENWRT: &[u8] = b"FWx0";
const OPENWRT_TRAILER: usize = 16;

/// A buffered stream with look-ahead.
pub struct Input<'a> {
    stream: Box<dyn Read + 'a>,
    bytes: Vec<u8>,
    at: usize,
}

impl<'a> Input<'a> {
    pub fn new(stream: impl Read + 'a) -> Input<'a> {
        Input { stream: Box::new(stream), bytes: Vec::new(), at: 0 }
    }

    /// The next `len` bytes, or all that are left.
    pub fn peek(&mut self, len: usize) -> io::Result<&[u8]> {
        self.bytes.drain(..self.at);
        self.at = 0;
        let lacking = len.saturating_sub(self.bytes.len());
        self.stream.by_ref().take(lacking as u64).read_to_end(&mut self.bytes)?;
        Ok(&self.bytes)
    }
}

impl BufRead for Input<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.at == self.bytes.len() {
            self.bytes.resize(HEAD, 0);
            self.at = HEAD;
            let read = self.stream.read(&mut self.bytes)?;
            self.bytes.truncate(read);
            self.at = 0;
        }
        Ok(&self.bytes[self.at..])
    }

    fn consume(&mut self, len: usize) {
        self.at += len;
    }
}

impl Read for Input<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(into)?;
        self.consume(read);
        Ok(read)
    }
}

enum Frame<'a> {
    Gzip(Box<GzDecoder<Input<'a>>>),
    Xz(Box<XzReader<Input<'a>>>),
    Zstd(Box<StreamingDecoder<Input<'a>, FrameDecoder>>),
    Bzip2(bzip2::bufread::BzDecoder<Input<'a>>),
}

enum State<'a> {
    Between(Input<'a>),
    Within(Frame<'a>),
    Ended,
    /// An error has consumed the input.
    Failed,
}

/// A decompressing reader. It reaches EOF only if all checksums match.
pub struct Frames<'a> {
    packing: CompressionFormat,
    /// Bytes of memory that a frame may demand.
    window_max: u64,
    state: State<'a>,
}

impl<'a> Frames<'a> {
    pub fn new(packing: CompressionFormat, packed: Input<'a>, window_max: u64) -> Frames<'a> {
        Frames { packing, window_max, state: State::Between(packed) }
    }

    fn next(&self, mut packed: Input<'a>) -> io::Result<State<'a>> {
        if self.packing == CompressionFormat::Xz {
            skip_padding(&mut packed)?;
        }
        let magic = packed.peek(16)?;
        if kind(magic, None) != Kind::Packed(self.packing) {
            return ensure_end(packed);
        }
        if is_skippable(magic) {
            return skipped(packed);
        }
        let frame = match self.packing {
            CompressionFormat::Gzip => Frame::Gzip(Box::new(GzDecoder::new(packed))),
            CompressionFormat::Xz => {
                let kib = u32::try_from(self.window_max >> 10).unwrap_or(u32::MAX);
                let frame = XzReader::new_mem_limit(packed, false, kib);
                Frame::Xz(Box::new(frame))
            }
            CompressionFormat::Bzip2 => Frame::Bzip2(bzip2::bufread::BzDecoder::new(packed)),
            CompressionFormat::Zstd => {
                let frame = StreamingDecoder::new_with_max_window_size(packed, self.window_max);
                Frame::Zstd(Box::new(frame.map_err(io::Error::other)?))
            }
        };
        Ok(State::Within(frame))
    }
}

fn skipped(mut packed: Input<'_>) -> io::Result<State<'_>> {
    let mut header = [0; 8];
    packed.read_exact(&mut header)?;
    let len = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    let skipped = io::copy(&mut packed.by_ref().take(len.into()), &mut io::sink())?;
    match skipped == u64::from(len) {
        true => Ok(State::Between(packed)),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// xz padding is a multiple of four zero bytes. No stream may follow other padding.
fn skip_padding(packed: &mut Input<'_>) -> io::Result<()> {
    let mut skipped = 0;
    loop {
        let rest = packed.fill_buf()?;
        let zeroes = rest.iter().take_while(|byte| **byte == 0).count();
        let is_last = zeroes < rest.len() || rest.is_empty();
        packed.consume(zeroes);
        skipped += zeroes;
        if is_last {
            let is_aligned = skipped.is_multiple_of(4) || packed.fill_buf()?.is_empty();
            return if is_aligned { Ok(()) } else { Err(trailing_data()) };
        }
    }
}

fn trailing_data() -> io::Error {
    io::Error::other(Reason::TrailingData.fixed_error("there is other data after its end"))
}

fn ensure_end(mut packed: Input<'_>) -> io::Result<State<'_>> {
    let mut rest = Vec::new();
    packed.by_ref().take(REST_MAX as u64).read_to_end(&mut rest)?;
    if !without_trailers(&rest).iter().all(|byte| *byte == 0) {
        return Err(trailing_data());
    }
    loop {
        let rest = packed.fill_buf()?;
        if rest.is_empty() {
            return Ok(State::Ended);
        }
        if rest.iter().any(|byte| *byte != 0) {
            return Err(trailing_data());
        }
        let len = rest.len();
        packed.consume(len);
    }
}

/// Strips OpenWrt's trailers: a description and a signature.
fn without_trailers(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = rest.len().checked_sub(OPENWRT_TRAILER) {
        let trailer = &rest[at..];
        let len = usize::try_from(Number::Be32.at(trailer, 12)).unwrap_or(usize::MAX);
        if !trailer.starts_with(OPENWRT) || !(OPENWRT_TRAILER..=rest.len()).contains(&len) {
            break;
        }
        rest = &rest[..rest.len() - len];
    }
    rest
}

impl<'a> Frame<'a> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Frame::Gzip(frame) => frame.read(into),
            Frame::Xz(frame) => frame.read(into),
            Frame::Zstd(frame) => frame.read(into),
            Frame::Bzip2(frame) => frame.read(into),
        }
    }

    fn end(self) -> io::Result<Input<'a>> {
        Ok(match self {
            Frame::Gzip(frame) => frame.into_inner(),
            Frame::Xz(frame) => frame.into_inner(),
            Frame::Bzip2(frame) => frame.into_inner(),
            Frame::Zstd(frame) => {
                // The decoder provides both checksums but does not compare them.
                let (packed, frame) = frame.into_parts();
                let stored = frame.get_checksum_from_data();
                if stored.is_some() && stored != frame.get_calculated_checksum() {
                    return Err(io::Error::other("its checksum is wrong"));
                }
                packed
            }
        })
    }
}

impl Read for Frames<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }
        loop {
            self.state = match std::mem::replace(&mut self.state, State::Failed) {
                State::Failed => return Err(io::Error::other("an earlier read has failed")),
                State::Ended => {
                    self.state = State::Ended;
                    return Ok(0);
                }
                State::Between(packed) => self.next(packed)?,
                State::Within(mut frame) => match frame.read(into)? {
                    0 => State::Between(frame.end()?),
                    read => {
                        self.state = State::Within(frame);
                        return Ok(read);
                    }
                },
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(bytes).expect("memory");
        packed.finish().expect("memory")
    }

    fn unpacked(packed: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        Frames::new(CompressionFormat::Gzip, Input::new(packed), 0).read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn all_frames_are_read_and_trailing_data_is_refused() {
        let two = [gzip(b"one "), gzip(b"two"), vec![0; 700]].concat();
        assert_eq!(unpacked(&two).expect("it is whole"), b"one two");
        let more = unpacked(&[gzip(b"one"), b"more".to_vec()].concat());
        assert!(more.is_err_and(|why| Reason::of(&why.into()) == Some(Reason::TrailingData)));
    }

    /// Published OpenWrt images have such trailers.
    #[test]
    fn openwrt_trailers_are_ignored() {
        let trailer = |text: &[u8]| {
            let len = u32::try_from(text.len() + OPENWRT_TRAILER).expect("short");
            [text, OPENWRT, b"sum.\x01\0\0\0", &len.to_be_bytes()].concat()
        };
        let packed = [gzip(b"disk"), trailer(b"{\"version\": 1}"), trailer(b"signature")].concat();
        assert_eq!(unpacked(&packed).expect("it is whole"), b"disk");
        let more = [gzip(b"disk"), b"more".to_vec(), trailer(b"{}")].concat();
        assert!(unpacked(&more).is_err());
    }

    #[test]
    fn truncated_stream_is_an_error() {
        let whole = gzip(&[7; 100_000]);
        for len in 4..whole.len() {
            assert!(unpacked(&whole[..len]).is_err(), "{len} of {}", whole.len());
        }
    }

    /// Readers repeat an interrupted read, which would otherwise have ended the disk early.
    #[test]
    fn an_error_is_not_followed_by_the_end_of_the_stream() {
        let whole = gzip(&[7; 100_000]);
        let mut frames = Frames::new(CompressionFormat::Gzip, Input::new(&whole[..30]), 0);
        assert!(frames.read_to_end(&mut Vec::new()).is_err());
        assert!(frames.read(&mut [0]).is_err());
    }
}
