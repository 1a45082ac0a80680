//! What deleted snapshots leave behind becomes one with what is above it: stories, and a random
//! history against a model of bytes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::*;
use crate::support::moody::{Ask, Fault, World, world};
use crate::support::*;
use lunfs_core::env::{Env, Instant};
use lunfs_core::{Fallocate, FileId, SetAttr, Volume};
use lunfs_format::{BLOCK, BlockNo, Inode, kind, kind_of};

/// A deletion is followed up within so many milliseconds.
const FOLLOWED_UP: u64 = 15_000;

/// Free blocks of the volume when all is settled.
async fn free(v: &Volume) -> u64 {
    v.sync().await.expect("syncs");
    v.space().await.expect("counts").free
}

#[test]
fn a_deleted_snapshot_costs_nothing_any_more() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", 8 * MIB).await;
            let mut expected = pattern(4 * MIB as usize, 1);
            put(a, d, 0, &expected).await;
            expected.resize(8 * MIB as usize, 0);
            let before = free(a).await;
            for round in 0..4u8 {
                // Some extents are only in the snapshot, some only above it, some are mixed.
                a.snapshot(d, b"s").await.expect("freezes");
                for n in 0..6u64 {
                    let at = n * 3 * EXTENT + u64::from(round) * 5000;
                    let data = pattern(9000, round ^ n as u8);
                    put(a, d, at, &data).await;
                    expected[at as usize..at as usize + data.len()].copy_from_slice(&data);
                }
                a.delete_snapshot(d, b"s").await.expect("deletes");
                sleep(&env, FOLLOWED_UP).await;
                assert_eq!(a.counters().layers_merged, u64::from(round) + 1);
                assert_eq!(bytes(a, d).await, expected, "round {round}");
            }
            assert_eq!(free(a).await, before);
            assert_eq!(bytes(b, d).await, expected, "on the other host");
        })
        .await;
    });
}

/// An export of a snapshot took it for another one of that name, since a merge had put another
/// layer in the place of its own.
#[test]
fn a_snapshot_stays_the_same_when_a_merge_changes_its_layer() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", 8 * MIB).await;
            let mut expected = pattern(8 * MIB as usize, 1);
            put(a, d, 0, &expected).await;
            a.snapshot(d, b"large").await.expect("freezes");
            put(a, d, 5000, &[7; 100]).await;
            expected[5000..5100].fill(7);
            a.snapshot(d, b"small").await.expect("freezes");
            let before = a.snapshots(d).await.expect("lists");
            a.delete_snapshot(d, b"large").await.expect("deletes");
            sleep(&env, FOLLOWED_UP).await;
            let after = b.snapshots(d).await.expect("lists");
            // The small map went down into the large one.
            assert_eq!(after[0].layer, before[0].layer);
            assert_ne!(after[0].layer, before[1].layer);
            assert_eq!(after[0].origin, before[1].origin);
            let found = b.read_snapshot(d, b"small", 0, expected.len()).await;
            assert!(found.expect("reads") == expected);
        })
        .await;
    });
}

