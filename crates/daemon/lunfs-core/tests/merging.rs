//! Merging the layers of deleted snapshots, including a random history against a byte model.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::env::{Env, Instant};
use lunfs_core::{Fallocate, FileId, SetAttr, Volume};
use lunfs_format::{BLOCK, BlockNo, Inode, kind, kind_of};

/// Time within which a deleted snapshot is merged.
const MERGE_MS: u64 = 15_000;

/// Free blocks after a sync.
async fn free(v: &Volume) -> u64 {
    v.sync().await.expect("sync");
    v.store.space().await.expect("space").free
}

#[test]
fn a_merge_frees_the_space_of_a_deleted_snapshot() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", 8 * MIB).await;
        let mut expected = pattern(4 * MIB as usize, 1);
        put(a, d, 0, &expected).await;
        expected.resize(8 * MIB as usize, 0);
        let before = free(a).await;
        for round in 0..4u8 {
            // Some extents are only in the snapshot, some only above it, some are mixed.
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            for n in 0..6u64 {
                let at = n * 3 * EXTENT + u64::from(round) * 5000;
                let data = pattern(9000, round ^ n as u8);
                put(a, d, at, &data).await;
                expected[at as usize..at as usize + data.len()].copy_from_slice(&data);
            }
            a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            sleep(env, MERGE_MS).await;
            assert_eq!(a.counters().layers_merged, u64::from(round) + 1);
            assert_eq!(bytes(a, d).await, expected, "round {round}");
        }
        assert_eq!(free(a).await, before);
        assert_eq!(bytes(b, d).await, expected, "on the other host");
    });
}

/// A merge replaced a snapshot's layer, and its export mistook it for a new snapshot of the same
/// name.
#[test]
fn a_snapshot_keeps_its_identity_across_a_merge() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", 8 * MIB).await;
        let mut expected = pattern(8 * MIB as usize, 1);
        put(a, d, 0, &expected).await;
        a.disks.snapshot(d, b"large").await.expect("snapshot");
        put(a, d, 5000, &[7; 100]).await;
        expected[5000..5100].fill(7);
        a.disks.snapshot(d, b"small").await.expect("snapshot");
        let before = a.disks.snapshots(d).await.expect("snapshots");
        a.disks.delete_snapshot(d, b"large").await.expect("delete_snapshot");
        sleep(env, MERGE_MS).await;
        let after = b.disks.snapshots(d).await.expect("snapshots");
        // The small map was merged down into the large one.
        assert_eq!(after[0].layer, before[0].layer);
        assert_ne!(after[0].layer, before[1].layer);
        assert_eq!(after[0].origin, before[1].origin);
        let found = b.disks.read_snapshot(d, b"small", 0, expected.len()).await;
        assert!(found.expect("reads") == expected);
    });
}

/// Applies one random operation to the volume and the model.
async fn step(v: &Rc<Volume>, rng: &mut Rng, disks: &mut BTreeMap<String, Model>, n: u64) {
    let names: Vec<String> = disks.keys().cloned().collect();
    let name = names[rng.usize(..names.len())].clone();
    let count = disks.len();
    let model = disks.get_mut(&name).expect("get_mut");
    let (id, size) = (model.id, model.bytes.len() as u64);
    match rng.u64(..26) {
        0..=8 => {
            let (at, len) = random_range(rng, size);
            let data = pattern(len as usize, n as u8 | 1);
            put(v, id, at, &data).await;
            model.bytes[at as usize..(at + len) as usize].copy_from_slice(&data);
        }
        9..=10 => {
            let (at, len) = random_range(rng, size);
            if len > 0 {
                let is_kept = rng.u64(..3) == 0;
                let keep_size = true;
                let mode =
                    if is_kept { Fallocate::ZeroRange { keep_size } } else { Fallocate::PunchHole };
                v.data.fallocate(id, at, len, mode).await.expect("fallocate");
                model.bytes[at as usize..(at + len) as usize].fill(0);
            }
        }
        11..=12 => {
            let to = rng.u64(..6 * EXTENT);
            let set = SetAttr { size: Some(to), ..SetAttr::default() };
            v.files.setattr(id, set).await.expect("setattr");
            model.bytes.resize(to as usize, 0);
        }
        13..=17 => {
            let snapshot = format!("s{n}");
            v.disks.snapshot(id, snapshot.as_bytes()).await.expect("snapshot");
            model.snapshots.insert(snapshot, model.bytes.clone());
        }
        18..=21 => {
            let some = rng.usize(..model.snapshots.len().max(1));
            if let Some(snapshot) = model.snapshots.keys().nth(some).cloned() {
                v.disks.delete_snapshot(id, snapshot.as_bytes()).await.expect("delete_snapshot");
                model.snapshots.remove(&snapshot);
            }
        }
        22 if count < 4 => {
            let new = format!("d{n}");
            let last = model.snapshots.iter().next_back();
            let last = last.filter(|_| rng.u64(..2) == 0);
            let bytes = last.map_or(&model.bytes, |(_, bytes)| bytes).clone();
            let id = clone(v, id, last.map(|(name, _)| name.as_str()), &new).await;
            disks.insert(new, Model { id, bytes, snapshots: BTreeMap::new() });
        }
        23..=24 => roll_back(v, rng, model).await,
        _ if count > 1 => {
            v.dirs.unlink(v.root(), name.as_bytes()).await.expect("unlink");
            disks.remove(&name);
        }
        _ => {}
    }
}

