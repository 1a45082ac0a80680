//! Block maps and space accounting of disks.

use std::cell::Cell;
use std::rc::Rc;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::{DiskVersion, Mapping, MappingSource, Volume};

const BLOCK: u64 = 4096;

#[test]
fn a_map_reports_the_layer_and_address_of_each_run() {
    let (env, time, lun) = env_with_lun(512 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", 1 << 40).await;
            a.data.write(d, MIB, pattern(3 * BLOCK as usize, 1)).await.expect("write");
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            a.data.write(d, MIB + BLOCK, pattern(BLOCK as usize, 2)).await.expect("write");
            let moment = DiskVersion { disk: d, snapshot: None };
            let page = a.disks.map(moment, 0).await.expect("looks");
            assert_eq!((page.next, page.size), (None, 1 << 40));
            let hole = |at, len| Mapping { at, len, source: None };
            let depths: Vec<_> =
                page.runs.iter().map(|run| (run.len, run.source.map(|it| it.depth))).collect();
            let own = |depth| (BLOCK, Some(depth));
            let rest = (1 << 40) - MIB - 3 * BLOCK;
            assert_eq!(depths, [(MIB, None), own(1), own(0), own(1), (rest, None)]);
            assert_eq!(page.runs[4], hole(MIB + 3 * BLOCK, rest));
            let at = |run: &Mapping| {
                run.source.and_then(|MappingSource { offset, .. }| offset).expect("data")
            };
            assert_eq!(lun.get(at(&page.runs[2]), BLOCK as usize), pattern(BLOCK as usize, 2));
            let then = DiskVersion { disk: d, snapshot: Some(b"s") };
            let page = b.disks.map(then, MIB).await.expect("looks");
            let data = page.runs[0];
            assert_eq!((data.at, data.len), (MIB, 3 * BLOCK));
            assert_eq!(lun.get(at(&data), 3 * BLOCK as usize), pattern(3 * BLOCK as usize, 1));
        })
        .await;
    });
}

#[test]
fn deleting_a_snapshot_frees_space_within_the_reported_bounds() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", 16 * MIB).await;
            a.data.write(d, 0, pattern(4 * MIB as usize, 1)).await.expect("write");
            a.disks.snapshot(d, b"one").await.expect("snapshot");
            a.data.write(d, 0, pattern(MIB as usize, 2)).await.expect("write");
            a.data.write(d, 8 * MIB, pattern(MIB as usize, 2)).await.expect("write");
            a.disks.snapshot(d, b"two").await.expect("snapshot");
            a.data.write(d, 0, pattern(MIB as usize, 3)).await.expect("write");
            let from = (d, Some(&b"one"[..]));
            b.disks.clone_disk(from, b.root(), b"c", file()).await.expect("clone_disk");

            // Data, plus the layer's inode and map.
            let about = |blocks: u64, mib: u64| {
                let contents = mib * MIB / BLOCK;
                assert!((contents + 2..contents + 5).contains(&blocks), "{blocks}, not {mib} MiB");
            };
            let space = b.disks.disk_space(d).await.expect("disk_space");
            about(space.kept, 2);
            about(space.shared, 4);
            let of = |name: &[u8]| space.snapshots[name];
            about(of(b"one").own, 4);
            assert_eq!(of(b"one").freed_max, Some(0), "the clone needs it");
            assert_eq!(of(b"two").freed_max, Some(space.kept));

            b.dirs.unlink(b.root(), b"c").await.expect("unlink");
            sleep(&env, 10_000).await;
            for name in [&b"two"[..], b"one"] {
                let space = a.disks.disk_space(d).await.expect("disk_space");
                assert_eq!(space.shared, 0);
                a.sync().await.expect("sync");
                let before = a.store.space().await.expect("space").free;
                a.disks.delete_snapshot(d, name).await.expect("delete_snapshot");
                sleep(&env, 70_000).await;
                a.sync().await.expect("sync");
                let freed = a.store.space().await.expect("space").free - before;
                let bounds = space.snapshots[name];
                let most = bounds.freed_max.expect("it is known") + 2;
                assert!((bounds.freed_min..=most).contains(&freed), "{freed}: {bounds:?}");
                assert!(freed >= MIB / BLOCK, "overlap was not freed");
            }
            let space = a.disks.disk_space(d).await.expect("disk_space");
            assert_eq!((space.kept, space.shared), (0, 0));
        })
        .await;
    });
}

