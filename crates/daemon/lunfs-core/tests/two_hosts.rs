//! Two hosts: lock transfers and takeovers.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use futures_util::future::{join, join_all};
use lunfs_core::env::Env;
use lunfs_core::{Kind, SetAttr, StopReason, Volume};
use lunfs_format::Sizes;

/// Runs `scenario` on two hosts that both serve.
fn with_two(scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>)) {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        on_two_hosts(env, scenario).await;
    });
}

#[test]
fn two_hosts_see_each_others_writes() {
    with_two(async |a, b| {
        let dir = a.dirs.create(a.root(), b"dir", directory()).await.expect("create").id;
        for i in 0..50 {
            let name = format!("f{i}");
            let id = a.dirs.create(dir, name.as_bytes(), file()).await.expect("create").id;
            a.data.write(id, 0, pattern(i * 700, i as u8)).await.expect("write");
        }
        for i in 0..50 {
            let name = format!("f{i}");
            let id = b.dirs.lookup(dir, name.as_bytes()).await.expect("lookup").id;
            assert_eq!(b.data.read(id, 0, 1 << 20).await.expect("read"), pattern(i * 700, i as u8));
            b.data.write(id, 0, b"changed by b".to_vec()).await.expect("write");
        }
        let id = a.dirs.lookup(dir, b"f7").await.expect("lookup").id;
        assert_eq!(a.data.read(id, 0, 12).await.expect("read"), b"changed by b");
        assert_eq!(b.dirs.readdir(dir, 0, 1000).await.expect("readdir").len(), 50);
        assert!(a.counters().handovers + a.counters().locks_released > 0);
    });
}

#[test]
fn two_hosts_in_one_directory_both_make_progress() {
    with_two(async |a, b| {
        let work = async |v: &Rc<Volume>, prefix: &str| {
            for i in 0..40 {
                let name = format!("{prefix}{i}");
                let id = v.dirs.create(v.root(), name.as_bytes(), file()).await.expect("create").id;
                v.data.write(id, 0, pattern(5000, i)).await.expect("write");
                if i % 3 == 0 {
                    v.dirs.unlink(v.root(), name.as_bytes()).await.expect("unlink");
                }
            }
        };
        join(work(a, "a"), work(b, "b")).await;
        assert_eq!(a.dirs.readdir(a.root(), 0, 1000).await.expect("readdir").len(), 2 * 26);
        assert_eq!(b.dirs.readdir(b.root(), 0, 1000).await.expect("readdir").len(), 2 * 26);
    });
}

/// The lock moved after almost every operation, and both hosts spent their time on transfers.
#[test]
fn busy_hosts_take_turns_in_batches_and_an_idle_one_gives_way_at_once() {
    let World { env, time, .. } = world();
    block_on(&time, mkfs(&env));
    let scenario = on_two_hosts(&env, async |a, b| {
        let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        let change = async |v: &Volume| {
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            v.files.setattr(id, set).await.expect("setattr");
        };
        let transfers = || a.counters().handovers + b.counters().handovers;
        let end = env.clock.now() + Duration::from_secs(1);
        let work = async |v: &Volume| {
            while env.clock.now() < end {
                change(v).await;
                env.clock.sleep_until(env.clock.now() + Duration::from_micros(500)).await;
            }
        };
        join(work(a), work(b)).await;
        assert!((10..=21).contains(&transfers()), "{} transfers", transfers());
        within(&env, 250, async {
            for host in [a, b].into_iter().cycle().take(10) {
                change(host).await;
            }
        })
        .await;
    });
    block_on(&time, scenario);
}

#[test]
fn the_attributes_of_an_unlocked_file_cost_one_read_and_those_of_a_held_one_none() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let (_, id) = create_and_unmount(env).await;
        // A lock that was released for a reader is free. An unmount leaves stale ones.
        on_two_hosts(env, async |c, d| {
            c.data.write(id, 0, vec![1]).await.expect("write");
            d.files.getattr(id).await.expect("getattr");
        })
        .await;
        let b = mount(env, "c").await;
        let reads = async || {
            lun.start_log();
            b.files.getattr(id).await.expect("getattr");
            let log = lun.take_log().into_iter().map(|event| event.request);
            let reads = log.filter(|request| request.covers(id.addr.offset()));
            reads.map(|request| request.id).collect::<BTreeSet<_>>().len()
        };
        then_unmount(&b, async {
            assert_eq!(reads().await, 1);
            b.data.write(id, 0, vec![2]).await.expect("write");
            assert_eq!(reads().await, 0);
        })
        .await;
    });
}

