//! The format of `lunfs send` (docs/reference/format.md#streams): a signature, then frames.
//!
//! ```text
//! stream = signature { Begin { Data | Zero } Commit } End
//! ```
//!
//! A version that is its own base is a *supplement* to one that the receiver has: its checksums, or
//! extents to mend it with. Receivers before 0.6.0 skip it.
//!
//! Invariant: each header names its number and its predecessor's checksum, so the reader returns
//! only what the writer wrote, in that order.

use std::io::{ErrorKind, Read, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use crc32c::crc32c;
use lunfs_api::transfer::{Traits, Version};
use lunfs_client::failure::{refuse, require};
use lunfs_format::SIZE_MAX;
use lunfs_rules::pairing::Pairing;
use serde::{Deserialize, Serialize};

use crate::pipeline::{PIECE, Piece};

const SIGNATURE: &[u8; 8] = b"LUNFSND1";
const HEADER: usize = 36;
/// Frames of zeroes would take hours to fill a buffer, and both ends give up on a silent stream.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

const BEGIN: u32 = 1;
const DATA: u32 = 2;
const ZERO: u32 = 3;
const COMMIT: u32 = 4;
const END: u32 = 5;

/// Describes the version that follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin {
    /// The lineage of its disk.
    pub lineage: String,
    /// The version.
    pub version: Version,
    /// The version from which it is the difference.
    pub base: Option<Version>,
    /// The differences before this offset are left out.
    pub offset: u64,
    /// The serial of its disk.
    pub serial: String,
    /// The disk holds a guest's bytes, whatever they resemble.
    pub is_raw: bool,
    /// The traits of its disk; 0.4.0 sends none.
    #[serde(default)]
    pub traits: Option<Traits>,
    /// The pairing of its disk; 0.6.0 sends none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Pairing>,
    /// With the first version: the most space that all of them take, or 0 if that is unknown.
    #[serde(default)]
    pub space: u64,
    /// In a supplement: checksums of the version, which has just been sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checksums: Vec<Checksum>,
}

impl Begin {
    /// The most checksums that fit a frame.
    pub const CHECKSUMS_MAX: usize = 8192;

    /// Whether it adds to a version that the receiver has.
    pub fn is_supplement(&self) -> bool {
        self.base.as_ref() == Some(&self.version)
    }
}

/// The checksum of an extent (docs/reference/format.md#checksums).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// The number of the extent.
    pub extent: u64,
    /// That of its right contents.
    pub sum: u64,
    /// That of the damaged contents that were sent instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<u64>,
}

impl Checksum {
    /// The bytes of one checksum.
    pub const EXTENT: u64 = 256 << 10;
}

/// What follows the ranges of a version.
#[derive(Default)]
pub struct Trailer {
    /// Its checksums.
    pub checksums: Vec<Checksum>,
    /// The next version; `None` at the end of the stream.
    pub next: Option<Begin>,
}

/// A range with its bytes, which are empty for zeroes.
pub struct Change {
    /// The range.
    pub piece: Piece,
    bytes: Vec<u8>,
    checksum: u32,
}

impl Change {
    /// Computes the checksum.
    pub fn new(piece: Piece, bytes: Vec<u8>) -> Change {
        Change { piece, checksum: crc32c(&bytes), bytes }
    }

    /// Its bytes, if they are those that were sent.
    pub fn checked(&self) -> Result<&[u8]> {
        let at = self.piece.at;
        require!(
            crc32c(&self.bytes) == self.checksum,
            Invalid,
            "the stream is damaged in the data for offset {at}"
        );
        Ok(&self.bytes)
    }
}

/// What ties a frame to its predecessor.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Link {
    /// The number of the next frame.
    number: u32,
    /// The checksum of the last header.
    previous: u32,
}

/// Writes a stream.
pub struct Writer<W> {
    to: W,
    link: Link,
    flushed: Instant,
}

impl<W: Write> Writer<W> {
    /// Writes the signature.
    pub fn new(mut to: W) -> Result<Writer<W>> {
        to.write_all(SIGNATURE).context("cannot write the stream")?;
        Ok(Writer { to, link: Link::default(), flushed: Instant::now() })
    }

    /// Begins a version.
    pub fn begin(&mut self, begin: &Begin) -> Result<()> {
        let json = serde_json::to_vec(begin)?;
        self.frame(
            BEGIN,
            &Change::new(Piece { at: 0, len: json.len() as u64, has_data: true }, json),
        )
    }

    /// Adds the next range.
    pub fn change(&mut self, change: &Change) -> Result<()> {
        self.frame(if change.piece.has_data { DATA } else { ZERO }, change)?;
        if self.flushed.elapsed() > FLUSH_INTERVAL { self.flush() } else { Ok(()) }
    }

    /// Ends a version.
    pub fn commit(&mut self) -> Result<()> {
        self.mark(COMMIT)
    }

    /// Ends the stream.
    pub fn end(mut self) -> Result<()> {
        self.mark(END)
    }

    fn mark(&mut self, kind: u32) -> Result<()> {
        self.frame(kind, &Change::new(Piece { at: 0, len: 0, has_data: false }, Vec::new()))?;
        self.flush()
    }

    fn flush(&mut self) -> Result<()> {
        self.flushed = Instant::now();
        self.to.flush().context("cannot write the stream")
    }