async fn check_all<'d>(
    v: &Rc<Volume>,
    disks: impl Iterator<Item = (&'d String, &'d Model)>,
    when: &str,
) {
    for (name, model) in disks {
        let found = bytes(v, model.id).await;
        let wrong = first_difference(&found, &model.bytes);
        assert_eq!(wrong, None, "{when}: first wrong byte of {name}");
        assert_eq!(found.len(), model.bytes.len(), "{when}: {name}");
        for (snapshot, bytes) in &model.snapshots {
            let found = v.disks.read_snapshot(model.id, snapshot.as_bytes(), 0, bytes.len()).await;
            assert!(found.expect("reads") == *bytes, "{when}: {name}@{snapshot}");
        }
    }
}

#[test]
fn a_random_history_with_merges_matches_the_model() {
    let seeds = std::env::var("LUNFS_MERGE_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let mut merged = 0;
    for seed in 0..seeds.unwrap_or(4) {
        on_lun(1024 * MIB, async |env, _| {
            mkfs(env).await;
            on_two_hosts(env, async |a, b| {
                let mut rng = Rng::with_seed(seed);
                let id = disk(a, "d", 4 * EXTENT).await;
                let bytes = vec![0; 4 * EXTENT as usize];
                let first = Model { id, bytes, snapshots: BTreeMap::new() };
                let mut disks = BTreeMap::from([("d".to_owned(), first)]);
                for n in 0..150 {
                    let v = if rng.u64(..3) == 0 { b } else { a };
                    step(v, &mut rng, &mut disks, n).await;
                    if rng.u64(..4) == 0 {
                        // Let merges advance to an arbitrary point.
                        sleep(env, rng.u64(..7000)).await;
                    }
                    let v = if rng.u64(..3) == 0 { b } else { a };
                    let some = rng.usize(..disks.len());
                    let some = if n % 10 == 9 { 0..disks.len() } else { some..some + 1 };
                    let some = disks.iter().skip(some.start).take(some.len());
                    check_all(v, some, &format!("seed {seed}, step {n}")).await;
                }
                merged += a.counters().layers_merged + b.counters().layers_merged;
            })
            .await;
        });
    }
    assert!(merged > 20, "only {merged} layers were merged");
}

/// The last step of a merge installed a top layer longer than the disk, which had shrunk meanwhile.
#[test]
fn data_truncated_during_a_merge_does_not_return() {
    on_shared_volume(512 * MIB, async |env, _, a, _| {
        let mut overlaps = 0;
        for pause in 0..24u64 {
            let (d, mut expected) = mixed(a, 6).await;
            let merged = a.counters().layers_merged;
            a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            let copied = a.counters().merges_copied;
            while a.counters().merges_copied < copied + pause / 4 {
                sleep(env, 1).await;
            }
            sleep(env, pause % 4 * 3).await;
            overlaps += u32::from(pause >= 4 && a.counters().layers_merged == merged);
            let size = expected.len();
            let cut = EXTENT as usize * 2 + 5000 + pause as usize;
            for size in [cut, size] {
                let set = SetAttr { size: Some(size as u64), ..SetAttr::default() };
                a.files.setattr(d, set).await.expect("setattr");
            }
            expected[cut..].fill(0);
            assert_eq!(bytes(a, d).await, expected, "pause {pause}");
            while a.counters().layers_merged == merged {
                sleep(env, 100).await;
            }
            assert_eq!(bytes(a, d).await, expected, "pause {pause}");
            a.dirs.unlink(a.root(), b"d").await.expect("unlink");
        }
        assert!(overlaps >= 12, "only {overlaps} truncations have met a running merge");
    });
}

/// A disk with a fully written snapshot and over half of each extent overwritten, so that a merge
/// copies one extent at a time.
async fn mixed(v: &Volume, blocks: u64) -> (FileId, Vec<u8>) {
    let d = disk(v, "d", blocks * EXTENT).await;
    let mut expected = pattern((blocks * EXTENT) as usize, 1);
    put(v, d, 0, &expected).await;
    v.disks.snapshot(d, b"s").await.expect("snapshot");
    for extent in 0..blocks {
        let at = extent * EXTENT + extent % 32 * BLOCK_SIZE;
        let data = pattern(33 * BLOCK_SIZE as usize, extent as u8 ^ 7);
        put(v, d, at, &data).await;
        expected[at as usize..][..data.len()].copy_from_slice(&data);
    }
    (d, expected)
}

#[test]
fn the_recovering_host_resumes_a_merge() {
    for copied in [0, 1, 7, 20] {
        on_volume(512 * MIB, async |env, _| {
            let a = mount(env, "a").await;
            let b = mount(env, "b").await;
            let scenario = async {
                let (d, expected) = mixed(&a, 40).await;
                a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                a.sync().await.expect("sync");
                while a.counters().merges_copied < copied {
                    sleep(env, 1).await;
                }
                (d, expected)
            };
            then_unmount(&b, async {
                let (d, expected) = while_serving(a.serve(), scenario).await;
                // `a` dies: it is no longer polled.
                env.fence.release_liveness_lock(a.slot());
                wait_for_takeovers(env, &b, 1).await;
                assert_eq!(bytes(&b, d).await, expected, "after {copied} copies");
                sleep(env, 90_000).await;
                assert_eq!(b.counters().layers_merged, 1, "after {copied} copies");
                assert_eq!(bytes(&b, d).await, expected, "after {copied} copies");
            })
            .await;
            check_clean(env).await;
        });
    }
}

/// A host deletes a snapshot, at `delete_at` if given, and dies after the merge's first copy. The
/// snapshot must be intact or gone. Returns the time of the copy.
async fn dies_merging(env: &Env, delete_at: Option<Instant>) -> Instant {
    mkfs(env).await;
    let (a, b) = (mount(env, "a").await, mount(env, "b").await);
    let scenario = async {
        let (d, expected) = mixed(&a, 6).await;
        a.sync().await.expect("sync");
        if let Some(moment) = delete_at {
            env.clock.sleep_until(moment).await;
        }
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        while a.counters().merges_copied == 0 {
            env.clock.sleep(Duration::from_micros(100)).await;
        }
        (d, expected, env.clock.now())
    };
    then_unmount(&b, async {
        let (d, expected, copied_at) = while_serving(a.serve(), scenario).await;
        // `a` dies: it is no longer polled.
        env.fence.release_liveness_lock(a.slot());
        wait_for_takeovers(env, &b, 1).await;
        assert_eq!(bytes(&b, d).await, expected);
        if !b.disks.snapshots(d).await.expect("snapshots").is_empty() {
            let before = pattern(expected.len(), 1);
            let found =
                b.disks.read_snapshot(d, b"s", 0, expected.len()).await.expect("read_snapshot");
            assert!(found == before, "the snapshot came back, and is not what it was");
        }
        copied_at
    })
    .await
}

/// A merge overwrites blocks of the deleted snapshot. Unless the deletion is committed first, a
/// crash restores a corrupt snapshot.
#[test]
fn a_snapshot_restored_by_a_crash_is_intact() {
    let run = |delete_at| {
        let (env, time) = env(256 * MIB);
        block_on(&time, dies_merging(&env, delete_at))
    };
    // Merges start periodically. Time the deletion to come just before one.
    let copied_at = run(None);
    for before in 1..40 {
        run(Some(Instant(copied_at.0 - before * 2_000_000)));
    }
}

/// Only the disk's lock forced a checkpoint of a merged layer. Another host read a new clone
/// through the old version of that layer, which pointed to a freed layer and to possibly reused
/// blocks.
#[test]
fn a_clone_made_right_after_a_merge_sees_the_merged_layers() {
    for from_top in [false, true] {
        on_shared_volume(512 * MIB, async |env, _, a, b| {
            // Idle locks are released along with a requested one, in address order. These files
            // keep the layers' locks out of that batch.
            for n in 0..900 {
                let name = format!("f{n}");
                a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create");
            }
            let d = disk(a, "d", 20 * EXTENT).await;
            put(a, d, 0, &pattern(BLOCK_SIZE as usize, 1)).await;
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            let mut expected = pattern(20 * EXTENT as usize, 2);
            put(a, d, BLOCK_SIZE, &expected[BLOCK_SIZE as usize..]).await;
            expected[..BLOCK_SIZE as usize].copy_from_slice(&pattern(BLOCK_SIZE as usize, 1));
            a.disks.snapshot(d, b"upper").await.expect("snapshot");
            a.sync().await.expect("sync");
            a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            while a.counters().layers_merged == 0 {
                sleep(env, 1).await;
            }
            let from = if from_top { None } else { Some("upper") };
            let c = clone(a, d, from, "c").await;
            assert!(bytes(b, c).await == expected, "of now: {from_top}");
        });
    }
}

/// A merge on another host would free blocks that the disk's user reads.
#[test]
fn only_the_user_of_a_disk_merges_below_it() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let (d, mut expected) = mixed(a, 20).await;
        a.files.open(d, Access::Write).await.expect("open");
        assert_eq!(bytes(a, d).await, expected);
        b.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        for n in 0..90u64 {
            let at = n * 50_001 % (20 * EXTENT - 100);
            put(a, d, at, &[n as u8; 100]).await;
            expected[at as usize..at as usize + 100].fill(n as u8);
            sleep(env, 1000).await;
            assert_eq!(bytes(a, d).await, expected, "after {n} s");
        }
        assert_eq!((a.counters().layers_merged, b.counters().layers_merged), (1, 0));
        a.files.close(d, Access::Write);
    });
}

