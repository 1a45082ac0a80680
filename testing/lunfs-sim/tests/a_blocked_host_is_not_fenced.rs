//! On storage that writes a whole slot at once, a host paused while ringing a doorbell blocks the
//! other host's heartbeat.

use lunfs_sim::lun::faults::SECOND;
use lunfs_sim::script::{Host, Sim};

/// Time within which a paused host must be fenced.
const FENCED: u64 = 20 * SECOND;

fn begin(name: &str) -> Sim {
    // This seed has 512-byte logical blocks.
    let sim = Sim::with_seed(name, 1);
    sim.share_units();
    sim
}

/// Pauses a host while it holds the units of others.
fn pause_while_ringing(sim: &Sim, paused: Host, rung: &[Host]) {
    for host in rung {
        assert!(sim.hold_unit(paused, *host, SECOND));
    }
    sim.pause(paused, 200 * SECOND);
}

fn assert_writable(sim: &Sim, host: Host) {
    sim.create(host, &format!("made by {host:?}"));
}

/// The blocked host's lease once stayed expired for ever: it did not count the silence of others
/// while its own heartbeats failed.
#[test]
fn the_blocked_host_fences_the_stopped_one() {
    let sim = begin("the_blocked_host_fences_the_stopped_one");
    let [healthy, paused] = sim.hosts();
    assert_writable(&sim, paused);
    pause_while_ringing(&sim, paused, &[healthy]);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(paused));
    assert!(sim.now() - began < FENCED, "it took {} ns", sim.now() - began);
    assert_writable(&sim, healthy);
    sim.check();
}

/// A third host once saw two silent hosts and fenced whichever it checked first.
#[test]
fn a_third_host_spares_the_blocked_one() {
    let sim = begin("a_third_host_spares_the_blocked_one");
    let [one, other, paused, third] = sim.hosts();
    pause_while_ringing(&sim, paused, &[one, other]);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(paused));
    assert!(sim.now() - began < FENCED, "it took {} ns", sim.now() - began);
    sim.run_for(60 * SECOND);
    for host in [one, other, third] {
        assert!(sim.is_alive(host), "{host:?} was healthy");
        assert_writable(&sim, host);
    }
    sim.check();
}

/// Two paused hosts that hold each other's unit are not excused.
#[test]
fn hosts_that_block_each_other_are_both_fenced() {
    let sim = begin("hosts_that_block_each_other_are_both_fenced");
    let [one, other, third] = sim.hosts();
    assert!(sim.hold_unit(one, other, SECOND) && sim.hold_unit(other, one, SECOND));
    sim.pause(one, 200 * SECOND);
    sim.pause(other, 200 * SECOND);
    let began = sim.now();
    sim.run_until(|sim| !sim.is_alive(one) && !sim.is_alive(other));
    // The two takeovers run one after the other.
    assert!(sim.now() - began < FENCED + 5 * SECOND, "it took {} ns", sim.now() - began);
    assert_writable(&sim, third);
    sim.check();
}

/// Writes stall while a host holds another's unit. The blocked host can still read, and sees all
/// others as silent.
#[test]
fn a_stall_with_a_unit_in_use_fences_no_host() {
    let sim = begin("a_stall_with_a_unit_in_use_kills_nobody");
    let hosts: [_; 3] = sim.hosts();
    assert!(sim.hold_unit(hosts[1], hosts[0], 40 * SECOND));
    sim.stall_writes(40 * SECOND);
    sim.run_for(60 * SECOND);
    for host in hosts {
        assert!(sim.is_alive(host), "{host:?} was healthy");
        assert_writable(&sim, host);
    }
    sim.check();
}
