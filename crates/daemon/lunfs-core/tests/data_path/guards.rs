//! Direct I/O, and the guards and lease checks around I/O in flight.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::join_all;

use super::*;

#[test]
fn direct_io_is_permitted_for_aligned_ranges_inside_a_mapped_file() {
    let full: &[FileOp] = &[Write(0, E + B)];
    let cases: [(&[FileOp], Range<u64>, bool, bool); 11] = [
        (&[Write(B, 2 * B), Snapshot, Write(3 * B, 4 * B)], 0..4 * B, true, false),
        (full, 0..E + B, true, true),
        (full, 512..B + 512, true, true),
        (full, 0..512, true, true),
        (full, 1..513, false, false),
        (full, B..B, true, false),
        (&[Write(0, B - 1)], 0..B, false, false),
        (&[Write(0, 9), Resize(B)], 0..B, false, false),
        (&[Resize(B)], 0..B, false, false),
        (&[Write(0, B), Snapshot], 0..B, true, false),
        (&[Write(0, B), Snapshot, Resize(512), Resize(2 * E)], 1024..2 * E, true, false),
    ];
    on_host(32 * MIB, async |env, lun, v| {
        for (setup, at, reads, writes) in cases {
            let id = create(env, v, setup).await;
            let expected =
                reads.then(|| contents(setup)[at.start as usize..at.end as usize].to_vec());
            assert!(read_direct(lun, v, id, at.clone()).await == expected, "{at:?} of {setup:?}");
            let io = v.data.map_direct_write(id, at.start, at.end - at.start).await.expect("map");
            assert_eq!(io.is_some(), writes, "{at:?} of {setup:?}");
        }
    });
}

#[test]
fn a_direct_write_blocks_exactly_the_conflicting_operations() {
    let conflicting =
        [Write(0, 1), Write(4 * B, 5 * B), Resize(0), Punch(0, B), Reserve(0, E), Snapshot];
    let independent = [Write(2 * B, 3 * B), Direct(B, 2 * B), Write(E, E + 1)];
    on_host(32 * MIB, async |env, _, v| {
        for step in conflicting.into_iter().chain(independent) {
            let id = create(env, v, &[Snapshot, Write(0, 3 * B), Resize(300 * E), Fsync]).await;
            let io = v.data.map_direct_write(id, 0, B).await.expect("map").expect("direct");
            // The guard must survive pruning of the extent locks and trimming of the inode cache.
            for n in 1..300 {
                assert!(v.data.map_direct_write(id, n * E, B).await.expect("map").is_none());
            }
            sleep(env, 1_000).await;
            let mut work = pin!(step.run(env, v, id, 9));
            let waits = is_blocked(env, 100, &mut work).await;
            assert_eq!(waits, conflicting.contains(&step), "{step:?}");
            io.complete_write();
            if waits {
                work.await.expect("step");
            }
        }
    });
}

#[test]
fn a_write_that_finds_its_run_allocated_meanwhile_shares_the_extent() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Write(0, B), Resize(E), Fsync]).await;
        lun.once(Fault::Hold, |request| *request.data == [3; 4096]);
        // Both writes queue after the unaligned one, and then find the run too short.
        let both = join(put(v, id, 61 * B, &[2; 4096]), put(v, id, 62 * B, &[3; 4096]));
        let late = async {
            let [write] = lun.wait_held().await;
            within(env, 10, put(v, id, 63 * B, &[4; 4096])).await;
            lun.release(&write);
        };
        join(join(put(v, id, 0, &[1]), both), late).await;
        assert_eq!(data_ranges(v, id).await, [(0, B), (61 * B, E)]);
    });
}

#[test]
fn concurrent_fsyncs_share_a_data_flush() {
    on_host(32 * MIB, async |env, lun, v| {
        let ids = join_all((0..8).map(|_| create(env, v, &[Write(0, B)]))).await;
        v.sync().await.expect("sync");
        join_all(ids.iter().map(|id| put(v, *id, 0, &[1; 4096]))).await;
        let flushes = lun.stats().flushes;
        assert!(join_all(ids.iter().map(|id| v.data.fsync(*id))).await.iter().all(Result::is_ok));
        assert_eq!(lun.stats().flushes, flushes + 1);
    });
}

