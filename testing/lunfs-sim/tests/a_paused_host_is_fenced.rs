//! A paused host loses its slot and can no longer write.

use std::cell::Cell;
use std::rc::Rc;

use lunfs_format::{INTENT_COPIES, IntentRecord, Locking, Position, SECTOR};
use lunfs_sim::lun::array::Aborts;
use lunfs_sim::lun::faults::{MILLISECOND, SECOND};
use lunfs_sim::script::{Host, Sim};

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
    let owner = sim.world.running(sleeper.0).expect("no host is fenced within the lease");
    assert!(sim.world.executor.is_paused(owner), "it has reached its write");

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

/// The heir of a claim cannot know that the fence was confirmed, and has seen no heartbeat of the
/// paused host. The checkers took the fence for over, since the first claimer had begun its replay.
#[test]
fn an_inherited_fence_preempts_a_paused_host_which_then_continues() {
    let name = "an_inherited_fence_preempts_a_paused_host_which_then_continues";
    let sim = Sim::on_array(name, 1, Locking::CompareAndWrite, Aborts::Instant);
    let [victim, first, heir] = sim.hosts();
    let owner = |host: Host| sim.world.running(host.0).expect("it runs");
    let file = sim.create(victim, "disk");
    sim.write(victim, file, 0, &[1; 8192]);
    sim.sync(victim, file);
    sim.run_for(5 * SECOND);
    let fenced = owner(victim);
    sim.start(first, async |volume| volume.fence_host("host0").await);
    sim.crash(victim);
    sim.run_until(|sim| sim.world.checkers.is_in_recovery(fenced));
    sim.crash(first);

    // Without proof, the heir waits for late writes, and does not monitor other hosts meanwhile.
    let has_claimed = Rc::new(Cell::new(false));
    let noted = Rc::clone(&has_claimed);
    sim.world.checkers.on_claim(move |_| noted.set(true));
    sim.run_until(|_| has_claimed.get());
    sim.world.lun.lose_reservations();
    sim.run_for(5 * SECOND);
    let paused = Host(3);
    sim.begin(paused);
    let key = sim.volume(paused).key().expect("it is registered");
    sim.pause(paused, 45 * SECOND);

    sim.run_until(|sim| !sim.world.lun.reservation_status().keys.contains(&key));
    assert_eq!(sim.volume(heir).counters().takeovers, 1, "only the first claimer is recovered");
    sim.run_for(120 * SECOND);
    assert_eq!(sim.read(paused, file, 0..8192), [1; 8192]);
    sim.write(paused, file, 0, &[2; 8192]);
    assert_eq!(sim.read(heir, file, 0..8192), [2; 8192]);
    sim.check();
}

/// Whether the intent record of a host names this sector.
fn has_announced(sim: &Sim, host: Host, sector: u64) -> bool {
    let volume = sim.volume(host);
    let position = Position::of(volume.key().expect("it is registered"));
    let superblock = volume.superblock();
    (0..INTENT_COPIES).any(|copy| {
        let bytes = sim.world.lun.peek(position.offset(copy, superblock.logical_block), SECTOR);
        let record = IntentRecord::decode(&bytes, superblock.volume, position, copy);
        record.is_ok_and(|record| record.sectors.contains(&sector))
    })
}

/// The record of a dead claimer blocks the heartbeats of its victim, which so cannot show a fence
/// that it is alive. The checkers took it for healthy, and the loss of its key for a fault.
#[test]
fn a_host_behind_the_record_of_a_dead_claimer_loses_its_key_and_no_data() {
    let name = "a_host_behind_the_record_of_a_dead_claimer_loses_its_key_and_no_data";
    let sim = Sim::on_array(name, 1, Locking::Intents, Aborts::Never);
    // The higher position withdraws its record, which then is no reason for a preemption.
    let [claimer, survivor, blocked] = sim.hosts();
    let file = sim.create(blocked, "disk");
    sim.write(blocked, file, 0, &[1; 8192]);
    sim.sync(blocked, file);
    sim.run_for(15 * SECOND);
    let volume = sim.volume(blocked);
    let key = volume.key().expect("it is registered");
    let slot = volume.superblock().geometry().slot_offset(volume.slot());
    sim.start(claimer, async |volume| volume.fence_host("host2").await);
    sim.run_until(|sim| has_announced(sim, claimer, slot));
    sim.crash(claimer);

    sim.run_until(|sim| !sim.world.lun.reservation_status().keys.contains(&key));
    sim.run_for(150 * SECOND);
    assert_eq!(sim.read(survivor, file, 0..8192), [1; 8192]);
    sim.check();
}
