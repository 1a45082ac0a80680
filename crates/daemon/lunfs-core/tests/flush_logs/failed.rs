//! Flush logs with damaged or unreadable blocks: what shows them, and what the repair leaves.

use lunfs_check::{Lost, Options, RepairOptions};

use super::*;

/// Asserts that the disk fails, and that the monitor and a check show that while its host has the
/// lock of the top.
async fn assert_failure_is_shown(remains: &Remains, kind: Kind) {
    let host = mount(&remains.env, "b").await;
    let fail = async {
        let error = host.data.read(remains.disk, 0, 1).await.expect_err("it fails");
        assert!(error.kind == kind && error.what.contains("flush log"), "{error}");
        let options = Options { offline: false, progress: None };
        let said = match lunfs_check::check(&*remains.env.lun, &options).await {
            Ok(report) => report.errors().map(ToString::to_string).collect(),
            Err(error) => error.what,
        };
        assert!(said.contains("flush log") && said.contains("/d"), "{said}");
        assert_eq!(shown(&DamageMonitor::new(&host)).await, [(Part::FlushLog, b"d".to_vec())]);
    };
    then_unmount(&host, Box::pin(fail)).await;
    remains.env.fence.release_liveness_lock(host.slot());
}

/// Asserts that the repair reports the disk, which then has these of the `WRITES`.
async fn assert_repair_keeps(remains: &Remains, give_up_unreadable: bool, kept: &[usize]) {
    let identity = lunfs_core::Identity::default();
    if give_up_unreadable {
        let refused = lunfs_check::repair(&remains.env, &identity, Default::default()).await;
        assert_eq!(refused.expect_err("the block may return").kind, Kind::Io);
    }
    let options = RepairOptions { give_up_unreadable, ..Default::default() };
    let losses =
        lunfs_check::repair(&remains.env, &identity, options).await.expect("repair").losses;
    let losses = Vec::from_iter(losses.iter().map(|it| (&*it.path, &it.snapshot, it.what)));
    assert_eq!(losses, [("/d", &None, Lost::Writes)]);
    let host = mount(&remains.env, "b").await;
    let verify = async {
        assert_eq!(host.data.read(remains.disk, B, 1).await, Ok(vec![OLD]));
        assert_eq!(shown(&DamageMonitor::new(&host)).await, []);
        remains.lun.clear_rules();
        remains.assert_disk(&host, &Vec::from_iter(kept.iter().map(|it| WRITES[*it]))).await;
    };
    then_unmount(&host, Box::pin(verify)).await;
    check_clean(&remains.env).await;
}

/// The host that had failed kept the lock, so the check skipped the log and called it clean.
#[test]
fn a_damaged_record_is_shown_and_the_repair_keeps_the_others() {
    for is_head in [true, false] {
        with_abandoned_log(async |remains| {
            remains.recover_host().await;
            let (_, log) = remains.log();
            remains.flip(log.block_at(remains.records()[1].1.position + u64::from(!is_head)));
            assert_failure_is_shown(remains, Kind::Corrupt).await;
            assert_repair_keeps(remains, false, &[0, 2]).await;
        });
    }
}

/// The replay and the repair read the whole log, and the disk was lost.
#[test]
fn unreadable_blocks_beyond_the_records_harm_nothing() {
    with_abandoned_log(async |remains| {
        remains.recover_host().await;
        let (_, log) = remains.log();
        remains.make_unreadable((log.start + 8..log.end()).map(|it| log.block_at(it)).collect());
        check_clean(&remains.env).await;
        remains.on_next_host(async |host| remains.assert_disk(host, &WRITES).await).await;
    });
}

#[test]
fn an_unreadable_block_that_may_hold_a_record_fails_the_disk_until_it_is_given_up() {
    // The records take 2, 3 and 2 blocks.
    for (position, kept) in [(0, &[1, 2][..]), (4, &[0, 2]), (6, &[0, 1]), (7, &[0, 1, 2])] {
        for is_used_first in [true, false] {
            with_abandoned_log(async |remains| {
                remains.recover_host().await;
                let (_, log) = remains.log();
                remains.make_unreadable(vec![log.block_at(log.start + position)]);
                if is_used_first {
                    assert_failure_is_shown(remains, Kind::Io).await;
                }
                assert_repair_keeps(remains, true, kept).await;
            });
        }
    }
}

