//! Decodes and validates tree entries: names, runs, extended attributes, orphans. No I/O.
//!
//! Keys are known to be ascending (`tree`), so a duplicate name implies a wrong hash.

use std::hash::Hasher;

use lunfs_format::{Acl, BLOCK, BlockNo, Damage, EXTENT_BLOCKS, EntryValue, MapEntry, RangeLock};

use super::rules;
use super::tree::Entry;

/// Longest name in bytes, of files and of extended attributes.
const NAME_MAX: usize = 255;
/// Bytes of an extent.
pub(super) const EXTENT: u64 = EXTENT_BLOCKS as u64 * BLOCK as u64;
/// Extended attributes with access control lists.
const ACLS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
/// Bytes of a piece of an extended attribute.
pub(super) const PIECE: usize = 1024;

/// Error messages.
pub(super) type Faults = Vec<String>;

/// A name in a directory.
pub(super) struct DirectoryEntry {
    pub name: Vec<u8>,
    pub value: EntryValue,
}

/// A run of an extent.
pub(super) struct Run {
    /// Which extent.
    pub index: u64,
    pub start: BlockNo,
    pub len: u64,
    /// Blocks of the extent up to the last one that holds data in this run.
    pub valid: u64,
}

/// Summary of a file's map.
#[derive(Default)]
pub(super) struct Map {
    /// Blocks of its runs.
    pub held: u64,
    /// Extents beyond the end of the file.
    pub beyond: u64,
    /// The first extent with data beyond the end.
    pub exposed: Option<u64>,
    /// Entries were damaged.
    pub is_partial: bool,
}

impl Map {
    /// Adds a run of a file of `size` bytes.
    pub fn add(&mut self, run: &Run, size: u64) {
        self.held += run.len;
        let start = run.index.saturating_mul(EXTENT);
        self.beyond += u64::from(start >= size);
        // Extending a file only zeroes the rest of its last block.
        let end = size.next_multiple_of(BLOCK as u64);
        if run.valid > 0 && start.saturating_add(run.valid * BLOCK as u64) > end {
            self.exposed = self.exposed.or(Some(run.index));
        }
    }
}

/// An entry of an orphan list.
pub(super) enum Orphan {
    File {
        addr: BlockNo,
        birth: u64,
    },
    Run {
        start: BlockNo,
        len: u64,
    },
    /// A pending or finished merge. The entry owns no blocks.
    Layer,
}

/// Escapes a name for display.
pub(super) fn escaped(name: &[u8]) -> String {
    String::from_utf8_lossy(name).escape_debug().to_string()
}

/// The entries of a directory.
pub(super) fn names(entries: Vec<Entry>, hash_key: &[u8; 16]) -> (Vec<DirectoryEntry>, Faults) {
    let mut names = Vec::new();
    let mut faults = Faults::new();
    for (key, value) in entries {
        let Some((hash, name)) = key.split_first_chunk::<8>() else {
            faults.push(format!("a key of {} bytes is not a directory entry", key.len()));
            continue;
        };
        if u64::from_be_bytes(*hash) != name_hash(name, hash_key) {
            faults.push(format!(
                "the name \"{}\" has the wrong hash: it is listed but cannot be looked up",
                escaped(name)
            ));
        }
        if let Some(why) = fault_of_name(name) {
            faults.push(format!("the name \"{}\" {why}", escaped(name)));
        }
        match EntryValue::decode(&value) {
            Ok(value) => names.push(DirectoryEntry { name: name.to_vec(), value }),
            Err(why) => {
                faults.push(format!("the entry \"{}\" has a damaged target: {why}", escaped(name)));
            }
        }
    }
    (names, faults)
}

pub(super) fn name_hash(name: &[u8], key: &[u8; 16]) -> u64 {
    let mut hasher = siphasher::sip::SipHasher24::new_with_key(key);
    hasher.write(name);
    hasher.finish() >> 1 | 16
}

pub(super) fn fault_of_name(name: &[u8]) -> Option<String> {
    match name {
        b"" => Some("is empty".into()),
        b"." | b".." => Some("must not be in a directory".into()),
        _ if name.len() > NAME_MAX => {
            Some(format!("has {} bytes, {NAME_MAX} are allowed", name.len()))
        }
        _ if name.contains(&b'/') => Some("contains a slash".into()),
        _ if name.contains(&0) => Some("contains a zero byte".into()),
        _ => None,
    }
}

/// Whether a leaf of a file's map needs the feature `subextents`.
pub(super) fn has_subextents(entries: &[Entry]) -> bool {
    entries.iter().any(|(_, value)| MapEntry::decode(value).is_ok_and(|it| it.has_subextents()))
}

