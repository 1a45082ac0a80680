//! Storage that writes all records of a slot at once: a host that is stopped while it rings another
//! one keeps that from its heartbeat.

use lunfs_sim::disk::faults::SECOND;
use lunfs_sim::script::{Host, Sim};

/// Within this time a stopped host is fenced, whoever it blocks.
const FENCED: u64 = 20 * SECOND;

fn begin(name: &str) -> Sim {
    // Of this seed the disk has blocks of 512 bytes.
    let sim = Sim::with_seed(name, 1);
    sim.share_units();
    sim
}

/// Stops a host while it has the units of others.
fn stop_ringing(sim: &Sim, stopped: Host, rung: &[Host]) {
    for host in rung {
        assert!(sim.keep_unit(stopped, *host, SECOND));
    }
    sim.pause(stopped, 200 * SECOND);
}

fn must_write(sim: &Sim, host: Host) {
    sim.create(host, &format!("made by {host:?}"));
}

/// The blocked host was suspended for ever: it did not believe in the silence of others while its
/// own heartbeats failed.
#[test]
fn the_blocked_host_fences_the_stopped_one() {
    let sim = begin("the_blocked_host_fences_the_stopped_one");
    let [healthy, stopped] = sim.hosts();
    must_write(&sim, stopped);
    stop_ringing(&sim, stopped, &[healthy]);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(stopped));
    assert!(sim.now() - began < FENCED, "it took {} ns", sim.now() - began);
    must_write(&sim, healthy);
    sim.check();
}

/// A third host saw two silent ones, and fenced whichever it looked at first.
#[test]
fn a_third_host_spares_the_blocked_one() {
    let sim = begin("a_third_host_spares_the_blocked_one");
    let [one, other, stopped, third] = sim.hosts();
    stop_ringing(&sim, stopped, &[one, other]);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(stopped));
    assert!(sim.now() - began < FENCED, "it took {} ns", sim.now() - began);
    sim.run_for(60 * SECOND);
    for host in [one, other, third] {
        assert!(sim.is_alive(host), "{host:?} was healthy");
        must_write(&sim, host);
    }
    sim.check();
}

/// Two hosts that are stopped together, each with the unit of the other one, excuse nobody.
#[test]
fn hosts_that_block_each_other_are_both_fenced() {
    let sim = begin("hosts_that_block_each_other_are_both_fenced");
    let [one, other, third] = sim.hosts();
    assert!(sim.keep_unit(one, other, SECOND) && sim.keep_unit(other, one, SECOND));
    sim.pause(one, 200 * SECOND);
    sim.pause(other, 200 * SECOND);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(one) && !sim.is_alive(other));
    assert!(sim.now() - began < FENCED, "it took {} ns", sim.now() - began);
    must_write(&sim, third);
    sim.check();
}

/// The storage takes no writes, so a host cannot finish what it began with the unit of another one.
/// That one can still read: to it, all others are silent.
#[test]
fn a_stall_with_a_unit_in_use_kills_nobody() {
    let sim = begin("a_stall_with_a_unit_in_use_kills_nobody");
    let hosts: [_; 3] = sim.hosts();
    assert!(sim.keep_unit(hosts[1], hosts[0], 40 * SECOND));
    sim.stall_writes(40 * SECOND);
    sim.run_for(60 * SECOND);
    for host in hosts {
        assert!(sim.is_alive(host), "{host:?} was healthy");
        must_write(&sim, host);
    }
    sim.check();
}
