//! Gateways that show one LUN, but keep separate keys (R42).

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::Tuning;
use lunfs_core::env::{Fabric, ReservationStatus};

use super::fixture::*;
use super::intents::with_intents;

const SEPARATE: Result<(), &str> = Err("separate reservations");

#[test]
fn a_machine_with_paths_to_two_gateways_is_refused_and_leaves_no_key() {
    with_san(async |san| {
        san.behind_gateway.replace(vec![Nexus(11)]);
        assert_outcome(san.machine(1).mount().await, SEPARATE);
        assert_eq!(san.status(), ReservationStatus::default());
        assert_outcome(san.machine(1).tune(Tuning::default(), false).await, SEPARATE);
        assert_eq!([san.status().keys, san.gateway.borrow().status().keys], [[], []]);
    });
}

#[test]
fn gateways_with_equal_keys_and_reservations_are_told_apart() {
    with_san(async |san| {
        san.reserve(AllRegistrants);
        san.gateway.replace(san.array.borrow().clone());
        san.behind_gateway.replace(vec![Nexus(11)]);
        assert_outcome(san.machine(1).mount().await, SEPARATE);
    });
}

/// Both mounted, and a fence of either succeeded without removing a key.
#[test]
fn a_machine_behind_another_gateway_is_refused_and_the_first_goes_on() {
    let scenario = async |san: &Rc<San>| {
        san.behind_gateway.replace(vec![Nexus(20), Nexus(21)]);
        let first = san.host(1).await;
        assert_outcome(san.takes(3000..8000, san.machine(2).mount()).await, SEPARATE);
        assert_eq!(san.gateway.borrow().status(), ReservationStatus::default());
        first.create().await;
        assert_eq!((san.get(1).state, first.separate_reservations()), (Free, None));
    };
    with_san(scenario);
    with_intents(scenario);
}

#[test]
fn machines_that_boot_together_behind_two_gateways_do_not_both_mount() {
    with_san(async |san| {
        san.behind_gateway.replace(vec![Nexus(20), Nexus(21)]);
        let (first, second) = join(san.machine(1).mount(), san.machine(2).mount()).await;
        assert_outcome(first.and(second), SEPARATE);
    });
}

#[test]
fn a_host_that_has_only_lost_its_key_keeps_no_other_out() {
    with_san(async |san| {
        let first = san.host(1).await;
        first.machine.once("register", || Some(Mishap::Wait(2500)));
        san.array.take();
        let second = san.host(2).await;
        assert_eq!((san.listed(first.key()), second.separate_reservations()), (2, None));
    });
}

/// Such a host may be of an older version, which does not check.
#[test]
fn a_host_behind_another_gateway_is_reported_and_never_counts_as_fenced() {
    for is_ordered in [false, true] {
        with_san(async move |san| {
            let (first, second) = (san.host(1).await, san.host(2).await);
            san.gateway.replace(san.array.borrow().clone());
            san.behind_gateway.replace(vec![Nexus(20), Nexus(21)]);
            san.remove(second.key());
            if is_ordered {
                assert_outcome(first.fence_host("host2").await, SEPARATE);
            }
            san.until(0..40_000, &|| first.separate_reservations().is_some()).await;
            assert_eq!(second.stopped(), None);
            second.is_paused.set(true);
            san.sleep(120_000).await;
            assert_eq!(first.counters().takeovers, 0);
        });
    }
}

#[test]
fn a_new_path_to_another_gateway_is_reported_and_gets_no_key() {
    with_san(async |san| {
        let host = san.host(1).await;
        san.sleep(1000).await;
        san.behind_gateway.replace(vec![host.machine.add_path()]);
        host.machine.fabric.set(Fabric { outages: 1, ..Fabric::default() });
        san.sleep(3000).await;
        host.machine.once("status on", || Some(Mishap::Fail));
        san.until(2000..7000, &|| host.separate_reservations().is_some()).await;
        assert!(host.is_lease_expired() && san.gateway.borrow().status().keys.is_empty());
        host.machine.down.set(Some(Nexus(12)));
        san.sleep(60_000).await;
        assert!(host.separate_reservations().is_some(), "the path may come back");
        host.machine.paths.borrow_mut().pop();
        host.machine.fabric.set(Fabric { outages: 2, ..Fabric::default() });
        san.until(0..5000, &|| host.separate_reservations().is_none()).await;
        host.create().await;
    });
}
