//! A crash delays the other hosts and has no other effect on them.

use std::collections::BTreeSet;

use lunfs_format::{BOARD_START, HEARTBEAT_START, INTENTS_START, Locking};
use lunfs_sim::lun::array::{Aborts, StuckWrite};
use lunfs_sim::lun::faults::SECOND;
use lunfs_sim::script::Sim;

/// The owner of a disk image makes one write durable, starts a second, and dies. The survivor gets
/// the lock within seconds, and finds the durable data or the later write, whole blocks of either,
/// on a volume that needs no repair.
#[test]
fn a_survivor_inherits_a_whole_file() {
    let sim = Sim::named("a_survivor_inherits_a_whole_file");
    let [owner, survivor] = sim.hosts();

    let image = sim.create(owner, "vm.img");
    sim.write(owner, image, 0, &[b'd'; 64 * 1024]);
    sim.sync(owner, image);
    sim.start_write(owner, image, 0, &[b'u'; 64 * 1024]);
    sim.run_for(40_000);
    let died_at = sim.crash(owner);

    assert_eq!(sim.find(survivor, "vm.img"), Some(image), "an fsynced file has its name");
    let found = sim.read(survivor, image, 0..64 * 1024);
    assert!(sim.now() < died_at + 10 * SECOND, "the liveness lock is free: no need to wait");
    assert_eq!(found.len(), 64 * 1024);
    for block in found.chunks(512) {
        let is_whole = block.iter().all(|&byte| byte == block[0]);
        assert!(is_whole && matches!(block[0], b'd' | b'u'), "torn inside of a logical block");
    }
    assert_eq!(sim.read(survivor, image, 0..64 * 1024), found, "a second read is the same");

    sim.write(survivor, image, 4096, b"mine now");
    sim.sync(survivor, image);
    sim.check();
}

/// A crash at any stage of an fsync leaves the old or the new state.
#[test]
fn a_death_during_fsync_leaves_the_old_or_the_new() {
    let mut sizes = BTreeSet::new();
    for stage in 0..40 {
        let sim = Sim::with_seed("a_death_during_fsync_leaves_the_old_or_the_new", stage);
        let [owner, survivor] = sim.hosts();
        let file = sim.create(owner, "log");
        sim.write(owner, file, 0, &[1; 5000]);
        sim.sync(owner, file);
        sim.write(owner, file, 5000, &[2; 5000]);
        sim.start(owner, |volume| async move { volume.data.fsync(file).await });
        sim.run_for(stage * 50_000);
        sim.crash(owner);

        let found = sim.read(survivor, file, 0..20_000);
        assert!(found.len() == 5000 || found.len() == 10_000, "{} bytes", found.len());
        assert!(found[..5000].iter().all(|&byte| byte == 1));
        assert!(found[5000..].iter().all(|&byte| byte == 2), "the appended data is intact");
        sizes.insert(found.len());
        sim.check();
    }
    assert_eq!(sizes.len(), 2, "the deaths do not span the fsync: {sizes:?}");
}

/// A failed hint does not end its host, so its path can lose the key unnoticed. The checkers took
/// it for a write that the recovery must wait for.
#[test]
fn a_hint_that_lands_after_the_recovery_of_its_host_harms_nothing() {
    let name = "a_hint_that_lands_after_the_recovery_of_its_host_harms_nothing";
    let sim = Sim::on_array(name, 1, Locking::CompareAndWrite, Aborts::Never);
    let [writer, other, third] = sim.hosts();
    let file = sim.create(writer, "disk");
    sim.write(writer, file, 0, &[1; 8192]);
    sim.sync(writer, file);
    let owner = sim.world.running(writer.0).expect("it runs");
    let aim = Some((BOARD_START.offset(), INTENTS_START.offset()));
    let until = sim.now() + 45 * SECOND;
    sim.world.lun.stick_write(owner, StuckWrite { until, fails: true, takes_path_down: true, aim });
    // It announces that this host is overdue.
    sim.pause(third, 4 * SECOND);
    sim.run_for(5 * SECOND);
    sim.pause(writer, 16 * SECOND);
    sim.run_for(22 * SECOND);
    sim.crash(writer);
    sim.begin(writer);
    assert_eq!(sim.read(writer, file, 0..8192), [1; 8192]);
    assert!(!sim.world.lun.writes_in_array(owner).is_empty(), "the recovery has not waited");
    sim.write(writer, file, 0, &[2; 8192]);
    sim.run_for(30 * SECOND);
    assert_eq!(sim.read(other, file, 0..8192), [2; 8192]);
    sim.check();
}

/// The victim must not write its slot while that claim may land. The checkers took it for healthy.
#[test]
fn a_claim_that_a_dead_host_has_announced_is_completed_by_another() {
    let name = "a_claim_that_a_dead_host_has_announced_is_completed_by_another";
    let sim = Sim::on_array(name, 1, Locking::Intents, Aborts::Never);
    let [victim, claimer, third] = sim.hosts();
    let file = sim.create(victim, "disk");
    sim.write(victim, file, 0, &[1; 8192]);
    sim.sync(victim, file);
    sim.run_for(SECOND / 4);
    let owner = sim.world.running(claimer.0).expect("it runs");
    let aim = Some((INTENTS_START.offset(), HEARTBEAT_START.offset()));
    let until = sim.now() + 20 * SECOND;
    let stuck = StuckWrite { until, fails: false, takes_path_down: false, aim };
    sim.world.lun.stick_write(owner, stuck);
    sim.start(claimer, async |volume| volume.fence_host("host0").await);
    sim.run_for(SECOND / 4);
    sim.crash(claimer);
    sim.run_for(180 * SECOND);
    assert!(!sim.is_alive(victim), "the record has not named its slot");
    assert_eq!(sim.read(third, file, 0..8192), [1; 8192]);
    sim.check();
}
