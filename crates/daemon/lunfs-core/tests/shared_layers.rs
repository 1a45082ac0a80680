//! Space comes back wherever its layer is in the tree, and the figures say how much.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::env::Env;
use lunfs_core::{DiskVersion, Fallocate, Figures, FileId, Volume};

use crate::support::disks::*;
use crate::support::*;

const SIZE: u64 = 4 * MIB;
const BLOCKS: u64 = SIZE / BLOCK_SIZE;

/// Runs `test` on two hosts.
fn on_both_hosts(test: impl AsyncFn(&Env, &Rc<Volume>, &Rc<Volume>)) {
    on_lun(256 * MIB, async |env, _| {
        mkfs(env).await;
        on_two_hosts(env, async |a, b| within(env, 3_000_000, test(env, a, b)).await).await;
    });
}

/// The free blocks once the work in the background is done.
async fn free(env: &Env, v: &Volume) -> u64 {
    sleep(env, 30_000).await;
    v.store.space().await.expect("space").free
}

/// Asserts that `blocks` are that much data, and a few inodes.
#[track_caller]
fn assert_about(blocks: u64, data: u64) {
    assert!((data..data + 16).contains(&blocks), "{blocks} blocks instead of {data}");
}

fn version(salt: u8) -> Vec<u8> {
    pattern(SIZE as usize, salt)
}

/// A disk that was overwritten before each of the snapshots `1`, `2`, ...
async fn history(v: &Volume, snapshots: u8) -> FileId {
    let d = disk(v, "d", SIZE).await;
    for n in 1..=snapshots {
        put(v, d, 0, &version(n)).await;
        v.disks.snapshot(d, &[b'0' + n]).await.expect("snapshot");
    }
    d
}

async fn start_guest(v: &Volume, d: FileId) {
    v.files.open(d, Access::Write).await.expect("open");
    assert_eq!(v.disks.acquire_disk(d, None).await, Ok(true));
    bytes(v, d).await;
}

/// Deletes a snapshot. Asserts that this frees `data` blocks, and that the other host knew it.
async fn delete(env: &Env, [v, other]: [&Volume; 2], d: FileId, name: &[u8], data: u64) {
    let (before, snapshots) = (free(env, v).await, status(other, d).await.snapshots);
    let space = snapshots.iter().find(|(it, _)| it.name == name).expect("it is listed").1;
    assert_about(space.freed_min, data);
    assert_about(space.freed_max.expect("it is known"), data);
    v.disks.delete_snapshot(d, name).await.expect("delete_snapshot");
    assert_about(free(env, v).await - before, data);
}

/// The kept snapshot made a fork, below which nothing was merged.
#[test]
fn snapshots_below_a_rollback_and_in_its_side_branch_are_freed() {
    on_both_hosts(async |env, a, b| {
        let d = history(a, 5).await;
        a.disks.rollback(d, b"3").await.expect("rollback");
        assert_about(status(b, d).await.space.kept, 5 * BLOCKS);
        for (name, data) in [(&b"1"[..], BLOCKS), (b"2", BLOCKS), (b"4", BLOCKS), (b"3", 0)] {
            delete(env, [a, b], d, name, data).await;
        }
        assert!(bytes(b, d).await == version(3));
        assert!(b.disks.read_snapshot(d, b"5", 0, SIZE as usize).await == Ok(version(5)));
    });
}

#[test]
fn a_snapshot_below_running_clones_is_freed() {
    on_both_hosts(async |env, a, b| {
        let d = history(a, 1).await;
        put(a, d, 0, &version(2)[..MIB as usize]).await;
        a.disks.snapshot(d, b"2").await.expect("snapshot");
        let (expected, mut clones) = (bytes(a, d).await, Vec::new());
        let dir = a.dirs.create(a.root(), b"vms", directory()).await.expect("create").id;
        for name in [b"x", b"y", b"z"] {
            clones.push(
                a.disks
                    .clone_disk(DiskVersion::snapshot(d, b"2"), dir, name, file())
                    .await
                    .expect("clone")
                    .id,
            );
            start_guest(b, clones[clones.len() - 1]).await;
        }
        delete(env, [a, b], d, b"1", BLOCKS / 4).await;
        // The clones have cached where their blocks were.
        let filler = disk(a, "filler", SIZE).await;
        put(a, filler, 0, &version(9)).await;
        for clone in clones {
            assert!(bytes(b, clone).await == expected);
        }
    });
}

