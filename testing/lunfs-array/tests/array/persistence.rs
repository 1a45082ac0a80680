//! What a power loss and a restart leave of registrations and the reservation.

use std::fs;

use lunfs_array::{Config, Persistence, Unit};

use crate::cdb::*;
use crate::fixture::*;

/// PTPL_C and PTPL_A.
fn capable_and_active(host: &Host) -> (bool, bool) {
    let data = host.ok(&reserve_in(REPORT_CAPABILITIES));
    assert_eq!((number(&data[..2]), data[3] & 0x80, number(&data[4..6])), (8, 0x80, 0xea01));
    (data[2] & 1 == 1, data[3] & 1 == 1)
}

#[test]
fn with_aptpl_a_preempted_host_stays_fenced_after_a_restart() {
    let mut array = Array::new();
    let [_, b, _] = array.reserved(7);
    b.ok(&register(2).aptpl());
    b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
    array.unit = Unit::open(&array.image(), Config::default()).unwrap();
    let [a, b] = ["a", "b"].map(|name| array.host(name));
    assert_eq!((b.keys(), b.reservation(), b.generation()), (vec![2, 3], Some((0, 7)), 0));
    assert_eq!([a.send(&write_block(0, 7)), b.send(&write_block(0, 7))], [CONFLICT, GOOD]);
    assert_eq!(capable_and_active(&b), (true, true));
}

#[test]
fn one_registration_without_aptpl_ends_persistence_for_all() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    a.ok(&register(1).aptpl());
    b.ok(&register(0));
    assert_eq!(capable_and_active(&a), (true, false));
    array.unit.power_loss().unwrap();
    assert!(array.host("a").keys().is_empty());
}

#[test]
fn an_array_without_persistence_refuses_aptpl() {
    let array = Array::with(Config { persistence: Persistence::Unsupported, ..Config::default() });
    let host = array.host("a");
    assert_eq!(host.send(&register(1).aptpl()), INVALID_PARAMETER);
    assert_eq!(capable_and_active(&host), (false, false));
}

#[test]
fn a_forgetful_array_claims_persistence_and_keeps_nothing() {
    let array = Array::with(Config { persistence: Persistence::Forgotten, ..Config::default() });
    let host = array.host("a");
    host.ok(&register(1).aptpl());
    assert_eq!(capable_and_active(&host), (true, true));
    array.unit.power_loss().unwrap();
    assert!(array.host("a").keys().is_empty());
}

#[test]
fn forgetting_is_silent_and_lasts() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    a.ok(&register(1).aptpl());
    array.unit.forget_reservations().unwrap();
    assert_eq!((a.keys(), a.reservation()), (vec![], None));
    array.unit.power_loss().unwrap();
    assert!(array.host("a").keys().is_empty());
}

#[test]
fn a_change_that_cannot_be_stored_fails_and_is_not_made() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    a.ok(&register(1).aptpl());
    fs::create_dir(array.directory.path().join("lun.reservations.new")).unwrap();
    assert_eq!(a.send(&reserve_out(PREEMPT, 7, 1, 2)), 0x04_4400);
    assert_eq!(a.keys(), [1, 2, 3]);
}

#[test]
fn a_damaged_state_file_prevents_the_start_until_the_image_is_created_again() {
    let array = Array::new();
    fs::write(array.directory.path().join("lun.reservations"), "{").unwrap();
    assert!(Unit::open(&array.image(), Config::default()).is_err());
    assert!(Unit::create(&array.image(), 512, Config::default()).is_ok());
}
