//! Reconstructs a damaged journal header from the records. No I/O.
//!
//! Each incarnation writes its records consecutively from the start of the ring, wrapping around.
//! The unbroken sequence that ends at the last record is replayed, including records before the
//! lost tail. That is safe: checkpointed images are skipped (R7), and a revoke always follows the
//! images it cancels.
//!
//! It remains to prove that no record is missing before the first of the sequence:
//!
//! ```text
//!  first record is number 1         it has no predecessor
//!  first record is a later one      the newest records overwrote its predecessor:
//!
//!     ... | last record | remainder of the predecessor | first record | ...
//!                         every block is intact, and none starts a record
//! ```
//!
//! A damaged predecessor leaves a damaged block in that gap, and the journal is refused.
//!
//! An incarnation that wrote no record has nothing to replay. The first block of the ring proves
//! this if it is blank or belongs to an earlier incarnation.

use std::collections::BTreeMap;

use lunfs_format::{
    BLOCK, BlockNo, Holder, JOURNAL_HEADERS, JournalHeader, RecordEntry, RecordHead, Version,
    chain, peek_header, stored_checksum,
};

use super::headers::{JournalLocation, UNREADABLE, is_blank};

/// The complete ring of a journal, in memory.
pub struct Ring<'r> {
    /// The location of the journal.
    pub location: &'r JournalLocation,
    /// The incarnation whose records count.
    pub dead: Holder,
    /// All blocks of the ring.
    pub bytes: &'r [u8],
    /// A header is damaged but not zeroed, so an all-zero block can be taken as never written.
    pub is_blank_unwritten: bool,
}

/// An intact record.
struct IntactRecord {
    chain: u64,
    end: u64,
}

impl Ring<'_> {
    pub(super) fn len(&self) -> u64 {
        (self.bytes.len() / BLOCK) as u64
    }

    pub(super) fn block(&self, position: u64) -> (&[u8], BlockNo) {
        let position = position % self.len();
        let start = usize::try_from(position).expect("in memory") * BLOCK;
        let at = self.location.group.plus(lunfs_format::JOURNAL_RING + position);
        (&self.bytes[start..start + BLOCK], at)
    }

    pub(super) fn head(&self, position: u64) -> Option<RecordHead> {
        let (bytes, at) = self.block(position);
        RecordHead::decode(bytes, self.location.volume, at).ok()
    }

    pub(super) fn is_own(&self, head: &RecordHead) -> bool {
        (head.slot, head.incarnation) == (self.dead.slot, self.dead.incarnation)
    }

    /// The position and first head of each record of this incarnation, by sequence number.
    fn first_heads(&self) -> BTreeMap<u64, (u64, RecordHead)> {
        let heads = (0..self.len()).filter_map(|position| Some((position, self.head(position)?)));
        let first = heads.filter(|(_, head)| self.is_own(head) && head.head_index == 0);
        first.map(|(position, head)| (head.sequence, (position, head))).collect()
    }

    fn intact(&self, position: u64, first: &RecordHead) -> Option<IntactRecord> {
        let (mut checksums, mut images) = (Vec::new(), Vec::new());
        for index in 0..first.head_count {
            let at = position + u64::from(index);
            let head = self.head(at).filter(|head| {
                self.is_own(head)
                    && (head.sequence, head.head_index) == (first.sequence, index)
                    && (head.head_count, head.image_count) == (first.head_count, first.image_count)
            })?;
            checksums.push(stored_checksum(self.block(at).0));
            images.extend(head.entries.iter().filter_map(|entry| match entry {
                RecordEntry::Image { checksum, .. } => Some(*checksum),
                RecordEntry::Revoke { .. } => None,
            }));
        }
        let begin = position + u64::from(first.head_count);
        let is_there = |(at, checksum): (u64, &u32)| {
            let bytes = self.block(at).0;
            peek_header(bytes).is_ok() && stored_checksum(bytes) == *checksum
        };
        let is_intact =
            images.len() == first.image_count as usize && (begin..).zip(&images).all(is_there);
        let end = (begin + images.len() as u64) % self.len();
        is_intact.then(|| IntactRecord { chain: chain(first.sequence, &checksums), end })
    }

    /// Whether this incarnation provably wrote no record.
    fn is_unwritten(&self) -> bool {
        let mut heads = (0..self.len()).filter_map(|position| self.head(position));
        if heads.any(|head| self.is_own(&head)) {
            return false;
        }
        let (first, _) = self.block(0);
        if self.head(0).is_some() {
            return true;
        }
        if is_blank(first) {
            return self.is_blank_unwritten;
        }
        // An image, from an earlier incarnation or from this one after wrapping. In the latter case
        // its record heads would have been found, unless they are unreadable.
        let is_readable = self.bytes.chunks_exact(BLOCK).all(|block| block != UNREADABLE);
        peek_header(first).is_ok() && is_readable
    }

    fn header_at(&self, sequence: u64, position: u64, previous: u64) -> JournalHeader {
        JournalHeader {
            slot: self.dead.slot,
            incarnation: self.dead.incarnation,
            version: Version { birth: 0, count: 1 },
            tail_sequence: sequence,
            tail_position: position,
            previous,
        }
    }

    /// A header from which replay finds all durable records of this incarnation. `None` if that
    /// cannot be proven.
    pub fn header(&self) -> Option<JournalHeader> {
        if self.is_unwritten() {
            return Some(self.header_at(1, 0, 0));
        }
        let first_heads = self.first_heads();
        let intact = |sequence: u64| {
            let (position, head) = first_heads.get(&sequence)?;
            Some((sequence, *position, self.intact(*position, head)?.end))
        };
        // Any record that no head calls durable may be torn, and none after it counts (R44).
        let durable = first_heads.values().map(|(_, head)| head.durable).max()?;
        let later = (durable.checked_add(1)?..=u64::MAX).map_while(intact);
        let (last, position, end) = later.last().or_else(|| intact(durable))?;
        let (mut sequence, mut position) = (last, position);
        while let Some((before, head)) = sequence.checked_sub(1).and_then(|s| first_heads.get(&s))
            && let Some(intact) = self.intact(*before, head)
            && intact.end == position
            && intact.chain == first_heads[&sequence].1.previous
        {
            (sequence, position) = (sequence - 1, *before);
        }
        let previous = first_heads[&sequence].1.previous;
        let is_complete = match sequence {
            1 => (position, previous) == (0, 0),
            _ => self.is_overwritten(end, position, last),
        };
        is_complete.then(|| self.header_at(sequence, position, previous))
    }

    /// Whether the gap between the last and the first record holds only the remainder of an
    /// overwritten record. It may also hold successors of `last`, the first of which is torn.
    fn is_overwritten(&self, end: u64, first: u64, last: u64) -> bool {
        let gap = (first + self.len() - end) % self.len();
        (end..end + gap).all(|position| {
            let begins_none = self.head(position).is_none_or(|head| {
                self.is_own(&head) && (head.head_index > 0 || head.sequence > last)
            });
            begins_none && peek_header(self.block(position).0).is_ok()
        })
    }
}

/// The error message for a header that cannot be reconstructed.
pub fn refusal(location: &JournalLocation, dead: Holder) -> String {
    let [one, other] = JOURNAL_HEADERS.map(|offset| location.group.plus(offset));
    format!(
        "the journal header of slot {} (blocks {one} and {other}) is damaged, and its records do \
         not prove that they are all there; nothing was replayed",
        dead.slot
    )
}
