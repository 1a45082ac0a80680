//! Requests that overlap: a write that lands when it is answered and not before, a flush that
//! covers only what was answered when it began. The power fails, or the space is reused, while
//! one of them is under way.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::death::{Death, death};
use crate::support::moody::{Ask, Fault, World, why, world};
use crate::support::*;
use futures_util::future::{Either, join, pending, select};
use lunfs_core::env::Env;
use lunfs_core::{FileId, SetAttr, Volume};
use lunfs_format::{kind, kind_of};

const BLOCK_SIZE: usize = 4096;
/// Long enough that a directory needs a node for every few names.
const NAME_LENGTH: usize = 200;

/// A write that lands after so many milliseconds.
fn lands_after(ms: u64) -> Option<Fault> {
    Some(Fault::Behind(Duration::from_millis(ms)))
}

/// A file of one block, durable with its map.
async fn synced_file(host: &Volume, name: &str, salt: u8) -> FileId {
    let id = host.create(host.root(), name.as_bytes(), file()).await.expect("creates").id;
    host.write(id, 0, pattern(BLOCK_SIZE, salt)).await.expect("writes");
    host.fsync(id).await.expect("syncs");
    id
}

/// After a power loss another host recovers the volume and finds this in a file.
async fn assert_survives(env: &Env, dead: &Volume, id: FileId, salt: u8) {
    env.fence.leave(dead.slot());
    let b = mount(env, "b").await;
    left_after(&b, async {
        let data = b.read(id, 0, 1 << 20).await.expect("reads");
        assert!(data == pattern(BLOCK_SIZE, salt), "synced data is lost");
    })
    .await;
    check_clean(env).await;
}

/// The number of the last flush was once taken before a write, in a mutation that no test caught: a
/// flush that ran beside the write then counted as one behind it, and fsync did nothing.
#[test]
fn a_flush_beside_a_write_does_not_cover_it() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let (slow, other) = (synced_file(&a, "f", 1).await, synced_file(&a, "g", 2).await);
            let new = pattern(BLOCK_SIZE, 3);
            disk.when(move |asked| if asked.new == new { lands_after(300) } else { None });
            let flushed_meanwhile = async {
                sleep(&env, 10).await;
                a.write(other, 0, pattern(BLOCK_SIZE, 4)).await.expect("writes");
                a.fsync(other).await.expect("syncs");
            };
            let write = a.write(slow, 0, pattern(BLOCK_SIZE, 3));
            join(write, flushed_meanwhile).await.0.expect("writes");
            a.fsync(slow).await.expect("syncs");
            slow
        })
        .await;
        disk.lose_power();
        assert_survives(&env, &a, id, 3).await;
    });
}

/// The same of the lock of a new file, which is durable before its record.
#[test]
fn a_flush_beside_the_write_of_a_lock_does_not_cover_it() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let other = synced_file(&a, "g", 2).await;
            disk.when(|asked| {
                let is_lock = asked.ask == Ask::Write && kind_of(asked.new) == Some(kind::LOCK);
                if is_lock { lands_after(300) } else { None }
            });
            let made = a.create(a.root(), b"f", file());
            let flushed_meanwhile = async {
                sleep(&env, 10).await;
                a.write(other, 0, pattern(BLOCK_SIZE, 4)).await.expect("writes");
                a.fsync(other).await.expect("syncs");
            };
            let id = join(made, flushed_meanwhile).await.0.expect("works").id;
            a.fsync(id).await.expect("syncs");
            id
        })
        .await;
        disk.lose_power();
        disk.well();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            b.getattr(id).await.expect("it was synced");
        })
        .await;
        check_clean(&env).await;
    });
}

/// A flush that ended once counted for all that had begun, in a mutation that no test caught: of
/// two that overlap, the first then covered a write that only the second one would.
#[test]
fn the_end_of_a_flush_says_nothing_about_a_later_one() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let (id, other) = (synced_file(&a, "f", 1).await, synced_file(&a, "g", 2).await);
            // The checkpoint writes in place for 100 ms, and flushes then.
            let is_placing = Rc::new(Cell::new(false));
            let seen = is_placing.clone();
            disk.when(move |asked| {
                let is_body = kind_of(asked.new) == Some(kind::INODE);
                seen.set(seen.get() || (asked.ask == Ask::Write && is_body));
                match asked.ask {
                    Ask::Flush => Some(Fault::Slow(Duration::from_millis(300))),
                    Ask::Write if is_body => lands_after(100),
                    _ => None,
                }
            });
            while !is_placing.get() {
                sleep(&env, 1).await;
            }
            a.write(other, 0, pattern(BLOCK_SIZE, 4)).await.expect("writes");
            let first = async {
                a.fsync(other).await.expect("syncs");
                pending::<()>().await;
            };
            let second = async {
                sleep(&env, 10).await;
                a.write(id, 0, pattern(BLOCK_SIZE, 3)).await.expect("writes");
                a.fsync(id).await.expect("syncs");
            };
            let synced = select(Box::pin(first), Box::pin(second)).await;
            assert!(matches!(synced, Either::Right(_)));
            id
        })
        .await;
        disk.lose_power();
        assert_survives(&env, &a, id, 3).await;
    });
}