#[test]
fn a_guest_waits_for_one_extent_at_most() {
    on_shared_volume(1024 * MIB, async |env, _, a, _| {
        let (d, mut expected) = mixed(a, 150).await;
        a.files.open(d, Access::Write).await.expect("open");
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        let mut longest = 0;
        let mut n = 0u64;
        while a.counters().layers_merged == 0 {
            n += 1;
            let at = n * 5_000_011 % (150 * EXTENT - 3000);
            let began = env.clock.now();
            put(a, d, at, &[n as u8; 3000]).await;
            longest = longest.max(env.clock.now().since(began).as_millis());
            expected[at as usize..at as usize + 3000].fill(n as u8);
            sleep(env, 3).await;
        }
        assert_eq!(bytes(a, d).await, expected);
        // A flush takes 5 ms on this LUN, a write 1 ms.
        assert!(longest < 30, "a write took {longest} ms");
        assert!(a.counters().merges_copied > 100);
        a.files.close(d, Access::Write);
    });
}

/// The backing chain must read the same after the failed attempt.
#[test]
fn a_merge_is_retried_after_any_failed_read() {
    for nth in 0.. {
        let World { env, time, lun } = world();
        let failed = Rc::new(Cell::new(false));
        let has_failed = failed.clone();
        block_on(&time, async {
            mkfs(&env).await;
            let a = mount(&env, "a").await;
            let (d, mut expected) = then_unmount(&a, async {
                let (d, mut expected) = mixed(&a, 8).await;
                let size = 3 * EXTENT + 5000;
                resize(&a, d, size).await;
                expected.truncate(size as usize);
                (d, expected)
            })
            .await;
            let b = mount(&env, "b").await;
            then_unmount(&b, async {
                b.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                let reads = Cell::new(0);
                lun.set_rule(move |request| {
                    let is_metadata = request.op == Op::Read && request.at >= 8 * MIB;
                    reads.set(reads.get() + u64::from(is_metadata));
                    let fails = is_metadata && (nth + 1..nth + 4).contains(&reads.get());
                    has_failed.set(has_failed.get() || fails);
                    fails.then_some(Fault::Fail)
                });
                while b.counters().layers_merged == 0 {
                    sleep(&env, 1_000).await;
                }
                resize(&b, d, 8 * EXTENT).await;
                expected.resize(8 * EXTENT as usize, 0);
                assert!(bytes(&b, d).await == expected, "after read {nth} had failed");
            })
            .await;
            lun.clear_rules();
            check_clean(&env).await;
        });
        if !failed.get() {
            assert!(nth > 5, "a merge of {nth} reads");
            return;
        }
    }
}