#[test]
fn blocks_of_a_deleted_template_are_freed_once_every_clone_has_overwritten_them() {
    on_both_hosts(async |env, a, b| {
        let d = history(a, 1).await;
        let mut clones = Vec::new();
        for (name, v, mib) in [("x", a, 1), ("y", b, 2), ("z", b, 3)] {
            let (clone, mut expected) = (clone(a, d, Some("1"), name).await, version(1));
            start_guest(v, clone).await;
            expected[..mib << 20].copy_from_slice(&version(7)[..mib << 20]);
            put(v, clone, 0, &expected[..mib << 20]).await;
            clones.push((clone, v, expected));
        }
        let before = free(env, a).await;
        assert_about(status(b, d).await.space.kept, BLOCKS / 4);
        a.dirs.unlink(a.root(), b"d").await.expect("unlink");
        assert_about(free(env, a).await - before, BLOCKS / 4);

        // Only `x` still reads the second MiB.
        let (before, x) = (free(env, a).await, clones[0].0);
        let listed = b.disks.disk_status(x, Figures::OfDisk, &[]).await.expect("status");
        assert_about(listed.expect("a disk").space.kept, BLOCKS / 4);
        put(a, x, MIB, &version(8)[..MIB as usize]).await;
        clones[0].2[MIB as usize..][..MIB as usize].copy_from_slice(&version(8)[..MIB as usize]);
        assert_eq!(status(a, x).await.space.freeing, Some(BLOCKS / 4));
        a.files.close(x, Access::Write);
        for clone in &clones[1..] {
            b.files.close(clone.0, Access::Write);
        }
        sleep(env, 120_000).await;
        assert!(free(env, a).await.abs_diff(before) < 4);
        for (clone, v, expected) in clones {
            assert!(bytes(v, clone).await == expected);
        }
    });
}

/// Each clone added a layer to the disk, until the 1,023rd failed.
#[test]
fn clones_of_an_unchanged_disk_do_not_lengthen_its_chain() {
    on_both_hosts(async |env, a, b| {
        let d = disk(a, "d", SIZE).await;
        put(a, d, 0, &version(1)).await;
        let mut last = d;
        for n in 0..30 {
            last = clone(a, d, None, &n.to_string()).await;
        }
        sleep(env, 30_000).await;
        assert_eq!(a.counters().layers_merged, 29);
        assert_about(status(b, d).await.space.shared, BLOCKS);
        assert!(bytes(b, last).await == version(1));
    });
}

#[test]
fn describing_a_running_disk_leaves_its_locks_alone() {
    on_both_hosts(async |env, a, b| {
        let d = history(a, 2).await;
        start_guest(a, d).await;
        put(a, d, 0, &version(3)[..MIB as usize]).await;
        sleep(env, 10_000).await;
        a.disks.snapshot(d, b"3").await.expect("snapshot");
        a.disks.publish(d).await.expect("publish");
        let counts = || (a.counters().locks_released, b.counters().locks_acquired);
        let (before, found) = (counts(), status(b, d).await);
        assert_eq!(counts(), before);
        assert_eq!((found.user, found.snapshots.len()), (Some(a.me()), 3));
        assert_eq!(found.space.referenced, Some(BLOCKS));
        assert_eq!(
            found,
            lunfs_core::DiskStatus { state: found.state.clone(), ..status(a, d).await }
        );
    });
}

