//! What the logical unit says about itself, and that a lesser array behaves as it says.

use lunfs_array::{Config, Nexus, Unit};

use crate::cdb::*;
use crate::fixture::*;

fn caching_page() -> Command {
    plain(&[0x1a, 0, 0x08, 0, 255, 0])
}

#[test]
fn inquiry_names_the_vendor_and_leaves_a_unit_attention_pending() {
    let array = Array::with(Config { vendor: "LIO-ORG".into(), ..Config::default() });
    let host = Host { unit: array.unit.clone(), nexus: Nexus::new("a", 1, 1) };
    let data = host.ok(&inquiry(None));
    assert_eq!(&data[8..32], b"LIO-ORG TEST ARRAY      ");
    assert_eq!(usize::from(data[4]) + 5, data.len());
    assert_eq!(host.ok(&plain(&[0x12, 0, 0, 0, 5, 0])), data[..5]);
    assert_eq!(host.attentions(), [POWER_ON]);
}

#[test]
fn request_sense_reports_and_clears_a_unit_attention() {
    let array = Array::new();
    let host = Host { unit: array.unit.clone(), nexus: Nexus::new("a", 1, 1) };
    let sense = host.ok(&plain(&[0x03, 0, 0, 0, 18, 0]));
    assert_eq!([sense[0], sense[2], sense[12], sense[13]], [0x70, 0x06, 0x29, 0x00]);
    assert!(host.attentions().is_empty());
}

#[test]
fn portals_share_the_naa_designator_and_differ_in_the_relative_port() {
    let array = Array::new();
    let [one, two] = [1, 2].map(|at| array.path(Nexus::new("a", 1, at)).ok(&inquiry(Some(0x83))));
    assert_eq!((one[5] & 0x3f, one[7], one[8] >> 4), (0x03, 16, 6));
    assert_eq!(one[..24], two[..24]);
    assert_eq!((one[25] & 0x3f, number(&one[30..]), number(&two[30..])), (0x14, 1, 2));
}

#[test]
fn exactly_the_listed_vpd_pages_exist() {
    let array = Array::new();
    let host = array.host("a");
    let found = (0..=255).filter(|page| host.send(&inquiry(Some(*page))) == GOOD);
    assert_eq!(found.collect::<Vec<_>>(), host.ok(&inquiry(Some(0)))[4..]);
}

#[test]
fn both_capacity_commands_report_the_last_block() {
    let array = Array::with(Config { block_size: 4096, ..Config::default() });
    let host = array.host("a");
    let short = host.ok(&plain(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]));
    let long = host.ok(&plain(&[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0]));
    assert_eq!((number(&short[..4]), number(&short[4..])), (BLOCKS / 8 - 1, 4096));
    assert_eq!((number(&long[..8]), number(&long[8..12])), (BLOCKS / 8 - 1, 4096));
}

#[test]
fn mode_sense_announces_the_write_cache_and_fua() {
    let array = Array::with(Config { write_cache: true, ..Config::default() });
    let host = array.host("a");
    let short = host.ok(&caching_page());
    assert_eq!(short[..7], [23, 0, 0x10, 0, 0x08, 18, 0x04]);
    let long = host.ok(&plain(&[0x5a, 0, 0x08, 0, 0, 0, 0, 0, 255, 0]));
    assert_eq!(long, [&[0, 26, 0, 0x10, 0, 0, 0, 0], &short[4..]].concat());
}

#[test]
fn an_array_without_fua_refuses_it() {
    let array = Array::with(Config { fua: false, ..Config::default() });
    let host = array.host("a");
    assert_eq!(host.ok(&caching_page())[2], 0);
    assert_eq!(host.send(&write_block(0, 7).fua()), INVALID_CDB);
    assert_eq!(host.send(&compare_and_write(0, &[0; 512], &[7; 512]).fua()), INVALID_CDB);
}

#[test]
fn block_limits_announce_whether_compare_and_write_exists() {
    for (blocks, expected) in [(0, INVALID_OPCODE), (8, GOOD)] {
        let array = Array::with(Config { compare_and_write_blocks: blocks, ..Config::default() });
        let host = array.host("a");
        assert_eq!(host.ok(&inquiry(Some(0xb0)))[5], blocks);
        assert_eq!(host.send(&compare_and_write(0, &[0; 4096], &[7; 4096])), expected);
    }
}

#[test]
fn an_array_without_reservations_knows_neither_command() {
    let array = Array::with(Config { reservations: false, ..Config::default() });
    let host = array.host("a");
    for command in [reserve_in(READ_KEYS), register(1), reserve(7, 1)] {
        assert_eq!(host.send(&command), INVALID_OPCODE);
    }
}

#[test]
fn an_impossible_configuration_is_an_error() {
    let image = Directory::new();
    let create = |bytes, config| Unit::create(&image.path().join("lun"), bytes, config);
    assert!(create(4096, Config { block_size: 1024, ..Config::default() }).is_err());
    assert!(create(4096, Config { vendor: "TOO LONG!".into(), ..Config::default() }).is_err());
    assert!(create(511, Config::default()).is_err());
}
