//! Each host knows the free space that the others have left, at a cost that follows their changes.

use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, Kind, Space, Volume};
use lunfs_format::xattr::THICK_XATTR;
use lunfs_format::{BOARD_START, SUMMARY_START, kind, kind_of};

use crate::support::crash::*;
use crate::support::disks::*;
use crate::support::*;

const GIB: u64 = 1024 * MIB;
const LARGE: u64 = 6 * GIB;
/// A group has 4 MiB.
const GROUPS_PER_GIB: u64 = 256;

async fn lazy_disk(host: &Volume, name: &str, size: u64) {
    let id = disk(host, name, size).await;
    let keep_size = Fallocate::Allocate { keep_size: true };
    host.data.fallocate(id, 0, size, keep_size).await.expect("fallocate");
}

async fn delete(env: &Env, host: &Volume, name: &str) {
    host.dirs.unlink(host.root(), name.as_bytes()).await.expect("unlink");
    while host.files.blocks_to_free().await.expect("blocks_to_free") > 0 {
        sleep(env, 10).await;
    }
}

/// The space, and the groups that were read for it.
async fn query(host: &Volume) -> (Space, u64) {
    let before = host.counters().groups_read;
    let mut space = host.store.space().await.expect("space");
    while host.store.groups_unread().await > 0 {
        space = host.store.space().await.expect("space");
    }
    (space, host.counters().groups_read - before)
}

/// The space by a mount that reads all groups.
async fn truth(env: &Env) -> Space {
    let reader = mount(env, "reader").await;
    reader.store.summarise_from(u64::MAX);
    let (space, _) = then_unmount(&reader, query(&reader)).await;
    env.fence.release_liveness_lock(reader.slot());
    space
}

/// Hosts before 0.5.0 write no entry.
fn hide_entry(lun: &MemoryLun, slot: u64) {
    let at = BOARD_START.plus(slot).offset();
    lun.set_rule(move |it| (it.op == Op::Write && it.at == at).then_some(Fault::Fail));
}

/// A query reread 64 groups, so another host needed 21 minutes for each TiB.
#[test]
fn another_host_sees_a_large_change_and_reads_only_its_groups() {
    on_volume(LARGE, async |env, _| {
        on_two_hosts(env, async |a, b| {
            lazy_disk(a, "first", 4 * GIB).await;
            sleep(env, 7000).await;
            assert_eq!(query(b).await.0, query(a).await.0);
            lazy_disk(a, "second", GIB / 4).await;
            sleep(env, 7000).await;
            let (space, read) = query(b).await;
            assert_eq!(space, query(a).await.0);
            assert!((64..128).contains(&read), "{read} groups");
            assert_eq!(query(b).await.1, 0);
            delete(env, a, "first").await;
            sleep(env, 7000).await;
            assert_eq!(query(b).await.0, query(a).await.0);
            assert!(query(b).await.0.available * BLOCK_SIZE > 4 * GIB);
        })
        .await;
    });
}

/// A host refused to grow a thick disk into space that another had freed.
#[test]
fn space_that_was_just_freed_is_not_refused_even_if_its_host_announces_nothing() {
    for is_announced in [true, false] {
        on_volume(LARGE, async |env, lun| {
            hide_entry(lun, if is_announced { 9 } else { 0 });
            on_two_hosts(env, async |a, b| {
                let thick = disk(b, "thick", MIB).await;
                b.files.set_flag(thick, THICK_XATTR, true).await.expect("set_flag");
                lazy_disk(a, "old", 4 * GIB).await;
                let refused = b.disks.resize_disk(thick, 2 * GIB).await.expect_err("no room");
                assert!(refused.kind == Kind::NoSpace && refused.what.contains("allocated"));
                delete(env, a, "old").await;
                b.disks.resize_disk(thick, 2 * GIB).await.expect("resize_disk");
            })
            .await;
        });
    }
}

/// Its entry looked current, so the refusal rested on counts that only the sweep would mend.
#[test]
fn space_is_not_refused_after_a_host_has_left_with_a_failed_announcement() {
    on_volume(LARGE, async |env, lun| {
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            let a = mount(env, "a").await;
            then_unmount(&a, async {
                lazy_disk(&a, "old", 4 * GIB).await;
                sleep(env, 7000).await;
                query(&b).await;
                hide_entry(lun, 1);
                delete(env, &a, "old").await;
            })
            .await;
            let suffices = |space: &Space| space.available * BLOCK_SIZE > 4 * GIB;
            assert!(!suffices(&query(&b).await.0));
            assert!(suffices(&b.store.space_for(suffices).await.expect("space_for")));
        })
        .await;
    });
}