/// One random operation on disks and model.
async fn step(v: &Rc<Volume>, chance: &mut Chance, disks: &mut BTreeMap<String, Model>, n: u64) {
    let names: Vec<String> = disks.keys().cloned().collect();
    let name = names[chance.below(names.len() as u64) as usize].clone();
    let count = disks.len();
    let model = disks.get_mut(&name).expect("it is there");
    let (id, size) = (model.id, model.bytes.len() as u64);
    match chance.below(26) {
        0..=8 => {
            let (at, len) = chance.range(size);
            let data = pattern(len as usize, n as u8 | 1);
            put(v, id, at, &data).await;
            model.bytes[at as usize..(at + len) as usize].copy_from_slice(&data);
        }
        9..=10 => {
            let (at, len) = chance.range(size);
            if len > 0 {
                let is_kept = chance.below(3) == 0;
                let keep_size = true;
                let mode =
                    if is_kept { Fallocate::ZeroRange { keep_size } } else { Fallocate::PunchHole };
                v.fallocate(id, at, len, mode).await.expect("punches");
                model.bytes[at as usize..(at + len) as usize].fill(0);
            }
        }
        11..=12 => {
            let to = chance.below(6 * EXTENT);
            let set = SetAttr { size: Some(to), ..SetAttr::default() };
            v.setattr(id, set).await.expect("cuts or grows");
            model.bytes.resize(to as usize, 0);
        }
        13..=17 => {
            let snapshot = format!("s{n}");
            v.snapshot(id, snapshot.as_bytes()).await.expect("freezes");
            model.snapshots.insert(snapshot, model.bytes.clone());
        }
        18..=21 => {
            let some = chance.below(model.snapshots.len().max(1) as u64) as usize;
            if let Some(snapshot) = model.snapshots.keys().nth(some).cloned() {
                v.delete_snapshot(id, snapshot.as_bytes()).await.expect("deletes");
                model.snapshots.remove(&snapshot);
            }
        }
        22 if count < 4 => {
            let new = format!("d{n}");
            let last = model.snapshots.iter().next_back();
            let last = last.filter(|_| chance.below(2) == 0);
            let bytes = last.map_or(&model.bytes, |(_, bytes)| bytes).clone();
            let id = clone(v, id, last.map(|(name, _)| name.as_str()), &new).await;
            disks.insert(new, Model { id, bytes, snapshots: BTreeMap::new() });
        }
        23..=24 => roll_back(v, chance, model).await,
        _ if count > 1 => {
            v.unlink(v.root(), name.as_bytes()).await.expect("removes");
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
        let wrong = found.iter().zip(&model.bytes).position(|(a, b)| a != b);
        assert_eq!(wrong, None, "{when}: first wrong byte of {name}");
        assert_eq!(found.len(), model.bytes.len(), "{when}: {name}");
        for (snapshot, bytes) in &model.snapshots {
            let found = v.read_snapshot(model.id, snapshot.as_bytes(), 0, bytes.len()).await;
            assert!(found.expect("reads") == *bytes, "{when}: {name}@{snapshot}");
        }
    }
}

#[test]
fn a_random_history_with_merges_is_that_of_a_model() {
    let seeds = std::env::var("LUNFS_MERGE_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let mut merged = 0;
    for seed in 0..seeds.unwrap_or(4) {
        let (env, time) = env(1024 * MIB);
        block_on(&time, async {
            formatted(&env).await;
            on_two_hosts(&env, async |a, b| {
                let mut chance = Chance(seed);
                let id = disk(a, "d", 4 * EXTENT).await;
                let bytes = vec![0; 4 * EXTENT as usize];
                let first = Model { id, bytes, snapshots: BTreeMap::new() };
                let mut disks = BTreeMap::from([("d".to_owned(), first)]);
                for n in 0..150 {
                    let v = if chance.below(3) == 0 { b } else { a };
                    step(v, &mut chance, &mut disks, n).await;
                    if chance.below(4) == 0 {
                        // Merges go on meanwhile, and may be anywhere then.
                        sleep(&env, chance.below(7000)).await;
                    }
                    let v = if chance.below(3) == 0 { b } else { a };
                    let some = chance.below(disks.len() as u64) as usize;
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

/// The end of a merge took a layer for the top that was longer than the disk had become meanwhile.
#[test]
fn what_is_cut_off_during_a_merge_does_not_come_back() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            for pause in 0..24u64 {
                let (d, mut expected) = mixed(a, 6).await;
                let merged = a.counters().layers_merged;
                a.delete_snapshot(d, b"s").await.expect("deletes");
                let copied = a.counters().merges_copied;
                while a.counters().merges_copied < copied + pause / 4 {
                    sleep(&env, 1).await;
                }
                sleep(&env, pause % 4 * 3).await;
                let size = expected.len();
                let cut = EXTENT as usize * 2 + 5000 + pause as usize;
                for size in [cut, size] {
                    let set = SetAttr { size: Some(size as u64), ..SetAttr::default() };
                    a.setattr(d, set).await.expect("cuts and grows");
                }
                expected[cut..].fill(0);
                assert_eq!(bytes(a, d).await, expected, "pause {pause}");
                while a.counters().layers_merged == merged {
                    sleep(&env, 100).await;
                }
                assert_eq!(bytes(a, d).await, expected, "pause {pause}");
                a.unlink(a.root(), b"d").await.expect("removes");
            }
        })
        .await;
    });
}

/// Every extent of a disk is mixed: what is in its snapshot, and a grain above it.
async fn mixed(v: &Volume, blocks: u64) -> (FileId, Vec<u8>) {
    let d = disk(v, "d", blocks * EXTENT).await;
    let mut expected = pattern((blocks * EXTENT) as usize, 1);
    put(v, d, 0, &expected).await;
    v.snapshot(d, b"s").await.expect("freezes");
    for block in 0..blocks {
        let at = block * EXTENT + block % 64 * GRAIN;
        let data = pattern(GRAIN as usize, block as u8 ^ 7);
        put(v, d, at, &data).await;
        expected[at as usize..(at + GRAIN) as usize].copy_from_slice(&data);
    }
    (d, expected)
}

#[test]
fn who_recovers_a_host_goes_on_with_its_merge() {
    for copied in [0, 1, 7, 20] {
        let (env, time) = env(512 * MIB);
        block_on(&time, async {
            formatted(&env).await;
            let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
            let story = async {
                let (d, expected) = mixed(&a, 40).await;
                a.delete_snapshot(d, b"s").await.expect("deletes");
                a.sync().await.expect("syncs");
                while a.counters().merges_copied < copied {
                    sleep(&env, 1).await;
                }
                (d, expected)
            };
            left_after(&b, async {
                let (d, expected) = beside(a.serve(), story).await;
                // A dies here: nobody polls it any more.
                env.fence.leave(a.slot());
                taken_over(&env, &b, 1).await;
                assert_eq!(bytes(&b, d).await, expected, "after {copied} copies");
                sleep(&env, 90_000).await;
                assert_eq!(b.counters().layers_merged, 1, "after {copied} copies");
                assert_eq!(bytes(&b, d).await, expected, "after {copied} copies");
            })
            .await;
            check_clean(&env).await;
        });
    }
}

/// A host deletes a snapshot at a moment of its clock, if one is given, and dies when its merge has
/// copied something. Returns that moment; the other host must find the snapshot as it was, or gone.
async fn dies_merging(env: &Env, delete_at: Option<Instant>) -> Instant {
    formatted(env).await;
    let (a, b) = (mount(env, "a").await, mount(env, "b").await);
    let story = async {
        let (d, expected) = mixed(&a, 6).await;
        a.sync().await.expect("syncs");
        if let Some(moment) = delete_at {
            env.clock.sleep_until(moment).await;
        }
        a.delete_snapshot(d, b"s").await.expect("deletes");
        while a.counters().merges_copied == 0 {
            env.clock.sleep(Duration::from_micros(100)).await;
        }
        (d, expected, env.clock.now())
    };
    left_after(&b, async {
        let (d, expected, copied_at) = beside(a.serve(), story).await;
        // A dies here: nobody polls it any more.
        env.fence.leave(a.slot());
        taken_over(env, &b, 1).await;
        assert_eq!(bytes(&b, d).await, expected);
        if !b.snapshots(d).await.expect("lists").is_empty() {
            let before = pattern(expected.len(), 1);
            let found = b.read_snapshot(d, b"s", 0, expected.len()).await.expect("reads");
            assert!(found == before, "the snapshot came back, and is not what it was");
        }
        copied_at
    })
    .await
}

/// A merge writes over what a deleted snapshot had. Was the deletion in no record yet, a crash
/// would bring the snapshot back without it.
#[test]
fn a_snapshot_that_comes_back_with_a_crash_is_what_it_was() {
    let run = |delete_at| {
        let (env, time) = env(256 * MIB);
        block_on(&time, dies_merging(&env, delete_at))
    };
    // Merges begin every few seconds; the next ones begin right after the deletion.
    let copied_at = run(None);
    for before in 1..40 {
        run(Some(Instant(copied_at.0 - before * 2_000_000)));
    }
}

/// A merge had changed a layer, and only the lock of its disk said that this must be in place
/// first. A clone that was made just then was read on another host through the layer as it had
/// been: it led to one that was gone, and to blocks that may have been somebody else's.
#[test]
fn a_clone_that_is_made_behind_a_merge_shows_what_was_merged() {
    for is_of_now in [false, true] {
        let (env, time) = env(512 * MIB);
        block_on(&time, async {
            formatted(&env).await;
            on_two_hosts(&env, async |a, b| {
                // Idle locks that are given up with the one that is asked for, in the order of
                // their addresses: those of the layers are not among them.
                for n in 0..900 {
                    let name = format!("f{n}");
                    a.create(a.root(), name.as_bytes(), file()).await.expect("makes a file");
                }
                let d = disk(a, "d", 20 * EXTENT).await;
                put(a, d, 0, &pattern(GRAIN as usize, 1)).await;
                a.snapshot(d, b"s").await.expect("freezes");
                let mut expected = pattern(20 * EXTENT as usize, 2);
                put(a, d, GRAIN, &expected[GRAIN as usize..]).await;
                expected[..GRAIN as usize].copy_from_slice(&pattern(GRAIN as usize, 1));
                a.snapshot(d, b"upper").await.expect("freezes");
                a.sync().await.expect("syncs");
                a.delete_snapshot(d, b"s").await.expect("deletes");
                while a.counters().layers_merged == 0 {
                    sleep(&env, 1).await;
                }
                let from = if is_of_now { None } else { Some("upper") };
                let c = clone(a, d, from, "c").await;
                assert!(bytes(b, c).await == expected, "of now: {is_of_now}");
            })
            .await;
        });
    }
}

/// Whoever merged below a disk that another host uses would free what that host reads.
#[test]
fn only_the_user_of_a_disk_merges_below_it() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let (d, mut expected) = mixed(a, 20).await;
            a.open(d, Access::Write).await.expect("opens");
            assert_eq!(bytes(a, d).await, expected);
            b.delete_snapshot(d, b"s").await.expect("deletes");
            for n in 0..90u64 {
                let at = n * 50_001 % (20 * EXTENT - 100);
                put(a, d, at, &[n as u8; 100]).await;
                expected[at as usize..at as usize + 100].fill(n as u8);
                sleep(&env, 1000).await;
                assert_eq!(bytes(a, d).await, expected, "after {n} s");
            }
            assert_eq!((a.counters().layers_merged, b.counters().layers_merged), (1, 0));
            a.close(d, Access::Write);
        })
        .await;
    });
}

