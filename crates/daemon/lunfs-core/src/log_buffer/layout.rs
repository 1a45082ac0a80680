//! The bytes of a redo log after its header. All numbers are 64 bits, little-endian.
//!
//! ```text
//!  segment      descriptors, one for each page of data | data, each at the start of a page
//!  descriptor   sealed sequence number, kind, offset, length, place of the data, 3 unused words
//! ```
//!
//! Sequence numbers are sealed with the boot ID, so logs of another boot are invalid. A guest's
//! data never lies where a descriptor is read.

use super::LogFile;

/// The size of the header.
pub const HEADER_LEN: u64 = PAGE;
pub(super) const PAGE: u64 = 4096;
pub(super) const DESCRIPTOR_LEN: u64 = 64;

/// The sizes in a log, which are the same for all daemons of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLayout {
    /// The number of its segments.
    pub segments: usize,
    /// The bytes of data in each, in whole pages.
    pub data_len: u64,
}

impl LogLayout {
    /// The greatest size of the file.
    pub const fn file_len(self) -> u64 {
        self.start_of(self.segments)
    }

    pub(super) const fn descriptors(self) -> u64 {
        self.data_len / PAGE
    }

    /// The bytes of a segment before its data.
    pub(super) const fn table_len(self) -> u64 {
        (self.descriptors() * DESCRIPTOR_LEN).next_multiple_of(PAGE)
    }

    pub(super) const fn start_of(self, segment: usize) -> u64 {
        HEADER_LEN + segment as u64 * (self.table_len() + self.data_len)
    }

    /// The published descriptors in the bytes of a log, each with its sequence number. Those of
    /// durable entries may be partly overwritten.
    pub(crate) fn published(
        self,
        log: &[u8],
        seal: u64,
    ) -> impl Iterator<Item = (u64, Option<Descriptor>)> {
        let tables = (0..self.segments).filter_map(move |n| log.get(self.start_of(n) as usize..));
        let all = tables.flat_map(move |table| {
            table
                .as_chunks::<{ DESCRIPTOR_LEN as usize }>()
                .0
                .iter()
                .take(self.descriptors() as usize)
        });
        all.filter_map(move |bytes| {
            let words: [[u8; 8]; 5] = *bytes.as_chunks().0.first_chunk()?;
            let [sealed, kind, at, len, data_at] = words.map(u64::from_le_bytes);
            let descriptor = EntryKind::of(kind).map(|kind| Descriptor { kind, at, len, data_at });
            (sealed != 0).then_some((sealed ^ seal, descriptor))
        })
    }
}

/// What an entry does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Write = 0,
    Zero = 1,
    /// The range has space allocated afterwards.
    ZeroAllocated = 2,
}

impl EntryKind {
    pub fn of(number: u64) -> Option<EntryKind> {
        let all = [EntryKind::Write, EntryKind::Zero, EntryKind::ZeroAllocated];
        all.into_iter().find(|kind| *kind as u64 == number)
    }

    /// The bytes of data of a change of this length.
    pub fn data_len(self, len: u64) -> u64 {
        if self == EntryKind::Write { len } else { 0 }
    }
}

/// An entry without its sequence number and data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Descriptor {
    pub kind: EntryKind,
    /// The range of the exported file.
    pub at: u64,
    pub len: u64,
    /// The offset of the data in the log.
    pub data_at: u64,
}

impl Descriptor {
    /// Writes all but the first word.
    pub(super) fn write(self, file: &dyn LogFile, descriptor_at: u64) {
        let words = [self.kind as u64, self.at, self.len, self.data_at].map(u64::to_le_bytes);
        file.fill(descriptor_at + 8, words.as_flattened());
    }
}