/// A directory with nodes of its own, and how to take all names out of it.
struct Names {
    dir: FileId,
    names: Vec<Vec<u8>>,
}

impl Names {
    async fn put(host: &Volume) -> Names {
        let root = host.root();
        let dir = host.create(root, b"names", directory()).await.expect("creates").id;
        let linked = host.create(root, b"linked", file()).await.expect("creates").id;
        let name = |i: u8| [vec![b'n'; NAME_LENGTH], vec![b'0' + i / 10, b'0' + i % 10]].concat();
        let names: Vec<Vec<u8>> = (0..80).map(name).collect();
        for name in &names {
            host.link(linked, dir, name).await.expect("links");
        }
        host.sync().await.expect("syncs");
        Names { dir, names }
    }

    async fn take(&self, host: &Volume) {
        for name in &self.names {
            host.unlink(self.dir, name).await.expect("unlinks");
        }
        host.sync().await.expect("syncs");
    }
}

/// Small files, which go where the nodes of a directory were.
async fn small_files(host: &Volume) -> Vec<FileId> {
    let mut files = Vec::new();
    for salt in 0..60 {
        files.push(synced_file(host, &format!("f{salt}"), salt).await);
    }
    files
}

async fn assert_whole(host: &Volume, files: &[FileId]) {
    for (salt, id) in (0..).zip(files) {
        let data = host.read(*id, 0, 1 << 20).await.expect("reads");
        assert!(data == pattern(BLOCK_SIZE, salt), "something was written over file {salt}");
    }
}

/// The image of a freed node that was only in the journal was once kept, in a mutation that no test
/// caught: the next checkpoint wrote it over the file that was there by then.
#[test]
fn a_checkpoint_does_not_write_nodes_that_were_freed() {
    let World { env, time, .. } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let before = a.counters().checkpoints;
            Names::put(&a).await.take(&a).await;
            let files = small_files(&a).await;
            assert_eq!(a.counters().checkpoints, before, "nothing is in place yet");
            while a.counters().checkpoints == before {
                sleep(&env, 10).await;
            }
            assert_whole(&a, &files).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// A record that becomes durable during a checkpoint: the tail stops before it.
#[test]
fn the_tail_does_not_pass_what_is_synced_during_a_checkpoint() {
    synced_during_a_checkpoint(1);
}

/// And the next checkpoint puts its image in place, although an older one of the same block went
/// there meanwhile.
#[test]
fn an_image_that_is_newer_than_what_a_checkpoint_writes_goes_in_place_later() {
    synced_during_a_checkpoint(2);
}

/// The power fails after so many checkpoints from the one on that a change overlaps.
fn synced_during_a_checkpoint(checkpoints: u64) {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let id = synced_file(&a, "f", 1).await;
            let before = a.counters().checkpoints;
            let is_placing = Rc::new(Cell::new(false));
            let seen = is_placing.clone();
            disk.when(move |asked| {
                let is_body = asked.ask == Ask::Write
                    && asked.at == id.addr.plus(1).offset()
                    && !seen.replace(true);
                if is_body { lands_after(1_000) } else { None }
            });
            while !is_placing.get() {
                sleep(&env, 1).await;
            }
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.setattr(id, mode).await.expect("works");
            a.fsync(id).await.expect("syncs");
            assert_eq!(a.counters().checkpoints, before, "it is still under way");
            while a.counters().checkpoints < before + checkpoints {
                sleep(&env, 10).await;
            }
            id
        })
        .await;
        disk.lose_power();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            assert_eq!(b.getattr(id).await.expect("reads").mode & 0o777, 0o600, "it was synced");
        })
        .await;
        check_clean(&env).await;
    });
}

/// Freed blocks were once reused while a write in place of what they had held was under way, in a
/// mutation that no test caught: it landed over the file that was there by then.
#[test]
fn freed_blocks_wait_for_writes_in_place_that_are_under_way() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let names = Names::put(&a).await;
            let is_placing = Rc::new(Cell::new(false));
            let seen = is_placing.clone();
            disk.when(move |asked| {
                let is_node = kind_of(asked.new) == Some(kind::NODE);
                seen.set(seen.get() || is_node);
                if is_node { lands_after(3_000) } else { None }
            });
            while !is_placing.get() {
                sleep(&env, 10).await;
            }
            names.take(&a).await;
            let files = small_files(&a).await;
            sleep(&env, 5_000).await;
            assert_whole(&a, &files).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// An error of a read once hid that a write of the same replay had failed, in a mutation that
/// no test caught: the claim was handed back, and the write could land under the next host.
#[test]
fn a_read_that_fails_does_not_hide_a_failed_write_of_the_same_replay() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, victim, .. } = death(&env).await;
        let (unread, unwritten) = (b.volume.root().addr, victim.addr.plus(1));
        assert!(unread < unwritten, "the error of the read comes first");
        disk.when(move |asked| {
            let fails = match asked.ask {
                Ask::Read => asked.at == unread.offset(),
                Ask::Write => asked.at == unwritten.offset(),
                Ask::Flush | Ask::Swap => false,
            };
            fails.then_some(Fault::Fail)
        });
        let stopped = within(&env, 30_000, b.serve).await;
        assert!(why(stopped).contains("replay of slot 0 failed"));
        assert_eq!(b.volume.counters().claims_handed_back, 0);
    });
}