#[test]
fn the_changes_of_a_host_that_announced_nothing_are_read_when_it_has_left() {
    on_volume(LARGE, async |env, lun| {
        hide_entry(lun, 1);
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            lazy_disk(&a, "old", 2 * GIB).await;
            query(&a).await;
            let older = mount(env, "older").await;
            then_unmount(&older, delete(env, &older, "old")).await;
            sleep(env, 8000).await;
            env.fence.release_liveness_lock(older.slot());
            lun.clear_rules();
            assert_eq!(query(&a).await.0, truth(env).await);
        })
        .await;
    });
}

#[test]
fn a_takeover_announces_what_the_dead_host_had_only_committed() {
    on_volume(LARGE, async |env, _| {
        let Crash { mut b, mut c, .. } = crash_after(env, async |a, c, _| {
            lazy_disk(a, "first", 2 * GIB).await;
            sleep(env, 7000).await;
            query(c).await;
            lazy_disk(a, "last", 24 * MIB).await;
            a.sync().await.expect("sync");
        })
        .await;
        while_serving(join(&mut b.serve, &mut c.serve), async {
            sleep(env, 8000).await;
            let (space, read) = query(&c.volume).await;
            assert!(read < 64, "{read} groups");
            assert_eq!(space, truth(env).await);
        })
        .await;
    });
}

/// Leaves a volume whose summary lacks the last disk.
async fn with_summary(env: &Env, lun: &MemoryLun) -> Space {
    let a = mount(env, "a").await;
    let space = then_unmount(&a, async {
        lazy_disk(&a, "large", 4 * GIB).await;
        lazy_disk(&a, "small", 64 * MIB).await;
        sleep(env, 7000).await;
        query(&a).await;
        sleep(env, 10_000).await;
        delete(env, &a, "small").await;
        query(&a).await.0
    })
    .await;
    env.fence.release_liveness_lock(a.slot());
    assert_eq!(kind_of(&lun.get(SUMMARY_START.offset(), 4096)), Some(kind::SPACE_SUMMARY));
    space
}

/// A host that had used all groups of a region kept its old counts, and yet took the cursors of a
/// later summary. It missed every change between the two.
#[test]
fn a_first_query_does_not_trust_groups_that_were_read_before_the_summary() {
    on_volume(LARGE, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            lazy_disk(b, "kept", 4 * GIB).await;
            lazy_disk(b, "deleted", GIB / 2).await;
            sleep(env, 7000).await;
            delete(env, a, "deleted").await;
            for _ in 0..3 {
                sleep(env, 31_000).await;
                query(a).await;
            }
            assert_eq!(kind_of(&lun.get(SUMMARY_START.offset(), 4096)), Some(kind::SPACE_SUMMARY));
            assert_eq!(query(b).await.0, query(a).await.0);
        })
        .await;
    });
}

/// Each mount read 16,384 groups for each TiB in use.
#[test]
fn a_mount_reads_only_the_regions_that_have_changed_since_the_summary() {
    on_volume(LARGE, async |env, lun| {
        let expected = with_summary(env, lun).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            let (space, read) = query(&b).await;
            assert!(space == expected && read < GROUPS_PER_GIB / 2, "{space:?} by {read} groups");
            lazy_disk(&b, "new", GIB / 2).await;
            delete(env, &b, "large").await;
            sleep(env, 7000).await;
            let expected = truth(env).await;
            assert_eq!(query(&b).await.0, expected);
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn a_summary_is_not_believed_if_it_is_torn_or_an_older_host_came_after_it() {
    for is_torn in [true, false] {
        on_volume(LARGE, async |env, lun| {
            with_summary(env, lun).await;
            hide_entry(lun, if is_torn { 9 } else { 0 });
            let a = mount(env, "a").await;
            then_unmount(&a, delete(env, &a, "large")).await;
            env.fence.release_liveness_lock(a.slot());
            lun.clear_rules();
            if is_torn {
                lun.put(SUMMARY_START.offset() + 512, &[7; 512]);
            }
            let b = mount(env, "b").await;
            let (space, read) = then_unmount(&b, query(&b)).await;
            assert!(space.available * BLOCK_SIZE > 4 * GIB && read > 3 * GROUPS_PER_GIB);
        });
    }
}

#[test]
fn a_board_that_fails_or_hangs_stops_no_host_and_is_written_again() {
    for fault in [Fault::Fail, Fault::Stray, Fault::PoolFull, Fault::Hold] {
        on_volume(LARGE, async |env, lun| {
            on_two_hosts(env, async |a, b| {
                query(b).await;
                let at = BOARD_START.offset();
                lun.set_rule(move |it| (it.op == Op::Write && it.at == at).then_some(fault));
                lazy_disk(a, "d", GIB).await;
                sleep(env, 40_000).await;
                lun.clear_rules();
                lun.held().iter().for_each(|request| lun.release(request));
                sleep(env, 7000).await;
                assert_eq!(query(b).await.0, query(a).await.0, "{fault:?}");
            })
            .await;
        });
    }
}
