//! Each operation needs a bounded number of LUN requests, regardless of the volume's contents, with
//! a warm cache and right after a mount (cold).

use lunfs_core::{Access, DiskVersion, FileId, FileKind, RenameMode, SetAttr};
use lunfs_sim::lun::faults::SECOND;
use lunfs_sim::script::{Host, Sim};
use lunfs_sim::workload::new_file;

/// Requests of a host's own services that may fall into the time of one operation.
const SERVICES: u64 = 4;

/// How many requests an operation makes, its host's services included.
fn cost(sim: &Sim, operation: impl FnOnce()) -> u64 {
    sim.run_for(10 * SECOND);
    let before = sim.world.lun.requests();
    operation();
    sim.world.lun.requests() - before
}

fn assert_within(what: &str, cost: u64, bound: u64) {
    assert!(cost <= bound + SERVICES, "{what}: {cost} requests; bound {bound} + {SERVICES}");
}

fn lookup(sim: &Sim, host: Host, name: &str) -> FileId {
    sim.find(host, name).expect("it is there")
}

#[test]
fn each_operation_costs_few_requests() {
    let sim = Sim::named("each_operation_costs_few_requests");
    let [host] = sim.hosts();
    for number in 0..150 {
        sim.create(host, &format!("file{number}"));
    }
    let file = sim.create(host, "f");
    let create = cost(&sim, || {
        sim.create(host, "g");
    });
    let write = cost(&sim, || sim.write(host, file, 0, &[1; 4096]));
    let sync = cost(&sim, || sim.sync(host, file));
    let over = cost(&sim, || sim.write(host, file, 0, &[2; 4096]));
    let read = cost(&sim, || drop(sim.read(host, file, 0..4096)));
    let find = cost(&sim, || {
        lookup(&sim, host, "g");
    });
    let again = cost(&sim, || {
        lookup(&sim, host, "g");
    });
    let stat = cost(&sim, || {
        sim.with(host, move |volume| async move { volume.files.getattr(file).await })
            .expect("works");
    });
    let opened = |access| {
        cost(&sim, || {
            let opened = sim.with(host, move |v| async move {
                v.files.open(file, access).await?;
                v.files.close(file, access);
                Ok::<_, lunfs_core::Error>(())
            });
            opened.expect("opens");
        })
    };
    let (open, open_to_write) = (opened(Access::Read), opened(Access::Write));
    let rename = cost(&sim, || {
        sim.with(host, |v| async move {
            v.dirs.rename(v.root(), b"g", v.root(), b"h", RenameMode::Replace).await
        })
        .expect("works");
    });
    let cut = cost(&sim, || {
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        sim.with(host, move |volume| async move { volume.files.setattr(file, set).await })
            .expect("works");
    });
    let unlink = cost(&sim, || {
        sim.with(host, |v| async move { v.dirs.unlink(v.root(), b"h").await }).expect("works");
    });
    let make = cost(&sim, || {
        sim.with(host, |v| async move {
            v.dirs.create(v.root(), b"d", new_file(FileKind::Directory)).await.map(drop)
        })
        .expect("works");
    });
    let costs = [
        ("create", create, 6),
        ("mkdir", make, 6),
        ("write of a new block", write, 4),
        ("fsync", sync, 8),
        ("write over a block", over, 1),
        ("read", read, 1),
        ("lookup", find, 4),
        ("lookup again", again, 4),
        ("getattr", stat, 1),
        ("open for reading", open, 0),
        ("open for writing", open_to_write, 0),
        ("rename", rename, 6),
        ("truncate", cut, 6),
        ("unlink", unlink, 6),
    ];
    for (what, cost, bound) in costs {
        assert_within(what, cost, bound);
    }
    sim.check();
}

/// A disk of 1 TiB with blocks all over it, and 20 snapshots.
#[test]
fn each_operation_on_a_disk_costs_few_requests() {
    let sim = Sim::named("each_operation_on_a_disk_costs_few_requests");
    let [host] = sim.hosts();
    let new = || new_file(FileKind::File);
    let disk = sim.with(host, move |v| async move {
        v.disks.create_disk(v.root(), b"disk", new(), 1 << 40).await.map(|attr| attr.id)
    });
    let disk = disk.expect("works");
    let opened = sim.with(host, move |v| async move { v.files.open(disk, Access::Write).await });
    opened.expect("opens");
    let freeze = |host, name: String| {
        sim.with(host, move |v| async move { v.disks.snapshot(disk, name.as_bytes()).await })
            .expect("works");
    };
    let offset = |number: u64| number * (5 << 30);
    for number in 0..200 {
        sim.write(host, disk, offset(number), &[1; 4096]);
        if number % 10 == 0 {
            freeze(host, format!("s{number}"));
        }
    }
    let measure = |when: &str, old: &'static [u8], bounds: [u64; 5]| {
        let read = cost(&sim, || drop(sim.read(host, disk, offset(0)..offset(0) + 4096)));
        let snapshot = cost(&sim, || freeze(host, when.into()));
        let write = cost(&sim, || sim.write(host, disk, offset(1), &[2; 4096]));
        let clone = cost(&sim, || {
            let name = format!("clone {when}");
            let cloned = sim.with(host, move |v| async move {
                v.disks
                    .clone_disk(DiskVersion::current(disk), v.root(), name.as_bytes(), new())
                    .await
                    .map(drop)
            });
            cloned.expect("works");
        });
        let delete = cost(&sim, || {
            sim.with(host, move |v| async move { v.disks.delete_snapshot(disk, old).await })
                .expect("works");
        });
        let whats = ["a read", "a snapshot", "a write after it", "a clone", "a deletion"];
        for ((what, cost), bound) in
            whats.iter().zip([read, snapshot, write, clone, delete]).zip(bounds)
        {
            assert_within(&format!("{what}, {when}"), cost, bound);
        }
    };
    measure("warm", b"s50", [1, 6, 1, 8, 8]);
    sim.unmount(host);
    sim.begin(host);
    // One or two for each layer, once.
    measure("cold", b"s60", [40, 20, 50, 20, 10]);
    sim.check();
}

#[test]
fn a_cold_cache_costs_few_extra_requests() {
    let sim = Sim::named("a_cold_cache_costs_few_extra_requests");
    let [host] = sim.hosts();
    for number in 0..150 {
        let file = sim.create(host, &format!("file{number}"));
        sim.write(host, file, 0, &[1; 4096]);
    }
    sim.unmount(host);
    sim.begin(host);
    let mut file = None;
    let find = cost(&sim, || file = sim.find(host, "file77"));
    let file = file.expect("it is there");
    let open = cost(&sim, || {
        let opened = sim.with(host, move |v| async move { v.files.open(file, Access::Read).await });
        opened.expect("opens");
    });
    let read = cost(&sim, || drop(sim.read(host, file, 0..4096)));
    let other = lookup(&sim, host, "file78");
    let write = cost(&sim, || sim.write(host, other, 0, &[2; 4096]));
    let create = cost(&sim, || {
        sim.create(host, "new");
    });
    let unlink = cost(&sim, || {
        sim.with(host, |v| async move { v.dirs.unlink(v.root(), b"file79").await }).expect("works");
    });
    let costs = [
        ("lookup", find, 8),
        ("open for reading", open, 0),
        ("read", read, 4),
        ("write", write, 4),
        ("create", create, 12),
        ("unlink", unlink, 6),
    ];
    for (what, cost, bound) in costs {
        assert_within(what, cost, bound);
    }
    sim.check();
}
