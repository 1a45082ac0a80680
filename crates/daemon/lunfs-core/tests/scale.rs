//! Operations whose cost must stay bounded at scale.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;

use crate::support::disks::{clone, disk};
use crate::support::*;
use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{Attr, Effect, Fallocate, Figures, FileId, Kind, SetAttr, Volume};
use lunfs_format::{BLOCK, INIT_LIMIT_LOCK, Lock, SECTOR, kind, kind_of};

async fn allocate(host: &Volume, id: FileId, at: u64, len: u64) {
    let mode = Fallocate::Allocate { keep_size: false };
    host.data.fallocate(id, at, len, mode).await.expect("there is space");
}

/// Each deletion waited for its own flush and delayed all commits. A host that deleted tens of
/// thousands of files self-fenced.
#[test]
fn many_files_are_deleted_with_few_flushes() {
    const COUNT: u64 = 300;
    on_mounted_volume(256 << 20, async |env, lun, a| {
        let name = |i| format!("f{i}").into_bytes();
        for i in 0..COUNT {
            a.dirs.create(a.root(), &name(i), file()).await.expect("create");
        }
        a.data.fsync(a.root()).await.expect("fsync");
        let before = lun.stats().flushes;
        let free = a.store.space().await.expect("space").free;
        for i in 0..COUNT {
            a.dirs.unlink(a.root(), &name(i)).await.expect("unlink");
        }
        sleep(env, 10_000).await;
        assert!(a.store.space().await.expect("space").free > free, "nothing was deleted");
        let flushes = lun.stats().flushes - before;
        assert!(flushes < COUNT / 5, "{flushes} flushes for {COUNT} files");
    });
}

/// A discard flushed every 10 MiB without having written anything, and stalled the guest's other
/// I/O.
#[test]
fn a_large_discard_costs_few_flushes() {
    on_mounted_volume(1 << 30, async |_, lun, a| {
        let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
        let all = 512 << 20;
        allocate(a, id, 0, all).await;
        a.data.fsync(id).await.expect("fsync");
        let before = lun.stats().flushes;
        a.data.fallocate(id, 0, all, Fallocate::PunchHole).await.expect("fallocate");
        let flushes = lun.stats().flushes - before;
        assert!(flushes < 5, "{flushes} flushes for {} MiB", all >> 20);
    });
}

/// A disk was truncated under a client, whose next write extended it again with zeroes in place of
/// its data.
#[test]
fn write_inside_never_extends_a_file() {
    on_mounted_volume(256 << 20, async |_, _, a| {
        let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
        a.data.write(id, 0, pattern(100_000, 1)).await.expect("write");
        a.data
            .write_within_size(id, 90_000, pattern(10_000, 2).into(), Effect::Write)
            .await
            .expect("ends where the disk ends");
        let refused =
            a.data.write_within_size(id, 90_001, pattern(10_000, 3).into(), Effect::Write).await;
        assert_eq!(refused.expect_err("one byte too far").kind, Kind::TooLarge);
        assert_eq!(a.files.getattr(id).await.expect("getattr").size, 100_000);
        // An inline file.
        let small = a.dirs.create(a.root(), b"small", file()).await.expect("create").id;
        a.data.write(small, 0, pattern(100, 1)).await.expect("write");
        a.data
            .write_within_size(small, 50, pattern(50, 2).into(), Effect::Write)
            .await
            .expect("ends where the disk ends");
        a.data
            .write_within_size(small, 51, pattern(50, 3).into(), Effect::Write)
            .await
            .expect_err("one byte too far");
    });
}

/// The allocator searched only 4096 groups from its starting point. Once they were full, one write
/// initialised the rest of the volume and still failed.
#[test]
fn a_large_volume_grows_as_it_is_used() {
    on_volume(40 << 30, async |env, lun| {
        let a = mount(env, "a").await;
        let init_limit = || {
            let lock = lun.get(INIT_LIMIT_LOCK.offset(), SECTOR);
            Lock::decode(&lock, a.superblock().volume, INIT_LIMIT_LOCK).expect("a lock").payload
        };
        then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
            let all = 16_500_u64 << 20;
            allocate(&a, id, 0, all).await;
            allocate(&a, id, all, 64 << 20).await;
            // Part of each group is unavailable for extents.
            let used = (all + (64 << 20)) / (4 << 20);
            assert!((used..used * 5 / 4).contains(&init_limit()), "{} for {used}", init_limit());
        })
        .await;
    });
}

/// Each search took two groups from another host, and an operation searched 16 times. A large
/// allocation failed with ENOSPC on an empty volume.
#[test]
fn a_large_allocation_takes_all_the_space_of_another_host() {
    on_shared_volume(1 << 30, async |_, _, a, b| {
        let most = 700 << 20;
        let id = a.dirs.create(a.root(), b"a", file()).await.expect("create").id;
        allocate(a, id, 0, most).await;
        a.data.fsync(id).await.expect("fsync");
        a.dirs.unlink(a.root(), b"a").await.expect("unlink");
        let id = b.dirs.create(b.root(), b"b", file()).await.expect("create").id;
        allocate(b, id, 0, most).await;
    });
}

/// Deleting a fully cached large file ran thousands of transactions without yielding. Heartbeats
/// stopped, and the host was fenced.
#[test]
fn deleting_a_large_file_yields_to_other_tasks() {
    on_volume(20 << 30, async |env, _| {
        let a = mount(env, "a").await;
        let polls = Cell::new(0);
        let mut scenario = Box::pin(then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
            let all = 10_u64 << 30;
            allocate(&a, id, 0, all).await;
            a.data.fsync(id).await.expect("fsync");
            let free = a.store.space().await.expect("space").free;
            let before = polls.get();
            a.dirs.unlink(a.root(), b"disk").await.expect("unlink");
            while a.store.space().await.expect("space").free < free + (all >> 12) {
                sleep(env, 1).await;
            }
            polls.get() - before
        }));
        let polls = poll_fn(|context| {
            polls.set(polls.get() + 1);
            scenario.as_mut().poll(context)
        });
        let polls = polls.await;
        assert!(polls > 1000, "{polls} polls for 40,000 extents");
    });
}

