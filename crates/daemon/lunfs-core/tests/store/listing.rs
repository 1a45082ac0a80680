//! Merges and resizes that need the orphan list while it is unreadable.

use super::*;

/// Lets a new host, which holds no group and so must list what it frees, merge the layer of `s`.
/// `history` takes that snapshot. The list stays unreadable, or fails one read with its retries.
fn merge_without_list(history: impl AsyncFn(&Volume, FileId)) {
    for failures in [u32::MAX, 5] {
        merge_with_failing_reads(failures, &history);
    }
}

async fn snapshot(host: &Volume, d: FileId) {
    host.disks.snapshot(d, b"s").await.expect("snapshot");
}

/// Counts the reads of an inode, and fails the first `failures`.
fn fail_reads(path: &Fixture, id: FileId, failures: u32) -> Rc<Cell<u32>> {
    let reads = path.watch_reads(id.addr, None);
    let count = reads.clone();
    path.lun.add_rule(move |r| {
        let matches = r.op == Op::Read && r.at == id.addr.offset();
        (matches && count.get() <= failures).then_some(Fault::Fail)
    });
    reads
}

fn merge_with_failing_reads(failures: u32, history: &impl AsyncFn(&Volume, FileId)) {
    with_groups(8, async |fx| {
        let populate = async |host: &Volume| {
            let d = disk(host, "d", MIB).await;
            put(host, d, 0, &[1; 4 * BLOCK]).await;
            put(host, d, EXTENT, &[2; BLOCK]).await;
            history(host, d).await;
            (d, bytes(host, d).await)
        };
        let (d, contents) = fx.mounted(populate).await;
        let path = fx.path();
        let merge = async |host: &Volume| {
            let list = fx.orphan_list(host);
            host.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
            let reads = fail_reads(&path, list, failures);
            fx.mounted(async |other| other.files.getattr(list).await.expect("getattr")).await;
            host.disks.start_merge(d, Rc::default()).expect("start_merge");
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
    merge_without_list(snapshot);
}

#[test]
fn a_merge_that_cannot_list_a_spare_run_keeps_both_entries() {
    merge_without_list(async |host, d| {
        snapshot(host, d).await;
        put(host, d, 0, &[3; BLOCK]).await;
    });
}

#[test]
fn a_merge_that_cannot_list_a_truncated_run_keeps_it_hidden() {
    merge_without_list(async |host, d| {
        snapshot(host, d).await;
        resize(host, d, EXTENT + 1).await;
        resize(host, d, MIB).await;
    });
}

#[test]
fn a_merge_that_cannot_list_blocks_beyond_the_end_of_a_layer_does_not_grow_it() {
    merge_without_list(async |host, d| {
        resize(host, d, EXTENT + 1).await;
        let reserve = Fallocate::Allocate { keep_size: true };
        host.data.fallocate(d, EXTENT, EXTENT, reserve).await.expect("fallocate");
        snapshot(host, d).await;
        resize(host, d, MIB).await;
    });
}

/// A resize works on the logged map, which lacks the pending extents.
#[test]
fn a_resize_fails_if_the_pending_changes_cannot_be_written_back_first() {
    with_groups(8, async |fx| {
        let populate = async |host: &Volume| {
            let d = disk(host, "d", MIB).await;
            put(host, d, 0, &[1; BLOCK]).await;
            d
        };
        let (d, path) = (fx.mounted(populate).await, fx.path());
        path.mounted(async |host| {
            let list = fx.orphan_list(host);
            fx.mounted(async |other| other.files.getattr(list).await.expect("getattr")).await;
            fail_reads(&path, list, u32::MAX);
            let punched = host.data.fallocate(d, 0, EXTENT, Fallocate::PunchHole).await;
            punched.and(host.data.fsync(d).await).expect_err("the list is unreadable");
            path.lun.clear_rules();
            fail_reads(&path, list, 5);
            assert_fails(host.disks.resize_disk(d, MIB).await, Kind::Io, "injected fault");
            host.disks.resize_disk(d, MIB).await.expect("resize_disk");
        })
        .await;
        check_clean(&fx.env).await;
    });
}
