//! Write ordering. Each test loses power, or a host, between two dependent writes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::{self, EXTENT, put};
use crate::support::*;
use futures_util::future::{Either, select};
use lunfs_core::SetAttr;
use lunfs_format::kind;

/// R4: the journal of a free slot is not replayed again after a power loss.
#[test]
fn a_replay_is_durable_before_its_slot_is_free() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (b, id) = while_serving(a.serve(), async {
            let b = mount(env, "b").await;
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            (b, id)
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        while_serving(b.serve(), wait_for_takeovers(env, &b, 1)).await;
        lun.lose_power();
        recover_and_check(env, &[&b], async |c| {
            let data = c.data.read(id, 0, 1 << 20).await.expect("synced data survives");
            assert_eq!(data, pattern(10_000, 1));
        })
        .await;
    });
}

/// R4: a dead host's record was only in the cache, and power failed after its first image was
/// replayed. The record was lost and the image survived, leaving half a transaction.
#[test]
fn a_cached_record_is_flushed_before_replay() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = while_serving(a.serve(), async {
            let b = mount(env, "b").await;
            lun.set_rule(|request| {
                request.writes(kind::JOURNAL_RECORD).then_some(Fault::LandAndHang)
            });
            a.dirs.create(a.root(), b"f", file()).await.expect("is only in memory");
            sleep(env, 2_000).await;
            let is_cached = lun.volatile().iter().any(|write| write.writes(kind::JOURNAL_RECORD));
            assert!(is_cached, "the record is only in the cache");
            b
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let writes = Rc::new(Cell::new(0));
        let seen = writes.clone();
        lun.set_rule(move |request| {
            let is_second = request.op == Op::Write && seen.replace(seen.get() + 1) == 1;
            is_second.then_some(Fault::Hang)
        });
        while_serving(b.serve(), async {
            while writes.get() < 2 {
                sleep(env, 1).await;
            }
            sleep(env, 10).await;
        })
        .await;
        lun.lose_power_keeping(|write| !write.writes(kind::JOURNAL_RECORD));
        lun.clear_rules();
        recover_and_check(env, &[&a, &b], async |_| {}).await;
    });
}

/// R9.
#[test]
fn the_tail_advances_only_past_durable_checkpoints() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        while_serving(a.serve(), async {
            for i in 0..20 {
                let name = format!("f{i}");
                let id = a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create").id;
                a.data.fsync(id).await.expect("fsync");
            }
            let before = a.counters().checkpoints;
            while a.counters().checkpoints == before {
                sleep(env, 1).await;
            }
        })
        .await;
        lun.lose_power();
        recover_and_check(env, &[&a], async |b| {
            for i in 0..20 {
                b.dirs
                    .lookup(b.root(), format!("f{i}").as_bytes())
                    .await
                    .expect("synced data survives");
            }
        })
        .await;
    });
}

/// R10: otherwise the map exposes the previous contents of the blocks.
#[test]
fn file_data_is_durable_before_its_map() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let new = pattern(256 << 10, 2);
        let id = while_serving(a.serve(), async {
            let id = a.dirs.create(a.root(), b"new", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
            let before = a.counters().commits;
            a.data.write(id, 0, new.clone()).await.expect("write");
            while a.counters().commits == before {
                sleep(env, 1).await;
            }
            id
        })
        .await;
        lun.lose_power();
        recover_and_check(env, &[&a], async |b| {
            let data = b.data.read(id, 0, 1 << 20).await.expect("read");
            assert!(data == new, "the record is there, {} bytes are not", data.len());
        })
        .await;
    });
}

/// R7, R11: the lock read back as acquired but was only in the cache. A power loss reverted it, and
/// replay refused the changes synced under it.
#[test]
fn a_lock_acquired_in_doubt_is_flushed() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let (_, id) = create_and_unmount(env).await;
        let b = mount(env, "b").await;
        while_serving(b.serve(), async {
            lun.set_rule(move |request| {
                let matches = request.op == Op::CompareAndWrite && request.at == id.addr.offset();
                let after = Duration::from_millis(1);
                matches.then_some(Fault::InDoubt { lands: true, after })
            });
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            b.files.setattr(id, mode).await.expect("setattr");
            b.data.fsync(id).await.expect("fsync");
        })
        .await;
        assert_eq!(lun.stats().in_doubt, 1);
        lun.lose_power();
        lun.clear_rules();
        recover_and_check(env, &[&b], async |c| {
            assert_eq!(
                c.files.getattr(id).await.expect("getattr").mode,
                0o600,
                "synced data survives"
            );
        })
        .await;
    });
}

