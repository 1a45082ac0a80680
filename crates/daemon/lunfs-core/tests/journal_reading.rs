//! Reading a dead host's journal from synthetic rings: torn, stale, damaged and unreadable blocks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use futures_util::future::{FutureExt, ready};
use lunfs_core::journal::headers::{Headers, JournalLocation, UNREADABLE};
use lunfs_core::journal::replay::{self, ReplaySet};
use lunfs_core::journal::salvage::Ring;
use lunfs_core::{Error, Kind};
use lunfs_format::{
    BLOCK, BlockNo, Holder, Incarnation, JOURNAL_HEADERS, JOURNAL_RING, JournalHeader, Node,
    NodeBlock, RecordEntry, RecordHead, SlotNo, Version, VolumeId, chain, stored_checksum,
};

const VOLUME: VolumeId = VolumeId([1; 16]);
const DEAD: Holder = Holder { slot: SlotNo(2), incarnation: Incarnation(5) };
const LOCK: BlockNo = BlockNo(999);
const GROUPS_END: u64 = 1000;
const DAMAGED: [u8; BLOCK] = [7; BLOCK];

/// Changes after which a head block no longer belongs to its record.
const FOREIGN_HEADS: [fn(&mut RecordHead); 6] = [
    |head| head.slot.0 += 1,
    |head| head.incarnation.0 -= 1,
    |head| head.sequence = 0,
    |head| head.head_index ^= 1,
    |head| head.head_count += 1,
    |head| head.image_count += 1,
];

/// A journal whose group starts at block 0. An image has the sequence of its record as its version.
#[derive(Clone)]
struct Journal {
    bytes: Vec<u8>,
    len: u64,
    /// A header whose tail is the next record.
    end: JournalHeader,
    unreadable: BTreeMap<u64, Kind>,
    /// Ring reads that return garbage, and errors of the next ring reads.
    garbled: Cell<u32>,
    errors: RefCell<Vec<Kind>>,
    ring_reads: Cell<u64>,
    progress: Cell<u64>,
}

fn image(volume: VolumeId, block: u64, count: u64) -> Vec<u8> {
    let node =
        NodeBlock { version: Version { birth: 1, count }, owner: LOCK, node: Node::default() };
    node.encode(volume, BlockNo(block)).to_vec()
}

fn entry(block: u64, count: u64, image: &[u8]) -> RecordEntry {
    let (version, checksum) = (Version { birth: 1, count }, stored_checksum(image));
    RecordEntry::Image {
        block: BlockNo(block),
        lock: LOCK,
        lock_generation: version,
        version,
        checksum,
    }
}

/// The block and version of each image, after checking its bytes.
fn images(set: &ReplaySet) -> Vec<(u64, u64)> {
    let all = set.images.iter();
    assert!(all.clone().all(|(at, found)| found.bytes == image(VOLUME, at.0, found.version.count)));
    all.map(|(at, found)| (at.0, found.version.count)).collect()
}

impl Journal {
    /// Record `n` has two heads and images of blocks `n` and `100 + n`.
    fn new(len: u64, records: u64) -> Journal {
        let (Holder { slot, incarnation }, version) = (DEAD, Version::default());
        let mut journal = Journal {
            bytes: vec![0; (JOURNAL_RING + len) as usize * BLOCK],
            len,
            end: JournalHeader {
                slot,
                incarnation,
                version,
                tail_sequence: 1,
                tail_position: 0,
                previous: 0,
            },
            unreadable: BTreeMap::new(),
            garbled: Cell::new(0),
            errors: RefCell::default(),
            ring_reads: Cell::new(0),
            progress: Cell::new(0),
        };
        journal.checkpoint();
        journal.checkpoint();
        (1..=records).for_each(|n| journal.append(&[n, 100 + n], &[]));
        journal
    }

    fn block(&mut self, at: u64) -> &mut [u8] {
        &mut self.bytes[at as usize * BLOCK..][..BLOCK]
    }

    fn address(&self, position: u64) -> BlockNo {
        BlockNo(JOURNAL_RING + position % self.len)
    }

