//! Freed space goes back to a thin LUN, and nothing else does.

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{FileId, Kind, Progress, StopReason, Volume};
use lunfs_testkit::{Stage, UNMAPPED};

use crate::support::disks::*;
use crate::support::*;

const PAGE: u64 = 512 << 10;
const SIZE: u64 = 8 * MIB;

fn on_thin_lun(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>)) {
    on_lun(size, async |env, lun| {
        lun.make_thin(PAGE);
        mkfs(env).await;
        scenario(env, lun).await;
    });
}

fn is_unmap(request: &Request) -> bool {
    request.len as u64 >= PAGE
        && request.data.first() == Some(&UNMAPPED)
        && request.data[1] == UNMAPPED
}

async fn written(v: &Volume, name: &str, salt: u8) -> FileId {
    let d = disk(v, name, SIZE).await;
    put(v, d, 0, &pattern(SIZE as usize, salt)).await;
    v.sync().await.expect("sync");
    d
}

fn given_back(v: &Volume) -> u64 {
    v.counters().blocks_unmapped * BLOCK_SIZE
}

#[test]
fn the_pages_of_a_deleted_disk_go_back_also_from_groups_of_another_host() {
    on_thin_lun(64 * MIB, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            let (_, kept) = (written(a, "gone", 1).await, written(a, "kept", 2).await);
            lun.set_rule(|it| {
                assert!(!is_unmap(it) || (it.at | it.len as u64).is_multiple_of(PAGE));
                None
            });
            b.dirs.unlink(b.root(), b"gone").await.expect("unlink");
            sleep(env, 20_000).await;
            assert!((SIZE * 3 / 4..=SIZE + MIB).contains(&given_back(b)), "{}", given_back(b));
            assert!(bytes(b, kept).await == pattern(SIZE as usize, 2));
        })
        .await;
    });
}

#[test]
fn nothing_is_unmapped_before_its_freeing_is_durable() {
    on_thin_lun(64 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            written(&a, "d", 1).await;
            hang_records(lun);
            select_first(a.dirs.unlink(a.root(), b"d"), sleep(env, 3000)).await;
            select_first(a.store.trim(&Progress::default()), sleep(env, 10_000)).await;
        })
        .await;
        lun.clear_rules();
        recover_and_check(env, &[&a], async |v| {
            let d = v.dirs.lookup(v.root(), b"d").await.expect("the deletion is lost").id;
            assert!(bytes(v, d).await == pattern(SIZE as usize, 1));
        })
        .await;
    });
}

async fn select_first(one: impl Future, other: impl Future) {
    futures_util::future::select(Box::pin(one), Box::pin(other)).await;
}

#[test]
fn a_write_that_needs_the_blocks_of_a_slow_unmap_waits_for_it() {
    on_thin_lun(48 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            written(&a, "gone", 1).await;
            let (filler, mut end) = (disk(&a, "filler", 1 << 30).await, 0);
            while a.data.write(filler, end, vec![1; 4096]).await.is_ok() {
                end += 256 << 10;
            }
            let late = Fault::Delayed(std::time::Duration::from_secs(4));
            lun.set_rule(move |it| is_unmap(it).then_some(late));
            lun.start_log();
            a.dirs.unlink(a.root(), b"gone").await.expect("unlink");
            sleep(env, 3000).await;
            let last = lun.take_log().into_iter().rfind(|event| is_unmap(&event.request));
            assert_eq!(last.map(|event| event.stage), Some(Stage::Submitted), "it is in flight");
            let d = written(&a, "new", 2).await;
            sleep(env, 20_000).await;
            assert!(given_back(&a) > 0 && bytes(&a, d).await == pattern(SIZE as usize, 2));
        })
        .await;
    });
}

#[test]
fn a_refused_unmap_is_reported_and_one_in_doubt_fences_the_host() {
    on_thin_lun(64 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let (ended, ()) = join(a.serve(), async {
            lun.once(Fault::Fail, is_unmap);
            let progress = Progress::default();
            assert_eq!(a.store.trim(&progress).await.expect_err("refused").kind, Kind::Unsupported);
            assert!(a.store.unmap_unit().is_err());
            lun.once(Fault::InDoubt { lands: false, after: std::time::Duration::ZERO }, is_unmap);
            assert_eq!(a.store.trim(&progress).await.expect_err("in doubt").kind, Kind::Stopped);
        })
        .await;
        assert!(matches!(ended, StopReason::Stopped(why) if why.contains("unmap")));
    });
}

/// With more groups than are initialised at first.
#[test]
fn a_trim_covers_all_free_space_while_another_host_writes() {
    on_thin_lun(320 * MIB, async |env, _| {
        on_two_hosts(env, async |a, b| {
            let (old, progress) = (written(b, "old", 1).await, Progress::default());
            let free = a.store.space().await.expect("space").free * BLOCK_SIZE;
            let (trimmed, new) = join(a.store.trim(&progress), written(b, "new", 2)).await;
            assert!((free * 3 / 4..free + SIZE).contains(&trimmed.expect("trim")));
            for (d, salt) in [(old, 1), (new, 2)] {
                assert!(bytes(a, d).await == pattern(SIZE as usize, salt));
            }
            let d = disk(b, "large", 232 * MIB).await;
            let mode = lunfs_core::Fallocate::Allocate { keep_size: true };
            b.data.fallocate(d, 0, 232 * MIB, mode).await.expect("fallocate");
        })
        .await;
    });
}
