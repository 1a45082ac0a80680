//! What much of something must not cost: each was fast for one, and stopped a host for thousands.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;

use crate::support::moody::{Ask, moody};
use crate::support::{
    block_on, check_clean, env_with_lun, file, formatted, left_after, mount, on_two_hosts, pattern,
    sleep,
};
use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{Attr, Fallocate, FileId, Kind, SetAttr, Volume};
use lunfs_format::{BLOCK, INIT_LIMIT_LOCK, Lock, RECORD, kind, kind_of};

async fn allocate(host: &Volume, id: FileId, at: u64, len: u64) {
    let mode = Fallocate::Allocate { keep_size: false };
    host.fallocate(id, at, len, mode).await.expect("there is space");
}

/// Each deleted file waited for a flush of its own, one behind the other, and every commit behind
/// them: a host that deleted some ten thousand files gave itself up.
#[test]
fn many_files_are_deleted_with_few_flushes() {
    const COUNT: u64 = 300;
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let name = |i| format!("f{i}").into_bytes();
            for i in 0..COUNT {
                a.create(a.root(), &name(i), file()).await.expect("works");
            }
            a.fsync(a.root()).await.expect("works");
            let (before, free) = (disk.flushes.get(), a.space().await.expect("works").free);
            for i in 0..COUNT {
                a.unlink(a.root(), &name(i)).await.expect("works");
            }
            sleep(&env, 10_000).await;
            assert!(a.space().await.expect("works").free > free, "nothing was deleted");
            let flushes = disk.flushes.get() - before;
            assert!(flushes < COUNT / 5, "{flushes} flushes for {COUNT} files");
        })
        .await;
        check_clean(&env).await;
    });
}

/// A discard waited for a flush after every 10 MiB, though it had written nothing, and with it all
/// else that the guest asked of its disk.
#[test]
fn a_large_discard_costs_few_flushes() {
    let (env, time, disk) = env_with_lun(1 << 30);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            let all = 512 << 20;
            allocate(&a, id, 0, all).await;
            a.fsync(id).await.expect("works");
            let before = disk.flushes.get();
            a.fallocate(id, 0, all, Fallocate::PunchHole).await.expect("works");
            let flushes = disk.flushes.get() - before;
            assert!(flushes < 5, "{flushes} flushes for {} MiB", all >> 20);
        })
        .await;
        check_clean(&env).await;
    });
}

/// A disk was cut under a client that did not know yet: its next write made the disk long again,
/// with zeroes where its data had been.
#[test]
fn who_has_a_file_as_a_disk_does_not_make_it_longer() {
    let (env, time, _) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            a.write(id, 0, pattern(100_000, 1)).await.expect("works");
            a.write_inside(id, 90_000, pattern(10_000, 2)).await.expect("ends where the disk ends");
            let refused = a.write_inside(id, 90_001, pattern(10_000, 3)).await;
            assert_eq!(refused.expect_err("one byte too far").kind, Kind::TooLarge);
            assert_eq!(a.getattr(id).await.expect("works").size, 100_000);
            // One that is small enough has no blocks.
            let small = a.create(a.root(), b"small", file()).await.expect("works").id;
            a.write(small, 0, pattern(100, 1)).await.expect("works");
            a.write_inside(small, 50, pattern(50, 2)).await.expect("ends where the disk ends");
            a.write_inside(small, 51, pattern(50, 3)).await.expect_err("one byte too far");
        })
        .await;
        check_clean(&env).await;
    });
}

/// A host looked for groups among the first 4096 from where it began. Once it had those, a single
/// write initialised all the rest of the volume, and found none.
#[test]
fn a_large_volume_grows_as_it_is_used() {
    let (env, time, disk) = env_with_lun(40 << 30);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let init_limit = || {
            let lock = disk.get(INIT_LIMIT_LOCK.offset(), RECORD);
            Lock::decode(&lock, a.superblock().volume, INIT_LIMIT_LOCK).expect("a lock").payload
        };
        left_after(&a, async {
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            let all = 16_500_u64 << 20;
            allocate(&a, id, 0, all).await;
            allocate(&a, id, all, 64 << 20).await;
            // Not all of a group is room for extents.
            let used = (all + (64 << 20)) / (4 << 20);
            assert!((used..used * 5 / 4).contains(&init_limit()), "{} for {used}", init_limit());
        })
        .await;
    });
}

/// Each look for space brought two groups of another host, and an operation looked 16 times: a
/// large allocation ended with "no space" on an empty volume.
#[test]
fn a_large_allocation_takes_all_the_space_of_another_host() {
    let (env, time, _) = env_with_lun(1 << 30);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let most = 700 << 20;
            let id = a.create(a.root(), b"a", file()).await.expect("works").id;
            allocate(a, id, 0, most).await;
            a.fsync(id).await.expect("works");
            a.unlink(a.root(), b"a").await.expect("works");
            let id = b.create(b.root(), b"b", file()).await.expect("works").id;
            allocate(b, id, 0, most).await;
        })
        .await;
    });
}

