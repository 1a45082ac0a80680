//! Deleting a snapshot by its identity.

use lunfs_core::Kind;

use crate::support::*;

#[test]
fn a_later_snapshot_of_the_same_name_is_spared() {
    on_shared_volume(DEFAULT_SIZE, async |_, _, a, b| {
        let disk = a.disks.create_disk(a.root(), b"d", file(), 1 << 20).await.expect("disk").id;
        let create = async || {
            b.disks.snapshot(disk, b"s").await.expect("snapshot");
            a.disks.snapshots(disk).await.expect("snapshots")[0].origin
        };
        let first = create().await;
        b.disks.delete_snapshot(disk, b"s").await.expect("delete");
        let second = create().await;
        let spared = a
            .disks
            .delete_snapshot_from(
                disk,
                b"s",
                Some(first),
                lunfs_rules::disk_state::Operation::DeleteSnapshot,
            )
            .await;
        assert_eq!(spared.map_err(|e| e.kind), Err(Kind::NotFound));
        assert_eq!(
            a.disks
                .delete_snapshot_from(
                    disk,
                    b"s",
                    Some(second),
                    lunfs_rules::disk_state::Operation::DeleteSnapshot
                )
                .await,
            Ok(())
        );
        assert_eq!(b.disks.snapshots(disk).await, Ok(Vec::new()));
    });
}
