//! The replay of a flush log on a full volume (R55).

use futures_util::future::{Either, select};

use super::*;

/// Leaves root no space, not even for a block. The log cannot be read, and so stays, meanwhile.
async fn fill_before_the_replay(remains: &Remains, host: &Volume) {
    let (_, log) = remains.log();
    remains.make_unreadable(vec![log.block_at(log.start)]);
    fill(host).await;
    let small = disk(host, "small", 1 << 30).await;
    host.disks.snapshot(small, b"s").await.expect("snapshot");
    let mut at = 0;
    while host.data.write(small, at, vec![1; B as usize]).await.is_ok() {
        at += 9 * B;
    }
    assert_eq!(host.counters().flush_log_writes_replayed, 0);
    remains.lun.clear_rules();
}

/// Other guests had filled the volume after the crash, and the disk could not be read.
#[test]
fn a_log_has_the_space_for_its_replay_however_full_it_is() {
    // Each write of the second kind takes a quarter of a block in its record, and two in the disk.
    for (first, len) in [(0, B), (B - 512, 1024)] {
        let writes = Vec::from_iter((0..40).map(|number| (first + number * 3 * B, len, 1)));
        let recorded = RefCell::new(Vec::new());
        let work = async |guest: &Guest| {
            // No commit makes room, so the flush that needs one never ends.
            hang_records(&guest.lun);
            for batch in writes.chunks(4) {
                let write = async {
                    for (at, len, byte) in batch {
                        guest.export.write(*at, &vec![*byte; *len as usize]).await;
                    }
                    guest.flush().await;
                };
                match select(Box::pin(write), Box::pin(sleep(&guest.env, 20))).await {
                    Either::Left(_) => recorded.borrow_mut().extend_from_slice(batch),
                    Either::Right(_) => return,
                }
            }
            panic!("the log has not filled up");
        };
        after_death(work, async |remains| {
            remains.lun.lose_power();
            remains.recover_host().await;
            let verify = async |host: &Volume| {
                fill_before_the_replay(remains, host).await;
                let recorded = recorded.take();
                assert!(recorded.len() >= 12, "{}", recorded.len());
                remains.assert_disk(host, &recorded).await;
            };
            remains.on_next_host(verify).await;
        });
    }
}

#[test]
fn a_crash_at_any_write_of_a_replay_leaves_its_records_and_its_space() {
    for writes in 0.. {
        let mut has_ended = false;
        with_abandoned_log(async |remains| {
            remains.recover_host().await;
            let host = mount(&remains.env, "b").await;
            let left = std::cell::Cell::new(writes);
            let replay = async {
                host.files.getattr(remains.disk).await.expect("getattr");
                remains.lun.set_rule(move |request| {
                    let is_over = request.op == Op::Write && left.replace(left.get() - 1) <= 0;
                    is_over.then_some(Fault::Hang)
                });
                let read = host.data.read(remains.disk, 0, 1);
                matches!(select(read, Box::pin(sleep(&remains.env, 100))).await, Either::Left(_))
            };
            has_ended = served(&[&host], replay).await;
            remains.lun.clear_rules();
            remains.lun.lose_power_keeping(|write| write.data.first() == Some(&2));
            let verify = async |next: &Volume| remains.assert_disk(next, &WRITES).await;
            recover_and_check(&remains.env, &[&host], verify).await;
        });
        if has_ended {
            return assert!(writes >= 4, "three extents and the transaction");
        }
    }
}

/// Fills the log to its last place, as 0.7.0 may. Returns all its writes.
fn overfill(remains: &Remains) -> Vec<(u64, u64, u8)> {
    let (layer, log) = remains.log();
    let (_, last) = remains.records().pop().expect("records");
    let mut writes = WRITES.to_vec();
    for position in (last.position + u64::from(last.blocks)..log.end() - 1).step_by(2) {
        let at = 3 * EXTENT + writes.len() as u64 * 2 * B;
        let data = [4; B as usize];
        let head = FlushRecord {
            layer,
            position,
            flushed: position,
            blocks: 2,
            writes: Vec::from_iter(Some(at..at + B)),
            data_checksum: FlushRecord::checksum_of(&data),
        };
        let block = log.block_at(position);
        remains.lun.put(block.offset(), &head.encode(remains.host.superblock().volume, block)[..]);
        remains.lun.put(log.block_at(position + 1).offset(), &data);
        writes.push((at, B, 4));
    }
    writes
}

#[test]
fn a_log_without_that_space_waits_is_shown_and_returns_by_itself() {
    with_abandoned_log(async |remains| {
        remains.recover_host().await;
        let writes = overfill(remains);
        let host = mount(&remains.env, "b").await;
        let monitor = DamageMonitor::new(&host);
        let verify = async {
            fill_before_the_replay(remains, &host).await;
            let error = host.data.read(remains.disk, 0, 1).await.expect_err("no space");
            assert!(error.kind == Kind::NoSpace && error.what.contains("flush log"), "{error}");
            assert_eq!(shown(&monitor).await, [(Part::FlushLogSpace, b"d".to_vec())]);

            let ballast = host.dirs.lookup(host.root(), b"ballast").await.expect("lookup").id;
            resize(&host, ballast, 0).await;
            sleep(&remains.env, 20_000).await;
            assert_eq!(host.counters().flush_log_writes_replayed, writes.len() as u64);
            assert_eq!(shown(&monitor).await, []);
            remains.assert_disk(&host, &writes).await;
        };
        then_unmount(&host, Box::pin(verify)).await;
        check_clean(&remains.env).await;
    });
}

#[test]
fn a_reader_that_has_not_noticed_the_migration_yet_replays_such_a_log() {
    with_abandoned_log(async |remains| {
        remains.recover_host().await;
        let writes = overfill(remains);
        let set_upgrade = |state| {
            let sb = remains.host.superblock().with_upgrade(state);
            for at in lunfs_format::SUPERBLOCK_COPIES {
                remains.lun.put(at.offset(), &sb.encode(at)[..]);
            }
        };
        set_upgrade(lunfs_format::Feature::Anchors.complete());
        let reader = remains.mount_read_only().await;
        set_upgrade(lunfs_format::Upgrade::Complete);
        then_unmount(&reader, remains.assert_disk(&reader, &writes)).await;
    });
}
