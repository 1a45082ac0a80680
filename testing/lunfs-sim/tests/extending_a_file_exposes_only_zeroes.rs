//! Extending a file exposes only zeroes, even after a crash.

use lunfs_core::{FileId, SetAttr};
use lunfs_sim::script::{Host, Sim};

const EXTENT: u64 = 256 * 1024;

/// Extends a file of sevens, and checks for sevens up to its old size and zeroes beyond.
fn grows_over_zeroes(sim: &Sim, host: Host, file: FileId, end: u64) {
    let found = sim.with(host, move |v| async move { v.files.getattr(file).await });
    let size = found.expect("it has a name").size;
    let longer = SetAttr { size: Some(end), ..SetAttr::default() };
    let set = sim.with(host, move |v| async move { v.files.setattr(file, longer).await });
    set.expect("it can grow");
    let before = sim.read(host, file, 0..size);
    assert!(before.iter().all(|&byte| byte == 7), "a hole within the file's size");
    let beyond = sim.read(host, file, size..end);
    assert!(beyond.iter().all(|&byte| byte == 0), "old bytes beyond byte {size}");
}

/// Many extents are written without fsync, and the host dies with some of their map entries in the
/// journal. Entries were once logged before the size that covers them, so extending the file
/// exposed old bytes.
#[test]
fn a_crash_while_a_file_grows_leaves_no_bytes_beyond_its_end() {
    for blocks in [41, 60, 100] {
        let name = "a_crash_while_a_file_grows_leaves_no_bytes_beyond_its_end";
        let sim = Sim::with_seed(name, blocks);
        let [owner, survivor] = sim.hosts();
        let file = sim.create(owner, "file");
        sim.sync(owner, file);
        for number in 0..blocks {
            sim.write(owner, file, number * EXTENT, &vec![7; 256 * 1024]);
        }
        sim.run_for(200_000_000);
        sim.crash(owner);

        grows_over_zeroes(&sim, survivor, file, 2 * blocks * EXTENT);
        sim.check();
    }
}

/// A write spans several transactions. A crash between them leaves a prefix of it and nothing
/// beyond.
#[test]
fn a_crash_within_one_large_write_leaves_a_part_of_it_from_its_beginning() {
    for stage in 0..12 {
        let name = "a_crash_within_one_large_write_leaves_a_part_of_it_from_its_beginning";
        let sim = Sim::with_seed(name, stage);
        let [owner, survivor] = sim.hosts();
        let file = sim.create(owner, "file");
        sim.sync(owner, file);
        sim.start(owner, move |volume| async move {
            let wrote = volume.data.write(file, 0, vec![7; 100 * 256 * 1024]).await;
            wrote.and(volume.data.fsync(file).await)
        });
        sim.run_for(10_000_000 + stage * 3_000_000);
        sim.crash(owner);

        grows_over_zeroes(&sim, survivor, file, 120 * EXTENT);
        sim.check();
    }
}
