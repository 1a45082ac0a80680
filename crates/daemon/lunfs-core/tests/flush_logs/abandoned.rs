//! Whatever meets the flush log of a dead host (R53).

use lunfs_core::{DiskVersion, Seek};

use super::*;
use crate::support::sources::Remote;

#[test]
fn each_first_use_of_the_disk_replays_its_log() {
    for number in 0..5 {
        with_abandoned_log(async |remains| {
            let verify = async |host: &Volume| {
                let disk = remains.disk;
                // Both locks are held, as after a listing, and the replay behind that has failed.
                let (_, log) = remains.log();
                remains.make_unreadable(vec![log.block_at(log.start)]);
                for _ in 0..8 {
                    host.files.getattr(disk).await.expect("getattr");
                }
                sleep(&remains.env, 1000).await;
                remains.lun.clear_rules();
                assert_eq!(host.counters().flush_log_writes_replayed, 0);
                let before = host.files.getattr(disk).await.expect("getattr");
                match number {
                    0 => assert_eq!(host.data.read(disk, 0, 1).await, Ok(vec![1])),
                    1 => {
                        host.disks.snapshot(disk, b"t").await.expect("snapshot");
                        assert_eq!(host.disks.read_snapshot(disk, b"t", 0, 1).await, Ok(vec![1]));
                    }
                    2 => {
                        let copy = clone(host, disk, None, "c").await;
                        assert_eq!(host.data.read(copy, 0, 1).await, Ok(vec![1]));
                    }
                    3 => drop(host.data.seek(disk, 0, Seek::Hole).await.expect("seek")),
                    _ => put(host, disk, B, &[OLD]).await,
                }
                assert_eq!(host.counters().flush_log_writes_replayed, 3, "{number}");
                let after = host.files.getattr(disk).await.expect("getattr");
                assert!(number != 0 || after.ctime == before.ctime, "a replay is no change");
                remains.assert_disk(host, &WRITES).await;
            };
            remains.recover_host().await;
            remains.on_next_host(verify).await;
        });
    }
}

#[test]
fn the_replay_follows_the_takeover() {
    with_abandoned_log(async |remains| {
        let verify = async |host: &Volume| {
            wait_for_takeovers(&remains.env, host, 1).await;
            sleep(&remains.env, 500).await;
            assert_eq!(host.counters().flush_log_writes_replayed, 3);
            assert_eq!(status(host, remains.disk).await.flush_log, 0);
            remains.assert_disk(host, &WRITES).await;
        };
        remains.recover(verify).await;
    });
}

/// Each host would take over from the last, repeat the write, and self-fence.
#[test]
fn a_replay_that_ends_its_host_is_left_to_the_next_use() {
    with_abandoned_log(async |remains| {
        remains.lun.set_rule(|request| (request.data.first() == Some(&2)).then_some(Fault::Fail));
        remains.env.fence.release_liveness_lock(remains.host.slot());
        let first = mount(&remains.env, "b").await;
        fence_reason(within(&remains.env, 600_000, first.serve()).await);
        let verify = async |host: &Volume| {
            sleep(&remains.env, 120_000).await;
            remains.lun.clear_rules();
            remains.assert_disk(host, &WRITES).await;
        };
        recover_and_check(&remains.env, &[&first], verify).await;
    });
}

/// The archive compared the map of the top alone, and freed its log.
#[test]
fn a_disk_whose_only_changes_are_in_its_log_is_not_archived() {
    let work = async |guest: &Guest| {
        guest.host.disks.snapshot(guest.disk, b"t").await.expect("snapshot");
        guest.host.disks.delete_snapshot(guest.disk, b"s").await.expect("delete");
        sleep(&guest.env, 100_000).await;
        // These change nothing, as the range was trimmed before the snapshot.
        guest.export.file.zero(4 * EXTENT, B, false).await.expect("zero");
        guest.host.disks.snapshot(guest.disk, b"u").await.expect("snapshot");
        guest.host.disks.delete_snapshot(guest.disk, b"t").await.expect("delete");
        sleep(&guest.env, 100_000).await;
        for _ in 0..2 {
            guest.export.file.zero(4 * EXTENT, B, false).await.expect("zero");
            guest.flush().await;
        }
        sleep(&guest.env, 150).await;
        guest.record(0, B, 1).await;
    };
    after_death(work, async |remains| {
        remains.lun.lose_power();
        let verify = async |host: &Volume| {
            let backup = host.disks.read_snapshot(remains.disk, b"u", 0, SIZE as usize).await;
            let backup = Remote::new(&remains.env, backup.expect("read"));
            let archived = host.disks.archive(remains.disk, b"u", b"one", &*backup).await;
            assert_eq!(archived.map_err(|e| e.kind), Err(Kind::Busy));
            remains.assert_disk(host, &[(4 * EXTENT, B, 0), (0, B, 1)]).await;
        };
        remains.recover_host().await;
        remains.on_next_host(verify).await;
    });
}