/// Map nodes stayed cached while a disk was in use. Copying a disk of many TiB took gigabytes, and
/// the OOM killer ended guests.
#[test]
fn the_map_of_a_large_disk_does_not_stay_in_memory() {
    const EXTENT: u64 = 256 << 10;
    const COUNT: u64 = 4_000;
    let (env, time, lun) = env_with_lun(2 << 30);
    let contents = lun.path();
    let nodes = Rc::new(Cell::new(0));
    let count = nodes.clone();
    lun.set_rule(move |request| {
        let is_node =
            request.op == Op::Read && kind_of(&contents.get(request.at, 512)) == Some(kind::NODE);
        count.set(count.get() + u32::from(is_node));
        None
    });
    block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        a.store.limit_nodes(5);
        then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
            for round in 0..3_u8 {
                // Later rounds overwrite half of the extents, out of order.
                for i in (0..COUNT).map(|i| i * 7 % COUNT).filter(|i| round == 0 || i % 2 == 0) {
                    let data = pattern(4096, round ^ i as u8);
                    a.data.write(id, i * EXTENT, data).await.expect("write");
                }
                // Only some of the changes get checkpointed.
                sleep(&env, 3_000).await;
                nodes.set(0);
                for i in 0..COUNT {
                    let found = a.data.read(id, i * EXTENT, 4096).await.expect("read");
                    let last = if i % 2 == 0 { round } else { 0 };
                    assert!(found == pattern(4096, last ^ i as u8), "extent {i}, round {round}");
                }
                sleep(&env, 10_000).await;
            }
            assert!(nodes.get() > 15, "{} nodes were read again", nodes.get());
        })
        .await;
        check_clean(&env).await;
    });
}

/// Samples a file's attributes while `work` runs.
async fn seen_during<T>(
    env: &Env,
    host: &Volume,
    id: FileId,
    work: impl Future<Output = T>,
) -> Vec<Attr> {
    let is_done = Cell::new(false);
    let observe = async {
        let mut seen = Vec::new();
        while !is_done.get() {
            seen.push(host.files.getattr(id).await.expect("getattr"));
            sleep(env, 1).await;
        }
        seen
    };
    let work = async {
        work.await;
        is_done.set(true);
    };
    join(work, observe).await.1
}

/// Truncating or punching a 20 TiB disk blocked even `stat`, on all hosts, for half an hour.
#[test]
fn a_large_file_stays_accessible_during_truncation() {
    on_mounted_volume(20 << 30, async |env, _, a| {
        let all = 8_u64 << 30;
        let id = a.dirs.create(a.root(), b"disk", file()).await.expect("create").id;
        allocate(a, id, 0, all).await;
        a.data.fsync(id).await.expect("fsync");
        let hole = a.data.fallocate(id, 4096, all, Fallocate::PunchHole);
        let seen = seen_during(env, a, id, hole).await;
        let some = all / BLOCK as u64 / 4..all / BLOCK as u64 * 3 / 4;
        assert!(seen.iter().any(|attr| some.contains(&attr.blocks)));
        assert!(seen.iter().all(|attr| attr.size == all));
        allocate(a, id, 0, all).await;
        let cut = a.files.setattr(id, SetAttr { size: Some(5), ..SetAttr::default() });
        let seen = seen_during(env, a, id, cut).await;
        assert!(seen.iter().any(|attr| (all / 4..all * 3 / 4).contains(&attr.size)));
        assert!(seen.is_sorted_by(|one, next| one.size >= next.size));
        assert_eq!(a.files.getattr(id).await.expect("getattr").size, 5);
    });
}

/// The clones of a template that is deleted. Their exact figures need a scan of all of them.
async fn clones_of_deleted_template(host: &Volume, name: &str, count: u64) -> Vec<FileId> {
    let template = disk(host, name, 1 << 20).await;
    host.data.write(template, 0, pattern(BLOCK, 1)).await.expect("write");
    host.disks.snapshot(template, b"s").await.expect("snapshot");
    let mut clones = Vec::new();
    for n in 0..count {
        clones.push(clone(host, template, Some("s"), &format!("{name}{n}")).await);
    }
    host.dirs.unlink(host.root(), name.as_bytes()).await.expect("unlink");
    clones
}

/// Only the scan of the last family was kept, so each clone scanned all its siblings again.
#[test]
fn a_listing_that_alternates_between_families_reuses_their_scans() {
    const COUNT: u64 = 16;
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let populate = async {
            let first = clones_of_deleted_template(&a, "x", COUNT).await;
            let second = clones_of_deleted_template(&a, "y", COUNT).await;
            sleep(env, 30_000).await;
            [first, second]
        };
        let [first, second] = then_unmount(&a, populate).await;
        let b = mount(env, "b").await;
        let reads_for = async |clone| {
            let before = lun.stats().reads;
            b.disks.disk_status(clone, Figures::OfDisk, &[]).await.expect("status");
            lun.stats().reads - before
        };
        let list = async {
            assert!(reads_for(first[0]).await > COUNT && reads_for(second[0]).await > COUNT);
            for clone in [first[1], second[1]] {
                let reads = reads_for(clone).await;
                assert!(reads < COUNT / 2, "{reads} reads");
            }
        };
        then_unmount(&b, list).await;
    });
}
