//! Whatever meets the flush log of a dead host (R53).

use lunfs_check::Lost;
use lunfs_core::{DiskVersion, MountOptions, Seek};

use super::*;
use crate::support::sources::Remote;

const WRITES: [(u64, u64, u8); 3] = [(0, B, 1), (EXTENT, 2 * B, 2), (2 * EXTENT + 512, 512, 3)];

/// Runs `after` once the power has failed, and only records have `WRITES`.
fn with_abandoned_log(after: impl AsyncFnOnce(&Remains)) {
    with_abandoned_log_on(64 * MIB, after);
}

fn with_abandoned_log_on(size: u64, after: impl AsyncFnOnce(&Remains)) {
    let work = async |guest: &Guest| {
        for (at, len, byte) in WRITES {
            guest.record(at, len, byte).await;
        }
    };
    after_death_on(size, work, async |remains| {
        remains.lun.lose_power();
        after(remains).await;
    });
}

/// A host recovers the dead one, and leaves the disk alone.
async fn recover_host(remains: &Remains) {
    remains.recover(async |_| {}).await;
}

async fn on_next_host(remains: &Remains, verify: impl AsyncFnOnce(&Volume)) {
    recover_and_check(&remains.env, &[], verify).await;
}

fn flip(remains: &Remains, at: BlockNo) {
    let mut bytes = remains.lun.get(at.offset(), B as usize);
    bytes[100] ^= 1;
    remains.lun.put(at.offset(), &bytes);
}

#[test]
fn each_first_use_of_the_disk_replays_its_log() {
    for number in 0..5 {
        with_abandoned_log(async |remains| {
            let verify = async |host: &Volume| {
                let disk = remains.disk;
                // Both locks are held, as after a listing.
                for _ in 0..8 {
                    host.files.getattr(disk).await.expect("getattr");
                }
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
            remains.recover(verify).await;
        });
    }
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
        remains.recover(verify).await;
    });
}

#[test]
fn a_read_only_mount_replays_it_too() {
    with_abandoned_log(async |remains| {
        recover_host(remains).await;
        let name = "reader".into();
        let machines = lunfs_core::Machines::Several;
        let options =
            MountOptions { name, read_only: true, machines, identity: Default::default() };
        let host = Volume::mount(remains.env.clone(), options).await.expect("mount");
        then_unmount(&host, remains.assert_disk(&host, &WRITES)).await;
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

/// Leaves root no space, not even for a block.
async fn fill_to_the_last_block(remains: &Remains, host: &Volume) {
    within(&remains.env, 600_000, wait_for_takeovers(&remains.env, host, 1)).await;
    fill(host).await;
    let small = disk(host, "small", 1 << 30).await;
    host.disks.snapshot(small, b"s").await.expect("snapshot");
    let mut at = 0;
    while host.data.write(small, at, vec![1; B as usize]).await.is_ok() {
        at += 9 * B;
    }
}

/// Other guests had filled the volume after the crash. The disk could not be read, not even on a
/// copy of the volume, where no space can be freed.
#[test]
fn on_a_full_volume_a_replay_may_use_half_of_the_reserve_for_journals() {
    with_abandoned_log_on(600 * MIB, async |remains| {
        remains.recover(async |host| fill_to_the_last_block(remains, host).await).await;
        on_next_host(remains, async |host| remains.assert_disk(host, &WRITES).await).await;
    });
}

#[test]
fn without_that_reserve_the_log_waits_for_space() {
    with_abandoned_log(async |remains| {
        let verify = async |host: &Volume| {
            fill_to_the_last_block(remains, host).await;
            let ballast = host.dirs.lookup(host.root(), b"ballast").await.expect("lookup").id;
            let error = host.data.read(remains.disk, 0, 1).await.expect_err("no space");
            assert!(error.kind == Kind::NoSpace && error.what.contains("flush log"), "{error}");
            resize(host, ballast, 0).await;
            remains.assert_disk(host, &WRITES).await;
        };
        remains.recover(verify).await;
    });
}

#[test]
fn a_damaged_record_is_named_and_the_repair_keeps_the_others() {
    for is_head in [true, false] {
        with_abandoned_log(async |remains| {
            recover_host(remains).await;
            let (head, _) = remains.records()[1];
            flip(remains, head.plus((!is_head).into()));
            let host = mount(&remains.env, "b").await;
            let error = then_unmount(&host, host.data.read(remains.disk, 0, 1)).await;
            let error = error.expect_err("damage");
            assert!(error.kind == Kind::Corrupt && error.what.contains(&head.to_string()));
            remains.env.fence.release_liveness_lock(host.slot());

            let options = lunfs_check::Options { offline: true, progress: None };
            let report = lunfs_check::check(&*remains.env.lun, &options).await.expect("check");
            assert!(report.errors().any(|it| it.to_string().contains("flush log")));
            let identity = lunfs_core::Identity::default();
            let plan = lunfs_check::repair(&remains.env, &identity, Default::default()).await;
            let losses = plan.expect("repair").losses;
            let losses = Vec::from_iter(losses.iter().map(|it| (&*it.path, &it.snapshot, it.what)));
            assert_eq!(losses, [("/d", &None, Lost::Writes)]);
            let kept = [WRITES[0], WRITES[2]];
            on_next_host(remains, async |host| remains.assert_disk(host, &kept).await).await;
        });
    }
}

#[test]
fn the_repair_of_other_damage_keeps_the_log() {
    with_abandoned_log(async |remains| {
        let mut other = None;
        let create = async |host: &Volume| other = Some(disk(host, "other", SIZE).await);
        remains.recover(create).await;
        flip(remains, other.expect("a disk").addr.plus(1));
        assert!(!repaired(&remains.env).await.is_empty());
        on_next_host(remains, async |host| remains.assert_disk(host, &WRITES).await).await;
    });
}

#[test]
fn a_deletion_and_a_rollback_need_no_replay_and_no_later_disk_gets_the_records() {
    for is_deleted in [true, false] {
        with_abandoned_log(async |remains| {
            recover_host(remains).await;
            flip(remains, remains.records()[0].0);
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
            on_next_host(remains, verify).await;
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
        let position = (head.position + 3) % 32;
        let forged = FlushRecord { position, flushed: 0, writes, data_checksum, ..head };
        let forged = forged.encode(guest.host.superblock().volume, at.plus(3));
        guest.export.write(EXTENT, &[&forged[..], &[66; B as usize]].concat()).await;
        assert!(!guest.flush().await);
    };
    after_death(work, async |remains| {
        let (torn, _) = *remains.records().last().expect("records");
        flip(remains, torn);
        remains.recover(async |host| remains.assert_disk(host, &[(0, B, 1)]).await).await;
    });
}
