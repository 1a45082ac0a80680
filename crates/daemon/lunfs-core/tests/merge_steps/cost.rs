//! The amount of work in a merge and in each of its steps.

use lunfs_format::INIT_LIMIT_LOCK;

use super::*;

#[test]
fn a_snapshot_of_another_disk_does_not_restart_a_merge() {
    let fixture = Fixture::new(SNAPSHOT_DOWN);
    on_image(fixture.image.clone(), async |env, lun| {
        let v = mount(env, "a").await;
        served(&[&v], async {
            let other = disk(&v, "e", SIZE).await;
            fixture.begin_merge(&v).await;
            lun.once(Fault::Hold, |request| *request.data == [3; BLOCK_SIZE as usize]);
            let [copy] = lun.wait_held().await;
            v.disks.snapshot(other, b"s").await.expect("snapshot");
            lun.release(&copy);
            wait_for_merge(env, &v).await;
            assert_eq!(v.counters().merges_copied, 1);
        })
        .await;
    });
}

async fn write_extents(v: &Volume, d: FileId, extents: impl IntoIterator<Item = u64>) {
    for extent in extents {
        put(v, d, extent * EXTENT, &[1; EXTENT as usize]).await;
    }
}

#[test]
fn a_top_keeps_moving_down_until_its_guest_has_more_than_doubled_it() {
    for (added, moves_down) in [(7, true), (8, false)] {
        on_image(Image::zeroed(128 * MIB), async |env, lun| {
            mkfs(env).await;
            let v = mount(env, "a").await;
            served(&[&v], async {
                let d = disk(&v, "d", 64 * EXTENT).await;
                write_extents(&v, d, 0..20).await;
                v.disks.snapshot(d, b"s").await.expect("snapshot");
                let lower = v.disks.snapshots(d).await.expect("snapshots")[0].layer;
                write_extents(&v, d, 20..26).await;
                v.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                v.sync().await.expect("sync");
                // The merge counts the free space after it has measured both layers.
                lun.once(Fault::Hold, |request| request.at == INIT_LIMIT_LOCK.offset());
                let [read] = lun.wait_held().await;
                write_extents(&v, d, 26..26 + added).await;
                lun.release(&read);
                wait_for_merge(env, &v).await;
                v.disks.snapshot(d, b"new").await.expect("snapshot");
                let survivor = v.disks.snapshots(d).await.expect("snapshots")[0].layer;
                assert_eq!(survivor == lower, moves_down, "{added} extents added");
            })
            .await;
        });
    }
}

/// A step may log 160 images, and the next entry may change 23 nodes in each map.
#[test]
fn a_step_that_changes_many_groups_and_nodes_leaves_room_for_two_maps_of_full_depth() {
    const STRIDE: u64 = 64;
    on_image(Image::zeroed(1536 * MIB), async |env, lun| {
        mkfs(env).await;
        let v = mount(env, "a").await;
        served(&[&v], async {
            let (size, mode) = (64 * STRIDE * EXTENT, Fallocate::Allocate { keep_size: false });
            let (d, filler) = (disk(&v, "d", size).await, disk(&v, "filler", 0).await);
            for n in 0..64 {
                write_extents(&v, d, [n * STRIDE]).await;
                // The next run lies in another group.
                let len = 14 * EXTENT;
                v.data.fallocate(filler, n * len, len, mode).await.expect("fallocate");
            }
            v.disks.snapshot(d, b"s").await.expect("snapshot");
            v.data.fallocate(d, 0, size, mode).await.expect("fallocate");
            write_extents(&v, d, (0..64).map(|n| n * STRIDE)).await;
            v.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            v.sync().await.expect("sync");
            lun.start_log();
            wait_for_merge(env, &v).await;
            let requests = lun.take_log().into_iter().map(|event| event.request);
            let records = requests.filter(|request| request.writes(kind::JOURNAL_RECORD));
            let blocks = records.map(|record| record.len as u64 / BLOCK_SIZE).max();
            assert!(matches!(blocks, Some(90..=120)), "{blocks:?} blocks, with inodes and heads");
        })
        .await;
    });
}
