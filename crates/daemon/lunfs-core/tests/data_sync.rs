//! `sync_data`, and what makes a direct write survive a crash of its host.

use lunfs_core::Effect;
use lunfs_core::Volume;

use crate::support::disks::*;
use crate::support::*;

async fn commits_of_sync(v: &Volume, id: lunfs_core::FileId) -> u64 {
    let before = v.counters().commits;
    v.data.sync_data(id).await.expect("sync_data");
    v.counters().commits - before
}

#[test]
fn a_data_sync_logs_all_but_the_times_and_the_first_change_under_a_lock() {
    on_shared_volume(DEFAULT_SIZE, async |_, _, a, b| {
        let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        resize(a, id, MIB).await;
        // A first write, an overwrite, another first write, and growth.
        for (at, commits) in [(0, 1), (0, 0), (4096, 1), (MIB, 1), (MIB + 100, 1), (0, 0)] {
            put(a, id, at, &pattern(if at < MIB { 4096 } else { 100 }, 1)).await;
            assert_eq!(commits_of_sync(a, id).await, commits, "at {at}");
        }
        for commits in [1, 0] {
            put(b, id, 0, &pattern(4096, 2)).await;
            assert_eq!(commits_of_sync(b, id).await, commits);
        }
    });
}

/// A write through the mount allocated a block, and a guest overwrote it directly. The daemon died
/// before the commit, and the guest's next flush succeeded although its write was lost.
#[test]
fn a_direct_write_is_committed_only_under_a_durable_entry_and_size() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            let is_committed = async |at| {
                let direct = a.data.map_direct_write(id, at, 4096).await.expect("map_direct_write");
                direct.expect("an overwrite").is_committed
            };
            put(&a, id, 0, &pattern(4096, 1)).await;
            put(&a, id, EXTENT, &pattern(100, 1)).await;
            assert!(!is_committed(0).await);
            a.data.fsync(id).await.expect("fsync");
            resize(&a, id, MIB).await;
            // First pending, then in a transaction, then durable.
            for (ms, expected) in [(0, false), (600, false), (1500, true)] {
                sleep(env, ms).await;
                assert!(is_committed(0).await);
                assert_eq!(is_committed(EXTENT).await, expected, "after {ms} ms more");
            }
        })
        .await;
    });
}

#[test]
fn a_guest_finds_its_next_group_locked_already() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let id = disk(&a, "d", 12 * MIB).await;
            let acquired = || a.counters().locks_acquired;
            let (first, data, mut groups) = (acquired(), pattern(4096, 1), Vec::new());
            for at in (0..48).map(|extent| extent * EXTENT) {
                let before = acquired();
                a.data
                    .write_within_size(id, at, data.clone().into(), Effect::Write)
                    .await
                    .expect("write");
                let direct = a.data.map_direct_read(id, at, 4096).await.expect("map_direct_read");
                let group = direct.and_then(|it| it.segments[0].at).expect("mapped") / (4 * MIB);
                if groups.last() != Some(&group) {
                    assert_eq!(acquired(), before, "the write at {at} has waited for a lock");
                    groups.push(group);
                }
                sleep(env, 50).await;
            }
            assert_eq!(groups.len(), 4, "each group is filled before the next: {groups:?}");
            assert!(acquired() - first <= 4, "at most one group is locked ahead");
        })
        .await;
    });
}