/// R12: a block is reused only once the record that frees it is durable. Here it never is, so the
/// file must keep its data.
#[test]
fn a_freed_block_waits_for_its_record() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let old = while_serving(a.serve(), async {
            let old = a.dirs.create(a.root(), b"old", file()).await.expect("create").id;
            a.data.write(old, 0, pattern(256 << 10, 1)).await.expect("write");
            a.data.fsync(old).await.expect("fsync");
            hang_records(lun);
            let nothing = SetAttr { size: Some(0), ..SetAttr::default() };
            a.files.setattr(old, nothing).await.expect("is only in memory");
            sleep(env, 1_000).await;
            let new = a.dirs.create(a.root(), b"new", file()).await.expect("is only in memory").id;
            a.data.write(new, 0, pattern(256 << 10, 2)).await.expect("has other blocks");
            let synced = select(Box::pin(a.data.fsync(new)), Box::pin(sleep(env, 1_000))).await;
            assert!(matches!(synced, Either::Right(_)), "its record hangs, its data is there");
            old
        })
        .await;
        recover_and_check(env, &[&a], async |b| {
            let data = b.data.read(old, 0, 1 << 20).await.expect("read");
            assert!(data == pattern(256 << 10, 1), "the bytes of another file");
        })
        .await;
    });
}

/// R9: replay refuses images without a matching lock, so a power loss left a name without a file.
#[test]
fn the_lock_of_a_new_file_is_durable_before_its_record() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
            id
        })
        .await;
        lun.lose_power();
        recover_and_check(env, &[&a], async |b| {
            b.files.getattr(id).await.expect("synced data survives");
        })
        .await;
    });
}

/// R9: header writes hang, so the journal must fill up rather than wrap.
#[test]
fn the_ring_is_not_overwritten_before_the_tail_is_durable() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let name = |i: u32| format!("f{i}").into_bytes();
        let synced = while_serving(a.serve(), async {
            lun.set_rule(|request| request.writes(kind::JOURNAL_HEADER).then_some(Fault::Hang));
            let mut synced = 0;
            loop {
                let name = name(synced);
                let next = async {
                    let id = a.dirs.create(a.root(), &name, file()).await.expect("create").id;
                    a.data.fsync(id).await.expect("fsync");
                };
                match select(Box::pin(next), Box::pin(sleep(env, 2_000))).await {
                    Either::Left(_) => synced += 1,
                    Either::Right(_) => return synced,
                }
            }
        })
        .await;
        lun.clear_rules();
        recover_and_check(env, &[&a], async |b| {
            for i in 0..synced {
                b.dirs.lookup(b.root(), &name(i)).await.expect("synced data survives");
            }
        })
        .await;
    });
}

/// R6: replay skips these blocks once the lock's generation has changed.
#[test]
fn protected_blocks_are_durable_before_a_lock_is_released() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let id = served(&[&a, &b], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(5000, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            assert_eq!(b.data.read(id, 0, 1 << 20).await.expect("is given"), pattern(5000, 1));
            id
        })
        .await;
        lun.lose_power();
        recover_and_check(env, &[&a, &b], async |c| {
            let data = c.data.read(id, 0, 1 << 20).await.expect("synced data survives");
            assert_eq!(data, pattern(5000, 1));
        })
        .await;
    });
}

/// R10: power fails after each of the merge's first records.
#[test]
fn merged_data_is_durable_before_its_map() {
    for records in 1..=8 {
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let (d, expected) = while_serving(a.serve(), async {
                let d = disks::disk(&a, "d", 4 * EXTENT).await;
                let mut expected = pattern(4 * EXTENT as usize, 1);
                put(&a, d, 0, &expected).await;
                a.disks.snapshot(d, b"s").await.expect("snapshot");
                for at in (0..4).map(|n| n * EXTENT + 3000) {
                    let data = pattern(9000, 2);
                    put(&a, d, at, &data).await;
                    expected[at as usize..][..data.len()].copy_from_slice(&data);
                }
                a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                a.sync().await.expect("sync");
                let before = a.counters().commits;
                while a.counters().commits < before + records && a.counters().layers_merged == 0 {
                    sleep(env, 1).await;
                }
                (d, expected)
            })
            .await;
            lun.lose_power();
            recover_and_check(env, &[&a], async |b| {
                assert!(disks::bytes(b, d).await == expected, "after {records} records");
            })
            .await;
        });
    }
}
