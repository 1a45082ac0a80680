//! Concurrent writes of one guest.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use crate::support::disks::*;
use crate::support::*;
use futures_util::future::{join, join_all};

#[test]
fn guest_writes_do_not_wait_for_each_other() {
    on_shared_volume(512 * MIB, async |env, _, a, _| {
        let d = disk(a, "d", 128 * MIB).await;
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, &pattern(4096, 1)).await;
        // A write takes 1 ms. Three rounds: first writes to their extents, which acquire
        // groups; further writes to those extents; adjacent blocks.
        for (step, ms) in [(EXTENT, 30), (EXTENT, 3), (BLOCK_SIZE, 3)] {
            let all =
                (0..64).map(|n| a.data.write(d, n * step + ms * BLOCK_SIZE, pattern(4096, 2)));
            for written in within(env, ms, join_all(all)).await {
                written.expect("writes");
            }
        }
        a.files.close(d, Access::Write);
    });
}

/// Each write reads the map and finds no run for the extent. The later ones must still use the run
/// that the first one allocates.
#[test]
fn first_writes_to_one_extent_share_its_run() {
    on_volume(512 * MIB, async |env, _| {
        let a = mount(env, "a").await;
        let d = then_unmount(&a, async {
            let d = disk(&a, "d", 128 * MIB).await;
            // Enough entries for a multi-level map.
            for n in 0..200 {
                put(&a, d, 2 * n * EXTENT, &[1; 4096]).await;
            }
            d
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            // Acquires the lock and reads a different leaf.
            put(&b, d, 399 * EXTENT, &[1; 4096]).await;
            let writes =
                || (0..8u8).map(|n| (EXTENT + u64::from(n) * BLOCK_SIZE, pattern(4096, n)));
            for written in join_all(writes().map(|(at, data)| b.data.write(d, at, data))).await {
                written.expect("writes");
            }
            for (at, data) in writes() {
                assert!(b.data.read(d, at, 4096).await.expect("read") == data, "lost at {at}");
            }
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn concurrent_writes_are_all_stored() {
    const SIZE: u64 = 4 * MIB;
    on_volume(512 * MIB, async |env, _| {
        let mut rng = Rng::with_seed(11);
        let mut model = vec![0; SIZE as usize];
        on_two_hosts(env, async |a, b| {
            let d = disk(a, "d", SIZE).await;
            for round in 0..60u8 {
                let mut writes: Vec<(u64, u64)> =
                    (0..40).map(|_| random_range(&mut rng, SIZE)).collect();
                writes.sort_unstable();
                let mut end = 0;
                writes.retain(|(at, len)| {
                    let is_free = *at >= end && *len > 0;
                    end = if is_free { at + len } else { end };
                    is_free
                });
                let all = writes.iter().enumerate().map(async |(n, (at, len))| {
                    let bytes = pattern(*len as usize, round ^ n as u8);
                    a.data.write(d, *at, bytes.clone()).await.expect("write");
                    assert_eq!(a.data.read(d, *at, *len as usize).await.expect("read"), bytes);
                    (*at as usize, bytes)
                });
                for (at, bytes) in join_all(all).await {
                    model[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                match round % 8 {
                    2 => a.disks.snapshot(d, &[b'a' + round / 8]).await.map(drop).expect("freezes"),
                    5 => a.data.fsync(d).await.expect("fsync"),
                    _ => {}
                }
            }
            assert!(bytes(a, d).await == model, "as written");
            assert!(bytes(b, d).await == model, "on the other host");
        })
        .await;
    });
}

/// A write replaced a pending run by a longer one while a read of the old run was in flight. The
/// old run was freed at once, and the read returned another disk's data.
#[test]
fn a_replaced_run_is_not_reused_during_a_read() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let scenario = async {
            // Runs of small disks grow by doubling.
            let (d, other) = (disk(&a, "d", EXTENT).await, disk(&a, "e", EXTENT).await);
            let old = pattern(4096, 1);
            lun.start_log();
            put(&a, d, 0, &old).await;
            let written = lun.take_log().into_iter().find(|event| *event.request.data == *old);
            let run = written.expect("it is written").request.at;
            let is_reading = Rc::new(Cell::new(false));
            let seen = is_reading.clone();
            lun.once(Fault::Delayed(Duration::from_millis(500)), move |request| {
                request.op == Op::Read && request.covers(run) && !seen.replace(true)
            });
            let writes = async {
                sleep(env, 1).await;
                assert!(is_reading.get(), "the read of the old run is in flight");
                put(&a, d, BLOCK_SIZE, &pattern(40 * 4096, 2)).await;
                put(&a, other, 0, &pattern(4096, 3)).await;
            };
            let (read, ()) = join(a.data.read(d, 0, 4096), writes).await;
            assert!(read.expect("reads") == pattern(4096, 1), "read another disk's data");
        };
        while_serving(a.serve(), scenario).await;
    });
}
