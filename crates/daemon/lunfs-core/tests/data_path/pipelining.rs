//! First writes: they continue while an `fsync` or a write-back of their file is in progress.

use std::cell::{Cell, RefCell};
use std::task::{Context, Poll};
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;

use super::*;

/// Recovers the volume from the image of a crash, and passes the file's data ranges and contents.
fn after_crash(image: Image, id: FileId, verify: impl FnOnce(Vec<(u64, u64)>, Vec<u8>)) {
    on_image(image, async |env, _| {
        mounted(env, async |v| {
            verify(data_ranges(v, id).await, bytes(v, id).await);
            wait_for_takeovers(env, v, 1).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// Writes a block at each of `offsets` and then releases the flush that the LUN holds.
async fn write_during_flush(env: &Env, lun: &MemoryLun, v: &Volume, id: FileId, offsets: &[u64]) {
    let [flush] = lun.wait_held().await;
    for at in offsets {
        within(env, 10, put(v, id, *at, &payload(B, 7))).await;
    }
    lun.release(&flush);
}

#[test]
fn writes_continue_during_the_flush_of_an_fsync_and_wait_for_the_next() {
    let (id, images) = on_used_volume(32 * MIB, async |env, lun| {
        mounted(env, async |v| {
            let setup = [Resize(4 * E), Write(3 * E, 4 * E), Fsync, Write(0, B)];
            let id = create(env, v, &setup).await;
            lun.once(Fault::HoldCompletion, |request| request.op == Op::Flush);
            let writing = write_during_flush(env, lun, v, id, &[B, E]);
            join(v.data.fsync(id), writing).await.0.expect("fsync");
            let first = lun.crash_image(|_| false);
            v.data.fsync(id).await.expect("fsync");
            (id, [first, lun.crash_image(|_| false)])
        })
        .await
    });
    let expected = [&[(0, B), (3 * E, 4 * E)][..], &[(0, 2 * B), (E, E + B), (3 * E, 4 * E)]];
    for (image, expected) in images.into_iter().zip(expected) {
        after_crash(image, id, |ranges, _| assert_eq!(ranges, expected));
    }
}

/// One `fsync` had taken an extent out of the pending set to log its older blocks. Another one
/// found nothing to flush, and returned without having logged the newer block.
#[test]
fn an_fsync_covers_the_newest_blocks_of_an_extent_that_another_one_is_logging() {
    for polls in 0..12 {
        let (id, image) = on_used_volume(32 * MIB, async |env, lun| {
            mounted(env, async |v| {
                let setup = [Resize(4 * E), Write(3 * E, 4 * E), Fsync, Write(0, B)];
                let id = create(env, v, &setup).await;
                lun.once(Fault::HoldCompletion, |request| request.op == Op::Flush);
                let second = async {
                    write_during_flush(env, lun, v, id, &[B]).await;
                    for _ in 0..polls {
                        yield_once().await;
                    }
                    v.data.fsync(id).await.expect("fsync");
                    lun.crash_image(|_| false)
                };
                (id, join(v.data.fsync(id), second).await.1)
            })
            .await
        });
        after_crash(image, id, |ranges, _| assert_eq!(ranges[0], (0, 2 * B), "{polls}"));
    }
}

/// Lets the other tasks run once, at the same virtual time.
async fn yield_once() {
    let mut has_yielded = false;
    let yielding = |context: &mut Context<'_>| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(yielding).await;
}

#[test]
fn an_fsync_of_a_growing_file_covers_the_size_of_earlier_writes() {
    let (id, image) = on_used_volume(32 * MIB, async |env, lun| {
        mounted(env, async |v| {
            let setup = [Resize(2 * E), Write(E, E + B), Fsync, Write(2 * E, 2 * E + B)];
            let id = create(env, v, &setup).await;
            lun.once(Fault::HoldCompletion, |request| request.op == Op::Flush);
            let writing = write_during_flush(env, lun, v, id, &[0]);
            join(v.data.fsync(id), writing).await.0.expect("fsync");
            (id, lun.crash_image(|_| false))
        })
        .await
    });
    after_crash(image, id, |ranges, _| assert_eq!(ranges.last(), Some(&(2 * E, 2 * E + B))));
}

/// Writers fill the blocks of `id` in random order while others call `fsync`. Returns the image of
/// a power loss after each `fsync`, with the blocks that must have survived it.
async fn write_and_crash(
    env: &Env,
    lun: &MemoryLun,
    v: &Volume,
    id: FileId,
    seed: u64,
) -> Vec<(Image, Vec<u64>)> {
    let rng = RefCell::new(Rng::with_seed(seed));
    let below = |end| rng.borrow_mut().u64(..end);
    let (written, crashes, writers) = (RefCell::new(Vec::new()), RefCell::default(), Cell::new(4));
    let write = async || {
        for _ in 0..24 {
            let block = below(6) * 64 + below(12);
            put(v, id, block * B, &payload(B, block as u8)).await;
            written.borrow_mut().push(block);
            sleep(env, below(4)).await;
        }
        writers.set(writers.get() - 1);
    };
    let sync = async || {
        while writers.get() > 0 {
            sleep(env, 1 + below(12)).await;
            let acknowledged = written.borrow().clone();
            v.data.sync_data(id).await.expect("sync_data");
            Vec::push(&mut crashes.borrow_mut(), (lun.crash_image(|_| false), acknowledged));
        }
    };
    join(join_all((0..4).map(|_| write())), join(sync(), sync())).await;
    crashes.take()
}

#[test]
fn a_power_loss_amid_writes_and_fsyncs_loses_no_synced_block_and_exposes_no_stale_one() {
    for seed in 0..6 {
        let (id, crashes) = on_used_volume(32 * MIB, async |env, lun| {
            mounted(env, async |v| {
                let setup = [Snapshot, Resize(6 * E)];
                let id = create(env, v, &setup[seed % 2..]).await;
                commit_each_extent(v, [100, 6, 2][seed % 3]);
                let slow = Fault::Slow(Duration::from_millis(5));
                lun.set_rule(move |request| (request.op == Op::Flush).then_some(slow));
                (id, write_and_crash(env, lun, v, id, seed as u64).await)
            })
            .await
        });
        assert!(crashes.len() > 4, "seed {seed}");
        for (image, synced) in crashes {
            after_crash(image, id, |_, found| {
                for (block, data) in (0..).zip(found.chunks(B as usize)) {
                    let is_hole = !synced.contains(&block) && *data == [0; B as usize];
                    assert!(is_hole || data == payload(B, block as u8), "{block} of seed {seed}");
                }
            });
        }
    }
}

#[test]
fn write_back_starts_in_the_background_at_half_of_the_limit() {
    on_host(32 * MIB, async |env, _, v| {
        let id = create(env, v, &[Resize(32 * E), Write(31 * E, 32 * E), Fsync]).await;
        sleep(env, 2_000).await;
        commit_each_extent(v, 8);
        for round in 0..2 {
            let commits = v.counters().commits;
            for extent in 0..6 {
                assert_eq!(v.counters().commits, commits, "before write {extent}");
                put(v, id, (round * 8 + extent) * E, &payload(B, 1)).await;
                sleep(env, 20).await;
            }
            assert!(v.counters().commits > commits);
            sleep(env, 2_000).await;
        }
    });
}

#[test]
fn extents_that_are_adjacent_on_the_lun_are_written_together() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Resize(8 * E), Write(2 * E, 2 * E + B), Fsync]).await;
        let (data, lengths) = (payload(5 * E, 3), Rc::new(RefCell::new(Vec::new())));
        let seen = Rc::clone(&lengths);
        lun.set_rule(move |request| {
            let is_data = request.op == Op::Write && !request.fua;
            seen.borrow_mut().extend(is_data.then_some(request.len as u64));
            None
        });
        put(v, id, 0, &data).await;
        assert_eq!(lengths.take(), [2 * E, E, 2 * E]);
        assert!(bytes(v, id).await[..data.len()] == data);
    });
}
