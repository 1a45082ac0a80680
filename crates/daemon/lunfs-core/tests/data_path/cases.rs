//! One operation per path through the code: its cost, and its outcome after crashes and I/O errors.

use std::cell::{Cell, RefCell};

use super::*;

/// Setup; the operation; data blocks read, written and then allocated; the resulting data ranges.
type Case = (&'static [FileOp], FileOp, [u64; 3], &'static [(u64, u64)]);

const SALT: u8 = 99;
/// Stale bytes follow EOF in the second block.
const TAIL: &[FileOp] = &[Write(0, 2 * B), Resize(B + 9)];
/// A run of four blocks, of which the second and fourth are valid.
const GAPS: &[FileOp] = &[Write(3 * B, 4 * B), Write(B, 2 * B)];
const THREE: &[FileOp] = &[Write(0, B), Write(E, E + B), Write(2 * E, 2 * E + B)];
const BACKED: &[FileOp] = &[Write(0, 4 * B), Snapshot];
/// The zero flag hides the backing data.
const HIDDEN: &[FileOp] = &[Write(0, 4 * B), Snapshot, Punch(0, E)];
/// The top overrides one backing block in each of three extents.
const COVERED: &[FileOp] = &[Write(0, 3 * E), Snapshot, THREE[0], THREE[1], THREE[2]];
/// Two single blocks above backing data.
const PIECES: &[FileOp] = &[Write(0, E), Snapshot, Write(3 * B, 4 * B), Write(B, 2 * B)];
/// Seven runs of two blocks.
const SCATTERED: &[FileOp] = &[
    Write(0, E),
    Snapshot,
    Write(0, 2 * B),
    Write(3 * B, 5 * B),
    Write(6 * B, 8 * B),
    Write(9 * B, 11 * B),
    Write(12 * B, 14 * B),
    Write(15 * B, 17 * B),
    Write(18 * B, 20 * B),
];

const WRITES: &[Case] = &[
    (&[], Write(0, 2048), [0, 0, 2], &[(0, 2048)]),
    (&[Resize(2048)], Write(5, 9), [0, 0, 2], &[(0, 2048)]),
    (&[Resize(2049)], Write(5, 9), [0, 1, 1], &[(0, 2049)]),
    (&[Write(0, 2048)], Append(1), [1, 2, 1], &[(0, 2049)]),
    (&[Write(0, 9)], Write(E, E + B), [1, 3, 65], &[(0, B), (E, E + B)]),
    (&[Resize(E)], Write(31 * B, 32 * B), [0, 1, 32], &[(31 * B, 32 * B)]),
    (&[Resize(E + 1)], Write(0, B), [0, 1, 64], &[(0, B)]),
    (&[], Write(E - B, 2 * E + B), [0, 66, 192], &[(E - B, 2 * E + B)]),
    (&[Write(0, 4 * B)], Write(1, 4 * B - 1), [2, 4, 4], &[(0, 4 * B)]),
    (&[Write(0, 4 * B)], Write(B, 2 * B + 1), [1, 2, 4], &[(0, 4 * B)]),
    (&[Write(0, 4 * B)], Write(B + 1, 3 * B), [1, 2, 4], &[(0, 4 * B)]),
    (&[Write(0, 4 * B)], Direct(B, 4 * B), [0, 3, 4], &[(0, 4 * B)]),
    (GAPS, Direct(2 * B, 3 * B), [0, 1, 4], &[(B, 4 * B)]),
    (GAPS, Append(B), [2, 4, 8], &[(B, 2 * B), (3 * B, 5 * B)]),
    (TAIL, Append(9), [1, 1, 2], &[(0, B + 18)]),
    (TAIL, Write(E, E + B), [1, 2, 66], &[(0, 2 * B), (E, E + B)]),
];

