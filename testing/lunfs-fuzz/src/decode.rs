//! One target per decoder.
//!
//! The first input byte selects whether the rest is decoded as is, or gets a valid header and
//! checksum so that it reaches the fields.
//!
//! No input may make a decoder panic, and an accepted input must re-encode to the same bytes.

use lunfs_format::{
    Acl, BLOCK, BOARD_START, BlockNo, BoardEntry, Doorbell, EntryValue, Group, Heartbeat, Inode,
    IntentRecord, JournalHeader, LayerRef, Lock, MapEntry, NodeBlock, Opener, Position, RangeLock,
    RecordHead, SECTOR, SUMMARY_START, SlotNo, Snapshot, SpaceSummary, Superblock, VolumeId, kind,
    kind_of, peek_header,
};

use crate::seal::add_header;

const VOLUME: VolumeId = VolumeId(*b"sample volume 01");
/// The addresses that tests/golden.rs of lunfs-format uses for the golden images.
const AT: BlockNo = BlockNo(2051);
const SLOT: SlotNo = SlotNo(7);
const ENTRY: u32 = 6;
/// A slot has eight sectors, the heartbeat first.
const HEARTBEAT_ADDRESS: u64 = 7 * 8;
const BELL_ADDRESS: u64 = HEARTBEAT_ADDRESS + 1 + ENTRY as u64;

macro_rules! golden_file {
    ($name:literal) => {
        include_bytes!(concat!("../../../crates/shared/lunfs-format/tests/golden/", $name, ".bin"))
    };
}

macro_rules! golden {
    ($($name:literal),*) => { vec![$(with_mode(golden_file!($name))),*] };
}

fn with_mode(image: &[u8]) -> Vec<u8> {
    [&[1], image].concat()
}

/// The bytes to decode; resized to `len` if they get a header.
fn prepared(input: &[u8], len: usize, kind: u16, address: u64) -> Vec<u8> {
    let Some((mode, rest)) = input.split_first() else { return Vec::new() };
    let mut bytes = rest.to_vec();
    if mode & 1 == 1 {
        bytes.resize(len, 0);
        add_header(&mut bytes, kind, VOLUME.0, address);
    }
    bytes
}

/// A sector may be followed by the zero padding of its logical block.
fn assert_round_trip(found: &[u8], written: &[u8]) {
    assert!(found.starts_with(written), "accepted bytes do not round-trip");
    assert!(found[written.len()..].iter().all(|byte| *byte == 0));
}

pub fn header(input: &[u8]) {
    for (kind, len) in [(kind::NODE, BLOCK), (kind::LOCK, SECTOR)] {
        let bytes = prepared(input, len, kind, AT.0);
        if let Ok(header) = peek_header(&bytes) {
            assert_eq!(kind_of(&bytes), Some(header.kind));
        }
    }
}

pub fn header_seeds() -> Vec<Vec<u8>> {
    golden!("leaf", "lock")
}

pub fn superblock(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::SUPERBLOCK, 0);
    if let Ok(value) = Superblock::decode(&bytes, BlockNo(0)) {
        let geometry = value.geometry();
        assert!(geometry.group_of(value.root).is_some());
        let end = geometry.group_start(geometry.group_count);
        assert!(end.0 <= geometry.volume_blocks, "a group extends beyond the volume");
        assert_round_trip(&bytes, &value.encode(BlockNo(0))[..]);
    }
}

pub fn superblock_seeds() -> Vec<Vec<u8>> {
    golden!("superblock")
}

pub fn heartbeat(input: &[u8]) {
    let bytes = prepared(input, SECTOR, kind::HEARTBEAT, HEARTBEAT_ADDRESS);
    if let Ok(value) = Heartbeat::decode(&bytes, VOLUME, SLOT) {
        assert_round_trip(&bytes, &value.encode(VOLUME)[..]);
    }
}

pub fn heartbeat_seeds() -> Vec<Vec<u8>> {
    golden!("pulse", "pulse_free")
}

pub fn doorbell(input: &[u8]) {
    let bytes = prepared(input, SECTOR, kind::DOORBELL, BELL_ADDRESS);
    if let Ok(value) = Doorbell::decode(&bytes, VOLUME, SLOT, ENTRY) {
        assert_round_trip(&bytes, &value.encode(VOLUME, SLOT, ENTRY)[..]);
    }
}

pub fn doorbell_seeds() -> Vec<Vec<u8>> {
    golden!("doorbell", "doorbell_space", "doorbell_empty")
}

pub fn intent_record(input: &[u8]) {
    let bytes = prepared(input, SECTOR, kind::INTENT_RECORD, 5 * 4 + 2);
    if let Ok(value) = IntentRecord::decode(&bytes, VOLUME, Position(5), 2) {
        assert_round_trip(&bytes, &value.encode(VOLUME, 2)[..]);
    }
}

pub fn intent_record_seeds() -> Vec<Vec<u8>> {
    golden!("intent_record")
}