    fn put(&mut self, position: u64, bytes: &[u8]) {
        self.block(self.address(position).0).copy_from_slice(bytes);
    }

    /// Moves the tail to the end; returns the header block that was written.
    fn checkpoint(&mut self) -> u64 {
        self.end.version.count += 1;
        let at = JOURNAL_HEADERS[self.end.version.count as usize % 2];
        let header = self.end.encode(VOLUME, BlockNo(at));
        self.block(at).copy_from_slice(&header[..]);
        at
    }

    /// Appends a record with one head for each revoke and each image.
    fn append(&mut self, blocks: &[u64], revokes: &[u64]) {
        let JournalHeader { slot, incarnation, tail_sequence: sequence, previous, .. } = self.end;
        let images: Vec<_> = blocks.iter().map(|at| image(VOLUME, *at, sequence)).collect();
        let entries = revokes.iter().map(|at| RecordEntry::Revoke { block: BlockNo(*at) });
        let entries =
            entries.chain(blocks.iter().zip(&images).map(|(at, i)| entry(*at, sequence, i)));
        let (mut position, mut checksums) = (self.end.tail_position, Vec::new());
        for (head_index, entry) in (0..).zip(entries) {
            let head = RecordHead {
                slot,
                incarnation,
                sequence,
                head_index,
                head_count: (blocks.len() + revokes.len()) as u16,
                image_count: blocks.len() as u32,
                previous,
                durable: sequence - 1,
                entries: vec![entry],
            };
            let bytes = head.encode(VOLUME, self.address(position));
            checksums.push(stored_checksum(&bytes[..]));
            self.put(position, &bytes[..]);
            position += 1;
        }
        (position..).zip(&images).for_each(|(at, image)| self.put(at, image));
        self.end.tail_position = (position + images.len() as u64) % self.len;
        (self.end.tail_sequence, self.end.previous) = (sequence + 1, chain(sequence, &checksums));
    }

    fn with(&self, change: impl FnOnce(&mut Journal)) -> Journal {
        let mut copy = self.clone();
        change(&mut copy);
        copy
    }

    fn with_head(&self, position: u64, change: impl FnOnce(&mut RecordHead)) -> Journal {
        self.with(|copy| {
            let at = copy.address(position);
            let mut head = RecordHead::decode(copy.block(at.0), VOLUME, at).expect("a head");
            change(&mut head);
            copy.put(position, &head.encode(VOLUME, at)[..]);
        })
    }

    fn with_headers(&self, byte: u8) -> Journal {
        self.with(|copy| JOURNAL_HEADERS.iter().for_each(|at| copy.block(*at).fill(byte)))
    }

    fn with_unreadable(&self, blocks: impl IntoIterator<Item = u64>, kind: Kind) -> Journal {
        self.with(|copy| copy.unreadable.extend(blocks.into_iter().map(|at| (at, kind))))
    }

    /// Every way to break the four-block record at `start`.
    fn broken(&self, start: u64) -> Vec<Journal> {
        let mut all = Vec::new();
        for at in start..start + 4 {
            all.push(self.with(|copy| copy.block(self.address(at).0)[2000] ^= 1));
            all.push(self.with(|copy| copy.put(at, &image(VOLUME, 500, 0))));
        }
        for change in FOREIGN_HEADS {
            all.extend([self.with_head(start, change), self.with_head(start + 1, change)]);
        }
        all.push(self.with_head(start + 1, |head| head.entries.clear()));
        all
    }

    fn location(&self) -> JournalLocation {
        let (group_blocks, groups) = (JOURNAL_RING + self.len, BlockNo(0)..BlockNo(GROUPS_END));
        JournalLocation { volume: VOLUME, group: BlockNo(0), group_blocks, groups }
    }

