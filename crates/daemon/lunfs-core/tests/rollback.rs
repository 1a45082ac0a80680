//! Rolling a disk back to a snapshot.

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::Kind;

#[test]
fn a_disk_rolls_back_to_earlier_and_later_snapshots() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", 2 * MIB).await;
        put(a, d, 1000, &pattern(700_000, 1)).await;
        let one = bytes(a, d).await;
        a.disks.snapshot(d, b"one").await.expect("snapshot");
        resize(a, d, 3 * MIB).await;
        put(a, d, 500_000, &pattern(2_000_000, 2)).await;
        let two = bytes(a, d).await;
        a.disks.snapshot(d, b"two").await.expect("snapshot");
        // These pending extents must be dropped with the top layer, never written back.
        put(a, d, 0, &pattern(300_000, 3)).await;
        a.disks.rollback(d, b"one").await.expect("rollback");
        assert_eq!(bytes(a, d).await, one);
        assert_eq!(bytes(b, d).await, one, "on the other host");
        put(b, d, 5000, &pattern(100_000, 4)).await;
        b.disks.rollback(d, b"two").await.expect("rollback");
        assert_eq!(bytes(b, d).await, two);
        assert_eq!(a.disks.snapshots(d).await.expect("snapshots").len(), 2);
        for (name, expected) in [(&b"one"[..], &one), (b"two", &two)] {
            let found =
                a.disks.read_snapshot(d, name, 0, expected.len()).await.expect("read_snapshot");
            assert!(found == *expected);
        }
        let none = a.disks.rollback(d, b"three").await.expect_err("there is none");
        assert_eq!(none.kind, Kind::NotFound);
        sleep(env, 2000).await;
        check_mounted(env).await;
    });
}

#[test]
fn a_rollback_frees_later_writes() {
    on_shared_volume(512 * MIB, async |env, _, a, _| {
        let d = disk(a, "d", 8 * MIB).await;
        put(a, d, 0, &pattern(MIB as usize, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.disks.rollback(d, b"s").await.expect("rollback");
        sleep(env, 2000).await;
        a.sync().await.expect("sync");
        let before = a.store.space().await.expect("space").free;
        for n in 0..3 {
            put(a, d, n * MIB, &pattern(2 * MIB as usize, 2)).await;
            // An unnamed intermediate layer is freed with the top.
            a.disks.snapshot(d, b"between").await.expect("snapshot");
            put(a, d, n * MIB, &pattern(MIB as usize, 3)).await;
            a.disks.delete_snapshot(d, b"between").await.expect("delete_snapshot");
            sleep(env, n * 10).await;
            a.disks.rollback(d, b"s").await.expect("rollback");
            sleep(env, 15_000).await;
            a.sync().await.expect("sync");
            assert_eq!(a.store.space().await.expect("space").free, before);
        }
        check_mounted(env).await;
    });
}

/// A running guest would write its cached state over contents that it has never read.
#[test]
fn a_disk_in_use_is_not_rolled_back() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", MIB).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, b"mine").await;
        for host in [a, b] {
            let busy = host.disks.rollback(d, b"s").await.expect_err("it is in use");
            assert_eq!(busy.kind, Kind::Busy);
        }
        assert_eq!(a.data.read(d, 0, 4).await.expect("read"), b"mine");
        a.files.close(d, Access::Write);
        // Allowed at once on this host, even if the inode still names it as the user.
        a.disks.rollback(d, b"s").await.expect("rollback");
        assert_eq!(b.data.read(d, 0, 4).await.expect("read"), [0; 4]);
    });
}
