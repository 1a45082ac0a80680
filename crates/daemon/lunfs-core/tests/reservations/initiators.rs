//! An array that admits writes by initiator instead of by path, as LIO does in one portal group.

use std::rc::Rc;

use super::fixture::*;
use super::intents::{with_intents, write};

fn admit_by_machine(san: &San) {
    san.array.borrow_mut().admit_by_initiator(|nexus| nexus.0 / 10);
}

/// Replaces each path by a new session. The array keeps the keys of the old ones.
fn log_in_again(machine: &Rc<Machine>) {
    let old = machine.paths.borrow().clone();
    machine.first_listed.set(old.len() as u32);
    machine.paths.borrow_mut().extend(old.iter().map(|nexus| Nexus(nexus.0 + 2)));
}

/// Its old registrations admitted the new paths, so `mount` took the array for one that cannot
/// fence.
#[test]
fn the_last_host_mounts_again_after_a_new_login() {
    with_intents(async |san| {
        admit_by_machine(san);
        let host = san.host(1).await;
        let id = host.create().await;
        host.leave().await;
        log_in_again(&host.machine);
        let again = host.machine.mount().await.expect("mount");
        write(&again, id, 2).await;
        san.until(0..30_000, &|| san.listed(host.key()) == 0).await;
        write(&again, id, 3).await;
    });
}

/// The array refused its writes although it listed its key. The host logged that writes continue,
/// until it was fenced.
#[test]
fn a_host_registers_anew_after_the_key_of_an_old_session_was_removed() {
    with_intents(async |san| {
        admit_by_machine(san);
        let (peer, host) = (san.host(1).await, san.host(2).await);
        let id = host.create().await;
        san.register(Nexus(29), key(29));
        san.remove(key(29));
        assert!(!san.array.borrow().admits(Nexus(20)));
        san.takes(0..2000, write(&host, id, 2)).await;
        san.sleep(30_000).await;
        assert_eq!((host.stopped(), peer.counters().takeovers), (None, 0));
        assert_eq!(host.counters().registrations_restored, 1);
    });
}

#[test]
fn writes_that_stay_refused_do_not_count_as_continued() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.set_rule(|name| matches!(name, "test" | "compare").then_some(Mishap::Refuse));
        host.stops(120_000..135_000, "refuses our writes").await;
        assert_eq!(host.counters().registrations_restored, 0);
    });
}

/// Each would admit the other's writes by registering, so neither could be fenced.
#[test]
fn a_second_machine_with_the_same_initiator_name_is_refused() {
    with_intents(async |san| {
        san.array.borrow_mut().admit_by_initiator(|_| 0);
        let _first = san.host(1).await;
        assert_outcome(san.machine(2).mount().await, Err("its own initiator name"));
    });
}

#[test]
fn the_host_that_renews_a_lost_reservation_remembers_it() {
    with_san(async |san| {
        let first = san.host(1).await;
        first.leave().await;
        let host = first.machine.mount().await.expect("mount");
        assert_eq!(host.reservation_lost(), None);
        san.array.take();
        san.until(0..3000, &|| san.kind().is_some()).await;
        san.sleep(60_000).await;
        assert_eq!(host.reservation_lost().map(|ago| ago.as_secs()), Some(60));
    });
}
