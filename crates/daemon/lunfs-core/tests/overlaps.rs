//! Overlapping requests: power fails, or space is reused, while a write or flush is in flight.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::crash::{Crash, crash};
use crate::support::*;
use futures_util::future::{Either, join, pending, select};
use lunfs_core::env::Env;
use lunfs_core::{FileId, SetAttr, Volume};
use lunfs_format::{kind, kind_of};
use lunfs_testkit::Event;
use lunfs_testkit::Stage::Completed;

const BLOCK_SIZE: usize = 4096;
/// Long enough that a directory needs a node for every few names.
const NAME_LENGTH: usize = 200;

fn lands_after(ms: u64) -> Option<Fault> {
    Some(Fault::Delayed(Duration::from_millis(ms)))
}

/// A file of one block, durable with its map.
async fn synced_file(host: &Volume, name: &str, salt: u8) -> FileId {
    let id = host.dirs.create(host.root(), name.as_bytes(), file()).await.expect("create").id;
    host.data.write(id, 0, pattern(BLOCK_SIZE, salt)).await.expect("write");
    host.data.fsync(id).await.expect("fsync");
    id
}

/// Recovers `dead` and checks the contents of a file.
async fn assert_survives(env: &Env, dead: &Volume, id: FileId, salt: u8) {
    recover_and_check(env, &[dead], async |b| {
        let data = b.data.read(id, 0, 1 << 20).await.expect("read");
        assert!(data == pattern(BLOCK_SIZE, salt), "synced data is lost");
    })
    .await;
}

/// Waits for a held write, completes a flush for `other` beside it, and then lets it land.
async fn flush_beside_held_write(env: &Env, lun: &MemoryLun, host: &Volume, other: FileId) {
    let [write] = within(env, 2000, lun.wait_held()).await;
    lun.start_log();
    host.data.write(other, 0, pattern(BLOCK_SIZE, 4)).await.expect("write");
    let release = async {
        sleep(env, 300).await;
        let is_flush = |event: &Event| (event.request.op, event.stage) == (Op::Flush, Completed);
        assert!(lun.take_log().iter().any(is_flush), "no flush has overlapped the write");
        lun.release(&write);
    };
    join(host.data.fsync(other), release).await.0.expect("fsync");
}

/// If the flush number were sampled before the write, a concurrent flush would count as a later one
/// and fsync would do nothing.
#[test]
fn a_flush_does_not_cover_a_concurrent_write() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let (slow, other) = (synced_file(&a, "f", 1).await, synced_file(&a, "g", 2).await);
            let new = pattern(BLOCK_SIZE, 3);
            lun.once(Fault::Hold, move |request| *request.data == *new);
            let flushed_meanwhile = flush_beside_held_write(env, lun, &a, other);
            let write = a.data.write(slow, 0, pattern(BLOCK_SIZE, 3));
            join(write, flushed_meanwhile).await.0.expect("writes");
            a.data.fsync(slow).await.expect("fsync");
            slow
        })
        .await;
        lun.lose_power();
        assert_survives(env, &a, id, 3).await;
    });
}

/// The lock of a new file must be durable before its record.
#[test]
fn a_flush_does_not_cover_a_concurrent_lock_write() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let other = synced_file(&a, "g", 2).await;
            lun.once(Fault::Hold, |request| request.writes(kind::LOCK));
            let made = async {
                let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
                a.data.fsync(id).await.expect("fsync");
                id
            };
            join(made, flush_beside_held_write(env, lun, &a, other)).await.0
        })
        .await;
        lun.lose_power();
        lun.clear_rules();
        recover_and_check(env, &[&a], async |b| {
            b.files.getattr(id).await.expect("synced data survives");
        })
        .await;
    });
}

/// Of two overlapping flushes, only the second covers a write that completed between their
/// submissions.
#[test]
fn a_completed_flush_does_not_stand_in_for_a_later_one() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let (id, other) = (synced_file(&a, "f", 1).await, synced_file(&a, "g", 2).await);
            // The checkpoint writes for 100 ms and then flushes.
            let is_checkpointing = Rc::new(Cell::new(false));
            let seen = is_checkpointing.clone();
            lun.set_rule(move |request| {
                let is_inode = kind_of(&request.data) == Some(kind::INODE);
                seen.set(seen.get() || (request.op == Op::Write && is_inode));
                match request.op {
                    Op::Flush => Some(Fault::Slow(Duration::from_millis(300))),
                    Op::Write if is_inode => lands_after(100),
                    _ => None,
                }
            });
            while !is_checkpointing.get() {
                sleep(env, 1).await;
            }
            a.data.write(other, 0, pattern(BLOCK_SIZE, 4)).await.expect("write");
            let flushes = lun.stats().flushes;
            let first = async {
                a.data.fsync(other).await.expect("fsync");
                pending::<()>().await;
            };
            let second = async {
                sleep(env, 10).await;
                assert_eq!(lun.stats().flushes, flushes + 1, "only the first flush is in flight");
                a.data.write(id, 0, pattern(BLOCK_SIZE, 3)).await.expect("write");
                a.data.fsync(id).await.expect("fsync");
            };
            let synced = select(Box::pin(first), Box::pin(second)).await;
            assert!(matches!(synced, Either::Right(_)));
            id
        })
        .await;
        lun.lose_power();
        assert_survives(env, &a, id, 3).await;
    });
}