    fn read_blocks(&self, BlockNo(at): BlockNo, count: usize) -> Result<Vec<u8>, Error> {
        if at >= JOURNAL_RING {
            self.ring_reads.set(self.ring_reads.get() + 1);
            if let Some(kind) = self.errors.borrow_mut().pop() {
                return Err(kind.into());
            }
            if self.garbled.replace(self.garbled.get().saturating_sub(1)) > 0 {
                return Ok(DAMAGED.repeat(count));
            }
        }
        match self.unreadable.range(at..at + count as u64).next() {
            Some((_, kind)) => Err((*kind).into()),
            None => Ok(self.bytes[at as usize * BLOCK..][..count * BLOCK].to_vec()),
        }
    }

    fn read_as(&self, dead: Holder, began: bool) -> Result<Option<ReplaySet>, Kind> {
        let source = |at, count| ready(self.read_blocks(at, count)).boxed_local();
        let read =
            replay::read(&source, &self.location(), dead, began, &self.progress).now_or_never();
        read.expect("no waits").map_err(|e| e.kind)
    }

    fn read(&self) -> Result<ReplaySet, Kind> {
        self.read_as(DEAD, true).map(|set| set.expect("the journal has begun"))
    }

    fn records(&self) -> Result<u64, Kind> {
        self.read().map(|set| set.records)
    }

