//! Merges that need the orphan list while it is unreadable.

use super::*;

/// Lets a new host, which holds no group and so must list what it frees, merge the layer of `s`.
/// `history` continues after that snapshot.
fn merge_without_list(history: impl AsyncFn(&Volume, FileId)) {
    with_groups(8, async |fx| {
        let populate = async |host: &Volume| {
            let d = disk(host, "d", MIB).await;
            put(host, d, 0, &[1; 4 * BLOCK]).await;
            put(host, d, EXTENT, &[2; BLOCK]).await;
            host.disks.snapshot(d, b"s").await.expect("snapshot");
            history(host, d).await;
            (d, host.disks.snapshots(d).await.expect("snapshots")[0].layer, bytes(host, d).await)
        };
        let (d, layer, contents) = fx.mounted(populate).await;
        let path = fx.path();
        let merge = async |host: &Volume| {
            let list = fx.orphan_list(host);
            host.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            path.lun.once(Fault::Hold, move |r| r.op == Op::Read && r.at == layer.addr.offset());
            let [read] = fx.lun.wait_held().await;
            let reads = path.watch_reads(list.addr, Some(Fault::Fail));
            fx.mounted(async |other| other.files.getattr(list).await.expect("getattr")).await;
            fx.lun.release(&read);
            sleep(&fx.env, 3000).await;
            assert!((1..=20).contains(&reads.get()), "{} reads", reads.get());
            assert_eq!(host.counters().layers_merged, 0);
            assert!(bytes(host, d).await == contents);
            path.lun.clear_rules();
            while host.counters().layers_merged == 0 {
                sleep(&fx.env, 1000).await;
            }
            assert!(bytes(host, d).await == contents);
        };
        path.mounted(merge).await;
        check_clean(&fx.env).await;
    });
}

#[test]
fn a_merge_that_cannot_list_the_empty_layer_keeps_both() {
    merge_without_list(async |_, _| {});
}

#[test]
fn a_merge_that_cannot_list_a_spare_run_keeps_both_entries() {
    merge_without_list(async |host, d| put(host, d, 0, &[3; BLOCK]).await);
}

#[test]
fn a_merge_that_cannot_list_a_truncated_run_keeps_it_hidden() {
    merge_without_list(async |host, d| {
        resize(host, d, EXTENT + 1).await;
        resize(host, d, MIB).await;
    });
}