/// A directory large enough to have tree nodes.
struct Names {
    dir: FileId,
    names: Vec<Vec<u8>>,
}

impl Names {
    async fn create(host: &Volume) -> Names {
        let root = host.root();
        let dir = host.dirs.create(root, b"names", directory()).await.expect("create").id;
        let linked = host.dirs.create(root, b"linked", file()).await.expect("create").id;
        let name = |i: u8| [vec![b'n'; NAME_LENGTH], vec![b'0' + i / 10, b'0' + i % 10]].concat();
        let names: Vec<Vec<u8>> = (0..80).map(name).collect();
        for name in &names {
            host.dirs.link(linked, dir, name).await.expect("link");
        }
        host.sync().await.expect("sync");
        Names { dir, names }
    }

    async fn unlink_all(&self, host: &Volume) {
        for name in &self.names {
            host.dirs.unlink(self.dir, name).await.expect("unlink");
        }
        host.sync().await.expect("sync");
    }
}

/// Creates small files, which reuse the blocks of freed nodes.
async fn small_files(host: &Volume) -> Vec<FileId> {
    let mut files = Vec::new();
    for salt in 0..60 {
        files.push(synced_file(host, &format!("f{salt}"), salt).await);
    }
    files
}

async fn assert_intact(host: &Volume, files: &[FileId]) {
    for (salt, id) in (0..).zip(files) {
        let data = host.data.read(*id, 0, 1 << 20).await.expect("read");
        assert!(data == pattern(BLOCK_SIZE, salt), "something was written over file {salt}");
    }
}

/// If the dirty image of a freed node were kept, the next checkpoint would write it over file data.
#[test]
fn a_checkpoint_does_not_write_freed_nodes() {
    on_mounted_volume(DEFAULT_SIZE, async |env, _, a| {
        let before = a.counters().checkpoints;
        Names::create(a).await.unlink_all(a).await;
        let files = small_files(a).await;
        assert_eq!(a.counters().checkpoints, before, "no checkpoint yet");
        while a.counters().checkpoints == before {
            sleep(env, 10).await;
        }
        assert_intact(a, &files).await;
    });
}

#[test]
fn the_tail_stops_before_a_record_synced_during_a_checkpoint() {
    synced_during_a_checkpoint(1);
}

#[test]
fn a_block_changed_during_its_checkpoint_is_checkpointed_again() {
    synced_during_a_checkpoint(2);
}

/// Syncs a change during a checkpoint. Power fails after `checkpoints` checkpoints, counting that
/// one.
fn synced_during_a_checkpoint(checkpoints: u64) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let id = synced_file(&a, "f", 1).await;
            let before = a.counters().checkpoints;
            let is_checkpointing = Rc::new(Cell::new(false));
            let seen = is_checkpointing.clone();
            lun.set_rule(move |request| {
                let is_inode = request.op == Op::Write
                    && request.at == id.addr.plus(1).offset()
                    && !seen.replace(true);
                if is_inode { lands_after(1_000) } else { None }
            });
            while !is_checkpointing.get() {
                sleep(env, 1).await;
            }
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.files.setattr(id, mode).await.expect("setattr");
            a.data.fsync(id).await.expect("fsync");
            assert_eq!(a.counters().checkpoints, before, "the checkpoint is still in flight");
            while a.counters().checkpoints < before + checkpoints {
                sleep(env, 10).await;
            }
            id
        })
        .await;
        lun.lose_power();
        recover_and_check(env, &[&a], async |b| {
            assert_eq!(
                b.files.getattr(id).await.expect("getattr").mode & 0o777,
                0o600,
                "synced data survives"
            );
        })
        .await;
    });
}

/// Otherwise the old node lands over the file that has reused its block.
#[test]
fn freed_blocks_wait_for_checkpoint_writes_in_flight() {
    on_mounted_volume(DEFAULT_SIZE, async |env, lun, a| {
        let names = Names::create(a).await;
        let is_checkpointing = Rc::new(Cell::new(false));
        let seen = is_checkpointing.clone();
        lun.set_rule(move |request| {
            let is_node = kind_of(&request.data) == Some(kind::NODE);
            seen.set(seen.get() || is_node);
            if is_node { lands_after(3_000) } else { None }
        });
        while !is_checkpointing.get() {
            sleep(env, 10).await;
        }
        names.unlink_all(a).await;
        let files = small_files(a).await;
        sleep(env, 5_000).await;
        assert_intact(a, &files).await;
    });
}

/// Otherwise the claim is handed back, and the write may land after the next host's replay.
#[test]
fn a_read_error_does_not_hide_a_failed_replay_write() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { b, victim, .. } = crash(env).await;
        let (unread, unwritten) = (b.volume.root().addr, victim.addr.plus(1));
        assert!(unread < unwritten, "the error of the read comes first");
        lun.set_rule(move |request| {
            let fails = match request.op {
                Op::Read => request.at == unread.offset(),
                Op::Write => request.at == unwritten.offset(),
                Op::Flush | Op::CompareAndWrite => false,
            };
            fails.then_some(Fault::Fail)
        });
        let stopped = within(env, 30_000, b.serve).await;
        assert!(fence_reason(stopped).contains("replay of slot 0 failed"));
        assert_eq!(b.volume.counters().claims_handed_back, 0);
    });
}
