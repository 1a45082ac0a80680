//! A thin pool that fills, a full table of registrations, and a LUN that is unmapped.

use lunfs_array::{Config, Paths, PoolUsage, Unit};

use crate::cdb::*;
use crate::fixture::*;

const NO_SPACE: Code = 0x07_2707;
const PAGE: u64 = 64 << 10;
const PAGE_BLOCKS: u64 = PAGE / 512;

fn thin() -> Config {
    Config { thin_pool: Some(PAGE), ..Config::default() }
}

#[test]
fn a_full_pool_refuses_only_writes_to_new_pages_until_it_is_extended() {
    let array = Array::with(thin());
    let a = array.host("a");
    a.ok(&write_block(0, 1));
    let swap = compare_and_write(PAGE_BLOCKS, &[0; 512], &[2; 512]);
    let across = write(PAGE_BLOCKS - 1, &[2; 1024]);
    assert_eq!(
        [a.send(&swap), a.send(&across), a.send(&write_block(1, 1))],
        [NO_SPACE, NO_SPACE, GOOD]
    );
    assert_eq!((a.first_byte(PAGE_BLOCKS - 1), a.send(&write(PAGE_BLOCKS + 1, &[]))), (0, GOOD));
    array.unit.set_pool_free(PAGE).unwrap();
    a.ok(&swap);
    let full = Some(PoolUsage { used_bytes: 2 * PAGE, free_bytes: 0 });
    assert_eq!((array.unit.state().pool, array.unit.state().statistics.pool_refusals), (full, 2));
    assert_eq!(Unit::open(&array.image(), thin()).unwrap().state().pool, full);
}

#[test]
fn unmap_zeroes_its_blocks_and_frees_whole_pages() {
    let array = Array::with(thin());
    let a = array.host("a");
    assert_eq!(a.ok(&inquiry(Some(0xb2)))[5], 0x84);
    a.ok(&write(0, &[1; 1024]));
    a.ok(&unmap(0, 1));
    assert_eq!(
        (a.first_byte(0), a.first_byte(1), a.send(&write_block(PAGE_BLOCKS, 1))),
        (0, 1, NO_SPACE)
    );
    a.ok(&unmap(0, BLOCKS as u32));
    assert_eq!((a.first_byte(1), a.send(&write_block(PAGE_BLOCKS, 1))), (0, GOOD));
    assert_eq!(Array::new().host("a").send(&unmap(0, 1)), INVALID_OPCODE);
}

#[test]
fn a_full_table_refuses_only_new_registrations() {
    let array = Array::with(Config { registrations_max: 1, ..Config::default() });
    let [a, b] = ["a", "b"].map(|name| array.host(name));
    let answers = [a.send(&register(1)), b.send(&register(2)), a.send(&register(3))];
    assert_eq!(answers, [GOOD, 0x05_5504, GOOD]);
    array.unit.limit_registrations(2);
    b.ok(&register(2));
    assert_eq!(a.keys(), [3, 2]);
}

#[test]
fn an_unmapped_lun_is_absent_on_those_paths_only() {
    let array = Array::new();
    let [a, b] = ["a", "b"].map(|name| array.host(name));
    array.unit.unmap_lun(Paths::initiator("a"));
    assert_eq!([a.send(&write_block(0, 1)), b.send(&write_block(0, 1))], [0x05_2500, GOOD]);
    assert_eq!(a.ok(&inquiry(None))[0], 0x7f);
    array.unit.map_lun(&Paths::all());
    assert_eq!(a.first_byte(0), 1);
}
