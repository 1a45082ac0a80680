//! Many writes of one guest are under way at once.

use std::cell::Cell;
use std::time::Duration;

use crate::support::disks::*;
use crate::support::moody::{Ask, Fault, World, world};
use crate::support::*;
use futures_util::future::{join, join_all};

#[test]
fn writes_of_a_guest_do_not_wait_for_each_other() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            let d = disk(a, "d", 128 * MIB).await;
            a.open(d, Access::Write).await.expect("opens");
            put(a, d, 0, &pattern(4096, 1)).await;
            // One write takes a millisecond. These are the first ones of their extents, for
            // which groups are taken; then others in the same ones, and then all in one.
            for (step, ms) in [(EXTENT, 30), (EXTENT, 3), (GRAIN, 3)] {
                let all = (0..64).map(|n| a.write(d, n * step + ms * GRAIN, pattern(4096, 2)));
                for written in within(&env, ms, join_all(all)).await {
                    written.expect("writes");
                }
            }
            a.close(d, Access::Write);
        })
        .await;
    });
}

/// All of them find no run for the extent, since each reads the map first. Then the second one
/// uses the run that the first one has allocated.
#[test]
fn first_writes_to_one_extent_share_its_run() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = left_after(&a, async {
            let d = disk(&a, "d", 128 * MIB).await;
            // So many that they need nodes.
            for n in 0..200 {
                put(&a, d, 2 * n * EXTENT, &[1; 4096]).await;
            }
            d
        })
        .await;
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            // It has the lock then, and read another leaf.
            put(&b, d, 399 * EXTENT, &[1; 4096]).await;
            let places = || (0..8u8).map(|n| (EXTENT + u64::from(n) * GRAIN, pattern(4096, n)));
            for written in join_all(places().map(|(at, data)| b.write(d, at, data))).await {
                written.expect("writes");
            }
            for (at, data) in places() {
                assert!(b.read(d, at, 4096).await.expect("reads") == data, "lost at {at}");
            }
        })
        .await;
        check_clean(&env).await;
    });
}

#[test]
fn what_is_written_at_once_is_all_there() {
    const SIZE: u64 = 4 * MIB;
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let mut chance = Chance(11);
        let mut model = vec![0; SIZE as usize];
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", SIZE).await;
            for round in 0..60u8 {
                let mut writes: Vec<(u64, u64)> = (0..40).map(|_| chance.range(SIZE)).collect();
                writes.sort_unstable();
                let mut end = 0;
                writes.retain(|(at, len)| {
                    let is_free = *at >= end && *len > 0;
                    end = if is_free { at + len } else { end };
                    is_free
                });
                let all = writes.iter().enumerate().map(async |(n, (at, len))| {
                    let bytes = pattern(*len as usize, round ^ n as u8);
                    a.write(d, *at, bytes.clone()).await.expect("writes");
                    assert_eq!(a.read(d, *at, *len as usize).await.expect("reads"), bytes);
                    (*at as usize, bytes)
                });
                for (at, bytes) in join_all(all).await {
                    model[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                match round % 8 {
                    2 => a.snapshot(d, &[b'a' + round / 8]).await.map(drop).expect("freezes"),
                    5 => a.fsync(d).await.expect("syncs"),
                    _ => {}
                }
            }
            assert!(bytes(a, d).await == model, "as written");
            assert!(bytes(b, d).await == model, "on the other host");
        })
        .await;
    });
}

/// A write needs a longer run than the one that an earlier write has just taken, while a read of
/// that one is on its way to the disk. The old run was free at once, and what another disk wrote
/// there was read.
#[test]
fn a_run_that_was_outgrown_stays_while_somebody_reads_it() {
    let World { env, time, disk: device } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let story = async {
            // Runs of small disks grow by doubling.
            let (d, other) = (disk(&a, "d", EXTENT).await, disk(&a, "e", EXTENT).await);
            put(&a, d, 0, &pattern(4096, 1)).await;
            let is_first = Cell::new(true);
            device.when(move |asked| {
                let is_slow = asked.ask == Ask::Read && is_first.replace(false);
                is_slow.then_some(Fault::Behind(Duration::from_millis(500)))
            });
            let writes = async {
                sleep(&env, 1).await;
                put(&a, d, GRAIN, &pattern(40 * 4096, 2)).await;
                put(&a, other, 0, &pattern(4096, 3)).await;
            };
            let (read, ()) = join(a.read(d, 0, 4096), writes).await;
            assert!(read.expect("reads") == pattern(4096, 1), "what another disk has written");
        };
        beside(a.serve(), story).await;
    });
}