#[test]
fn a_guest_waits_for_one_extent_at_most() {
    let (env, time) = env(1024 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            let (d, mut expected) = mixed(a, 150).await;
            a.open(d, Access::Write).await.expect("opens");
            a.delete_snapshot(d, b"s").await.expect("deletes");
            let mut longest = 0;
            let mut n = 0u64;
            while a.counters().layers_merged == 0 {
                n += 1;
                let at = n * 5_000_011 % (150 * EXTENT - 3000);
                let began = env.clock.now();
                put(a, d, at, &[n as u8; 3000]).await;
                longest = longest.max(env.clock.now().since(began).as_millis());
                expected[at as usize..at as usize + 3000].fill(n as u8);
                sleep(&env, 3).await;
            }
            assert_eq!(bytes(a, d).await, expected);
            // A flush takes 5 ms on this disk, a write 1.
            assert!(longest < 30, "a write took {longest} ms");
            assert!(a.counters().merges_copied > 100);
            a.close(d, Access::Write);
        })
        .await;
    });
}

/// Whatever cannot be read for a while, the next try finds a stack that reads as before.
#[test]
fn a_merge_that_fails_at_any_read_is_done_later() {
    for nth in 0.. {
        let World { env, time, disk: device } = world();
        let failed = Rc::new(Cell::new(false));
        let has_failed = failed.clone();
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let (d, mut expected) = left_after(&a, async {
                let (d, mut expected) = mixed(&a, 8).await;
                let size = 3 * EXTENT + 5000;
                resize(&a, d, size).await;
                expected.truncate(size as usize);
                (d, expected)
            })
            .await;
            let b = mount(&env, "b").await;
            left_after(&b, async {
                b.delete_snapshot(d, b"s").await.expect("deletes");
                let reads = Cell::new(0);
                device.when(move |asked| {
                    let is_metadata = asked.ask == Ask::Read && asked.at >= 8 * MIB;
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
            device.well();
            check_clean(&env).await;
        });
        if !failed.get() {
            assert!(nth > 5, "a merge of {nth} reads");
            return;
        }
    }
}

/// All frozen layers, as they lie on the disk.
fn frozen(ram: &Ram, of: &Volume) -> Vec<Inode> {
    let blocks = (0..64 << 10).map(BlockNo);
    let bodies = blocks.filter_map(|at| {
        let bytes = ram.get(at.offset(), BLOCK);
        let is_body = kind_of(&bytes) == Some(kind::INODE);
        is_body.then(|| Inode::decode(&bytes, of.superblock().volume, at).ok()).flatten()
    });
    bodies.filter(|body| body.layer.frozen).collect()
}

/// A merge that failed while it cut the lower layer left the cut pending. It was written back
/// later, at any time, while another host read that layer without its lock, as one that never
/// changes.
#[test]
fn a_merge_that_fails_leaves_nothing_pending_on_a_frozen_layer() {
    let mut has_failed = 0;
    for nth in 3..7 {
        let World { env, time, disk: device } = world();
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let (d, expected) = left_after(&a, async {
                let d = disk(&a, "d", 600 * EXTENT).await;
                for block in 0..600 {
                    put(&a, d, block * EXTENT, &pattern(GRAIN as usize, block as u8)).await;
                }
                a.snapshot(d, b"s").await.expect("freezes");
                put(&a, d, 0, &pattern(GRAIN as usize, 9)).await;
                resize(&a, d, 170 * EXTENT + 5000).await;
                (d, bytes(&a, d).await)
            })
            .await;
            let b = mount(&env, "b").await;
            left_after(&b, async {
                b.delete_snapshot(d, b"s").await.expect("deletes");
                let (reads, until) = (Cell::new(0), Rc::new(Cell::new(Instant::FAR)));
                let (clock, ram, fails_until) =
                    (env.clock.clone(), device.ram.clone(), until.clone());
                device.when(move |asked| {
                    // A map, or the bits of blocks that the cut frees.
                    let is_needed = asked.ask == Ask::Read
                        && matches!(
                            kind_of(&ram.get(asked.at, BLOCK)),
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
                    sleep(&env, 1).await;
                }
                device.well();
                // What was recorded is in place then, and what is pending is not recorded yet.
                sleep(&env, 2_000).await;
                let before = frozen(&device.ram, &b);
                if !before.is_empty() {
                    has_failed += 1;
                    b.sync().await.expect("works");
                    sleep(&env, 10_000).await;
                    assert!(frozen(&device.ram, &b) == before, "read {nth}");
                }
                while b.counters().layers_merged == 0 {
                    sleep(&env, 1_000).await;
                }
                assert!(bytes(&b, d).await == expected, "after read {nth} had failed");
            })
            .await;
            check_clean(&env).await;
        });
    }
    assert!(has_failed > 0, "no merge failed");
}