    fn frame(&mut self, kind: u32, Change { piece, bytes, checksum }: &Change) -> Result<()> {
        let Link { number, previous } = self.link;
        let mut header = [number, previous, kind, *checksum].map(u32::to_le_bytes).concat();
        header.extend([piece.at, piece.len].into_iter().flat_map(u64::to_le_bytes));
        self.link = Link { number: number.wrapping_add(1), previous: crc32c(&header) };
        header.extend(self.link.previous.to_le_bytes());
        let written = self.to.write_all(&header).and_then(|()| self.to.write_all(bytes));
        written.context("cannot write the stream")
    }
}

/// Reads a stream.
pub struct Reader<R> {
    from: R,
    link: Link,
    /// Bytes of the stream so far.
    position: u64,
    /// The part of the version that may still change.
    rest: Range<u64>,
}

impl<R: Read> Reader<R> {
    /// Checks the signature.
    pub fn new(from: R) -> Result<Reader<R>> {
        let mut reader = Reader { from, link: Link::default(), position: 0, rest: 0..0 };
        let signature = reader.bytes(SIGNATURE.len() as u64)?;
        require!(
            signature[..7] == SIGNATURE[..7],
            Invalid,
            "the input is no stream of `lunfs send`"
        );
        require!(
            signature == SIGNATURE,
            Invalid,
            "the stream is damaged, or needs a later version of lunfs"
        );
        Ok(reader)
    }

    /// Its input, which the caller must not read.
    pub fn input(&mut self) -> &mut R {
        &mut self.from
    }

    /// The next version; `None` at the end of the stream.
    pub fn begin(&mut self) -> Result<Option<Begin>> {
        let frame = match self.frame()? {
            (BEGIN, frame) => frame,
            (END, _) => return Ok(None),
            _ => refuse!(
                Invalid,
                "the stream is invalid: no snapshot begins before byte {}",
                self.position
            ),
        };
        let begin: Begin =
            serde_json::from_slice(frame.checked()?).context("the stream is invalid")?;
        let Version { size, created: (_, nanos), .. } = begin.version;
        let is_valid = size <= SIZE_MAX && begin.offset <= size && nanos < 1_000_000_000;
        require!(
            is_valid,
            Invalid,
            "the stream is invalid: a snapshot has an impossible size or time"
        );
        self.rest = begin.offset..size;
        Ok(Some(begin))
    }

    /// The next range of the version; `None` at its end. Its bytes are not checked yet.
    pub fn change(&mut self) -> Result<Option<Change>> {
        let change = match self.frame()? {
            (DATA | ZERO, change) => change,
            (COMMIT, _) => return Ok(None),
            _ => refuse!(
                Invalid,
                "the stream is invalid: a snapshot is open at byte {}",
                self.position
            ),
        };
        let Piece { at, len, .. } = change.piece;
        let is_inside = at >= self.rest.start
            && len > 0
            && at.checked_add(len).is_some_and(|end| end <= self.rest.end);
        require!(
            is_inside,
            Invalid,
            "the stream is invalid: {len} bytes at offset {at} are out of place"
        );
        self.rest.start = at + len;
        Ok(Some(change))
    }

    /// The remaining ranges of the version.
    pub fn changes(&mut self) -> impl Iterator<Item = Result<Change>> {
        std::iter::from_fn(|| self.change().transpose())
    }

    /// Reads what follows the ranges of a version.
    pub fn trailer(&mut self, version: &Version) -> Result<Trailer> {
        let (mut checksums, mut next) = (Vec::new(), self.begin()?);
        while let Some(part) =
            next.take_if(|next| next.version == *version && !next.checksums.is_empty())
        {
            checksums.extend(part.checksums);
            let fit = checksums.len() as u64 <= version.size.div_ceil(Checksum::EXTENT);
            require!(
                fit && self.change()?.is_none(),
                Invalid,
                "the stream is invalid in its checksums"
            );
            next = self.begin()?;
        }
        Ok(Trailer { checksums, next })
    }

    fn frame(&mut self) -> Result<(u32, Change)> {
        let (position, header) = (self.position, self.bytes(HEADER as u64)?);
        let word = |at: usize| u32::from_le_bytes(header.as_chunks().0[at]);
        let long = |at: usize| u64::from_le_bytes(header.as_chunks().0[at]);
        require!(
            crc32c(&header[..HEADER - 4]) == word(8),
            Invalid,
            "the stream is damaged at byte {position}"
        );
        require!(
            self.link == Link { number: word(0), previous: word(1) },
            Invalid,
            "the stream is out of order at byte {position}: a part is missing, repeated or foreign"
        );
        self.link = Link { number: word(0).wrapping_add(1), previous: word(8) };
        let piece = Piece { at: long(2), len: long(3), has_data: matches!(word(2), BEGIN | DATA) };
        require!(
            piece.data() <= PIECE,
            Invalid,
            "the stream is invalid: the frame at byte {position} is too long"
        );
        Ok((word(2), Change { piece, bytes: self.bytes(piece.data())?, checksum: word(3) }))
    }

    fn bytes(&mut self, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len)?];
        match self.from.read_exact(&mut bytes) {
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
                refuse!(Invalid, "the stream is truncated after {} bytes", self.position)
            }
            read => read.context("cannot read the stream")?,
        }
        self.position += len;
        Ok(bytes)
    }
}