/// The entries of a file's map. `may_split`: the volume has the feature `subextents`.
pub(super) fn runs(entries: Vec<Entry>, may_split: bool) -> (Vec<Run>, Faults) {
    let mut runs = Vec::new();
    let mut faults = Faults::new();
    for (key, value) in entries {
        let Ok(index) = <[u8; 8]>::try_from(key.as_slice()).map(u64::from_be_bytes) else {
            faults.push(format!("a key of {} bytes is not an extent index", key.len()));
            continue;
        };
        let entry = MapEntry::decode(&value);
        if !may_split && entry.as_ref().is_ok_and(MapEntry::has_subextents) {
            faults
                .push(format!("extent {index} has subextents, but the volume lacks that feature"));
        }
        match entry {
            Ok(entry) => runs.extend(entry.runs.iter().map(|run| {
                let valid = u64::from(u64::BITS - (entry.mask & run.mask()).leading_zeros());
                Run { index, start: run.start, len: run.len, valid }
            })),
            Err(why) => faults.push(format!(
                "the map entry of extent {index} is damaged ({why}): {} KiB of contents are lost",
                EXTENT_BLOCKS * 4
            )),
        }
    }
    (runs, faults)
}

/// Validates the extended attributes and the byte-range locks that share their tree.
pub(super) fn attributes(entries: &[Entry]) -> Faults {
    let mut faults = Faults::new();
    let mut last: Option<(&[u8], u8, usize)> = None;
    for (key, value) in entries {
        if RangeLock::is_key(key) {
            let wrong = RangeLock::number_of(key).and(RangeLock::decode(value)).err();
            faults.extend(wrong.map(|why| format!("a byte-range lock is damaged: {why}")));
            continue;
        }
        let Some(([name @ .., 0], piece)) = key.split_last().map(|(piece, name)| (name, *piece))
        else {
            faults.push(format!("a key of {} bytes is not an extended attribute", key.len()));
            continue;
        };
        let attribute = format!("the extended attribute \"{}\"", escaped(name));
        if name.len() > NAME_MAX || name.contains(&0) {
            faults.push(format!("{attribute} has no valid name"));
        }
        if value.len() > PIECE {
            faults.push(format!("piece {piece} of {attribute} has {} bytes", value.len()));
        }
        let before = last.filter(|(other, ..)| *other == name);
        let expected = before.map_or(Some(0), |(_, piece, _)| piece.checked_add(1));
        if expected != Some(piece) {
            faults.push(format!("{attribute} lacks a piece before piece {piece}"));
        }
        if let Some((_, piece, len)) = before
            && len != PIECE
        {
            faults
                .push(format!("piece {piece} of {attribute} has {len} bytes but is not the last"));
        }
        last = Some((name, piece, value.len()));
    }
    faults
}

/// The damage list, from the attributes of the root directory.
pub(super) fn damage_list(xattrs: &[Entry]) -> Vec<Damage> {
    let pieces = xattrs.iter().filter(|(key, _)| is_piece(key, Damage::XATTR));
    let value: Vec<u8> = pieces.flat_map(|(_, piece)| piece.to_vec()).collect();
    Damage::decode_all(&value)
}

/// Validates the access control lists among the extended attributes.
pub(super) fn acls(entries: &[Entry]) -> Faults {
    let validate = |name: &[u8]| {
        let is_piece = |key: &[u8]| key.strip_prefix(name).is_some_and(|rest| rest.len() == 2);
        let pieces = entries.iter().filter(|(key, _)| is_piece(key));
        let value: Vec<u8> = pieces.flat_map(|(_, piece)| piece.to_vec()).collect();
        let why = Acl::decode(&value).err().filter(|_| !value.is_empty())?;
        Some(format!("its \"{}\" is invalid: {why}", escaped(name)))
    };
    ACLS.iter().filter_map(|name| validate(name)).collect()
}

/// Validates the pieces of a long symbolic link target.
pub(super) fn target(pieces: &[Entry], size: u64) -> Faults {
    let is_next = |(number, (key, _)): (u8, &Entry)| **key == [number];
    if !(0..=u8::MAX).zip(pieces).all(is_next) {
        return vec!["a piece of its target is lost".into()];
    }
    let len = pieces.iter().map(|(_, piece)| piece.len() as u64).sum();
    rules::count("bytes of its target", size, len).into_iter().collect()
}

/// The entries of an orphan list.
pub(super) fn orphans(entries: &[Entry]) -> (Vec<Orphan>, Faults) {
    let mut orphans = Vec::new();
    let mut faults = Faults::new();
    for (key, value) in entries {
        if !value.is_empty() {
            faults.push(format!("an orphan has a value of {} bytes", value.len()));
        }
        match orphan(key) {
            Some(orphan) => orphans.push(orphan),
            None => {
                faults
                    .push(format!("a key of {} bytes is not an orphan: space may leak", key.len()));
            }
        }
    }
    (orphans, faults)
}

pub(super) fn orphan(key: &[u8]) -> Option<Orphan> {
    let (what, rest) = key.split_first()?;
    let (first, second) = rest.split_first_chunk()?;
    let first = BlockNo(u64::from_be_bytes(*first));
    let second = u64::from_be_bytes(second.try_into().ok()?);
    match what {
        0 => Some(Orphan::File { addr: first, birth: second }),
        1 => Some(Orphan::Run { start: first, len: second }),
        2 => Some(Orphan::Layer),
        _ => None,
    }
}

pub(crate) fn is_piece(key: &[u8], name: &[u8]) -> bool {
    matches!(key.strip_prefix(name), Some([0, _]))
}