/// Makes the blocks of the snapshot around the start of its third extent unreadable.
fn break_third_extent(remains: &Remains) {
    let is_old = |at: &BlockNo| remains.lun.get(at.offset(), B as usize) == [OLD; B as usize];
    let snapshot = Vec::from_iter((0..64 * MIB / B).map(BlockNo).filter(is_old));
    remains.make_unreadable(snapshot[120..140].to_vec());
}

#[test]
fn the_repair_keeps_a_write_into_a_block_that_another_record_replaces() {
    let writes = [(2 * EXTENT, B, 1), (2 * EXTENT + 512, 512, 2)];
    let work = async |guest: &Guest| {
        for (at, len, byte) in writes {
            guest.record(at, len, byte).await;
        }
    };
    after_death(work, async |remains| {
        remains.lun.lose_power();
        remains.recover_host().await;
        break_third_extent(remains);
        let options = RepairOptions { give_up_unreadable: true, ..Default::default() };
        let identity = lunfs_core::Identity::default();
        let plan = lunfs_check::repair(&remains.env, &identity, options).await.expect("repair");
        assert!(plan.patch.is_none(), "{plan:?}");
    });
}

#[test]
fn a_write_into_an_unreadable_block_of_the_snapshot_can_be_given_up() {
    with_abandoned_log(async |remains| {
        remains.recover_host().await;
        break_third_extent(remains);
        assert_failure_is_shown(remains, Kind::Io).await;
        assert_repair_keeps(remains, true, &[0, 1]).await;
    });
}

#[test]
fn a_log_that_becomes_readable_is_replayed_and_no_longer_shown() {
    with_abandoned_log(async |remains| {
        remains.recover_host().await;
        let (_, log) = remains.log();
        remains.make_unreadable(vec![log.block_at(log.start)]);
        assert_failure_is_shown(remains, Kind::Io).await;
        remains.lun.clear_rules();
        let host = mount(&remains.env, "c").await;
        let verify = async {
            sleep(&remains.env, 120_000).await;
            assert_eq!(host.counters().flush_log_writes_replayed, 3);
            assert_eq!(shown(&DamageMonitor::new(&host)).await, []);
        };
        then_unmount(&host, Box::pin(verify)).await;
    });
}

/// A host that had only looked at the disk held the lock of its top, so the check skipped the log.
/// A read-only host did not list its failure.
#[test]
fn the_check_finds_a_damaged_log_whichever_host_has_looked_at_its_disk() {
    for is_read_only in [false, true] {
        with_abandoned_log(async |remains| {
            remains.recover_host().await;
            remains.flip(remains.records()[1].0);
            let host = match is_read_only {
                true => remains.mount_read_only().await,
                false => mount(&remains.env, "b").await,
            };
            let look = async {
                for _ in 0..8 {
                    host.files.getattr(remains.disk).await.expect("getattr");
                }
                sleep(&remains.env, 100).await;
                let options = Options { offline: false, progress: None };
                let report = lunfs_check::check(&*remains.env.lun, &options).await.expect("check");
                assert!(report.errors().any(|it| it.what.contains("flush log")), "{is_read_only}");
            };
            then_unmount(&host, Box::pin(look)).await;
        });
    }
}

/// For a minute, `status` advised to repair or delete the healthy disk that had taken the name.
#[test]
fn a_failure_is_no_longer_shown_after_a_rollback_or_a_deletion() {
    for is_deleted in [true, false] {
        with_abandoned_log(async |remains| {
            remains.recover_host().await;
            remains.flip(remains.records()[1].0);
            let host = mount(&remains.env, "b").await;
            let monitor = DamageMonitor::new(&host);
            let cure = async {
                host.data.read(remains.disk, 0, 1).await.expect_err("damage");
                assert_eq!(shown(&monitor).await.len(), 1);
                if is_deleted {
                    host.dirs.delete_disk(host.root(), b"d", false).await.expect("delete");
                } else {
                    host.disks.rollback(remains.disk, b"s").await.expect("rollback");
                }
                sleep(&remains.env, 5000).await;
                monitor.review().await;
                assert!(monitor.list().is_empty(), "{is_deleted}");
            };
            then_unmount(&host, Box::pin(cure)).await;
        });
    }
}
