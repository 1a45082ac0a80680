//! A thick disk without snapshots never runs out of space.

use std::rc::Rc;

use lunfs_core::{Fallocate, FileId, Kind, Volume};
use lunfs_format::xattr::THICK_XATTR;

use crate::support::disks::*;
use crate::support::*;

const SIZE: u64 = 4 * MIB;

async fn thick_disk(v: &Volume) -> FileId {
    let d = disk(v, "d", SIZE).await;
    v.files.set_flag(d, THICK_XATTR, true).await.expect("set_flag");
    v.data.fallocate(d, 0, SIZE, Fallocate::Allocate { keep_size: true }).await.expect("allocate");
    d
}

/// Changes a thick disk, fills the volume, and then writes all of the disk.
fn stays_writable(change: impl AsyncFn([&Volume; 2], FileId)) {
    on_lun(48 * MIB, async |env, _| {
        mkfs(env).await;
        on_two_hosts(env, async |a, b| {
            let d = thick_disk(a).await;
            change([a, b], d).await;
            sleep(env, 20_000).await;
            let (filler, mut end) = (disk(a, "filler", 1 << 30).await, 0);
            while a.data.write(filler, end, vec![1; 4096]).await.is_ok() {
                end += BLOCK_SIZE;
            }
            let data = pattern(a.files.getattr(d).await.expect("getattr").size as usize, 3);
            put(a, d, 0, &data).await;
            assert!(bytes(b, d).await == data);
        })
        .await;
    });
}

/// The added part was thin.
#[test]
fn a_thick_disk_grows_thick_also_from_another_host() {
    stays_writable(async |[a, b], d| {
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, &[1; 512]).await;
        b.disks.resize_disk(d, 2 * SIZE + 512).await.expect("resize_disk");
        a.files.close(d, Access::Write);
    });
}

#[test]
fn a_thick_disk_that_is_truncated_and_written_sparsely_stays_thick() {
    stays_writable(async |[a, _], d| {
        resize(a, d, 0).await;
        put(a, d, SIZE / 2, &[1; 512]).await;
        resize(a, d, SIZE).await;
        a.data
            .fallocate(d, 2 * SIZE, 512, Fallocate::Allocate { keep_size: false })
            .await
            .expect("grow");
    });
}

#[test]
fn a_thick_disk_keeps_its_last_extent_when_it_shrinks() {
    stays_writable(async |[a, _], d| {
        a.disks.resize_disk(d, SIZE - 3 * BLOCK_SIZE).await.expect("resize");
    });
}

#[test]
fn a_trim_frees_nothing_of_a_thick_disk() {
    stays_writable(async |[a, _], d| {
        put(a, d, 0, &pattern(MIB as usize, 1)).await;
        a.data.fallocate(d, 0, SIZE, Fallocate::PunchHole).await.expect("punch");
        assert!(bytes(a, d).await == vec![0; SIZE as usize]);
    });
}

/// The layer that both had trimmed was freed.
#[test]
fn a_disk_is_thick_again_once_its_clone_is_deleted() {
    stays_writable(async |[a, _], d| {
        put(a, d, 0, &pattern(SIZE as usize, 1)).await;
        for id in [clone(a, d, None, "c").await, d] {
            a.data.fallocate(id, 0, SIZE, Fallocate::PunchHole).await.expect("punch");
        }
        a.disks
            .start_merge(d, Rc::default())
            .expect("start_merge")
            .ended
            .await
            .expect("it ends")
            .expect("merge");
        a.dirs.unlink(a.root(), b"c").await.expect("unlink");
    });
}

#[test]
fn a_disk_is_thick_again_after_a_rollback_to_a_thin_state() {
    stays_writable(async |[a, _], d| {
        a.files.set_flag(d, THICK_XATTR, false).await.expect("set_flag");
        a.data.fallocate(d, 0, SIZE, Fallocate::PunchHole).await.expect("punch");
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.files.set_flag(d, THICK_XATTR, true).await.expect("set_flag");
        a.disks.rollback(d, b"s").await.expect("rollback");
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
    });
}

#[test]
fn a_disk_is_thick_again_once_its_snapshots_are_merged() {
    stays_writable(async |[a, _], d| {
        put(a, d, 0, &pattern(MIB as usize, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.data.fallocate(d, BLOCK_SIZE, SIZE / 2, Fallocate::PunchHole).await.expect("punch");
        put(a, d, SIZE - BLOCK_SIZE, &[2; 512]).await;
        a.disks.resize_disk(d, SIZE + MIB).await.expect("resize_disk");
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
    });
}

#[test]
fn a_thick_disk_does_not_grow_beyond_the_free_space() {
    stays_writable(async |[a, _], d| {
        let before = a.files.getattr(d).await;
        assert_eq!(a.disks.resize_disk(d, 1 << 30).await.map_err(|e| e.kind), Err(Kind::NoSpace));
        assert_eq!(a.files.getattr(d).await, before);
    });
}

/// The host that had freed the space gave up two groups in each quarter of a second.
#[test]
fn a_thick_disk_takes_the_groups_that_another_host_has_freed_in_a_few_requests() {
    on_shared_volume(1024 * MIB, async |env, _, a, b| {
        let allocate = async |host: &Volume, name| {
            let thick = disk(host, name, 0).await;
            host.files.set_flag(thick, THICK_XATTR, true).await.expect("set_flag");
            host.disks.resize_disk(thick, 800 * MIB).await.expect("resize_disk");
        };
        allocate(a, "old").await;
        a.dirs.unlink(a.root(), b"old").await.expect("unlink");
        sleep(env, 5_000).await;
        let before = a.counters().rings_served;
        allocate(b, "new").await;
        let requests = a.counters().rings_served - before;
        assert!(requests <= 10, "{requests} for 200 groups");
    });
}