const SIZES_AND_HOLES: &[Case] = &[
    (&[Write(0, 99)], Resize(9), [0, 0, 2], &[(0, 9)]),
    (TAIL, Resize(E), [1, 1, 2], &[(0, 2 * B)]),
    (&[Write(0, B), Resize(B + 9)], Resize(E), [0, 0, 1], &[(0, B)]),
    (GAPS, Resize(3 * B), [0, 0, 3], &[(B, 2 * B)]),
    (GAPS, Resize(B), [0, 0, 0], &[]),
    (THREE, Resize(0), [0, 0, 0], &[]),
    (THREE, Resize(2 * E - 1), [0, 0, 65], &[(0, B), (E, E + B)]),
    (&[Write(0, 9)], Punch(B, E), [0, 1, 1], &[(0, 9)]),
    (TAIL, Allocate(E, E + 1), [1, 1, 66], &[(0, 2 * B)]),
    (TAIL, Reserve(E, E + 1), [0, 0, 66], &[(0, B + 9)]),
    (GAPS, Allocate(0, B), [2, 3, 64], &[(B, 2 * B), (3 * B, 4 * B)]),
    (&[Write(0, B)], Zero(0, B), [0, 0, 64], &[]),
    (&[Allocate(0, E)], Punch(1, 9), [0, 0, 64], &[]),
    (&[Write(E, E + B)], Reserve(E, 2 * E), [0, 0, 64], &[(E, E + B)]),
    (GAPS, Punch(B + 1, 3 * B + 1), [2, 2, 4], &[(B, 2 * B), (3 * B, 4 * B)]),
    (GAPS, Punch(1, 2 * B + 1), [0, 0, 4], &[(3 * B, 4 * B)]),
    (THREE, Punch(E, 2 * E), [0, 0, 65], &[(0, B), (2 * E, 2 * E + B)]),
];

const LAYERS: &[Case] = &[
    (&[Snapshot], Write(0, 9), [0, 1, 1], &[(0, 9)]),
    (&[Snapshot, Write(0, B)], Write(0, B), [0, 1, 1], &[(0, B)]),
    (BACKED, Write(B, 2 * B + 1), [1, 2, 2], &[(0, 4 * B)]),
    (BACKED, Write(B + 1, 3 * B), [1, 2, 2], &[(0, 4 * B)]),
    (BACKED, Punch(0, 4 * B), [0, 0, 0], &[]),
    (BACKED, Punch(B, E), [0, 0, 0], &[(0, B)]),
    (BACKED, Punch(B, 2 * B + 1), [1, 1, 1], &[(0, B), (2 * B, 4 * B)]),
    (BACKED, Zero(B, 2 * B), [0, 0, 1], &[(0, B), (2 * B, 4 * B)]),
    (PIECES, Write(B, 5 * B), [0, 4, 4], &[(0, E)]),
    (PIECES, Punch(0, 2 * B), [0, 0, 1], &[(2 * B, E)]),
    (PIECES, Resize(2 * B), [0, 0, 1], &[(0, 2 * B)]),
    (SCATTERED, Write(21 * B, 22 * B), [0, 1, 15], &[(0, E)]),
    (SCATTERED, Write(21 * B, 23 * B - 1), [15, 23, 64], &[(0, E)]),
    (BACKED, Punch(1, E), [1, 1, 1], &[(0, B)]),
    (BACKED, Zero(0, E), [0, 0, 64], &[]),
    (BACKED, Resize(B + 9), [0, 0, 0], &[(0, B + 9)]),
    (&[Write(0, B), Resize(E), Snapshot], Punch(B, E), [0, 0, 0], &[(0, B)]),
    (HIDDEN, Write(5, 9), [0, 1, 1], &[(0, B)]),
    (HIDDEN, Punch(1, 2 * B), [0, 0, 0], &[]),
    (&[Write(0, B), Snapshot, Zero(0, E)], Resize(B), [0, 0, 0], &[]),
    (COVERED, Resize(9), [0, 0, 1], &[(0, 9)]),
];

fn all() -> impl Iterator<Item = Case> {
    [WRITES, SIZES_AND_HOLES, LAYERS].concat().into_iter()
}

