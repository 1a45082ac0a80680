//! Compares each encoded structure with a golden image, so that the format cannot change by
//! accident. `LUNFS_BLESS=1` regenerates the images.

mod samples;

use std::path::PathBuf;

use lunfs_format::*;
use samples::VOLUME;

const AT: BlockNo = BlockNo(2051);

fn assert_golden(name: &str, bytes: &[u8]) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/{name}.bin"));
    if std::env::var_os("LUNFS_BLESS").is_some() {
        std::fs::write(&path, bytes).expect("the golden image is writable");
    }
    let golden = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let difference = golden.iter().zip(bytes).position(|(golden, new)| golden != new);
    assert_eq!(difference, None, "{name}: first byte that differs");
    assert_eq!(golden.len(), bytes.len(), "{name}: length");
}

#[test]
fn a_superblock_is_golden() {
    for (name, at) in ["superblock", "superblock_second"].iter().zip(SUPERBLOCK_COPIES) {
        assert_golden(name, samples::superblock().encode(at).as_slice());
    }
    let marked = Superblock { ro_compat: 0x5c1e_07b3 << 32, ..samples::superblock() };
    assert_golden("superblock_in_repair", marked.encode(BlockNo(0)).as_slice());
}

#[test]
fn the_trust_in_an_array_is_golden_and_holds_only_for_its_lun() {
    let before = samples::superblock().with_device_identity(Some("naa.1".into()));
    assert_eq!(before.trust(), Trust::default());
    for abort in [Abort::Untested, Abort::Tested, Abort::Trusted, Abort::Distrusted] {
        let trust = Trust { abort, has_protected_cache: abort != Abort::Trusted };
        let after = before.with_trust(trust);
        assert_eq!(after.with_late_writes(u16::MAX).trust(), trust);
        assert_eq!(after.with_trust(Trust::default()), before);
        assert_eq!(after.with_device_identity(Some("naa.2".into())).trust(), Trust::default());
    }
    let tested = before.with_trust(Trust { abort: Abort::Tested, has_protected_cache: true });
    assert_golden("superblock_trust", tested.encode(BlockNo(0)).as_slice());
}

#[test]
fn a_heartbeat_is_golden() {
    assert_golden("pulse", samples::heartbeat().encode(VOLUME).as_slice());
    let free = Heartbeat::free(SlotNo(7), Incarnation(3), 42);
    assert_golden("pulse_free", free.encode(VOLUME).as_slice());
}

#[test]
fn a_doorbell_is_golden() {
    assert_golden("doorbell", samples::doorbell().encode(VOLUME, SlotNo(7), 6).as_slice());
    let space = samples::doorbell_space().encode(VOLUME, SlotNo(7), 6);
    assert_golden("doorbell_space", space.as_slice());
    let granted = samples::doorbell_granted().encode(VOLUME, SlotNo(7), 6);
    assert_golden("doorbell_granted", granted.as_slice());
    assert_golden("doorbell_empty", Doorbell::empty(42).encode(VOLUME, SlotNo(7), 0).as_slice());
}

#[test]
fn an_intent_record_is_golden() {
    assert_golden("intent_record", samples::intent_record().encode(VOLUME, 2).as_slice());
    let shared = samples::superblock().with_device_identity(Some("naa.6001405".into()));
    let superblock = shared.with_locking(Locking::Intents).encode(BlockNo(0));
    assert_golden("superblock_intents", superblock.as_slice());
}

#[test]
fn the_board_and_the_space_summary_are_golden() {
    assert_golden("board_entry", samples::board_entry().encode(VOLUME, BOARD_START).as_slice());
    assert_golden("space_summary", &samples::space_summary().encode(VOLUME, 42));
}

#[test]
fn a_flush_log_is_golden() {
    assert_golden("top_with_flush_log", &*samples::top_with_flush_log().encode(VOLUME, AT));
    assert_golden("flush_record", &*samples::flush_record().encode(VOLUME, BlockNo(70_093)));
}

#[test]
fn a_lock_is_golden() {
    assert_golden("lock", samples::lock().encode(VOLUME, AT).as_slice());
}

#[test]
fn a_group_is_golden() {
    assert_golden("cluster", samples::group().encode(VOLUME, AT).as_slice());
}

#[test]
fn an_inode_is_golden() {
    assert_golden("directory", samples::directory().encode(VOLUME, AT).as_slice());
    assert_golden("symlink", samples::symlink().encode(VOLUME, AT).as_slice());
    assert_golden("disk", samples::disk().encode(VOLUME, AT).as_slice());
    assert_golden("layer", samples::layer().encode(VOLUME, AT).as_slice());
    let disk = Some(LayerRef { addr: BlockNo(7000), birth: 1 });
    let layer = Layer { below: None, disk, filled: Some(3), ..samples::layer().layer };
    let incomplete = Inode { size: 1 << 20, layer, ..samples::layer() };
    assert_golden("layer_incomplete", incomplete.encode(VOLUME, AT).as_slice());
}

#[test]
fn a_snapshot_is_golden() {
    assert_golden("snapshot", samples::snapshot().encode().as_slice());
}

#[test]
fn a_range_lock_is_golden() {
    assert_golden("range_lock", samples::range_lock().encode().as_slice());
}

#[test]
fn an_opener_is_golden() {
    assert_golden("opener", &samples::opener().encode());
}

#[test]
fn an_acl_is_golden() {
    assert_golden("acl", &samples::acl().encode());
}

#[test]
fn a_node_is_golden() {
    assert_golden("leaf", samples::leaf().encode(VOLUME, AT).as_slice());
    assert_golden("inner", samples::inner().encode(VOLUME, AT).as_slice());
}

#[test]
fn a_journal_is_golden() {
    assert_golden("journal_header", samples::journal_header().encode(VOLUME, AT).as_slice());
    assert_golden("journal_record", samples::record_head().encode(VOLUME, AT).as_slice());
}

#[test]
fn the_values_of_trees_are_golden() {
    assert_golden("map_entry", &samples::map_entry().encode());
    assert_golden("map_entry_with_subextents", &samples::map_entry_with_subextents().encode());
    assert_golden("entry_value", &samples::entry_value().encode());
}
