//! A paused host loses its slot and can no longer write.

use lunfs_sim::lun::faults::{MILLISECOND, SECOND};
use lunfs_sim::script::Sim;

/// The host is paused between the lease check and the device (SIGSTOP, page fault, hypervisor). Its
/// write must not land once another host owns the file.
#[test]
fn a_paused_host_is_killed_and_none_of_its_bytes_land_after_takeover() {
    let sim = Sim::named("a_paused_host_is_killed_and_none_of_its_bytes_land_after_takeover");
    let [sleeper, survivor] = sim.hosts();
    let file = sim.create(sleeper, "disk");
    sim.write(sleeper, file, 0, &[1; 32 * 1024]);
    sim.sync(sleeper, file);

    sim.pause_at_write(sleeper, 60 * SECOND);
    sim.start_write(sleeper, file, 0, &[2; 32 * 1024]);
    sim.run_for(SECOND);
    assert!(sim.is_alive(sleeper), "no host is fenced within the lease");

    let found = sim.read(survivor, file, 0..32 * 1024);
    assert!(!sim.is_alive(sleeper), "its locks are taken only after it was killed");
    assert!(sim.now() < 40 * SECOND, "it took {} ns", sim.now());
    assert_eq!(found, vec![1; 32 * 1024], "the write never reached the device");

    sim.write(survivor, file, 0, &[3; 32 * 1024]);
    sim.sync(survivor, file);
    sim.run_for(100 * SECOND);
    assert_eq!(sim.read(survivor, file, 0..32 * 1024), vec![3; 32 * 1024]);
    sim.check();
}

/// After a pause shorter than the silence limit, the host renews its expired lease and resumes.
#[test]
fn a_short_pause_costs_nothing() {
    let sim = Sim::named("a_short_pause_costs_nothing");
    let [sleeper, other] = sim.hosts();
    let file = sim.create(sleeper, "disk");
    sim.write(sleeper, file, 0, &[1; 8192]);

    sim.pause(sleeper, 7 * SECOND);
    sim.run_for(8 * SECOND);

    assert!(sim.is_alive(sleeper));
    sim.write(sleeper, file, 0, &[2; 8192]);
    assert_eq!(sim.read(other, file, 0..8192), vec![2; 8192]);
    sim.check();
}

/// A stall of the whole LUN must not make any host appear dead.
#[test]
fn a_common_stall_fences_no_host() {
    let sim = Sim::named("a_common_stall_fences_no_host");
    let hosts: [_; 3] = sim.hosts();
    let file = sim.create(hosts[0], "disk");
    sim.write(hosts[0], file, 0, &[1; 8192]);

    sim.stall(30 * SECOND);
    sim.run_for(40 * SECOND);

    for host in hosts {
        assert!(sim.is_alive(host), "{host:?} was killed by a common stall");
        assert_eq!(sim.read(host, file, 0..8192), vec![1; 8192]);
    }
    sim.run_for(100 * MILLISECOND);
    sim.check();
}
