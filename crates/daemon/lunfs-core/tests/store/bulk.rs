//! Large ranges are allocated and freed with few flushes, in bounded memory, and exactly once.

use std::cell::RefCell;

use super::*;

const GIB: u64 = 1024 * MIB;
const KEEP_SIZE: Fallocate = Fallocate::Allocate { keep_size: true };

async fn lazy_disk(host: &Volume, size: u64) -> FileId {
    let id = disk(host, "d", size).await;
    host.data.fallocate(id, 0, size, KEEP_SIZE).await.expect("fallocate");
    id
}

async fn free(host: &Volume) -> u64 {
    host.store.space().await.expect("space").free
}

async fn until_freed(fx: &Fixture, host: &Volume) {
    while host.files.blocks_to_free().await.expect("blocks_to_free") > 0 {
        sleep(&fx.env, 10).await;
    }
}

async fn assert_reads(host: &Volume, id: FileId, at: u64, byte: u8) {
    assert_eq!(host.data.read(id, at, 8).await.expect("read")[..], [byte; 8], "at {at}");
}

#[test]
fn a_lazy_disk_is_created_and_freed_with_few_flushes_and_few_groups() {
    with_groups(1300, async |fx| {
        fx.mounted(async |host| {
            host.store.limit_groups(32);
            let mut reports = host.files.observe_freeing();
            let (empty, flushes) = (free(host).await, fx.lun.stats().flushes);
            let id = lazy_disk(host, 4 * GIB).await;
            host.files.open(id, Access::Read).await.expect("open");
            assert!(host.locks().len() < 400, "{} locks", host.locks().len());
            assert!(fx.lun.stats().flushes - flushes < 100);
            let used = empty - free(host).await;
            host.dirs.unlink(host.root(), b"d").await.expect("unlink");
            sleep(&fx.env, 1000).await;
            let to_free = host.files.blocks_to_free().await.expect("blocks_to_free");
            assert!((used - 4..=used).contains(&to_free), "{to_free} of {used}");
            host.files.close(id, Access::Read);
            let report = reports.recv().await.expect("a report");
            assert_eq!(report.ended.await, Ok(true));
            let (done, total) = report.progress.bytes();
            assert!(done == total && total >= 4 * GIB, "{done} of {total}");
            until_freed(fx, host).await;
            assert_eq!(free(host).await, empty);
            assert_eq!(host.counters().transactions_too_large, 0);
            sleep(&fx.env, 6000).await;
            assert!(host.locks().len() < 40, "{} locks", host.locks().len());
        })
        .await;
        assert_eq!(fx.report().await.orphans, 0);
        check_clean(&fx.env).await;
    });
}

#[test]
fn preallocation_keeps_the_data_of_the_disk_and_of_its_snapshot() {
    with_groups(400, async |fx| {
        fx.mounted(async |host| {
            let id = disk(host, "d", GIB).await;
            let (below, own) = ([7, 900 * EXTENT], [70 * EXTENT + 5, 71 * EXTENT, GIB - 8]);
            for at in below {
                put(host, id, at, &[1; 8]).await;
            }
            host.disks.snapshot(id, b"s").await.expect("snapshot");
            for at in own {
                put(host, id, at, &[2; 8]).await;
            }
            host.data.fallocate(id, 100, GIB - 100, KEEP_SIZE).await.expect("fallocate");
            host.sync().await.expect("sync");
            let before = free(host).await;
            host.data.fallocate(id, 100, GIB - 100, KEEP_SIZE).await.expect("fallocate");
            put(host, id, 2000 * EXTENT, &[3; 8]).await;
            assert_eq!(free(host).await, before, "everything was allocated");
            let expected = below.map(|at| (at, 1)).into_iter().chain(own.map(|at| (at, 2)));
            for (at, byte) in expected.chain([(2000 * EXTENT, 3), (2001 * EXTENT, 0)]) {
                assert_reads(host, id, at, byte).await;
            }

            host.disks.resize_disk(id, 71 * EXTENT + 8).await.expect("shrink");
            host.disks.resize_disk(id, GIB).await.expect("grow");
            for (at, byte) in [(7, 1), (71 * EXTENT, 2), (900 * EXTENT, 0), (GIB - 8, 0)] {
                assert_reads(host, id, at, byte).await;
            }
        })
        .await;
        check_clean(&fx.env).await;
    });
}

#[test]
fn another_host_frees_a_disk_whose_groups_its_creator_holds() {
    with_groups(200, async |fx| {
        on_two_hosts(&fx.env, async |a, b| {
            lazy_disk(a, 512 * MIB).await;
            b.dirs.unlink(b.root(), b"d").await.expect("unlink");
            until_freed(fx, b).await;
        })
        .await;
        assert_eq!(fx.report().await.orphans, 0);
    });
}

#[test]
fn a_crash_at_any_record_leaves_a_consistent_volume_and_hides_no_data() {
    with_groups(160, async |fx| {
        let images = Rc::new(RefCell::new(Vec::new()));
        let work = async |host: &Volume| {
            host.store.limit_groups(8);
            let id = disk(host, "d", 512 * MIB).await;
            put(host, id, 100 * EXTENT, &[1; 8]).await;
            host.sync().await.expect("sync");
            let (images, lun) = (images.clone(), fx.lun.path());
            fx.lun.set_rule(move |request| {
                if request.op == Op::Flush || request.writes(kind::JOURNAL_RECORD) {
                    let keeps_some = |write: &Request| write.id.is_multiple_of(2);
                    images.borrow_mut().push(lun.crash_image(keeps_some));
                }
                None
            });
            host.data.fallocate(id, 0, 512 * MIB, KEEP_SIZE).await.expect("fallocate");
            host.disks.resize_disk(id, 300 * MIB).await.expect("shrink");
            host.dirs.unlink(host.root(), b"d").await.expect("unlink");
            until_freed(fx, host).await;
            fx.lun.clear_rules();
        };
        fx.mounted(work).await;
        let images = images.take();
        assert!(images.len() > 10);
        for (n, image) in images.into_iter().enumerate() {
            let fx = fx.fork(image);
            fx.mounted(async |host| {
                if let Ok(found) = host.dirs.lookup(host.root(), b"d").await {
                    assert_reads(host, found.id, 100 * EXTENT, 1).await;
                }
                sleep(&fx.env, 16_000).await;
            })
            .await;
            let report = fx.report().await;
            assert!(report.is_clean() && report.orphans == 0, "{n}: {report:#?}");
        }
    });
}