/// Acquiring a lock costs a flush, so listing 20,000 files would take minutes.
#[test]
fn only_repeated_reads_acquire_a_lock() {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        let a = mount(env, "a").await;
        let ids = then_unmount(&a, async {
            let mut ids = Vec::new();
            for i in 0..50 {
                let name = format!("f{i}");
                ids.push(
                    a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create").id,
                );
            }
            ids
        })
        .await;
        let b = mount(env, "b").await;
        let scenario = async {
            // Let it acquire its own orphan list first.
            sleep(env, 100).await;
            let before = b.counters().locks_acquired;
            for id in ids.iter().flat_map(|id| [id; 3]) {
                b.files.getattr(*id).await.expect("getattr");
            }
            assert_eq!(b.counters().locks_acquired, before);
            b.files.getattr(ids[0]).await.expect("getattr");
            assert_eq!(b.counters().locks_acquired, before + 1);
        };
        while_serving(b.serve(), scenario).await;
    });
}

#[test]
fn synced_files_survive_the_death_of_their_host() {
    let (env, time): (Env, Time) = env(256 << 20);
    block_on(&time, async {
        mkfs_with(&env, Sizes::default()).await;
        let a = mount(&env, "a").await;
        let dead = a.slot();
        let root = a.root();
        let b = while_serving(a.serve(), async {
            let b = mount(&env, "b").await;
            for i in 0..30 {
                let name = format!("f{i}");
                let id = a.dirs.create(root, name.as_bytes(), file()).await.expect("create").id;
                a.data.write(id, 0, pattern(30_000, i)).await.expect("write");
                a.data.fsync(id).await.expect("fsync");
            }
            b
        })
        .await;
        // `a` dies: it is no longer polled.
        env.fence.release_liveness_lock(dead);
        while_serving(b.serve(), async {
            for i in 0..30 {
                let name = format!("f{i}");
                let id = b.dirs.lookup(root, name.as_bytes()).await.expect("lookup").id;
                assert_eq!(b.data.read(id, 0, 1 << 20).await.expect("read"), pattern(30_000, i));
            }
            assert_eq!(b.counters().takeovers, 1);
            assert!(b.counters().images_applied > 0);
        })
        .await;
    });
}

/// Space freed by either host is available to both.
#[test]
fn two_hosts_on_a_full_volume_both_make_progress() {
    with_two(async |a, b| {
        let mut made = Vec::new();
        for (host, name) in [(a, b"a"), (b, b"b")] {
            let dir = host.dirs.create(host.root(), name, directory()).await.expect("create").id;
            made.push((host, dir));
        }
        let full = join_all(made.iter().map(async |(host, dir)| {
            for i in 0.. {
                let id = host.dirs.create(*dir, format!("f{i}").as_bytes(), file()).await?.id;
                host.data.write(id, 0, pattern(3 << 20, i as u8)).await?;
            }
            Ok::<(), lunfs_core::Error>(())
        }))
        .await;
        for end in full {
            assert_eq!(end.expect_err("the volume is small").kind, Kind::NoSpace);
        }
        for (host, dir) in &made {
            for i in 0..3 {
                host.dirs.unlink(*dir, format!("f{i}").as_bytes()).await.expect("frees 3 MiB");
            }
            host.sync().await.expect("sync");
            for (host, dir) in &made {
                let id = host.dirs.create(*dir, b"again", file()).await.expect("create").id;
                host.data.write(id, 0, pattern(2 << 20, 7)).await.expect("has space again");
                host.data.fsync(id).await.expect("fsync");
                host.dirs.unlink(*dir, b"again").await.expect("unlink");
            }
        }
    });
}

/// A host that had filled and emptied the volume held every group, so no other host found one for
/// its journal.
#[test]
fn a_host_releases_empty_groups_for_a_new_journal() {
    on_lun(64 << 20, async |env, _| {
        crate::support::mkfs(env).await;
        let a = mount(env, "a").await;
        let mut serve_a = Box::pin(a.serve());
        let b = while_serving(&mut serve_a, async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            for i in 0.. {
                if a.data.write(id, i << 20, pattern(1 << 20, 1)).await.is_err() {
                    break;
                }
            }
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            mount(env, "b").await
        })
        .await;
        let scenario = async {
            b.dirs.create(b.root(), b"g", file()).await.expect("create");
            a.unmount().await.expect("unmount");
            b.unmount().await.expect("unmount");
        };
        let (ends, ()) = join(join(serve_a, b.serve()), scenario).await;
        assert_eq!(ends, (StopReason::Unmounted, StopReason::Unmounted));
        crate::support::check_clean(env).await;
    });
}