#[test]
fn a_snapshot_keeps_the_blocks_that_stat_shows() {
    on_both_hosts(async |env, a, b| {
        let d = disk(a, "d", 8 * SIZE).await;
        let shown = async || b.files.getattr(d).await.map(|it| it.blocks + it.backing_blocks);
        for name in [b"1", b"2", b"3"] {
            put(a, d, 0, &version(1)).await;
            let before = shown().await;
            a.disks.snapshot(d, name).await.expect("snapshot");
            assert_eq!(shown().await, before);
        }
        for name in [b"1", b"2"] {
            a.disks.delete_snapshot(d, name).await.expect("delete_snapshot");
        }
        sleep(env, 30_000).await;
        assert_eq!(shown().await, Ok(BLOCKS));
    });
}

/// Both merges copy into the same invisible blocks of the middle layer.
#[test]
fn two_hosts_merge_adjacent_pairs_at_once() {
    const LARGE: u64 = 4 * SIZE;
    for delay in [130, 520] {
        let (env, time, lun) = env_with_lun(256 * MIB);
        let env = &env;
        let test = async |a: &Rc<Volume>, b: &Rc<Volume>| {
            let d = disk(a, "d", LARGE).await;
            for (name, first, blocks) in [(b"1", 0, 64), (b"2", 0, 40), (b"3", 50, 1)] {
                if name == b"2" {
                    let mode = Fallocate::Allocate { keep_size: true };
                    a.data.fallocate(d, 0, LARGE, mode).await.expect("fallocate");
                }
                for extent in (0..LARGE).step_by(256 << 10) {
                    put(a, d, extent + first * BLOCK_SIZE, &pattern(blocks << 12, name[0])).await;
                }
                a.disks.snapshot(d, name).await.expect("snapshot");
            }
            let expected = bytes(a, d).await;
            // So that `b` pauses between its steps.
            b.files.open(d, Access::Read).await.expect("open");
            let slow = Fault::Slow(Duration::from_millis(300));
            lun.set_rule(move |it| (it.op == Op::Flush).then_some(slow));
            for (v, name) in [(b, b"1"), (a, b"2")] {
                v.disks.delete_snapshot(d, name).await.expect("delete_snapshot");
                v.disks.start_merge(d, Rc::default()).expect("start_merge");
                assert_eq!(b.counters().layers_merged, 0, "the first merge is still running");
                sleep(env, delay).await;
            }
            sleep(env, 30_000).await;
            assert!(bytes(a, d).await == expected, "after {delay} ms");
        };
        block_on(&time, async {
            mkfs(env).await;
            on_two_hosts(env, test).await;
        });
    }
}

/// A backup reads through an unlinked clone of its snapshot, so each first one searched the volume.
#[test]
fn the_only_clone_of_a_snapshot_is_found_without_reading_other_disks() {
    let reads_beside = |strangers: u32, is_unlinked: bool| {
        on_volume(256 * MIB, async |env, lun| {
            let a = mount(env, "a").await;
            let d = then_unmount(&a, async {
                for n in 0..strangers {
                    disk(&a, &format!("stranger{n}"), SIZE).await;
                }
                history(&a, 1).await
            })
            .await;
            let b = mount(env, "b").await;
            then_unmount(&b, async {
                let reader = clone(&b, d, Some("1"), "reader").await;
                let mut expected = BTreeSet::from([d, reader]);
                if is_unlinked {
                    b.files.open(reader, Access::Read).await.expect("open");
                    b.dirs.unlink(b.root(), b"reader").await.expect("unlink");
                    expected.remove(&reader);
                }
                let before = lun.stats().reads;
                let layers = b.disks.backing_layers(d, b"1").await.expect("layers");
                let fork = layers[0].fork.as_ref().expect("a fork");
                let above = b.disks.disks_above(fork, 8).await.expect("disks");
                assert_eq!(BTreeSet::from_iter(above), expected);
                lun.stats().reads - before
            })
            .await
        })
    };
    for is_unlinked in [false, true] {
        assert_eq!(reads_beside(20, is_unlinked), reads_beside(0, is_unlinked), "{is_unlinked}");
    }
}
