//! Self-describing test data.
//!
//! A write tags each 512-byte sector with its file, position and write number, so any sector that
//! is read can be traced to its write.

use std::ops::Range;
use std::rc::Rc;

use crate::rng::mix;

/// The model's unit: the block of the file system.
pub const BLOCK: usize = 4096;
/// The unit that every medium writes atomically.
pub const SECTOR: usize = 512;

const MAGIC: u64 = u64::from_be_bytes(*b"lunfstag");

/// The contents of one block of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Zeroes.
    Zero,
    /// The tagged bytes of one write.
    Tagged(u64),
    /// Parts of several writes.
    Mixed(Rc<[u8]>),
}

/// The sector `sector` of file `file` as write `write` fills it.
pub fn sector(file: u64, sector: u64, write: u64) -> [u8; SECTOR] {
    let mut bytes = [0; SECTOR];
    let head = [MAGIC, file, sector, write];
    let start = mix(file ^ mix(sector ^ mix(write))) | 1;
    for (index, word) in bytes.chunks_exact_mut(8).enumerate() {
        let value = start.wrapping_mul(2 * index as u64 + 1);
        word.copy_from_slice(&value.to_le_bytes());
    }
    for (word, value) in bytes.chunks_exact_mut(8).zip(head) {
        word.copy_from_slice(&value.to_le_bytes());
    }
    bytes
}

/// The bytes from `at` on, `len` of them, as write `write` stores them.
pub fn tagged_bytes(file: u64, at: u64, len: usize, write: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    each_sector(at, len, |number, range| {
        bytes.extend_from_slice(&sector(file, number, write)[range]);
        true
    });
    bytes
}

/// The sectors of a range: calls `see` with the number of each and the part of it, until `false`.
fn each_sector(at: u64, len: usize, mut see: impl FnMut(u64, Range<usize>) -> bool) -> bool {
    let end = at + len as u64;
    let mut at = at;
    while at < end {
        let (number, from) = (at / SECTOR as u64, at % SECTOR as u64);
        let to = (from + end - at).min(SECTOR as u64);
        let part = |at: u64| usize::try_from(at).unwrap_or(0);
        if !see(number, part(from)..part(to)) {
            return false;
        }
        at += to - from;
    }
    true
}

/// Whether `bytes` equal the data of write `write` at offset `at`.
fn is_tagged(file: u64, at: u64, bytes: &[u8], write: u64) -> bool {
    let mut rest = bytes;
    each_sector(at, bytes.len(), |number, range| {
        let (part, remainder) = rest.split_at(range.len());
        rest = remainder;
        sector(file, number, write)[range] == *part
    })
}

/// The file that a whole tagged sector belongs to.
pub fn tagged_file(bytes: &[u8]) -> Option<u64> {
    let first = bytes.get(..SECTOR)?;
    let word = |index: usize| Some(u64::from_le_bytes(first[index * 8..][..8].try_into().ok()?));
    let (file, number, write) = (word(1)?, word(2)?, word(3)?);
    (word(0)? == MAGIC && *first == sector(file, number, write)).then_some(file)
}

/// The file and write number at the start of a tagged sector, which may be torn.
pub fn tag(bytes: &[u8]) -> Option<(u64, u64)> {
    let [magic, file, _, write, ..] = bytes.as_chunks::<8>().0 else { return None };
    (*magic == MAGIC.to_le_bytes()).then(|| (u64::from_le_bytes(*file), u64::from_le_bytes(*write)))
}

/// Whether all bytes are zero. Most reads hit holes, and comparing whole blocks is fast.
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK).all(|part| *part == [0; BLOCK][..part.len()])
}

/// Describes an unexpected sector.
pub fn describe(bytes: &[u8]) -> String {
    if is_zero(bytes) {
        return "zeroes".to_owned();
    }
    let word = |index: usize| {
        let mut word = [0; 8];
        if let Some(found) = bytes.get(index * 8..index * 8 + 8) {
            word.copy_from_slice(found);
        }
        u64::from_le_bytes(word)
    };
    if word(0) == MAGIC {
        let (file, number, write) = (word(1), word(2), word(3));
        let whole = bytes.get(..SECTOR).is_some_and(|first| first == sector(file, number, write));
        let torn = if whole { "" } else { ", and it is torn" };
        return format!("write {write} of file {file} for sector {number}{torn}");
    }
    format!("foreign bytes {:02x?}...", &bytes[..bytes.len().min(16)])
}

impl Content {
    /// The bytes of block `block` of file `file`.
    pub fn bytes(&self, file: u64, block: u64) -> Vec<u8> {
        match self {
            Content::Zero => vec![0; BLOCK],
            Content::Tagged(write) => tagged_bytes(file, block * BLOCK as u64, BLOCK, *write),
            Content::Mixed(bytes) => bytes.to_vec(),
        }
    }

    /// Whether `bytes` equal `range` of this content, as block `block` of file `file`.
    pub fn matches(&self, file: u64, block: u64, range: Range<usize>, bytes: &[u8]) -> bool {
        match self {
            Content::Zero => bytes.len() == range.len() && is_zero(bytes),
            Content::Tagged(write) => {
                let at = block * BLOCK as u64 + range.start as u64;
                bytes.len() == range.len() && is_tagged(file, at, bytes, *write)
            }
            Content::Mixed(all) => all[range] == *bytes,
        }
    }

    /// This content with `change` applied to `range` of the block.
    pub fn with(&self, file: u64, block: u64, range: Range<usize>, write: Option<u64>) -> Content {
        if range == (0..BLOCK) {
            return write.map_or(Content::Zero, Content::Tagged);
        }
        if write.is_none() && *self == Content::Zero {
            return Content::Zero;
        }
        let mut bytes = self.bytes(file, block);
        match write {
            None => bytes[range].fill(0),
            Some(write) => {
                let at = block * BLOCK as u64 + range.start as u64;
                let len = range.len();
                bytes[range].copy_from_slice(&tagged_bytes(file, at, len, write));
            }
        }
        Content::Mixed(Rc::from(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_do_not_depend_on_how_a_write_is_cut() {
        let whole = tagged_bytes(3, 0, 3 * BLOCK, 9);
        assert_eq!(tagged_bytes(3, 1000, 5000, 9), whole[1000..6000]);
        assert_eq!(Content::Tagged(9).bytes(3, 1), whole[BLOCK..2 * BLOCK]);
        let part = 700..2_000;
        let bytes = &whole[BLOCK + part.start..BLOCK + part.end];
        assert!(Content::Tagged(9).matches(3, 1, part.clone(), bytes));
        assert!(!Content::Tagged(8).matches(3, 1, part, bytes));
    }

    #[test]
    fn a_sector_identifies_its_write() {
        let mut bytes = sector(3, 8, 9);
        assert_eq!(describe(&bytes), "write 9 of file 3 for sector 8");
        bytes[300] ^= 1;
        assert!(describe(&bytes).ends_with("torn"));
        assert_eq!(describe(&[0; 512]), "zeroes");
    }

    #[test]
    fn partial_changes_compose() {
        let one = Content::Tagged(1).with(5, 0, 100..200, Some(2));
        let bytes = one.bytes(5, 0);
        assert_eq!(bytes[..100], tagged_bytes(5, 0, 100, 1));
        assert_eq!(bytes[100..200], tagged_bytes(5, 100, 100, 2));
        assert_eq!(one.with(5, 0, 0..BLOCK, None), Content::Zero);
        assert_eq!(Content::Zero.with(5, 0, 10..20, None), Content::Zero);
    }
}