#[test]
fn direct_io_needs_a_lease_and_a_failed_write_self_fences() {
    on_used_volume(32 * MIB, async |env, _| {
        let Host { volume: v, mut serve } = mount_host(env, "a").await;
        let id = while_serving(&mut serve, create(env, &v, &[Write(0, B), Fsync])).await;
        let read = v.data.map_direct_read(id, 0, B).await.expect("map").expect("direct");
        let write = v.data.map_direct_write(id, 0, B).await.expect("map").expect("direct");
        env.clock.sleep_until(read.until.max(write.until)).await;
        assert!(v.is_lease_expired());
        assert!(is_blocked(env, 10, v.data.map_direct_read(id, 0, B)).await);
        assert!(is_blocked(env, 10, v.data.map_direct_write(id, 0, B)).await);
        let mut confirmed = pin!(read.confirm_read());
        assert!(is_blocked(env, 10, &mut confirmed).await);
        write.end(&lunfs_core::DirectEnd::InDoubt("a direct write failed".into()));
        assert!(fence_reason(v.stopped().expect("self-fenced")).contains("a direct write failed"));
        assert_eq!(error_kind(confirmed.await), Some(Kind::Stopped));
    });
}

/// Reads and seeks in a disk with cold caches. Holds each read of the LUN in turn and calls
/// `meanwhile` with the host, a file whose lock it holds, and the rest of the query.
fn hold_each_read(meanwhile: impl AsyncFn(&Env, Host, FileId, lunfs_core::Boxed<'_, Result<()>>)) {
    let (id, image) = on_used_volume(32 * MIB, async |env, lun| {
        (mounted(env, async |v| create(env, v, &[Write(0, B), Snapshot]).await).await, lun.image())
    });
    for query in 0..3 {
        let is_reached = |nth: &u32| {
            on_image(image.clone(), async |env, lun| {
                let mut host = mount_host(env, "b").await;
                let v = host.volume.clone();
                let other = while_serving(&mut host.serve, create(env, &v, &[Write(0, B)])).await;
                let (seen, nth) = (Cell::new(0), *nth);
                lun.once(Fault::Hold, move |r| {
                    r.op == Op::Read && seen.replace(seen.get() + 1) == nth
                });
                let mut work = pin!(async {
                    match query {
                        0 => v.data.read(id, 0, 1).await.map(drop),
                        1 => v.data.read_for_cache(id, 0, 1).await.map(drop),
                        _ => v.data.seek(id, 0, Seek::Data).await.map(drop),
                    }
                });
                if !is_blocked(env, 100, &mut work).await {
                    return false;
                }
                let rest = async {
                    lun.release(&lun.held()[0]);
                    work.await
                };
                meanwhile(env, host, other, Box::pin(rest)).await;
                true
            })
        };
        assert!((0..).take_while(is_reached).count() > 2);
    }
}

#[test]
fn a_read_or_seek_that_overlaps_a_self_fence_fails() {
    hold_each_read(async |_, host, other, rest| {
        let io = host.volume.data.map_direct_write(other, 0, B).await.expect("map");
        io.expect("direct").end(&lunfs_core::DirectEnd::InDoubt("a direct write failed".into()));
        assert_eq!(error_kind(rest.await), Some(Kind::Stopped));
    });
}

#[test]
fn unmount_waits_for_a_read_or_seek_in_flight() {
    hold_each_read(async |env, host, _, _rest| {
        assert!(while_serving(host.serve, is_blocked(env, 300, host.volume.unmount())).await);
    });
}

/// Holes are served from memory, so no read of the LUN checks the lease on their behalf.
#[test]
fn a_hole_is_not_reported_after_a_self_fence() {
    on_used_volume(32 * MIB, async |env, lun| {
        let Host { volume: v, mut serve } = mount_host(env, "a").await;
        let setup = [Snapshot, Write(0, B), Resize(E), Fsync];
        let ids =
            while_serving(&mut serve, join_all((0..2).map(|_| create(env, &v, &setup)))).await;
        let io = v.data.map_direct_write(ids[0], 0, B).await.expect("map").expect("direct");
        bytes(&v, ids[0]).await;
        put(&v, ids[1], B, &[1; 4096]).await;
        lun.once(Fault::Hold, |request| request.op == Op::Flush);
        // The read waits for the top, which a seek has locked to write it back.
        let write_back = v.data.seek(ids[1], 0, Seek::Data);
        let mut read = pin!(join(write_back, v.data.read(ids[1], 9 * B, 1)));
        assert!(is_blocked(env, 1, &mut read).await);
        let mut seek = v.data.seek(ids[0], B, Seek::Data);
        assert!(is_blocked(env, 0, &mut seek).await, "a seek yields between scans");
        io.end(&lunfs_core::DirectEnd::InDoubt("a direct write failed".into()));
        lun.release(&lun.held()[0]);
        assert_eq!(error_kind(read.await.1), Some(Kind::Stopped));
        assert_eq!(error_kind(seek.await), Some(Kind::Stopped));
    });
}

#[test]
fn a_page_is_read_under_the_lock_and_is_stale_after_a_remote_write() {
    on_used_volume(32 * MIB, async |env, _| {
        on_two_hosts(env, async |a, b| {
            let id = create(env, b, &[Write(0, B)]).await;
            a.files.open(id, Access::Read).await.expect("open");
            for is_held in [false, true] {
                a.data.read_for_cache(id, 0, 1).await.expect("read");
                assert!(
                    a.locks()
                        .iter()
                        .any(|lock| lock.addr == id.addr && lock.holder == Some(a.me()))
                );
                let changes = a.inodes.remote_changes(id);
                put(b, id, 0, &[1]).await;
                if is_held {
                    a.files.getattr(id).await.expect("getattr");
                    a.data.read_for_cache(id, 0, 1).await.expect("read");
                }
                let stale = a.data.write_back_cached(id, 0, vec![2], changes).await;
                assert_eq!(error_kind(stale), Some(Kind::Stale));
                assert_eq!((bytes(a, id).await[0], a.inodes.remote_changes(id)), (1, changes + 1));
            }
            put(a, id, 0, &[3]).await;
            a.data.fsync(id).await.expect("fsync");
            a.files.close(id, Access::Read);
            sleep(env, 6_000).await;
            assert_eq!(a.inodes.remote_changes(id), 0, "the state of a closed file is evicted");
        })
        .await;
    });
}

#[test]
fn a_write_under_shared_guards_supersedes_the_previous_user_of_a_disk() {
    on_used_volume(32 * MIB, async |env, _| {
        let (id, last) = mounted(env, async |v| {
            let id = create(env, v, &[Snapshot]).await;
            v.files.open(id, Access::Write).await.expect("open");
            put(v, id, 0, &[1; 4096]).await;
            (id, [v.me()])
        })
        .await;
        mounted(env, async |v| {
            v.files.open(id, Access::Write).await.expect("open");
            bytes(v, id).await;
            assert_eq!(v.disks.acquire_disk(id, Some(&last)).await, Ok(true));
            Direct(0, B).run(env, v, id, 0).await.expect("write");
            assert_eq!(v.disks.acquire_disk(id, Some(&last)).await, Ok(false));
        })
        .await;
    });
}

#[test]
fn a_direct_write_that_waits_for_a_relocation_goes_to_the_new_run() {
    on_host(32 * MIB, async |env, _, v| {
        let steps = [Write(0, B), Resize(E), Write(B, 2 * B), Direct(0, B)];
        let id = create(env, v, &steps[..2]).await;
        let done = join(steps[2].run(env, v, id, 2), steps[3].run(env, v, id, 3)).await;
        assert!(done == (Ok(()), Ok(())) && bytes(v, id).await == contents(&steps));
    });
}

#[test]
fn a_declined_direct_write_does_not_make_fsync_flush() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Write(0, B), Resize(E), Fsync]).await;
        v.files.open(id, Access::Read).await.expect("open");
        assert!(v.data.map_direct_write(id, B, B).await.expect("map").is_none());
        let flushes = lun.stats().flushes;
        v.data.fsync(id).await.expect("fsync");
        assert_eq!(lun.stats().flushes, flushes);
    });
}