    fn ring<T>(&self, query: impl FnOnce(Ring<'_>) -> T) -> T {
        let bytes = &self.bytes[JOURNAL_RING as usize * BLOCK..];
        query(Ring { location: &self.location(), dead: DEAD, bytes, is_blank_unwritten: true })
    }

    /// The sequence and position of the tail that the records prove.
    fn salvaged(&self) -> Option<(u64, u64)> {
        self.ring(|ring| ring.header()).map(|header| (header.tail_sequence, header.tail_position))
    }

    fn remains(&self, tail: u64) -> Vec<(u64, u64)> {
        images(&self.ring(|ring| ring.remains(tail)).replay_set)
    }
}

#[test]
fn a_full_ring_yields_the_newest_unrevoked_images_wherever_it_wraps() {
    for start in 0..15 {
        let mut journal = Journal::new(15, 0);
        (0..15 + start).for_each(|_| journal.append(&[], &[9]));
        journal.checkpoint();
        let tail = journal.end.tail_sequence;
        journal.append(&[1, 2, 3], &[]);
        journal.append(&[1, 4], &[3, 4, 5]);
        journal.append(&[3], &[]);
        let remains = journal.ring(|ring| ring.remains(tail));
        assert_eq!((remains.last, journal.salvaged()), (tail + 2, Some((tail, start))));
        for set in [journal.read(), journal.with_headers(7).read(), Ok(remains.replay_set)] {
            let set = set.expect("read");
            assert_eq!(images(&set), [(1, tail + 1), (2, tail), (3, tail + 2)]);
            assert_eq!((set.records, set.revoked), (3, 2));
        }
    }
}

/// R8.
#[test]
fn a_broken_record_ends_the_journal_only_if_it_was_never_durable() {
    let journal = Journal::new(16, 3);
    for (case, torn) in journal.broken(8).iter().enumerate() {
        assert_eq!([torn.records(), torn.with_headers(7).records()], [Ok(2); 2], "case {case}");
    }
    for (case, damaged) in [journal.broken(0), journal.broken(4)].concat().iter().enumerate() {
        assert_eq!((damaged.records(), damaged.salvaged()), (Err(Kind::Corrupt), None), "{case}");
    }
    for (case, only) in Journal::new(16, 1).broken(0).iter().enumerate() {
        assert_eq!((only.records(), only.salvaged()), (Ok(0), None), "case {case}");
    }
    let unchained = journal.with_head(8, |head| head.previous += 1);
    assert_eq!((unchained.records(), unchained.salvaged()), (Ok(2), None));
    let concurrent = journal.with_head(8, |h| h.durable = 1).with_head(9, |h| h.durable = 1);
    let overtaken = concurrent.with(|j| j.put(7, &image(VOLUME, 500, 0)));
    assert_eq!([overtaken.records(), overtaken.with_headers(7).records()], [Ok(1); 2]);
    let own_witness = journal.with_head(8, |head| head.durable = 3);
    assert_eq!(own_witness.with(|j| j.put(11, &DAMAGED)).records(), Ok(2));
}

#[test]
fn an_image_that_contradicts_its_entry_is_never_used() {
    for (block, bytes) in [
        (1, image(VolumeId([2; 16]), 1, 1)),
        (1, image(VOLUME, 2, 1)),
        (1, image(VOLUME, 1, 2)),
        (GROUPS_END, image(VOLUME, GROUPS_END, 1)),
    ] {
        let mut journal =
            Journal::new(8, 1).with_head(0, |h| h.entries[0] = entry(block, 1, &bytes));
        journal.put(2, &bytes);
        assert_eq!((journal.records(), journal.remains(1)), (Err(Kind::Corrupt), vec![(101, 1)]));
    }
    let torn = Journal::new(8, 1).with_head(0, |head| head.entries[0] = entry(1, 1, &DAMAGED));
    assert_eq!((torn.records(), torn.remains(1)), (Ok(0), vec![(101, 1)]));
}

#[test]
fn only_the_journal_of_the_dead_incarnation_is_replayed() {
    let journal = Journal::new(16, 3);
    let read = |journal: &Journal, incarnation, began| {
        let dead = Holder { incarnation: Incarnation(incarnation), ..DEAD };
        journal.read_as(dead, began).map(|set| set.map(|set| set.records))
    };
    assert_eq!(read(&journal, 4, false), Err(Kind::Corrupt));
    assert_eq!(read(&journal, 5, false), Ok(Some(3)));
    assert_eq!(read(&journal, 6, false), Ok(None));
    assert_eq!(read(&journal, 6, true), Ok(Some(0)));
    assert_eq!(read(&journal.with_headers(0), 5, false), Ok(None));
    let mut beyond = journal.with(|j| j.end.tail_position = 16);
    beyond.checkpoint();
    assert_eq!(beyond.records(), Err(Kind::Corrupt));
}

#[test]
fn the_newer_header_counts_in_either_block() {
    let mut journal = Journal::new(8, 1);
    for _ in JOURNAL_HEADERS {
        journal.checkpoint();
        journal.append(&[1], &[]);
        assert_eq!(journal.records(), Ok(1));
    }
}

#[test]
fn an_overwritten_tail_is_salvaged_only_if_a_header_is_damaged() {
    let mut journal = Journal::new(14, 2);
    let newer = journal.checkpoint();
    (3..=4).for_each(|n| journal.append(&[n, 100 + n], &[]));
    let damaged = journal.with(|j| j.block(newer).fill(7));
    for (journal, valid, records) in [
        (journal.clone(), 2, Ok(2)),
        (journal.with(|j| j.block(newer).fill(0)), 1, Err(Kind::Corrupt)),
        (journal.with_unreadable([newer], Kind::Io), 1, Ok(3)),
        (damaged.with(|j| j.put(2, &DAMAGED)), 1, Err(Kind::Corrupt)),
        (damaged.with(|j| j.errors = vec![Kind::Stopped].into()), 1, Err(Kind::Stopped)),
        (damaged, 1, Ok(3)),
    ] {
        let headers = Headers::read(VOLUME, BlockNo(0), async |at, n| journal.read_blocks(at, n));
        let headers = headers.now_or_never().expect("no waits").expect("read");
        assert_eq!((headers.valid, journal.records()), (valid, records));
    }
}

#[test]
fn salvage_accepts_only_the_remainder_of_an_overwritten_record_as_a_gap() {
    // Record 4 ends at position 1. Positions 1 to 3 hold the rest of record 1.
    let journal = Journal::new(15, 4);
    assert_eq!(journal.salvaged(), Some((2, 4)));
    for position in 1..8 {
        assert_eq!(journal.with(|j| j.put(position, &DAMAGED)).salvaged(), None, "{position}");
    }
    assert_eq!(journal.with_head(1, |head| head.incarnation.0 -= 1).salvaged(), None);
    for (sequence, tail) in [(1, None), (4, None), (5, Some((2, 4)))] {
        let begun = journal.with_head(1, |head| (head.sequence, head.head_index) = (sequence, 0));
        assert_eq!(begun.salvaged(), tail, "record {sequence} begins in the gap");
    }
    for records in [0, 1] {
        let mut misplaced = Journal::new(15, records).with(|j| j.end.tail_position += 1);
        misplaced.append(&[1], &[]);
        assert_eq!(misplaced.salvaged(), None);
    }
    let mut reused = Journal::new(16, 2);
    reused.end = JournalHeader { incarnation: Incarnation(4), tail_sequence: 2, ..reused.end };
    (0..3).for_each(|_| reused.append(&[9], &[]));
    assert_eq!((reused.salvaged(), reused.remains(2)), (Some((1, 0)), vec![(2, 2), (102, 2)]));
}

#[test]
fn a_ring_without_headers_is_empty_only_if_its_first_block_proves_it() {
    let blank = Journal::new(8, 0);
    assert_eq!(blank.with_headers(7).records(), Ok(0));
    assert_eq!(blank.with_headers(0).records(), Err(Kind::Corrupt));
    assert_eq!(blank.with(|j| j.block(JOURNAL_RING)[9] = 1).salvaged(), None);
    let wrapped = blank.with(|j| j.put(0, &image(VOLUME, 1, 1)));
    assert_eq!(wrapped.salvaged(), Some((1, 0)));
    assert_eq!(wrapped.with(|j| j.put(7, &UNREADABLE)).salvaged(), None);
    let mut earlier = blank.with(|j| j.end.incarnation.0 -= 1);
    earlier.append(&[1], &[]);
    assert_eq!(earlier.with(|j| j.put(7, &UNREADABLE)).salvaged(), Some((1, 0)));
}

#[test]
fn a_failed_read_is_never_taken_for_the_end_of_the_journal() {
    let journal = Journal::new(20, 2);
    let end = JOURNAL_RING + 8;
    for at in JOURNAL_RING..=end {
        assert_eq!(journal.with_unreadable([at], Kind::Io).records(), Err(Kind::Io), "block {at}");
    }
    assert_eq!(journal.with(|j| j.garbled.set(2)).records(), Ok(2));
    assert_eq!(journal.with_unreadable(end + 1..=end + 8, Kind::Io).records(), Ok(2));
    assert_eq!(journal.with_unreadable(end + 1..=end + 9, Kind::Io).records(), Err(Kind::Io));
    let headless = journal.with_unreadable(JOURNAL_HEADERS, Kind::Io);
    assert_eq!(headless.records(), Ok(2));
    assert_eq!(headless.with(|j| j.put(0, &DAMAGED)).records(), Err(Kind::Io));
    for fenced in [
        journal.with_unreadable([JOURNAL_HEADERS[0]], Kind::Stopped),
        journal.with_unreadable([end + 1], Kind::Io).with_unreadable([end + 2], Kind::Stopped),
        headless.with_unreadable([end + 1], Kind::Stopped),
    ] {
        assert_eq!(fenced.records(), Err(Kind::Stopped));
    }
}

/// A takeover that reports no progress is given up as hung.
#[test]
fn a_large_ring_is_read_in_chunks_that_each_count_as_progress() {
    let mut journal = Journal::new(300, 63);
    // This record straddles the first two chunks.
    journal.append(&[200, 201, 202], &[]);
    for journal in [journal.with_headers(7), journal] {
        assert_eq!(images(&journal.read().expect("read")).len(), 129);
        assert_eq!(journal.progress, journal.ring_reads);
        assert!(journal.ring_reads.get() <= 8, "{:?}", journal.ring_reads);
    }
}

#[test]
fn a_damaged_record_keeps_its_revokes_and_the_images_that_can_be_located() {
    let mut journal = Journal::new(16, 1);
    journal.append(&[2, 3], &[1, 101]);
    let without = |position| journal.with(|j| j.put(position, &DAMAGED)).remains(1);
    assert_eq!(without(4), [(1, 1)]);
    assert_eq!(without(5), [(101, 1)]);
    assert_eq!(without(7), [(2, 2)]);
    assert_eq!(without(8), [(3, 2)]);
}