/// Byte offsets of the blocks with a header of this kind.
fn blocks_of_kind(lun: &MemoryLun, from: u64, to: u64, kind: u16) -> Vec<u64> {
    (from..to)
        .step_by(4096)
        .filter(|at| lunfs_format::kind_of(&lun.get(*at, 4096)) == Some(kind))
        .collect()
}

/// A partial replay would drop later acknowledged changes, so the claim is handed back instead.
#[test]
fn a_journal_with_a_damaged_middle_record_is_not_replayed() {
    let (env, time, lun) = env_with_lun(256 << 20);
    block_on(&time, async {
        mkfs_with(&env, Sizes::default()).await;
        let a = mount(&env, "a").await;
        let (root, dead) = (a.root(), a.slot());
        let b = while_serving(a.serve(), async {
            let b = mount(&env, "b").await;
            for i in 0..12 {
                let name = format!("f{i}");
                let id = a.dirs.create(root, name.as_bytes(), file()).await.expect("create").id;
                a.data.fsync(id).await.expect("fsync");
            }
            b
        })
        .await;
        let heads = blocks_of_kind(&lun, 0, 256 << 20, lunfs_format::kind::JOURNAL_RECORD);
        assert!(heads.len() >= 10);
        let middle = heads[5];
        let mut bytes = lun.get(middle, 4096);
        bytes[200] ^= 1;
        lun.put(middle, &bytes);
        env.fence.release_liveness_lock(dead);
        while_serving(b.serve(), async {
            env.clock.sleep(std::time::Duration::from_secs(20)).await;
            assert!(b.counters().claims_handed_back > 0);
            assert_eq!((b.counters().takeovers, b.counters().images_applied), (0, 0));
        })
        .await;
    });
}

/// R8: the tear is inside an image with an intact header. Only this record was never acknowledged.
#[test]
fn a_torn_last_record_ends_the_journal() {
    on_lun(256 << 20, async |env, lun| {
        mkfs_with(env, Sizes::default()).await;
        let a = mount(env, "a").await;
        let (root, dead) = (a.root(), a.slot());
        let b = while_serving(a.serve(), async {
            let b = mount(env, "b").await;
            for i in 0..12 {
                let name = format!("f{i}");
                let id = a.dirs.create(root, name.as_bytes(), file()).await.expect("create").id;
                a.data.fsync(id).await.expect("fsync");
            }
            b
        })
        .await;
        let heads = blocks_of_kind(lun, 0, 256 << 20, lunfs_format::kind::JOURNAL_RECORD);
        let first_image = heads[heads.len() - 1] + 4096;
        lun.put(first_image + 2048, &[0x55; 512]);
        env.fence.release_liveness_lock(dead);
        then_unmount(&b, async {
            for i in 0..11 {
                b.dirs
                    .lookup(root, format!("f{i}").as_bytes())
                    .await
                    .expect("synced data survives");
            }
            let last = b.dirs.lookup(root, b"f11").await.expect_err("its record was torn");
            assert_eq!(last.kind, Kind::NotFound);
            assert_eq!(b.counters().takeovers, 1);
        })
        .await;
        crate::support::check_clean(env).await;
    });
}

/// As when the array reverts to a snapshot under a running host.
#[test]
fn a_host_self_fences_when_the_lun_goes_back_in_time() {
    let (env, time, lun) = env_with_lun(256 << 20);
    block_on(&time, async {
        mkfs_with(&env, Sizes::default()).await;
        let a = mount(&env, "a").await;
        let slot = a.superblock().geometry().slot_offset(a.slot());
        let scenario = async {
            let before = lun.get(slot, 512);
            env.clock.sleep(std::time::Duration::from_secs(3)).await;
            lun.put(slot, &before);
        };
        let (why, ()) = join(a.serve(), scenario).await;
        let StopReason::Stopped(why) = why else { panic!("the host did not self-fence") };
        assert!(why.contains("back in time"), "{why}");
    });
}
