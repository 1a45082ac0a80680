//! Files that become shorter, and crashes on the way: nothing that remains has a hole in it.

use std::cell::Cell;

use crate::support::disks::*;
use crate::support::moody::{Ask, Fault, Moody, World, world};
use crate::support::*;
use futures_util::future::{Either, select};
use lunfs_core::{FileId, Volume, WriteBackLimits};
use lunfs_format::{kind, kind_of};

/// Has a host die after each of the records that its work makes, until it comes to its end.
fn die_at_each_record(
    prepare: impl AsyncFn(&Volume) -> FileId,
    work: impl AsyncFn(&Volume, FileId),
    look: impl AsyncFn(&Volume, FileId),
) {
    for count in 0.. {
        let World { env, time, disk } = world();
        let is_done = block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let (id, is_done) = beside(a.serve(), async {
                let id = prepare(&a).await;
                a.fsync(id).await.expect("syncs");
                a.limit_write_back(WriteBackLimits { pending: 64, together: 1, apart: true });
                die_after(&disk, count);
                let ended = select(Box::pin(work(&a, id)), Box::pin(sleep(&env, 3_000))).await;
                (id, matches!(ended, Either::Left(_)))
            })
            .await;
            disk.well();
            env.fence.leave(a.slot());
            let b = mount(&env, "b").await;
            left_after(&b, async {
                taken_over(&env, &b, 1).await;
                look(&b, id).await;
            })
            .await;
            check_clean(&env).await;
            is_done
        });
        if is_done {
            assert!(count > 10, "only {count} records");
            return;
        }
    }
}

/// After so many records nothing is written any more.
fn die_after(disk: &Moody, count: u32) {
    let records = Cell::new(0);
    disk.when(move |asked| {
        let is_record = kind_of(asked.new) == Some(kind::JOURNAL_RECORD);
        records.set(records.get() + u32::from(asked.ask == Ask::Write && is_record));
        (records.get() > count && asked.ask != Ask::Read).then_some(Fault::Hang)
    });
}

/// The layer below showed no further than the new end, while the old size was there still: the
/// transaction that cut the disk had more changes than one can carry.
#[test]
fn a_cut_disk_is_what_it_was_or_what_it_is() {
    let (end, old) = (32 * EXTENT, 64 * EXTENT);
    let marks = [40, 60].map(|n| n * EXTENT);
    die_at_each_record(
        async |v| {
            let d = disk(v, "d", old).await;
            for mark in marks {
                put(v, d, mark, &pattern(4096, 1)).await;
            }
            v.snapshot(d, b"s").await.expect("freezes");
            d
        },
        async |v, d| {
            resize(v, d, end).await;
            for n in 10..20 {
                put(v, d, n * EXTENT, &pattern(4096, 2)).await;
            }
            put(v, d, 50 * EXTENT, &pattern(4096, 2)).await;
            v.fsync(d).await.expect("syncs");
        },
        async |v, d| {
            let size = v.getattr(d).await.expect("has attributes").size;
            let cut = size < old;
            for mark in marks.iter().filter(|mark| **mark < size) {
                let there = if cut { vec![0; 4096] } else { pattern(4096, 1) };
                assert_eq!(v.read(d, *mark, 4096).await.expect("reads"), there, "{size}");
            }
        },
    );
}

/// Its entries go from its end on, also where they take more than one transaction.
#[test]
fn a_file_that_is_cut_has_no_hole() {
    let whole = |n: u64| pattern(4096, n as u8);
    die_at_each_record(
        async |v| {
            let f = v.create(v.root(), b"f", file()).await.expect("creates").id;
            for n in 0..12 {
                put(v, f, n * EXTENT, &whole(n)).await;
            }
            f
        },
        async |v, f| {
            resize(v, f, 1).await;
            v.fsync(f).await.expect("syncs");
        },
        async |v, f| {
            let size = v.getattr(f).await.expect("has attributes").size;
            for n in (0..12).filter(|n| n * EXTENT + 4096 <= size) {
                let found = v.read(f, n * EXTENT, 4096).await.expect("reads");
                assert_eq!(found, whole(n), "file block {n} of {size} bytes");
            }
        },
    );
}