#[test]
fn a_read_only_mount_replays_it_too() {
    with_abandoned_log(async |remains| {
        remains.env.fence.release_liveness_lock(remains.host.slot());
        let host = remains.mount_read_only().await;
        let verify = async {
            wait_for_takeovers(&remains.env, &host, 1).await;
            sleep(&remains.env, 500).await;
            assert_eq!(host.counters().flush_log_writes_replayed, 3);
            remains.assert_disk(&host, &WRITES).await;
        };
        then_unmount(&host, Box::pin(verify)).await;
    });
}

#[test]
fn a_guest_that_outlives_its_daemon_keeps_its_later_writes_over_the_records() {
    let later = [(0, 17 * B, 4), (EXTENT, B, 5)];
    let work = async |guest: &Guest| {
        for (at, len, byte) in WRITES {
            guest.record(at, len, byte).await;
        }
        for (at, len, byte) in later {
            guest.write(at, len, byte).await;
        }
    };
    after_death(work, async |remains| {
        // A reader on another host does not refuse the guest.
        remains.recover(async |host| drop(bytes(host, remains.disk).await)).await;
        let next = mount(&remains.env, "a").await;
        let resume = async {
            let export = Export::new(&next, &remains.machine, remains.disk, false).await;
            assert!(export.admits(1).await);
            remains.assert_disk(&next, &[&WRITES[..], &later].concat()).await;
        };
        then_unmount(&next, Box::pin(resume)).await;
    });
}

#[test]
fn the_repair_of_other_damage_keeps_the_log() {
    with_abandoned_log(async |remains| {
        let mut other = None;
        let create = async |host: &Volume| other = Some(disk(host, "other", SIZE).await);
        remains.recover_host().await;
        remains.on_next_host(create).await;
        remains.log();
        remains.flip(other.expect("a disk").addr.plus(1));
        assert!(!repaired(&remains.env).await.is_empty());
        remains.on_next_host(async |host| remains.assert_disk(host, &WRITES).await).await;
    });
}

#[test]
fn a_deletion_and_a_rollback_need_no_replay_and_no_later_disk_gets_the_records() {
    for is_deleted in [true, false] {
        with_abandoned_log(async |remains| {
            remains.recover_host().await;
            remains.flip(remains.records()[0].0);
            let verify = async |host: &Volume| {
                let state = DiskVersion { disk: remains.disk, snapshot: Some(b"s") };
                let copy = host.disks.clone_disk(state, host.root(), b"c", file()).await;
                assert_eq!(bytes(host, copy.expect("clone").id).await, vec![OLD; SIZE as usize]);
                if is_deleted {
                    host.dirs.delete_disk(host.root(), b"d", false).await.expect("delete");
                } else {
                    host.disks.rollback(remains.disk, b"s").await.expect("rollback");
                    remains.assert_disk(host, &[]).await;
                }
                sleep(&remains.env, 20_000).await;
                assert_eq!(host.files.blocks_to_free().await, Ok(0));
            };
            remains.on_next_host(verify).await;
        });
    }
}

#[test]
fn data_that_a_guest_has_shaped_like_a_record_is_never_replayed() {
    let work = async |guest: &Guest| {
        guest.record(0, B, 1).await;
        let Guest { env, lun, host, machine, disk, .. } = guest;
        let env = env.clone();
        let lun = lun.clone();
        let host = host.clone();
        let machine = machine.clone();
        let (at, head) = Remains { env, lun, host, machine, disk: *disk }.records().remove(0);
        // It knows all but the random position, and has a block of its own become the next head.
        let writes = Vec::from_iter(std::iter::once(4 * EXTENT..4 * EXTENT + B));
        let data_checksum = FlushRecord::checksum_of(&[66; B as usize]);
        let position = (head.position + 3) % u64::from(LIMITS.blocks);
        let forged = FlushRecord { position, flushed: 0, writes, data_checksum, ..head };
        let forged = forged.encode(guest.host.superblock().volume, at.plus(3));
        guest.export.write(EXTENT, &[&forged[..], &[66; B as usize]].concat()).await;
        assert!(!guest.flush().await);
    };
    after_death(work, async |remains| {
        let (torn, _) = *remains.records().last().expect("records");
        remains.flip(torn);
        remains.recover(async |host| remains.assert_disk(host, &[(0, B, 1)]).await).await;
    });
}
