//! Tests of the superblock.

use super::*;
use crate::geometry::Sizes;
use crate::samples::{self, VOLUME};
use crate::testing::{codec_tests, with, with_bytes};

codec_tests! {
    LAYOUT, samples::superblock(),
    samples::superblock().with_device_identity(Some("naa.6".into()));
    encode: |superblock: &Superblock, _, at| superblock.encode(BlockNo(at)),
    decode: |bytes: &[u8], _, at| Superblock::decode(bytes, BlockNo(at)),
}

fn refused(field: &str, value: u64) -> DecodeError {
    let bytes = samples::superblock().encode(BlockNo(AT));
    let bytes = with(bytes.as_slice(), &LAYOUT, field, value);
    Superblock::decode(&bytes, BlockNo(AT)).unwrap_err()
}

#[test]
fn unknown_incompat_features_are_refused() {
    assert_eq!(refused("incompat", 1544), DecodeError::UnknownFeatures { incompat: 1536 });
    for value in [24, 32, 64, 104, 136, 424] {
        assert_eq!(refused("incompat", value), DecodeError::BadField { field: "incompat", value });
    }
    assert_eq!(refused("incompat", 1), DecodeError::BadField { field: "incompat", value: 1 });
    let other = refused("identity", 7);
    assert_eq!(other, DecodeError::BadField { field: "incompat", value: 0 });
}

#[test]
fn a_device_identity_and_its_feature_bit_occur_only_together() {
    assert_eq!(refused("incompat", 2), DecodeError::BadField { field: "incompat", value: 2 });
    let other = refused("device_identity", u64::from(b'n'));
    assert_eq!(other, DecodeError::BadField { field: "incompat", value: 0 });
    let shared = samples::superblock().with_device_identity(Some("naa.6".into()));
    assert_eq!(shared.incompat, 2);
    assert_eq!(shared.with_device_identity(None), samples::superblock());
}

/// Version 0.3.0 refuses a reserved byte that is not zero, but keeps `compat` as it is.
#[test]
fn the_bound_on_late_writes_is_stored_in_bytes_66_and_67() {
    let before = samples::superblock();
    let bytes = before.with_late_writes(7).with_late_writes(300).encode(BlockNo(0));
    assert_eq!(bytes[64..72], (before.compat | 300 << 16).to_le_bytes());
    let after = Superblock::decode(bytes.as_slice(), BlockNo(0)).unwrap();
    assert_eq!([&before, &after].map(|it| it.late_writes().as_secs()), [40, 300]);
    assert_eq!(after.with_late_writes(0), before);
}

#[test]
fn subextents_are_bit_3_of_incompat_and_outlive_other_changes() {
    let with = samples::superblock().with_upgrade(Upgrade::Subextents);
    assert_eq!(with.encode(BlockNo(0))[80..88], 8u64.to_le_bytes());
    let changed = with.with_identity(VolumeId([7; 16])).with_device_identity(None);
    assert!(changed.with_locking(Locking::Intents).has_subextents());
    assert_eq!(with.with_upgrade(Upgrade::Original), samples::superblock());
}

#[test]
fn copies_may_be_one_step_of_an_upgrade_apart() {
    let all = Upgrade::ALL.map(|state| samples::superblock().with_upgrade(state));
    assert_eq!(all.each_ref().map(|copy| copy.incompat), [0, 16, 8, 72, 40, 296, 168]);
    assert_eq!(all.iter().position(Superblock::has_subextents), Some(2));
    assert!(all[2..].iter().all(Superblock::has_subextents));
    for (first, second) in
        (0..all.len()).flat_map(|first| (0..all.len()).map(move |it| (first, it)))
    {
        assert_eq!(all[first].agrees_with(&all[second]), first.abs_diff(second) <= 1);
    }
    assert!(!all[1].agrees_with(&all[2].with_late_writes(7)));
}

#[test]
fn a_new_identity_keeps_the_volume_id() {
    let origin = samples::superblock();
    let copy = origin.with_identity(VolumeId([7; 16]));
    let decoded = Superblock::decode(copy.encode(BlockNo(0)).as_slice(), BlockNo(0)).unwrap();
    assert_eq!(decoded, copy);
    assert_eq!((copy.volume, copy.identity), (VOLUME, VolumeId([7; 16])));
    assert_eq!(copy.with_identity(VOLUME), origin);
}

#[test]
fn invalid_geometry_or_timing_is_refused() {
    for (field, value) in [
        ("logical_block", 1024),
        ("extent_blocks", 32),
        ("group_blocks", 1025),
        ("group_blocks", 512),
        ("slot_count", 32),
        ("slot_count", 1023),
        ("volume_blocks", 5000),
        ("volume_blocks", u64::MAX),
        ("group_count", 0),
        ("group_count", u64::MAX),
        ("groups_start", 0),
        ("root", 0),
        ("root", u64::MAX),
        ("heartbeat_ms", 0),
        ("heartbeat_ms", 99),
        ("claim_ms", 3_600_001),
        ("lease_ms", 1000),
        ("claim_ms", 4000),
    ] {
        assert_eq!(refused(field, value), DecodeError::BadField { field, value });
    }
}

#[test]
fn a_volume_with_large_logical_blocks_round_trips() {
    let geometry = {
        let sizes = Sizes { group_blocks: Some(4096), ..Sizes::default() };
        Geometry::plan(1 << 40, 4096, sizes).unwrap()
    };
    let superblock = Superblock {
        logical_block: 4096,
        group_blocks: 4096,
        volume_blocks: geometry.volume_blocks,
        group_count: geometry.group_count,
        groups_start: geometry.groups_start,
        root: geometry.group_start(1),
        ..samples::superblock()
    };
    for at in SUPERBLOCK_COPIES {
        let decoded = Superblock::decode(superblock.encode(at).as_slice(), at).unwrap();
        assert_eq!(decoded, superblock);
        assert_eq!(decoded.geometry(), geometry);
        assert_eq!(decoded.volume, VOLUME);
    }
}

#[test]
fn a_malformed_label_is_refused() {
    let bytes = samples::superblock().encode(BlockNo(AT));
    for label in [&b"a\0b"[..], b"\xff"] {
        let bytes = with_bytes(bytes.as_slice(), 88, label);
        let error = Superblock::decode(&bytes, BlockNo(AT)).unwrap_err();
        assert_eq!(error, DecodeError::BadText { field: "label" });
    }
}

#[test]
#[should_panic(expected = "refusing to write an invalid superblock: label is not a valid string")]
fn a_label_that_is_too_long_is_not_written() {
    Superblock { label: "x".repeat(65), ..samples::superblock() }.encode(BlockNo(0));
}
