//! Two gateways with separate reservations over one store.

use lunfs_array::{Config, Gateways, Nexus, Unit};

use crate::cdb::*;
use crate::fixture::*;

const IN_STANDBY: Code = 0x02_040b;

fn config(gateways: Gateways) -> Config {
    Config { gateways: Some(gateways), alua: true, ..Config::default() }
}

/// The paths of one host to both gateways.
fn paths(array: &Array, name: &str) -> [Host; 2] {
    [1, 2].map(|portal| array.path(Nexus::new(name, 1, portal)))
}

#[test]
fn gateways_share_their_data_but_no_key_and_no_reservation() {
    let array = Array::with(config(Gateways::Active));
    array.reserved(7);
    let [near, far] = paths(&array, "d");
    assert_eq!((near.keys(), near.reservation()), (vec![1, 2, 3], Some((0, 7))));
    assert_eq!((far.keys(), far.reservation(), far.generation()), (vec![], None, 0));
    assert_eq!([near.send(&write_block(0, 1)), far.send(&write_block(0, 2))], [CONFLICT, GOOD]);
    assert_eq!(near.first_byte(0), 2);
    far.ok(&register(4));
    far.ok(&reserve(1, 4));
    assert_eq!([near.reservation(), far.reservation()], [Some((0, 7)), Some((4, 1))]);
    assert_eq!(array.unit.log_since(0).last().unwrap().registered_key, Some(4));
    assert_eq!(array.unit.state().registrations.len(), 4);
}

#[test]
fn a_preemption_neither_fences_nor_aborts_on_the_other_gateway() {
    let array = Array::with(config(Gateways::Active));
    let [near, b, _] = array.reserved(7);
    let far = array.path(Nexus::new("a", 1, 2));
    far.ok(&register(1));
    far.ok(&reserve(7, 1));
    let in_flight = far.delayed(write_block(0, 1));
    b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
    assert_eq!((in_flight(), far.attentions(), far.keys()), (Ok(GOOD), vec![], vec![1]));
    assert_eq!([near.send(&write_block(0, 2)), far.send(&write_block(0, 3))], [CONFLICT, GOOD]);
}

#[test]
fn a_standby_gateway_takes_keys_of_its_own_but_no_io() {
    let array = Array::with(config(Gateways::Standby));
    let [active, ..] = array.reserved(7);
    let standby = Host { unit: array.unit.clone(), nexus: Nexus::new("a", 1, 2) };
    assert_eq!([standby.send(&register(1)), standby.send(&register(1))], [POWER_ON, GOOD]);
    assert_eq!((standby.keys(), standby.reservation()), (vec![1], None));
    assert_eq!([active.send(&read(0, 1)), standby.send(&read(0, 1))], [GOOD, IN_STANDBY]);
}

#[test]
fn each_gateway_keeps_its_own_keys_through_a_restart() {
    let mut array = Array::with(config(Gateways::Active));
    for (key, path) in (1..).zip(paths(&array, "a")) {
        path.ok(&register(key).aptpl());
    }
    array.unit = Unit::open(&array.image(), config(Gateways::Active)).unwrap();
    assert_eq!(paths(&array, "a").map(|path| path.keys()), [[1], [2]]);
    array.unit.forget_reservations().unwrap();
    array.unit.power_loss().unwrap();
    assert_eq!(array.unit.state().registrations, []);
}

#[test]
fn a_split_leaves_each_gateway_its_own_keys_and_a_reservation_that_they_hold() {
    for (kind, expected) in [(7, [Some((0, 7)); 2]), (5, [Some((1, 5)), None])] {
        let array = Array::new();
        let [near, ..] = array.reserved(kind);
        let far = array.path(Nexus::new("d", 1, 2));
        far.ok(&register(4));
        array.unit.split_into_gateways().unwrap();
        assert!(array.unit.split_into_gateways().is_err());
        assert_eq!((near.keys(), far.keys()), (vec![1, 2, 3], vec![4]));
        assert_eq!([near.reservation(), far.reservation()], expected);
    }
}