/// Recognises reads and writes of file data.
fn data_filter(lun: &MemoryLun, v: &Volume) -> impl Fn(&Request) -> bool + use<> {
    let (lun, start) = (lun.path(), v.superblock().geometry().group_start(0).offset());
    move |request| match request.op {
        Op::Read => request.at >= start && kind_of(&lun.get(request.at, 4096)).is_none(),
        Op::Write => kind_of(&request.data).is_none(),
        Op::Flush | Op::CompareAndWrite => false,
    }
}

/// Asserts that the size lies between the old and the new one, and each block is old or new.
fn assert_between(found: &[u8], setup: &[FileOp], step: FileOp) {
    let old = contents(setup);
    let new = step.applied_to(&old, SALT);
    assert!(found.len() >= old.len().min(new.len()), "{step:?} after {setup:?}: too short");
    for (at, block) in (0..).step_by(4096).zip(found.chunks(4096)) {
        let is_known = [&old, &new].iter().any(|all| all.get(at..at + block.len()) == Some(block));
        assert!(is_known, "{step:?} after {setup:?}: at {at} of {}", found.len());
    }
}

#[test]
fn operations_read_write_and_allocate_only_the_blocks_they_need() {
    on_host(256 * MIB, async |env, lun, v| {
        for ((setup, step, cost, ranges), sync) in all().flat_map(|c| [(c, false), (c, true)]) {
            let id = create(env, v, setup).await;
            if sync {
                v.data.fsync(id).await.expect("fsync");
            }
            sleep(env, 1).await;
            let (began, is_data) = (env.clock.wall(), data_filter(lun, v));
            let moved = Rc::new(RefCell::new([0; 2]));
            let count = moved.clone();
            lun.set_rule(move |request| {
                if is_data(request) {
                    assert!(request.len > 0 && !request.fua, "{step:?}: empty or synchronous I/O");
                    count.borrow_mut()[usize::from(request.op == Op::Write)] += request.len as u64;
                }
                None
            });
            step.run(env, v, id, SALT).await.expect("step");
            lun.clear_rules();
            let ([read, written], case) = (moved.take(), format!("{step:?} after {setup:?}"));
            let attr = v.files.getattr(id).await.expect("getattr");
            assert_eq!([read / B, written / B, attr.blocks], cost, "{case}");
            assert!(attr.mtime >= began && attr.ctime >= began, "{case}: old timestamps");
            assert_eq!(data_ranges(v, id).await, ranges, "{case}");
            assert_eq!(v.files.getattr(id).await, Ok(attr), "{case}: changed by write-back");
            assert!(bytes(v, id).await == step.applied_to(&contents(setup), SALT), "{case}");
        }
    });
}

/// The contents of a file after recovery. Growing it must expose only zeroes.
fn recovered(image: Image, id: FileId) -> Vec<u8> {
    on_image(image, async |env, _| {
        // Otherwise the new process would draw the identity of the crashed one.
        env.rng.next();
        let found = mounted(env, async |v| {
            let found = bytes(v, id).await;
            resize(v, id, 3 * E).await;
            assert!(bytes(v, id).await == Resize(3 * E).applied_to(&found, 0), "data beyond EOF");
            found
        });
        let found = found.await;
        check_clean(env).await;
        found
    })
}