/// All frozen layers, as stored on the LUN.
fn frozen(lun: &MemoryLun, of: &Volume) -> Vec<Inode> {
    let blocks = (0..64 << 10).map(BlockNo);
    let inodes = blocks.filter_map(|at| {
        let bytes = lun.get(at.offset(), BLOCK);
        let is_inode = kind_of(&bytes) == Some(kind::INODE);
        is_inode.then(|| Inode::decode(&bytes, of.superblock().volume, at).ok()).flatten()
    });
    inodes.filter(|inode| inode.layer.frozen).collect()
}

/// A merge that failed while truncating the lower layer left pending extents. They were written
/// back later, while another host read the supposedly immutable layer without its lock.
#[test]
fn a_merge_that_fails_leaves_nothing_pending_on_a_frozen_layer() {
    let mut has_failed = 0;
    for nth in 3..7 {
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let (d, expected) = then_unmount(&a, async {
                let d = disk(&a, "d", 600 * EXTENT).await;
                for extent in 0..600 {
                    put(&a, d, extent * EXTENT, &pattern(BLOCK_SIZE as usize, extent as u8)).await;
                }
                a.disks.snapshot(d, b"s").await.expect("snapshot");
                put(&a, d, 0, &pattern(BLOCK_SIZE as usize, 9)).await;
                resize(&a, d, 170 * EXTENT + 5000).await;
                (d, bytes(&a, d).await)
            })
            .await;
            let b = mount(env, "b").await;
            then_unmount(&b, async {
                b.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                let (reads, until) = (Cell::new(0), Rc::new(Cell::new(Instant::FAR)));
                let (clock, contents, fails_until) = (env.clock.clone(), lun.path(), until.clone());
                lun.set_rule(move |request| {
                    // A map node, or the bitmap of blocks that the truncation frees.
                    let is_needed = request.op == Op::Read
                        && matches!(
                            kind_of(&contents.get(request.at, BLOCK)),
                            Some(kind::NODE | kind::GROUP)
                        );
                    reads.set(reads.get() + u32::from(is_needed));
                    if reads.get() > nth && fails_until.get() == Instant::FAR {
                        fails_until.set(clock.now() + Duration::from_millis(200));
                    }
                    let fails = reads.get() > nth && clock.now() < fails_until.get();
                    (is_needed && fails).then_some(Fault::Fail)
                });
                while b.counters().layers_merged == 0 && env.clock.now() < until.get() {
                    sleep(env, 1).await;
                }
                lun.clear_rules();
                // By then committed changes are checkpointed, and pending ones are not yet
                // committed.
                sleep(env, 2_000).await;
                let before = frozen(lun, &b);
                if !before.is_empty() {
                    has_failed += 1;
                    b.sync().await.expect("sync");
                    sleep(env, 10_000).await;
                    assert!(frozen(lun, &b) == before, "read {nth}");
                }
                while b.counters().layers_merged == 0 {
                    sleep(env, 1_000).await;
                }
                assert!(bytes(&b, d).await == expected, "after read {nth} had failed");
            })
            .await;
            check_clean(env).await;
        });
    }
    assert!(has_failed > 0, "no merge failed");
}

/// The identity was the frozen layer. A merge made that the top again, and the next snapshot then
/// passed for the deleted one.
#[test]
fn a_new_snapshot_never_has_the_identity_of_a_deleted_one() {
    on_shared_volume(512 * MIB, async |env, _, a, _| {
        let d = disk(a, "d", MIB).await;
        put(a, d, 0, &pattern(MIB as usize, 1)).await;
        let create = async || {
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            a.disks.snapshots(d).await.expect("snapshots").remove(0)
        };
        let first = create().await;
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        sleep(env, MERGE_MS).await;
        let second = create().await;
        assert_eq!(second.layer, first.layer);
        assert_ne!(second.origin, first.origin);
    });
}
