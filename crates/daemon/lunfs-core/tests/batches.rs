//! Operations on many files share their I/O.

use crate::support::*;
use lunfs_core::{FileId, Volume};
use lunfs_testkit::Stage;

const FILES: usize = 300;

fn name(index: usize) -> Vec<u8> {
    format!("file{index}").into_bytes()
}

async fn populate(v: &Volume) -> FileId {
    let dir = v.dirs.create(v.root(), b"dir", directory()).await.expect("mkdir").id;
    for index in 0..FILES {
        v.dirs.create_buffered(dir, &name(index), file()).await.expect("create");
    }
    dir
}

/// Makes the requests of `ls -l`.
async fn list(v: &Volume, dir: FileId) {
    let entries = v.dirs.readdir(dir, 0, 2 * FILES).await.expect("readdir");
    assert_eq!(entries.len(), FILES);
    for entry in entries {
        for _ in 0..3 {
            v.dirs.lookup(dir, &entry.name).await.expect("lookup");
            v.files.getattr(entry.id).await.expect("getattr");
        }
    }
}

/// The number of requests of one kind that `work` causes.
async fn count(lun: &MemoryLun, op: Op, work: impl Future) -> usize {
    lun.start_log();
    lun.take_log();
    work.await;
    let log = lun.take_log();
    log.iter().filter(|event| event.stage == Stage::Submitted && event.request.op == op).count()
}

#[test]
fn creates_share_their_writes_and_a_stat_of_a_held_file_reads_nothing() {
    on_mounted_volume(DEFAULT_SIZE, async |_, lun, a| {
        let filled = async {
            populate(a).await;
            a.sync().await.expect("sync");
        };
        let writes = count(lun, Op::Write, filled).await;
        assert!(writes < FILES / 5, "{writes} writes");
        let dir = a.dirs.lookup(a.root(), b"dir").await.expect("lookup").id;
        assert_eq!(count(lun, Op::Read, list(a, dir)).await, 0);
    });
}

#[test]
fn another_host_finds_a_new_file_by_its_handle_at_once() {
    on_shared_volume(DEFAULT_SIZE, async |_, _, a, b| {
        for (index, by) in [a, b].into_iter().enumerate() {
            let new = a.dirs.create_buffered(a.root(), &name(index), file()).await;
            let new = new.expect("create");
            assert_eq!(by.files.file_at(new.id.addr).await, Ok(new));
        }
    });
}

/// The lookup acquired the lock, in free space, and reported damage.
#[test]
fn the_handle_of_a_file_that_a_crash_has_lost_is_stale() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        let lost = served(&[&a], a.dirs.create(a.root(), b"f", file())).await.expect("create");
        recover_and_check(env, &[&a], async |b| {
            wait_for_takeovers(env, b, 1).await;
            let found = b.files.file_at(lost.id.addr).await;
            assert_eq!(found.map_err(|e| e.kind), Err(lunfs_core::Kind::Stale));
        })
        .await;
    });
}

#[test]
fn the_files_of_a_burst_are_freed_together_when_it_ends() {
    on_mounted_volume(DEFAULT_SIZE, async |env, _, a| {
        let dir = populate(a).await;
        a.sync().await.expect("sync");
        let commits = a.counters().commits;
        for index in 0..FILES {
            a.dirs.unlink(dir, &name(index)).await.expect("unlink");
        }
        sleep(env, 500).await;
        assert!(a.locks().len() < 10, "their locks are deleted");
        let commits = a.counters().commits - commits;
        assert!(commits < FILES as u64 / 5, "{commits} commits");
    });
}

#[test]
fn a_long_listing_acquires_unused_locks_in_batches() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let dir = then_unmount(&a, populate(&a)).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            let reads = count(lun, Op::Read, list(&b, dir)).await;
            assert!(reads < 2 * FILES + 100, "{reads} reads");
            assert!(b.locks().len() > FILES);
        })
        .await;
    });
}

#[test]
fn another_hosts_files_are_acquired_in_batches_unless_it_is_reading_too() {
    on_shared_volume(DEFAULT_SIZE, async |env, lun, a, b| {
        let dir = populate(a).await;
        list(b, dir).await;
        assert!(b.counters().rings < 10, "the locks are released in batches");
        assert!(count(lun, Op::Read, list(b, dir)).await < 100);
        sleep(env, 1100).await;
        for index in 0..FILES {
            a.dirs.lookup(dir, &name(index)).await.expect("lookup");
        }
        assert!(a.locks().len() > FILES * 3 / 4, "a walk in the order of creation");
        let acquired = b.counters().locks_acquired;
        for entry in b.dirs.readdir(dir, 0, 20).await.expect("readdir") {
            b.dirs.lookup(dir, &entry.name).await.expect("lookup");
        }
        assert!(b.counters().locks_acquired - acquired < 5);
    });
}

#[test]
fn a_walk_acquires_the_next_batch_in_the_background() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        let dir = then_unmount(&a, populate(&a)).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            for index in 0..40 {
                b.dirs.lookup(dir, &name(index)).await.expect("lookup");
            }
            sleep(env, 100).await;
            let held = b.locks().len();
            assert!((2 * 128..FILES).contains(&held), "{held} locks");
        })
        .await;
        check_clean(env).await;
    });
}