/// Loses all unflushed data after each record, and after `fsync`. A flush overtakes every data
/// write. Background write-back, its commit and cache trimming all precede the `fsync`.
fn lose_power_after_each_record(cases: &[Case]) {
    for &(setup, step, ..) in cases {
        let images = Rc::new(RefCell::new(Vec::new()));
        let (id, synced) = on_used_volume(32 * MIB, async |env, lun| {
            mounted(env, async |v| {
                let other = create(env, v, &[Write(0, B)]).await;
                let id = create(env, v, setup).await;
                v.sync().await.expect("sync");
                commit_each_extent(v, 64);
                // While this lives, every `fsync` of the other file flushes.
                let _io = v.data.map_direct_write(other, 0, B).await.expect("map");
                let (is_data, path, images) = (data_filter(lun, v), lun.path(), images.clone());
                lun.set_rule(move |request| {
                    if request.writes(kind::JOURNAL_RECORD) {
                        let mut image = path.crash_image(|write| kind_of(&write.data).is_some());
                        image.write(request.at, &request.data);
                        images.borrow_mut().push(image);
                    }
                    (request.op == Op::Write && is_data(request)).then_some(Fault::Hold)
                });
                let overtake = async {
                    loop {
                        let [write] = lun.wait_held().await;
                        v.data.fsync(other).await.expect("fsync");
                        lun.release(&write);
                    }
                };
                while_serving::<(), _>(overtake, step.run(env, v, id, SALT)).await.expect("step");
                sleep(env, 1_500).await;
                v.data.fsync(id).await.expect("fsync");
                lun.clear_rules();
                (id, lun.crash_image(|_| false))
            })
            .await
        });
        for image in images.take() {
            assert_between(&recovered(image, id), setup, step);
        }
        let expected = step.applied_to(&contents(setup), SALT);
        assert!(recovered(synced, id) == expected, "{step:?} after {setup:?}: not durable");
    }
}

#[test]
fn power_loss_during_a_write_leaves_old_or_new_blocks() {
    lose_power_after_each_record(WRITES);
}

#[test]
fn power_loss_during_truncate_or_fallocate_leaves_old_or_new_blocks() {
    lose_power_after_each_record(SIZES_AND_HOLES);
}

#[test]
fn power_loss_above_a_snapshot_leaves_old_or_new_blocks() {
    lose_power_after_each_record(LAYERS);
}

#[test]
fn a_failed_read_fails_the_operation_and_a_retry_succeeds() {
    on_host(256 * MIB, async |env, lun, v| {
        for (setup, step, [reads, ..], _) in all() {
            // Adjacent blocks are read together.
            for nth in 1..=reads.min(2) {
                let id = create(env, v, setup).await;
                let (is_data, seen, bad) = (data_filter(lun, v), Cell::new(0), Cell::new(None));
                lun.set_rule(move |request| {
                    let is_read = request.op == Op::Read && is_data(request);
                    if is_read && seen.replace(seen.get() + 1) + 1 == nth {
                        bad.set(Some(request.at));
                    }
                    (is_read && bad.get() == Some(request.at)).then_some(Fault::Fail)
                });
                let failed = error_kind(step.run(env, v, id, SALT).await);
                assert_eq!(failed, Some(Kind::Io), "{step:?} after {setup:?}");
                lun.clear_rules();
                assert_between(&bytes(v, id).await, setup, step);
                step.run(env, v, id, SALT).await.expect("retry");
                assert!(bytes(v, id).await == step.applied_to(&contents(setup), SALT), "{step:?}");
            }
        }
    });
}

#[test]
fn changes_are_committed_within_two_seconds_without_fsync() {
    for step in [Write(0, B), Direct(0, B), Reserve(E, 2 * E), Resize(E)] {
        on_host(32 * MIB, async |env, lun, v| {
            let id = create(env, v, &[Snapshot, Write(0, B), Fsync]).await;
            sleep(env, 1_000).await;
            step.run(env, v, id, SALT).await.expect("step");
            sleep(env, 2_000).await;
            let commits = v.counters().commits;
            v.data.fsync(id).await.expect("fsync");
            assert_eq!(v.counters().commits, commits, "{step:?}");
            assert!(!lun.volatile().iter().any(data_filter(lun, v)), "{step:?}: not flushed");
        });
    }
}

#[test]
fn operations_that_free_or_move_no_blocks_neither_flush_nor_commit() {
    let cases: [(&[FileOp], FileOp); 7] = [
        (&[Write(0, 99)], Resize(9)),
        (THREE, Resize(4 * E)),
        (THREE, Write(B, 2 * B)),
        (THREE, Append(B)),
        (THREE, Reserve(3 * E, 5 * E)),
        (&[Write(E, E + B), Fsync, Write(E + B, E + 2 * B)], Reserve(E, 2 * E)),
        (&[Reserve(0, E)], Reserve(0, E)),
    ];
    for (setup, step) in cases {
        on_host(32 * MIB, async |env, lun, v| {
            let id = create(env, v, setup).await;
            let before = (lun.stats().flushes, v.counters().commits);
            step.run(env, v, id, SALT).await.expect("step");
            assert_eq!((lun.stats().flushes, v.counters().commits), before, "{step:?}");
        });
    }
}

