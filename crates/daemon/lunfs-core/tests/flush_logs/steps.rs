//! A power loss right after each step in the life of a flush log, and its rarer endings.

use futures_util::future::select;
use lunfs_core::{DirectPermit, SourceMode};

use super::*;
use crate::support::sources::Remote;

/// Returns as soon as `condition` holds, so that no periodic commit comes in between.
async fn until(guest: &Guest, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            guest.env.clock.sleep_until(guest.env.clock.now() + Duration::from_micros(20)).await;
        }
    };
    within(&guest.env, 30_000, poll).await;
}

#[test]
fn the_top_names_its_log_durably_before_the_first_record() {
    let work = async |guest: &Guest| {
        guest.host.disks.snapshot(guest.disk, b"t").await.expect("snapshot");
        sleep(&guest.env, 2000).await;
        for block in 0..2 {
            guest.write(block * B, B, 1).await;
            guest.flush().await;
        }
        guest.lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
        let [opening] = guest.lun.wait_held().await;
        sleep(&guest.env, 20).await;
        let opened = guest.host.counters().flush_logs_opened;
        guest.lun.set_rule(|request| request.writes(kind::FLUSH_RECORD).then_some(Fault::Hang));
        guest.export.write(0, &[1; B as usize]).await;
        within(&guest.env, 50, guest.flush()).await;
        guest.lun.clear_rules();
        guest.lun.release(&opening);
        until(guest, || guest.host.counters().flush_logs_opened > opened).await;
        guest.record(2 * B, B, 1).await;
    };
    assert_durable(work, &[(0, 3 * B, 1)]);
}

#[test]
fn a_log_counts_as_closed_only_when_that_and_its_writes_are_durable() {
    let work = async |guest: &Guest| {
        guest.record(0, B, 1).await;
        let change = Box::pin(put(&guest.host, guest.disk, B, &[OLD]));
        select(Box::pin(until(guest, || !guest.has_log())), change).await;
        assert!(!guest.has_log());
        assert_eq!(guest.host.counters().flushes_by_record, 1);
    };
    after_death(work, async |remains| {
        remains.lun.lose_power();
        let verify = async |host: &Volume| {
            remains.assert_disk(host, &[(0, B, 1)]).await;
            assert_eq!(host.counters().flush_log_writes_replayed, 0);
        };
        remains.recover(verify).await;
    });
}

/// The replay goes through older contents of a block, which must not outlast the log.
#[test]
fn a_replay_makes_its_writes_durable_before_it_frees_the_log() {
    for at in [0, SIZE - B] {
        let work = async |guest: &Guest| {
            if at > 0 {
                // With an entry in the redo log, an overwrite of a committed block gets a record.
                guest.export.write(at, &[1; B as usize]).await;
            }
            guest.record(at, B, 1).await;
            guest.record(at, B, 2).await;
        };
        after_death(work, async |remains| {
            remains.lun.lose_power();
            remains.recover_host().await;
            let host = mount(&remains.env, "b").await;
            assert_eq!(served(&[&host], host.data.read(remains.disk, at, 1)).await, Ok(vec![2]));
            assert!(host.counters().flush_log_writes_replayed >= 2);
            remains.lun.lose_power_keeping(|write| write.data.first() == Some(&1));
            let verify = async |next: &Volume| {
                remains.assert_disk(next, &[(at, B, 2)]).await;
                assert_eq!(next.counters().flush_log_writes_replayed, 0);
            };
            recover_and_check(&remains.env, &[&host], verify).await;
        });
    }
}

#[test]
fn a_merge_closes_the_log_of_the_top_that_it_removes() {
    let work = async |guest: &Guest| {
        guest.host.disks.delete_snapshot(guest.disk, b"s").await.expect("delete");
        guest.flush_often().await;
        assert!(guest.has_log());
        until(guest, || guest.host.counters().layers_merged == 1).await;
        assert!(!guest.has_log());
        guest.export.write(0, &[1; B as usize]).await;
        guest.flush().await;
    };
    assert_durable(work, &[(0, B, 1)]);
}

#[test]
fn a_log_ends_soon_after_its_client_and_before_any_further_write() {
    for follower in ["a client", "the mount", "none"] {
        with_guest(async |guest, _| {
            guest.record(0, B, 1).await;
            guest.export.exit(1).await;
            match follower {
                "a client" => {
                    assert!(guest.export.admits(2).await);
                    guest.export.write(0, &[2; B as usize]).await;
                }
                "the mount" => put(&guest.host, guest.disk, 0, &[2; B as usize]).await,
                _ => sleep(&guest.env, 3000).await,
            }
            assert!(!guest.has_log(), "{follower}");
        });
    }
}

#[test]
fn the_records_that_wrap_around_the_end_of_a_log_are_replayed() {
    for earlier in 26..32 {
        let work = async |guest: &Guest| {
            for block in 0..earlier + 6 {
                if block <= earlier {
                    sleep(&guest.env, 150).await;
                }
                guest.record(block * B, B, 1).await;
            }
        };
        assert_durable(work, &[(0, (earlier + 6) * B, 1)]);
    }
}