pub fn board(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::BOARD_ENTRY, BOARD_START.0);
    if let Ok(value) = BoardEntry::decode(&bytes, VOLUME, BOARD_START) {
        assert_round_trip(&bytes, &value.encode(VOLUME, BOARD_START)[..]);
    }
    let bytes = prepared(input, BLOCK, kind::SPACE_SUMMARY, SUMMARY_START.0);
    if let Ok(value) = SpaceSummary::decode(&bytes, VOLUME) {
        assert_eq!(SpaceSummary::decode(&value.encode(VOLUME, 0), VOLUME), Ok(value));
    }
}

pub fn board_seeds() -> Vec<Vec<u8>> {
    golden!("board_entry", "space_summary")
}

pub fn lock(input: &[u8]) {
    let bytes = prepared(input, SECTOR, kind::LOCK, AT.0);
    if let Ok(value) = Lock::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn lock_seeds() -> Vec<Vec<u8>> {
    golden!("lock")
}

pub fn group(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::GROUP, AT.0);
    if let Ok(value) = Group::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn group_seeds() -> Vec<Vec<u8>> {
    golden!("cluster")
}

pub fn inode(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::INODE, AT.0);
    if let Ok(value) = Inode::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn inode_seeds() -> Vec<Vec<u8>> {
    golden!("directory", "symlink")
}

pub fn node(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::NODE, AT.0);
    if let Ok(value) = NodeBlock::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn node_seeds() -> Vec<Vec<u8>> {
    golden!("leaf", "inner")
}

pub fn journal_header(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::JOURNAL_HEADER, AT.0);
    if let Ok(value) = JournalHeader::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn tail_seeds() -> Vec<Vec<u8>> {
    golden!("journal_header")
}

pub fn journal_record(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::JOURNAL_RECORD, AT.0);
    if let Ok(value) = RecordHead::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
    }
}

pub fn record_seeds() -> Vec<Vec<u8>> {
    golden!("journal_record")
}

pub fn flush_record(input: &[u8]) {
    let bytes = prepared(input, BLOCK, kind::FLUSH_RECORD, AT.0);
    if let Ok(value) = lunfs_format::FlushRecord::decode(&bytes, VOLUME, AT) {
        assert_round_trip(&bytes, &value.encode(VOLUME, AT)[..]);
        assert!(value.writes.is_empty() || value.checked_data(&[]).is_none(), "it has no data");
    }
}

pub fn flush_record_seeds() -> Vec<Vec<u8>> {
    golden!("flush_record")
}

pub fn map_entry(input: &[u8]) {
    if let Ok(value) = MapEntry::decode(input) {
        // The length of an absent run is not kept.
        assert!(value.runs.is_empty() || value.encode() == input);
        assert_eq!(MapEntry::decode(&value.encode()), Ok(value));
    }
}

pub fn map_entry_seeds() -> Vec<Vec<u8>> {
    vec![golden_file!("map_entry").to_vec(), golden_file!("map_entry_with_subextents").to_vec()]
}

pub fn entry_value(input: &[u8]) {
    if let Ok(value) = EntryValue::decode(input) {
        assert_eq!(value.encode(), input);
    }
}

pub fn entry_value_seeds() -> Vec<Vec<u8>> {
    vec![golden_file!("entry_value").to_vec()]
}

pub fn range_lock(input: &[u8]) {
    if let Ok(value) = RangeLock::decode(input) {
        assert_eq!(value.encode(), input);
    }
}

pub fn range_lock_seeds() -> Vec<Vec<u8>> {
    vec![golden_file!("range_lock").to_vec()]
}

/// An opener entry: its key, then 17 bytes of value.
pub fn opener(input: &[u8]) {
    let Some((key, value)) = input.split_last_chunk::<17>() else { return };
    if let Ok(opener) = Opener::decode(key, value) {
        assert_eq!((Opener::key(opener.host).as_slice(), opener.encode()), (key, *value));
    }
}

pub fn opener_seeds() -> Vec<Vec<u8>> {
    let value = golden_file!("opener");
    vec![[b"trusted.lunfs.open.5.6\0\0", &value[..]].concat()]
}

pub fn acl(input: &[u8]) {
    if let Ok(value) = Acl::decode(input) {
        assert_eq!(value.encode(), input);
    }
}

pub fn acl_seeds() -> Vec<Vec<u8>> {
    vec![golden_file!("acl").to_vec()]
}

pub fn snapshot(input: &[u8]) {
    if let Ok(value) = Snapshot::decode(input) {
        assert_eq!(value.encode(), input);
    }
}

pub fn snapshot_seeds() -> Vec<Vec<u8>> {
    vec![golden_file!("snapshot").to_vec()]
}

/// The backing chain hint, of which the decoder may drop any part.
pub fn layers_below(input: &[u8]) {
    let layers = LayerRef::decode_all(input);
    let written: Vec<u8> = layers.iter().flat_map(|layer| layer.encode()).collect();
    assert!(written.len() <= input.len());
    assert_eq!(LayerRef::decode_all(&written), layers);
}

pub fn layers_below_seeds() -> Vec<Vec<u8>> {
    let layer = |addr| LayerRef { addr: BlockNo(addr), birth: 3 };
    vec![[layer(2051), layer(2070)].iter().flat_map(|layer| layer.encode()).collect()]
}
