//! Where the replay of a journal begins whose headers are damaged, by its records alone. Pure.
//!
//! Each life writes its records one behind the other, from the start of the ring on, and round it.
//! So they tell more than the header does: all that are whole, back from the last one, are
//! replayed, also those before the lost tail. What was in place already is found there (R7), and a
//! revoke is always later than what it cancels.
//!
//! What has to be proven is that no record is missing before the first of them:
//!
//! ```text
//!  first record is number 1         none was before it
//!  first record is a later one      the one before it was written over, by the last ones:
//!
//!     ... | last record | rest of the one before the first | first record | ...
//!                         every block of it is whole, and none begins a record
//! ```
//!
//! A record that was damaged instead still lies there with the block that is damaged: refused.
//!
//! A life that wrote no record has nothing to replay. That is proven by the first block of the
//! ring, where its first record would begin: it holds what an earlier life left, or nothing.

use std::collections::BTreeMap;

use lunfs_format::{
    BLOCK, BlockNo, Holder, JOURNAL_HEADERS, JournalHeader, RecordEntry, RecordHead, Version,
    chain, peek_header, stored_checksum,
};

use super::headers::{UNREADABLE, is_blank};
use super::replay::Place;

/// The ring of a journal, whole.
pub struct Ring<'r> {
    /// Where the journal lies.
    pub place: &'r Place,
    /// Whose records count.
    pub dead: Holder,
    /// All blocks of the ring.
    pub bytes: &'r [u8],
    /// A header is damaged without being zeroed: so a block of zeroes was never written.
    pub is_blank_unwritten: bool,
}

/// A record that is whole.
struct Whole {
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
        let at = self.place.group.plus(lunfs_format::JOURNAL_RING + position);
        (&self.bytes[start..start + BLOCK], at)
    }

    pub(super) fn head(&self, position: u64) -> Option<RecordHead> {
        let (bytes, at) = self.block(position);
        RecordHead::decode(bytes, self.place.volume, at).ok()
    }

    pub(super) fn is_own(&self, head: &RecordHead) -> bool {
        (head.slot, head.incarnation) == (self.dead.slot, self.dead.incarnation)
    }

    /// The first heads of this life's records, by their numbers, with their positions.
    fn firsts(&self) -> BTreeMap<u64, (u64, RecordHead)> {
        let heads = (0..self.len()).filter_map(|position| Some((position, self.head(position)?)));
        let first = heads.filter(|(_, head)| self.is_own(head) && head.head_index == 0);
        first.map(|(position, head)| (head.sequence, (position, head))).collect()
    }

    fn whole(&self, position: u64, first: &RecordHead) -> Option<Whole> {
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
        let is_whole =
            images.len() == first.image_count as usize && (begin..).zip(&images).all(is_there);
        let end = (begin + images.len() as u64) % self.len();
        is_whole.then(|| Whole { chain: chain(first.sequence, &checksums), end })
    }

    /// Did this life provably write no record?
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
        // An image: of an earlier life, or of this one after a turn round the ring. Then there are
        // records of this one elsewhere, unless their heads are what cannot be read.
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

    /// A header from which a replay finds all that this life had made durable; `None`: that cannot
    /// be proven.
    pub fn header(&self) -> Option<JournalHeader> {
        if self.is_unwritten() {
            return Some(self.header_at(1, 0, 0));
        }
        let firsts = self.firsts();
        // The last one may be torn; the one before it was durable when it was written.
        let mut last = firsts.iter().rev().take(2).filter_map(|(sequence, (position, head))| {
            Some((*sequence, *position, self.whole(*position, head)?.end))
        });
        let (last, position, end) = last.next()?;
        let (mut sequence, mut position) = (last, position);
        while let Some((before, head)) = sequence.checked_sub(1).and_then(|s| firsts.get(&s))
            && let Some(whole) = self.whole(*before, head)
            && whole.end == position
            && whole.chain == firsts[&sequence].1.previous
        {
            (sequence, position) = (sequence - 1, *before);
        }
        let previous = firsts[&sequence].1.previous;
        let is_all = match sequence {
            1 => (position, previous) == (0, 0),
            _ => self.is_written_over(end, position, last),
        };
        is_all.then(|| self.header_at(sequence, position, previous))
    }

    /// Is all that lies between the last record and the first one the rest of one record, whose
    /// beginning the last ones were written over? One behind the `last` may have been torn there.
    fn is_written_over(&self, end: u64, first: u64, last: u64) -> bool {
        let gap = (first + self.len() - end) % self.len();
        (end..end + gap).all(|position| {
            let begins_none = self.head(position).is_none_or(|head| {
                self.is_own(&head) && (head.head_index > 0 || head.sequence > last)
            });
            begins_none && peek_header(self.block(position).0).is_ok()
        })
    }
}

/// Why nothing is replayed, for people.
pub fn refusal(place: &Place, dead: Holder) -> String {
    let [one, other] = JOURNAL_HEADERS.map(|offset| place.group.plus(offset));
    format!(
        "the journal header of slot {} (blocks {one} and {other}) is damaged, and its records do \
         not prove that they are all there; nothing was replayed",
        dead.slot
    )
}
