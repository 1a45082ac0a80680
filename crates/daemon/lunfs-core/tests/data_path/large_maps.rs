//! Operations that span several map scans, transactions or batches.

use super::*;

/// The top is dense where the backing layer is sparse, and vice versa, so their scans end apart.
#[test]
fn seek_and_punch_miss_no_extent_of_either_layer() {
    let below = (0..70).chain((70..220).step_by(20));
    let above = (5..70).step_by(20).chain(100..190);
    let block = |n: u64| (n * E, n * E + B);
    let write = |n| Write(block(n).0, block(n).1);
    let setup: Vec<FileOp> =
        below.clone().map(write).chain([Snapshot]).chain(above.clone().map(write)).collect();
    let mut expected: Vec<(u64, u64)> = below.chain(above).map(block).collect();
    expected.sort_unstable();
    expected.dedup();
    on_host(128 * MIB, async |env, _, v| {
        let id = create(env, v, &setup).await;
        for (from, to) in [(0, 1), (2, 43), (44, 189), (0, 210)] {
            Punch(from * E, to * E).run(env, v, id, 0).await.expect("punch");
            expected.retain(|(at, _)| !(from * E..to * E).contains(at));
            assert_eq!(data_ranges(v, id).await, expected, "{from}..{to}");
        }
        let stopped = v.data.seek_before(id, 0..64 * E, Seek::Data).await;
        assert_eq!(stopped, Ok(64 * E), "a bounded seek ends with the scan that reaches its bound");
    });
}

#[test]
fn a_range_of_several_steps_is_allocated_and_zeroed_exactly() {
    // A step ends every 128 extents.
    for end in [128, 129, 256, 257] {
        for step in [Allocate(127 * E, end * E), Zero(127 * E, end * E)] {
            on_host(64 * MIB, async |env, _, v| {
                let last = (end - 1) * E;
                let id = create(env, v, &[Write(last, last + B)]).await;
                step.run(env, v, id, 0).await.expect("fallocate");
                let (size, blocks) = size_and_blocks(v, id).await;
                assert_eq!((size, blocks / 64), (end * E, end - 127), "{step:?}");
                assert_eq!(data_ranges(v, id).await.is_empty(), matches!(step, Zero(..)));
            });
        }
    }
}

/// A batch is 256 transactions of 40 extents.
const BATCH: u64 = 256 * 40 * E;

fn on_large_volume(scenario: impl AsyncFnOnce(&Env, &Volume)) {
    on_image(Image::zeroed(3 << 30), async |env, _| {
        mkfs_with(env, lunfs_format::Sizes { slot_count: Some(64), ..Default::default() }).await;
        mounted(env, async |v| scenario(env, v).await).await;
    });
}

#[test]
fn a_long_truncation_that_is_abandoned_between_batches_hides_the_backing_data() {
    on_large_volume(async |env, v| {
        let id =
            create(env, v, &[Write(200 * E, 200 * E + B), Snapshot, Allocate(0, BATCH + 2 * E)])
                .await;
        v.data.fsync(id).await.expect("fsync");
        assert_eq!(v.data.read(id, 200 * E, 9).await, Ok(payload(9, 0)));
        let between = while_serving(resize(v, id, E), size_and_blocks(v, id)).await;
        assert_eq!((between.0, between.1 / 64), (143 * E, 143), "all but the first leaf");
        put(v, id, 201 * E, &[1]).await;
        assert_eq!(v.data.read(id, 200 * E, 9).await, Ok(vec![0; 9]));
    });
}

#[test]
fn a_long_punch_unlocks_the_file_between_batches() {
    on_large_volume(async |env, v| {
        let id = create(env, v, &[Allocate(0, BATCH + 7 * E), Fsync]).await;
        let punch = Punch(4 * E, BATCH + 6 * E).run(env, v, id, 0);
        let (done, between) = join(punch, size_and_blocks(v, id)).await;
        assert_eq!((done, between.1 / 64, size_and_blocks(v, id).await.1 / 64), (Ok(()), 7, 5));
    });
}

#[test]
fn allocation_yields_to_other_tasks_once_in_64_extents() {
    on_host(32 * MIB, async |env, _, v| {
        let id = create(env, v, &[Reserve(62 * E, 65 * E), Fsync]).await;
        assert!(!is_blocked(env, 0, Reserve(62 * E, 64 * E).run(env, v, id, 0)).await);
        assert!(is_blocked(env, 0, Reserve(62 * E, 65 * E).run(env, v, id, 0)).await);
    });
}