#[test]
fn a_write_forces_write_back_only_above_the_limit_of_pending_extents() {
    for size in [0, 8 * E] {
        on_host(32 * MIB, async |env, _, v| {
            let id =
                create(env, v, &[Write(0, B), Write(E, E + B), Resize(size.max(2 * E)), Fsync])
                    .await;
            commit_each_extent(v, 2);
            let commits = v.counters().commits;
            // Overwrites leave no pending extent.
            put(v, id, 0, &[1; 4096]).await;
            put(v, id, E, &[1; 9]).await;
            for n in 2..6 {
                assert_eq!(v.counters().commits, commits, "before extent {n}");
                put(v, id, n * E, &[1; 4096]).await;
            }
            assert_eq!(v.counters().commits, commits + 2, "between three transactions");
        });
    }
}

#[test]
fn a_failed_write_or_flush_is_never_acknowledged() {
    for (setup, step) in [(TAIL, Append(E)), (TAIL, Write(0, 1)), (GAPS, Reserve(0, E))] {
        for op in [Op::Write, Op::Flush] {
            let (image, id) = on_used_volume(32 * MIB, async |env, lun| {
                let Host { volume: v, mut serve } = mount_host(env, "a").await;
                let id =
                    while_serving(&mut serve, create(env, &v, &[setup, &[Fsync]].concat())).await;
                lun.set_rule(move |request| (request.op == op).then_some(Fault::Fail));
                let work = async {
                    step.run(env, &v, id, SALT).await?;
                    assert_eq!(op, Op::Flush, "{step:?} was acknowledged");
                    v.data.fsync(id).await
                };
                assert_eq!(error_kind(join(work, serve).await.0), Some(Kind::Stopped));
                (lun.crash_image(|_| false), id)
            });
            assert!(recovered(image, id) == contents(setup), "{step:?}");
        }
    }
}

#[test]
fn an_unreadable_block_does_not_read_as_zeroes() {
    on_host(32 * MIB, async |env, lun, v| {
        for setup in [GAPS, BACKED] {
            let (id, is_data) = (create(env, v, setup).await, data_filter(lun, v));
            lun.set_rule(move |request| is_data(request).then_some(Fault::Fail));
            assert_eq!(error_kind(v.data.read(id, 0, 8192).await), Some(Kind::Io));
            lun.clear_rules();
        }
    });
}

#[test]
fn the_last_block_is_written_with_zeroes_beyond_the_end_of_the_file() {
    on_host(32 * MIB, async |env, lun, v| {
        for at in [0, B, E + B] {
            let id =
                create(env, v, &[Write(at, at + B), Resize(at + 512), Write(at, at + 1)]).await;
            let io = v.data.map_direct_read(id, at, 512).await.expect("map").expect("direct");
            assert!(lun.get(io.segments[0].at.expect("mapped") + 512, 3584) == [0; 3584]);
        }
    });
}

#[test]
fn punching_beyond_the_last_extent_does_not_load_the_backing_chain() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Write(0, B), Snapshot, Resize(E), Fsync]).await;
        let reads = lun.stats().reads;
        Punch(E, 2 * E).run(env, v, id, SALT).await.expect("punch");
        assert_eq!(lun.stats().reads, reads);
    });
}

#[test]
fn resizing_a_disk_to_its_own_size_keeps_pending_extents() {
    on_host(32 * MIB, async |env, _, v| {
        let setup = [Snapshot, Write(E, E + B)];
        let id = create(env, v, &setup).await;
        v.disks.resize_disk(id, E + B).await.expect("resize_disk");
        assert!(bytes(v, id).await == contents(&setup));
    });
}