/// Free blocks after a sync.
async fn free(v: &Volume) -> u64 {
    v.sync().await.expect("sync");
    v.store.space().await.expect("space").free
}

/// A deleted snapshot could not be merged because a later one had a clone. Deleting the clone did
/// not retry the merge, so the space leaked.
#[test]
fn deleting_a_clone_resumes_blocked_merges() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            for (round, (host, seconds)) in [(a, 15), (b, 660)].into_iter().enumerate() {
                let d = disk(a, &format!("golden{round}"), 8 * MIB).await;
                let before = free(a).await;
                for (salt, name) in [b"v1", b"v2"].into_iter().enumerate() {
                    put(a, d, 0, &pattern(8 * MIB as usize, salt as u8)).await;
                    a.disks.snapshot(d, name).await.expect("snapshot");
                }
                clone(a, d, Some("v2"), "c").await;
                a.disks.delete_snapshot(d, b"v1").await.expect("delete_snapshot");
                sleep(&env, 120_000).await;
                assert!(before - free(a).await > 16 * MIB / BLOCK, "the clone needs it");
                host.dirs.unlink(host.root(), b"c").await.expect("unlink");
                sleep(&env, seconds * 1000).await;
                assert!(before - free(a).await < 9 * MIB / BLOCK, "round {round}");
                assert!(bytes(b, d).await == pattern(8 * MIB as usize, 1));
            }
        })
        .await;
    });
}

/// A snapshot was deleted to make room. The disk's map moved down into its layer, and a guest's
/// overwrite failed with ENOSPC.
#[test]
fn a_merge_on_a_full_volume_keeps_written_blocks_writable() {
    const BLOCK_LEN: usize = BLOCK_SIZE as usize;
    let World { env, time, lun } = world();
    block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        then_unmount(&a, async {
            let d = disk(&a, "d", 40 * EXTENT).await;
            let mut expected = vec![0; 40 * EXTENT as usize];
            let mut write = async |block: u64, data: &[u8]| {
                let at = block * EXTENT;
                put(&a, d, at, data).await;
                expected[at as usize..][..data.len()].copy_from_slice(data);
            };
            write(10, &pattern(30 * EXTENT as usize, 1)).await;
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            for block in 0..11 {
                write(block, &[2; BLOCK_LEN]).await;
            }
            write(11, &[3; BLOCK_LEN]).await;
            let full = a.dirs.create(a.root(), b"full", file()).await.expect("create").id;
            let mut end = 0;
            while a.data.write(full, end, vec![4; EXTENT as usize]).await.is_ok() {
                end += EXTENT;
            }
            a.files.open(d, Access::Write).await.expect("open");
            // Stop the merge at the second extent that both layers have.
            let (contents, tries) = (lun.path(), Rc::new(Cell::new(0)));
            let tried = tries.clone();
            lun.set_rule(move |request| {
                let fails =
                    request.op == Op::Read && contents.get(request.at, BLOCK_LEN) == [3; BLOCK_LEN];
                tried.set(tried.get() + u32::from(fails));
                fails.then_some(Fault::Fail)
            });
            a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            while tries.get() == 0 {
                sleep(&env, 100).await;
            }
            for block in 0..10 {
                write(block, &[5; BLOCK_LEN]).await;
            }
            lun.clear_rules();
            while a.counters().layers_merged == 0 {
                sleep(&env, 1000).await;
            }
            assert!(bytes(&a, d).await == expected);
            a.files.close(d, Access::Write);
        })
        .await;
        check_clean(&env).await;
    });
}
