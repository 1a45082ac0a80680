//! Reads, writes, the write cache and COMPARE AND WRITE.

use std::thread;

use lunfs_array::Config;

use crate::cdb::*;
use crate::fixture::*;

const OUT_OF_RANGE: Code = 0x05_2100;
const MISCOMPARE: Code = 0x0e_1d00;

#[test]
fn ten_and_sixteen_byte_commands_address_the_same_blocks() {
    let array = Array::new();
    let host = array.host("a");
    host.ok(&Command { data: vec![7; 1024], ..plain(&[0x2a, 0, 0, 0, 1, 2, 0, 0, 2, 0]) });
    assert_eq!(host.ok(&read(258, 2)), [7; 1024]);
    assert_eq!(host.ok(&plain(&[0x28, 0, 0, 0, 1, 3, 0, 0, 2, 0])), [[7; 512], [0; 512]].concat());
}

#[test]
fn large_blocks_lie_at_their_offset_in_the_image() {
    let array = Array::with(Config { block_size: 4096, ..Config::default() });
    array.host("a").ok(&Command { data: vec![7; 4096], ..with_extent(0x8a, 2, 1) });
    let image = std::fs::read(array.image()).unwrap();
    assert_eq!([image[8191], image[8192], image[12287], image[12288]], [0, 7, 7, 0]);
}

#[test]
fn a_refused_write_changes_nothing() {
    let array = Array::new();
    let host = array.host("a");
    assert_eq!(host.send(&write(BLOCKS - 1, &[7; 1024])), OUT_OF_RANGE);
    assert_eq!(host.send(&write(u64::MAX, &[7; 1024])), OUT_OF_RANGE);
    let short = Command { data: vec![7; 512], ..with_extent(0x8a, BLOCKS - 2, 2) };
    assert_eq!(host.send(&short), 0x05_0e03);
    assert_eq!(host.ok(&read(BLOCKS - 2, 2)), [0; 1024]);
}

#[test]
fn a_power_loss_keeps_only_what_fua_or_a_flush_covered() {
    let array = Array::with(Config { write_cache: true, ..Config::default() });
    let host = array.host("a");
    for lba in [0, 1, 2, 3, 9] {
        host.ok(&write_block(lba, 7));
    }
    host.ok(&write_block(1, 8).fua());
    host.ok(&synchronize_cache(2, 1));
    host.ok(&read(3, 1).fua());
    host.ok(&compare_and_write(4, &[0; 512], &[7; 512]));
    host.ok(&compare_and_write(5, &[0; 512], &[7; 512]).fua());
    host.ok(&synchronize_cache(6, 0));
    let contents = || [0, 1, 2, 3, 4, 5, 9].map(|lba| host.first_byte(lba));
    assert_eq!(contents(), [7, 8, 7, 7, 7, 7, 7]);
    assert_eq!(array.unit.state().dirty_blocks, 2);
    array.unit.power_loss().unwrap();
    assert_eq!(host.attentions(), [POWER_ON]);
    assert_eq!(contents(), [0, 8, 7, 7, 0, 7, 7]);
}

#[test]
fn without_a_write_cache_every_write_survives_a_power_loss() {
    let array = Array::new();
    array.host("a").ok(&write_block(0, 7));
    array.unit.power_loss().unwrap();
    assert_eq!(array.host("a").first_byte(0), 7);
}

#[test]
fn a_miscompare_names_the_first_differing_byte_and_writes_nothing() {
    let array = Array::new();
    let host = array.host("a");
    let mut expected = [0; 512];
    expected[300..].fill(1);
    let completion = host.execute(&compare_and_write(0, &expected, &[7; 512])).unwrap();
    assert_eq!(code(&completion), MISCOMPARE);
    assert_eq!((completion.sense[0], number(&completion.sense[3..7])), (0xf0, 300));
    assert_eq!(host.first_byte(0), 0);
}

#[test]
fn compare_and_write_checks_its_lengths() {
    let array = Array::new();
    let host = array.host("a");
    assert_eq!(host.send(&compare_and_write(0, &[0; 1024], &[7; 1024])), INVALID_CDB);
    assert_eq!(host.send(&compare_and_write(0, &[], &[7; 512])), INVALID_CDB);
    assert_eq!(host.send(&compare_and_write(0, &[], &[])), GOOD);
}

/// LIO loses increments in this race once it has refused a COMPARE AND WRITE.
#[test]
fn racing_increments_are_all_counted_after_a_refused_compare_and_write() {
    let array = Array::new();
    let hosts = array.reserved(7);
    assert_eq!(array.host("d").send(&compare_and_write(0, &[0; 512], &[9; 512])), CONFLICT);
    let increment = |host: &Host| {
        let old = host.first_byte(0);
        host.send(&compare_and_write(0, &[old; 512], &[old + 1; 512])) == GOOD
    };
    let successes: usize = thread::scope(|scope| {
        let racers = hosts
            .each_ref()
            .map(|host| scope.spawn(move || (0..80).filter(|_| increment(host)).count()));
        racers.map(|racer| racer.join().unwrap()).iter().sum()
    });
    assert_eq!(usize::from(hosts[0].first_byte(0)), successes);
}

#[test]
fn every_operation_code_with_any_fields_is_answered() {
    let array = Array::new();
    let host = array.host("a");
    for opcode in 0..=255 {
        for (second, rest, len) in
            [(0, 0, 1), (0, 0, 16), (1, 1, 16), (0, 0xfb, 16), (255, 255, 32)]
        {
            let cdb = [&[opcode, second][..], &[rest; 30]].concat();
            host.send(&Command { cdb: cdb[..len].into(), data: vec![rest; 3] });
        }
    }
    assert_eq!(host.send(&plain(&[])), INVALID_OPCODE);
}
