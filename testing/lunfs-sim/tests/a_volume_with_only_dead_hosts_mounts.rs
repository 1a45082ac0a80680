//! A volume can be mounted even if every slot belongs to a dead host.

use lunfs_sim::lun::faults::{Rates, SECOND};
use lunfs_sim::script::{Host, Sim};

/// Slots of the scripted volume.
const SLOTS: usize = 64;

/// Hosts die right after acquiring a slot until none is free. The checkers observe the next host's
/// recovery without a slot, on a LUN with doubled and in-doubt requests.
#[test]
fn every_slot_has_a_dead_host_and_the_next_one_mounts() {
    let sim = Sim::named("every_slot_has_a_dead_host_and_the_next_one_mounts");
    let [first] = sim.hosts();
    let file = sim.create(first, "kept");
    sim.write(first, file, 0, &[7; 8192]);
    sim.sync(first, file);
    sim.crash(first);
    for _ in 1..SLOTS {
        sim.die_joining(Host(1));
    }
    sim.set_rates(Rates { compare_in_doubt: 100_000, doubled: 100_000, ..Rates::NONE });
    sim.begin(Host(2));
    assert_eq!(sim.volume(Host(2)).counters().takeovers_alone, 1);
    sim.set_rates(Rates::NONE);
    assert_eq!(sim.read(Host(2), file, 0..8192), vec![7; 8192]);
    sim.run_for(100 * SECOND);
    sim.check();
}
