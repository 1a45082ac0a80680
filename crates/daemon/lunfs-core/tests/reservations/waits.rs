//! The waits of a fence for the victim's lease, and for an abort that was not seen (R16).

use lunfs_format::Heartbeat;

use super::fixture::*;
use crate::support::while_serving;

/// Forges a silent host whose key is not registered.
fn without_key(san: &San, slot: u32) {
    san.crashed(slot, |it| it.fence_key = Some(key(slot.into())));
}

/// Forges a host in slot 1 that the live host in slot 2 has claimed for `ms`.
async fn claimed_for(san: &San, ms: u64, edit: impl FnOnce(&mut Heartbeat)) {
    san.crashed(2, |_| {});
    san.crashed(1, |slot| claim_by(slot, 2));
    san.edit(1, edit);
    while_serving(san.keep_alive(2), san.sleep(ms)).await;
}

/// Ends the incarnation of the claimer in slot 2, and waits until `heir` has claimed slot 1.
async fn inherit(san: &San, heir: &Host) {
    san.edit(2, |slot| *slot = Heartbeat::free(slot.slot, lunfs_format::Incarnation(2), 1));
    let is_claimed = || san.get(1).claimer == Some(heir.me()) || san.get(1).state == Free;
    san.until(0..50_000, &is_claimed).await;
}

/// Each takeover waited one lease of its own. Behind 30 hosts that had died as claimers, operations
/// on locks of the first one failed after two minutes, although recovery was progressing.
#[test]
fn a_chain_of_dead_claimers_costs_one_wait() {
    with_san(async |san| {
        let heir = san.host(1).await;
        for slot in 1..=10 {
            without_key(san, slot);
            san.edit(slot, |it| claim_by(it, slot + 1));
        }
        san.mark_used(11);
        heir.recovers(1, 40_000..44_000).await;
        heir.recovers(10, 0..500).await;
    });
}

/// As after a power loss of the array and all machines.
#[test]
fn silent_hosts_whose_keys_vanished_cost_one_wait_together() {
    with_san(async |san| {
        (1..=10).for_each(|slot| without_key(san, slot));
        let survivor = san.takes(46_000..60_000, san.host(1)).await;
        survivor.recovers(10, 0..500).await;
    });
}

/// The array may lose a claim from its cache, after which the victim renews its lease.
#[test]
fn the_wait_for_a_lease_counts_from_the_claim_after_the_last_heartbeat() {
    type Edit = fn(&mut Heartbeat);
    let cases: [(Edit, _); 3] = [
        (|_| {}, 0..500),
        (|slot| slot.counter += 1, 2000..4500),
        (|slot| slot.incarnation.0 += 1, 2000..4500),
    ];
    for (edit, ms) in cases {
        with_san(async move |san| {
            let heir = san.host(1).await;
            // Less than the silence timeout, after which no lease is awaited.
            claimed_for(san, 3000, |_| {}).await;
            san.edit(1, |slot| slot.claim_attempts += 1);
            while_serving(san.keep_alive(2), san.sleep(3000)).await;
            san.edit(1, edit);
            inherit(san, &heir).await;
            heir.recovers(1, ms).await;
        });
    }
}

/// After either event a write of the victim may have entered the array, and nothing has aborted it.
#[test]
fn a_heartbeat_or_a_lost_reservation_restarts_the_wait_for_a_vanished_key() {
    type Event = fn(&San);
    let cases: [(Event, _); 3] = [
        (|_| {}, 0..2500),
        (|san| san.edit(1, |slot| slot.counter += 1), 40_000..48_000),
        (|san| drop(san.array.take()), 40_000..48_000),
    ];
    for (event, ms) in cases {
        with_san(async move |san| {
            let heir = san.host(1).await;
            claimed_for(san, 60_000, |slot| slot.fence_key = Some(key(1))).await;
            event(san);
            futures_util::future::join(inherit(san, &heir), heir.recovers(1, ms)).await;
        });
    }
}

/// It still has a lease, so it can register again and write without another heartbeat.
#[test]
fn the_missing_key_of_a_live_host_does_not_start_the_wait() {
    with_san(async |san| {
        let survivor = san.host(1).await;
        san.crashed(1, |slot| {
            (slot.fence_key, slot.timing) = (Some(key(1)), lunfs_format::Timing::CALM);
        });
        san.sleep(14_000).await;
        san.edit(1, |slot| slot.state = Dead);
        survivor.recovers(1, 40_000..44_000).await;
    });
}
