//! Crashes during truncation.

use std::cell::Cell;

use crate::support::disks::*;
use crate::support::*;
use futures_util::future::{Either, select};
use lunfs_core::{FileId, Volume, WriteBackLimits};
use lunfs_format::{kind, kind_of};

/// Runs `work` repeatedly and kills the host one journal record later each time.
fn die_at_each_record(
    prepare: impl AsyncFn(&Volume) -> FileId,
    work: impl AsyncFn(&Volume, FileId),
    verify: impl AsyncFn(&Volume, FileId),
) {
    for count in 0.. {
        let is_done = on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let (id, is_done) = while_serving(a.serve(), async {
                let id = prepare(&a).await;
                a.data.fsync(id).await.expect("fsync");
                a.inodes.limit_write_back(WriteBackLimits {
                    pending: 64,
                    per_transaction: 1,
                    commit_each: true,
                });
                die_after(lun, count);
                let ended = select(Box::pin(work(&a, id)), Box::pin(sleep(env, 3_000))).await;
                (id, matches!(ended, Either::Left(_)))
            })
            .await;
            lun.clear_rules();
            env.fence.release_liveness_lock(a.slot());
            let b = mount(env, "b").await;
            then_unmount(&b, async {
                wait_for_takeovers(env, &b, 1).await;
                verify(&b, id).await;
            })
            .await;
            check_clean(env).await;
            is_done
        });
        if is_done {
            assert!(count > 10, "only {count} records");
            return;
        }
    }
}

/// Hangs everything but reads after `count` records.
fn die_after(lun: &MemoryLun, count: u32) {
    let records = Cell::new(0);
    lun.set_rule(move |request| {
        let is_record = kind_of(&request.data) == Some(kind::JOURNAL_RECORD);
        records.set(records.get() + u32::from(request.op == Op::Write && is_record));
        (records.get() > count && request.op != Op::Read).then_some(Fault::Hang)
    });
}

/// The truncation needed several transactions. After a crash the backing layer was limited to the
/// new size while the disk still had the old one.
#[test]
fn truncating_a_disk_is_atomic() {
    let (end, old) = (32 * EXTENT, 64 * EXTENT);
    let offsets = [40, 60].map(|n| n * EXTENT);
    die_at_each_record(
        async |v| {
            let d = disk(v, "d", old).await;
            for offset in offsets {
                put(v, d, offset, &pattern(4096, 1)).await;
            }
            v.disks.snapshot(d, b"s").await.expect("snapshot");
            d
        },
        async |v, d| {
            resize(v, d, end).await;
            for n in 10..20 {
                put(v, d, n * EXTENT, &pattern(4096, 2)).await;
            }
            put(v, d, 50 * EXTENT, &pattern(4096, 2)).await;
            v.data.fsync(d).await.expect("fsync");
        },
        async |v, d| {
            let size = v.files.getattr(d).await.expect("getattr").size;
            let is_truncated = size < old;
            for offset in offsets.iter().filter(|offset| **offset < size) {
                let expected = if is_truncated { vec![0; 4096] } else { pattern(4096, 1) };
                assert_eq!(v.data.read(d, *offset, 4096).await.expect("read"), expected, "{size}");
            }
        },
    );
}

/// Entries are removed from the end, also across transactions.
#[test]
fn an_interrupted_truncation_leaves_no_hole() {
    let whole = |n: u64| pattern(4096, n as u8);
    die_at_each_record(
        async |v| {
            let f = v.dirs.create(v.root(), b"f", file()).await.expect("create").id;
            for n in 0..12 {
                put(v, f, n * EXTENT, &whole(n)).await;
            }
            f
        },
        async |v, f| {
            resize(v, f, 1).await;
            v.data.fsync(f).await.expect("fsync");
        },
        async |v, f| {
            let size = v.files.getattr(f).await.expect("getattr").size;
            for n in (0..12).filter(|n| n * EXTENT + 4096 <= size) {
                let found = v.data.read(f, n * EXTENT, 4096).await.expect("read");
                assert_eq!(found, whole(n), "extent {n} of {size} bytes");
            }
        },
    );
}