#[test]
fn write_back_splits_extents_into_transactions_at_the_limit() {
    on_host(64 * MIB, async |env, _, v| {
        let id = create(env, v, &[Fsync, Reserve(0, 40 * E)]).await;
        commit_each_extent(v, 64);
        let commits = v.counters().commits;
        v.data.fsync(id).await.expect("fsync");
        assert_eq!(v.counters().commits, commits + 40);
    });
}

#[test]
fn an_unreadable_map_node_fails_a_punch_without_damaging_the_map() {
    let (id, image) = on_used_volume(128 * MIB, async |env, lun| {
        (mounted(env, async |v| create(env, v, &[Allocate(0, 200 * E)]).await).await, lun.image())
    });
    let fails = |nth: &u32| {
        on_image(image.clone(), async |env, lun| {
            let failed = mounted(env, async |v| {
                let (path, left) = (lun.path(), std::cell::Cell::new(*nth));
                lun.set_rule(move |r| {
                    let is_node =
                        r.op == Op::Read && kind_of(&path.get(r.at, 4096)) == Some(kind::NODE);
                    (is_node && left.replace(left.get().saturating_sub(1)) == 0)
                        .then_some(Fault::Fail)
                });
                let step = Punch(40 * E, 200 * E);
                let last = Punch(160 * E, 200 * E).run(env, v, id, 0).await;
                let failed = error_kind(last.and(step.run(env, v, id, 0).await));
                lun.clear_rules();
                step.run(env, v, id, 0).await.expect("retry");
                assert_eq!(size_and_blocks(v, id).await.1 / 64, 40);
                failed
            })
            .await;
            check_clean(env).await;
            failed == Some(Kind::Io)
        })
    };
    assert!((0..9).take_while(fails).count() >= 3);
}

/// Runs `step` on a new mount while the `nth` read of a map node and all later ones fail, then
/// repeats it if it failed. Returns whether it did, and the resulting layout.
fn with_unreadable_nodes(image: &Image, id: FileId, step: FileOp, nth: u32) -> (bool, Layout) {
    on_image(image.clone(), async |env, lun| {
        let found = mounted(env, async |v| {
            let (path, reads) = (lun.path(), Rc::new(std::cell::Cell::new(0)));
            let count = reads.clone();
            lun.set_rule(move |r| {
                let is_node = r.op == Op::Read && kind_of(&path.get(r.at, 512)) == Some(kind::NODE);
                (is_node && count.replace(count.get() + 1) >= nth).then_some(Fault::Fail)
            });
            let failed = error_kind(step.run(env, v, id, 9).await.and(v.data.fsync(id).await));
            lun.clear_rules();
            assert_eq!(failed, (reads.get() > nth).then_some(Kind::Io), "{step:?}, read {nth}");
            if failed.is_some() {
                step.run(env, v, id, 9).await.expect("retry");
            }
            let edge = v.data.read(id, 40 * E, 2 * B as usize).await.expect("read");
            let ranges = data_ranges(v, id).await;
            (failed.is_some(), (size_and_blocks(v, id).await, ranges, edge))
        })
        .await;
        check_clean(env).await;
        found
    })
}

/// Size and blocks, the data ranges, and the first bytes of extent 40.
type Layout = ((u64, u64), Vec<(u64, u64)>, Vec<u8>);

#[test]
fn each_unreadable_map_node_fails_an_operation_and_a_retry_completes_it() {
    let size = 40 * E + B + 9;
    let setup = [Snapshot, Write(40 * E, size + 9), Resize(size), Reserve(0, 200 * E)];
    let (id, image) = on_used_volume(128 * MIB, async |env, lun| {
        (mounted(env, async |v| create(env, v, &setup).await).await, lun.image())
    });
    let resizes = [Resize(0), Resize(40 * E + 9), ResizeDisk(size), Resize(size + 99)];
    let others = [Write(size + 9, size + 99), Zero(9, 190 * E), Allocate(190 * E, 210 * E)];
    for step in resizes.into_iter().chain(others) {
        let (_, expected) = with_unreadable_nodes(&image, id, step, 1000);
        let fails = |nth: &u32| {
            let (has_failed, found) = with_unreadable_nodes(&image, id, step, *nth);
            assert!(found == expected, "{step:?}, read {nth}");
            has_failed
        };
        assert!((0..20).take_while(fails).count() >= 2, "{step:?}");
    }
}