#[test]
fn a_log_of_many_extents_is_replayed_whole() {
    let work = async |guest: &Guest| {
        guest.host.inodes.limit_flush_logs(FlushLogLimits { blocks: u32::MAX, ..LIMITS });
        guest.host.disks.snapshot(guest.disk, b"t").await.expect("snapshot");
        guest.flush_often().await;
        let half_a_group = u64::from(guest.host.superblock().group_blocks / 2);
        let blocks = guest.host.inodes.flush_log_blocks_in_use();
        assert!((half_a_group / 2 + 1..=half_a_group).contains(&blocks), "{blocks}");
        for at in (0..20).map(|number| number * 16 * B) {
            guest.record(at, 16 * B, 1).await;
        }
    };
    after_death_on(2048 * MIB, work, async |remains| {
        remains.lun.lose_power();
        remains.recover(async |host| remains.assert_disk(host, &[(0, 320 * B, 1)]).await).await;
    });
}

#[test]
fn a_record_with_a_write_beyond_the_end_of_its_disk_is_damage() {
    for (end, expected) in [(SIZE, Ok(vec![1])), (SIZE + 512, Err(Kind::Corrupt))] {
        let work = async |guest: &Guest| guest.record(0, B, 1).await;
        after_death(work, async |remains| {
            remains.lun.lose_power();
            remains.recover_host().await;
            let (at, head) = remains.records().remove(0);
            let forged = FlushRecord { writes: Vec::from_iter(Some(end - B..end)), ..head };
            remains.lun.put(at.offset(), &forged.encode(remains.host.superblock().volume, at)[..]);
            let host = mount(&remains.env, "b").await;
            let read = then_unmount(&host, host.data.read(remains.disk, SIZE - 1, 1)).await;
            assert_eq!(read.map_err(|e| e.kind), expected);
        });
    }
}

#[test]
fn a_log_outside_the_allocation_groups_is_damage_and_is_not_read() {
    let work = async |guest: &Guest| guest.record(0, B, 1).await;
    after_death(work, async |remains| {
        remains.recover_host().await;
        let top = remains.records().remove(0).1.layer.into();
        let misplace = |top: &mut Inode| {
            top.layer.flush_log.as_mut().expect("a log").at = BlockNo(1 << 40);
        };
        damage(&remains.lun, &remains.host, top, misplace);
        let host = mount(&remains.env, "b").await;
        let error = then_unmount(&host, host.data.read(remains.disk, 0, 1)).await;
        let error = error.expect_err("damage");
        assert!(error.kind == Kind::Corrupt && error.what.contains("allocation group"), "{error}");
    });
}

/// A recorded write to the same bytes finds its rivals only in the map cache.
#[test]
fn a_write_that_the_map_cache_declines_is_copied_if_any_replay_could_undo_it() {
    for (has_log, has_entry) in [(true, false), (false, true), (false, false)] {
        with_guest(async |guest, _| {
            guest.record(0, B, 1).await;
            sleep(&guest.env, if has_log { 150 } else { 30_000 }).await;
            if has_entry {
                guest.export.write(0, &[1; B as usize]).await;
            }
            guest.host.data.map_budget().set_limit(0);
            let permit = guest.export.file.permit(0..B, true).await.expect("permit");
            let is_direct = matches!(permit, Some(DirectPermit::Mapped(_)));
            assert_eq!(guest.has_log(), has_log);
            assert_eq!(is_direct, !has_log && !has_entry, "{has_log} {has_entry}");
        });
    }
}

#[test]
fn no_log_is_opened_unless_sixteen_would_fit() {
    for (part, opened) in [(15, 1), (18, 2)] {
        with_guest(async |guest, _| {
            let host = &guest.host;
            let blocks = 256;
            host.inodes.limit_flush_logs(FlushLogLimits { blocks, ..LIMITS });
            host.disks.snapshot(guest.disk, b"t").await.expect("snapshot");
            let ballast = host.dirs.create(host.root(), b"ballast", file()).await.expect("create");
            let mode = Fallocate::Allocate { keep_size: false };
            let mut at = 0;
            while host.store.space().await.expect("space").available > part * u64::from(blocks) {
                host.data.fallocate(ballast.id, at, EXTENT, mode).await.expect("fallocate");
                at += EXTENT;
            }
            guest.flush_often().await;
            assert_eq!(host.counters().flush_logs_opened, opened, "{part}");
        });
    }
}

/// The replay of a write to a part of a block would need the source.
#[test]
fn a_disk_with_a_source_gets_no_log() {
    on_volume(64 * MIB, async |env, _| {
        on_two_hosts(env, async |host, _| {
            host.inodes.limit_flush_logs(LIMITS);
            let remote = Remote::new(env, vec![OLD; SIZE as usize]);
            let disk = remote.create(host, SourceMode::View, Vec::new()).await.expect("a disk");
            let guest = async {
                let export = Export::new(host, &machine(1), disk, false).await;
                assert!(export.admits(1).await);
                for block in 0..5 {
                    export.write(block * B, &[1; B as usize]).await;
                    export.file.flush_for_client().await.expect("flush");
                    sleep(env, 100).await;
                }
            };
            while_serving(host.disks.serve_sources(remote.clone()), guest).await;
            assert_eq!(host.counters().flush_logs_opened, 0);
        })
        .await;
    });
}