/// What a host knew of a large file was in its memory, so to delete it took thousands of
/// transactions without any wait: no heartbeat, and others killed the host.
#[test]
fn who_deletes_a_large_file_lets_others_have_their_turn() {
    let (env, time, _) = env_with_lun(20 << 30);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let turns = Cell::new(0);
        let mut story = Box::pin(left_after(&a, async {
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            let all = 10_u64 << 30;
            allocate(&a, id, 0, all).await;
            a.fsync(id).await.expect("works");
            let free = a.space().await.expect("works").free;
            let before = turns.get();
            a.unlink(a.root(), b"disk").await.expect("works");
            while a.space().await.expect("works").free < free + (all >> 12) {
                sleep(&env, 1).await;
            }
            turns.get() - before
        }));
        let turns = poll_fn(|context| {
            turns.set(turns.get() + 1);
            story.as_mut().poll(context)
        });
        let turns = turns.await;
        assert!(turns > 1000, "{turns} for 40,000 file blocks");
    });
}

/// What a host had read of the map of a disk stayed in its memory as long as somebody used the
/// disk: to copy one of many TiB took gigabytes, and the kernel ended machines for want of them.
#[test]
fn the_map_of_a_large_disk_does_not_stay_in_memory() {
    const EXTENT: u64 = 256 << 10;
    const COUNT: u64 = 4_000;
    let (env, time, ram) = env_with_lun(2 << 30);
    let disk = moody(ram.clone(), &time);
    let env = Env { lun: disk.clone(), ..env };
    let nodes = Rc::new(Cell::new(0));
    let count = nodes.clone();
    disk.when(move |asked| {
        let is_node =
            asked.ask == Ask::Read && kind_of(&ram.get(asked.at, 512)) == Some(kind::NODE);
        count.set(count.get() + u32::from(is_node));
        None
    });
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        a.limit_nodes(5);
        left_after(&a, async {
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            for round in 0..3_u8 {
                // Half of them where they were before, out of order.
                for i in (0..COUNT).map(|i| i * 7 % COUNT).filter(|i| round == 0 || i % 2 == 0) {
                    let data = pattern(4096, round ^ i as u8);
                    a.write(id, i * EXTENT, data).await.expect("writes");
                }
                // Some changes are in place already, and others are not.
                sleep(&env, 3_000).await;
                nodes.set(0);
                for i in 0..COUNT {
                    let found = a.read(id, i * EXTENT, 4096).await.expect("reads");
                    let last = if i % 2 == 0 { round } else { 0 };
                    assert!(
                        found == pattern(4096, last ^ i as u8),
                        "file block {i}, round {round}"
                    );
                }
                sleep(&env, 10_000).await;
            }
            assert!(nodes.get() > 15, "{} nodes were read again", nodes.get());
        })
        .await;
        check_clean(&env).await;
    });
}

/// Does something to a file, and tells what others see of it meanwhile.
async fn seen_during<T>(
    env: &Env,
    host: &Volume,
    id: FileId,
    work: impl Future<Output = T>,
) -> Vec<Attr> {
    let is_done = Cell::new(false);
    let looks = async {
        let mut seen = Vec::new();
        while !is_done.get() {
            sleep(env, 1).await;
            seen.push(host.getattr(id).await.expect("works"));
        }
        seen
    };
    let work = async {
        work.await;
        is_done.set(true);
    };
    join(work, looks).await.1
}

/// To cut a disk of 20 TiB took half an hour in which nobody learned so much as its size, on any
/// host. The same was true of a hole as large.
#[test]
fn others_have_a_large_file_while_it_is_cut() {
    let (env, time, _) = env_with_lun(20 << 30);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let all = 8_u64 << 30;
            let id = a.create(a.root(), b"disk", file()).await.expect("works").id;
            allocate(&a, id, 0, all).await;
            a.fsync(id).await.expect("works");
            let hole = a.fallocate(id, 4096, all, Fallocate::PunchHole);
            let seen = seen_during(&env, &a, id, hole).await;
            let some = all / BLOCK as u64 / 4..all / BLOCK as u64 * 3 / 4;
            assert!(seen.iter().any(|attr| some.contains(&attr.blocks)));
            assert!(seen.iter().all(|attr| attr.size == all));
            allocate(&a, id, 0, all).await;
            let cut = a.setattr(id, SetAttr { size: Some(5), ..SetAttr::default() });
            let seen = seen_during(&env, &a, id, cut).await;
            assert!(seen.iter().any(|attr| (all / 4..all * 3 / 4).contains(&attr.size)));
            assert!(seen.is_sorted_by(|one, next| one.size >= next.size));
            assert_eq!(a.getattr(id).await.expect("works").size, 5);
        })
        .await;
        check_clean(&env).await;
    });
}
