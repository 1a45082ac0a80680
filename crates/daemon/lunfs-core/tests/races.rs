//! Regression tests for races and leaks between subsystems.

use std::cell::Cell;
use std::time::Duration;

use crate::support::*;
use futures_util::future::{Either, join, join_all, select};
use lunfs_core::env::Env;
use lunfs_core::{SetAttr, Volume};
use lunfs_format::{
    BlockNo, HEARTBEAT_START, Heartbeat, HeartbeatState, Lock, SECTOR, kind, kind_of,
};

async fn stored_lock(env: &Env, v: &Volume, at: BlockNo) -> Option<Lock> {
    let b = env.lun.read(at.offset(), 512).await.expect("read");
    Lock::decode(&b, v.superblock().volume, at).ok()
}

/// Two writers ran out of groups together and initialised the same 64. The slower one overwrote a
/// group that the faster one had acquired, so another host could acquire it too.
#[test]
fn two_tasks_do_not_both_initialise_the_same_groups() {
    on_volume(1 << 30, async |env, _| {
        let x = mount(env, "x").await;
        let y = mount(env, "y").await;
        let a = mount(env, "a").await;
        let work = async {
            let mut ids = Vec::new();
            for i in 0..8 {
                ids.push(
                    a.dirs
                        .create(a.root(), format!("f{i}").as_bytes(), file())
                        .await
                        .expect("create")
                        .id,
                );
            }
            // 8 writers, 40 MiB each: more than the 64 groups of 4 MiB that format made.
            let writers = ids.iter().map(|id| {
                let a = &a;
                async move {
                    for n in 0..40u64 {
                        a.data.write(*id, n << 20, pattern(1 << 20, n as u8)).await.expect("write");
                    }
                }
            });
            let late = a.dirs.create(a.root(), b"late", file()).await.expect("create").id;
            let ar = &a;
            let er = env;
            let ninth = async {
                er.clock.sleep_until(lunfs_core::env::Instant(1_275_000_000)).await;
                ar.data.write(late, 0, pattern(1 << 20, 9)).await.expect("write");
            };
            join(join_all(writers), ninth).await;
            a.sync().await.expect("sync");
            let mut bad = 0;
            for l in a.locks() {
                let d = stored_lock(env, &a, l.addr).await;
                if d.is_none_or(|d| d.generation != l.generation || d.holder != l.holder) {
                    bad += 1;
                }
            }
            assert_eq!(bad, 0);
        };
        let all = join(a.serve(), join(x.serve(), y.serve()));
        while_serving(all, work).await;
    });
}

/// The truncation kept the tail's run in a pending extent. The next write replaced that entry and
/// leaked the run.
#[test]
fn truncating_and_extending_frees_the_old_tail() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let work = async {
            let id = a.dirs.create(a.root(), b"first", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let before = a.store.space().await.expect("space").free;
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(256 << 10, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            a.files
                .setattr(id, SetAttr { size: Some(100 << 10), ..SetAttr::default() })
                .await
                .expect("setattr");
            a.data.write(id, 100 << 10, pattern(10_000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            sleep(env, 20_000).await;
            a.sync().await.expect("sync");
            let after = a.store.space().await.expect("space").free;
            assert_eq!(before, after);
        };
        while_serving(a.serve(), work).await;
    });
}

/// An overwrite does not change the map. After the file was closed, evicted and reopened, fsync
/// found nothing to flush.
#[test]
fn fsync_after_reopening_flushes_overwrites() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let work = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.files.open(id, Access::Write).await.expect("open");
            a.data.write(id, 0, pattern(256 << 10, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            sleep(env, 7000).await;
            a.data.write(id, 0, pattern(256 << 10, 2)).await.expect("write");
            let written = lun.stats().flushes;
            a.files.close(id, Access::Write);
            sleep(env, 900).await;
            a.files.open(id, Access::Write).await.expect("open");
            a.data.fsync(id).await.expect("fsync");
            let now = lun.stats().flushes;
            assert!(now > written);
        };
        while_serving(a.serve(), work).await;
    });
}

/// R1: another host may have changed the object since.
#[test]
fn cached_state_is_not_served_after_the_lease_expires() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        let work = async { a.dirs.create(a.root(), b"f", file()).await.expect("create").id };
        let id = while_serving(a.serve(), work).await;
        sleep(&env, 30_000).await;
        assert!(a.is_lease_expired());
        let five_seconds = || env.clock.sleep(std::time::Duration::from_secs(5));
        let result = select(Box::pin(a.files.getattr(id)), five_seconds()).await;
        assert!(matches!(result, Either::Right(_)), "served from the cache after lease expiry");
        let again = Box::pin(a.dirs.create(a.root(), b"f", file()));
        let result = select(again, five_seconds()).await;
        assert!(matches!(result, Either::Right(_)), "said \"exists\" after the lease");
    });
}

/// Such runs go on the orphan list, and were freed only at the next mount.
#[test]
fn space_in_another_hosts_groups_is_freed_while_mounted() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let work = async {
            let id = a.dirs.create(a.root(), b"first", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10000, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let before = a.store.space().await.expect("space").free;
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            for n in 0..20u64 {
                a.data.write(id, n << 20, pattern(1 << 20, 1)).await.expect("write");
            }
            a.sync().await.expect("sync");
            b.dirs.unlink(b.root(), b"f").await.expect("unlink");
            sleep(env, 300_000).await;
            let after = a.store.space().await.expect("space").free;
            assert!(after + 100 > before);
        };
        while_serving(join(a.serve(), b.serve()), work).await;
    });
}

/// Two concurrent recoveries each freed every run, the second time possibly after its reuse.
#[test]
fn orphans_of_two_dead_hosts_are_freed_once() {
    on_volume(512 << 20, async |env, _| {
        let d = mount(env, "d").await;
        let scenario = async {
            let b = mount(env, "b").await;
            let c = mount(env, "c").await;
            let a = mount(env, "a").await;
            let work = async {
                let work = async {
                    for f in 0..4 {
                        let id = a
                            .dirs
                            .create(a.root(), format!("f{f}").as_bytes(), file())
                            .await
                            .expect("create")
                            .id;
                        for n in 0..30u64 {
                            a.data.write(id, n << 20, pattern(1 << 20, 1)).await.expect("write");
                        }
                    }
                    a.sync().await.expect("sync");
                    for f in 0..2 {
                        b.dirs.unlink(b.root(), format!("f{f}").as_bytes()).await.expect("unlink");
                    }
                    for f in 2..4 {
                        c.dirs.unlink(c.root(), format!("f{f}").as_bytes()).await.expect("unlink");
                    }
                    sleep(env, 5_000).await;
                    b.sync().await.expect("sync");
                    c.sync().await.expect("sync");
                };
                while_serving(join(b.serve(), c.serve()), work).await;
                env.fence.release_liveness_lock(b.slot());
                env.fence.release_liveness_lock(c.slot());
                while d.counters().takeovers + a.counters().takeovers < 2 {
                    sleep(env, 1).await;
                }
                sleep(env, 60_000).await;
            };
            while_serving(a.serve(), work).await;
        };
        while_serving(d.serve(), scenario).await;
    });
}

/// A host died while joining, after naming a journal group that another host then won. Recovery
/// adopted the live host's orphans and freed a file that was open there; the live host waited for
/// its own list for ever.
#[test]
fn recovering_a_joiner_does_not_adopt_a_live_hosts_orphans() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let heartbeat_of = |v: &Volume| {
            let bytes = lun.get(HEARTBEAT_START.plus(v.slot().0.into()).offset(), SECTOR);
            Heartbeat::decode(&bytes, v.superblock().volume, v.slot()).expect("decode")
        };
        let work = async {
            let deleted = a.dirs.create(a.root(), b"deleted", file()).await.expect("create").id;
            a.data.write(deleted, 0, pattern(70_000, 1)).await.expect("write");
            a.files.open(deleted, Access::Write).await.expect("open");
            a.dirs.unlink(a.root(), b"deleted").await.expect("unlink");
            a.sync().await.expect("sync");
            // Forge the slot of the dead joiner.
            env.fence.release_liveness_lock(b.slot());
            let mut joining = Heartbeat { progress: 0, ..heartbeat_of(&b) };
            (joining.state, joining.journal) = (HeartbeatState::Joining, heartbeat_of(&a).journal);
            let at = HEARTBEAT_START.plus(b.slot().0.into()).offset();
            lun.put(at, &joining.encode(b.superblock().volume)[..]);
            wait_for_takeovers(env, &a, 1).await;
            sleep(env, 30_000).await;
            let kept = a.data.read(deleted, 0, 70_000).await.expect("it is open");
            assert_eq!(kept, pattern(70_000, 1));
        };
        within(env, 60_000, then_unmount(&a, work)).await;
        check_clean(env).await;
    });
}

/// Operations continued during unmount. Records after the last checkpoint were lost, because a free
/// slot is not replayed.
#[test]
fn files_synced_during_unmount_survive() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let acked = std::cell::RefCell::new(Vec::new());
        let work = async {
            let user = async {
                for i in 0.. {
                    let name = format!("f{i}");
                    let Ok(f) = a.dirs.create(a.root(), name.as_bytes(), file()).await else {
                        break;
                    };
                    if a.data.write(f.id, 0, pattern(3000, i as u8)).await.is_err() {
                        break;
                    }
                    if a.data.fsync(f.id).await.is_err() {
                        break;
                    }
                    acked.borrow_mut().push(name);
                }
            };
            let leave = async {
                sleep(env, 300).await;
                a.unmount().await.expect("unmount");
            };
            join(user, leave).await;
        };
        join(a.serve(), work).await;
        env.fence.release_liveness_lock(a.slot());
        let b = mount(env, "b").await;
        let work = async {
            let mut lost = vec![];
            let acked = acked.borrow().clone();
            for name in &acked {
                if b.dirs.lookup(b.root(), name.as_bytes()).await.is_err() {
                    lost.push(name.clone());
                }
            }
            assert!(lost.is_empty());
        };
        while_serving(b.serve(), work).await;
    });
}

/// A host died after writing a new file's lock into free space. Its next incarnation put another
/// file's inode in that block, with the same birth since nothing had been committed. Replay mistook
/// the leftover lock for the checkpointed inode.
#[test]
fn replay_does_not_mistake_a_leftover_lock_for_an_inode() {
    on_volume(256 << 20, async |env, _| {
        let b = mount(env, "b").await;
        let scenario = async {
            // One data block shifts the second file, so its lock lands where its inode will be in
            // the next round.
            for len in [3000, 100] {
                let a = mount(env, "a").await;
                let work = async {
                    let x = a.dirs.create(a.root(), b"x", file()).await.expect("create").id;
                    a.data.write(x, 0, pattern(len, 1)).await.expect("write");
                    let y = a.dirs.create(a.root(), b"y", file()).await.expect("create").id;
                    a.data.write(y, 0, pattern(100, 2)).await.expect("write");
                    if len == 100 {
                        a.data.fsync(y).await.expect("fsync");
                    }
                };
                while_serving(a.serve(), work).await;
                let takeovers = b.counters().takeovers;
                env.fence.release_liveness_lock(a.slot());
                drop(a);
                wait_for_takeovers(env, &b, takeovers + 1).await;
            }
            let y = b.dirs.lookup(b.root(), b"y").await.expect("synced data survives").id;
            assert_eq!(
                b.data.read(y, 0, 200).await.expect("the inode was replayed"),
                pattern(100, 2)
            );
        };
        while_serving(b.serve(), scenario).await;
    });
}

/// A reader recovered the dead holder itself, but kept waiting for the release until its retry
/// timer fired.
#[test]
fn a_reader_resumes_as_soon_as_the_holder_is_recovered() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let b = mount(&env, "b").await;
        let scenario = async {
            let a = mount(&env, "a").await;
            let work = async {
                a.dirs.create(a.root(), b"x", file()).await.expect("create");
                a.sync().await.expect("sync");
            };
            while_serving(a.serve(), work).await;
            env.fence.release_liveness_lock(a.slot());
            drop(a);
            let recovered = async {
                wait_for_takeovers(&env, &b, 1).await;
                env.clock.now()
            };
            let found = async {
                b.dirs.lookup(b.root(), b"x").await.expect("synced data survives");
                env.clock.now()
            };
            let (recovered, found) = join(recovered, found).await;
            let waited = found.since(recovered);
            assert!(waited < std::time::Duration::from_millis(50), "{waited:?}");
        };
        while_serving(b.serve(), scenario).await;
    });
}

/// The lock was free when the transfer request was served, and local writers reacquired it before
/// the requester noticed. Each retry took 400 ms, so listing a few busy directories took seconds.
#[test]
fn a_request_to_a_busy_host_does_not_need_a_second_ring() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let b = mount(&env, "b").await;
        let scenario = async {
            let a = mount(&env, "a").await;
            let done = std::cell::Cell::new(false);
            let dirs = join_all((0..4).map(|d| {
                let a = &a;
                async move {
                    let name = format!("d{d}");
                    a.dirs.create(a.root(), name.as_bytes(), directory()).await.expect("create").id
                }
            }))
            .await;
            let writers = join_all(dirs.iter().map(|dir| {
                let (a, done) = (&a, &done);
                async move {
                    for i in 0.. {
                        if done.get() {
                            return;
                        }
                        let name = format!("f{i}");
                        let f =
                            a.dirs.create(*dir, name.as_bytes(), file()).await.expect("create").id;
                        a.data.write(f, 0, pattern(100, 1)).await.expect("write");
                        a.data.fsync(f).await.expect("fsync");
                    }
                }
            }));
            let requester = async {
                let mut waits = Vec::new();
                for i in 0..10 {
                    for dir in &dirs {
                        let began = env.clock.now();
                        b.dirs.readdir(*dir, 0, 1000).await.expect("readdir");
                        let name = format!("b{i}");
                        b.dirs.create(*dir, name.as_bytes(), file()).await.expect("create");
                        waits.push(env.clock.now().since(began));
                    }
                }
                done.set(true);
                waits
            };
            let work = join(writers, requester);
            let (_, waits) = while_serving(a.serve(), work).await;
            // The first ring waits for the doorbell scan, which runs every 200 ms.
            let longest = waits.iter().max().expect("some");
            assert!(*longest < std::time::Duration::from_millis(350), "{waits:?}");
        };
        while_serving(b.serve(), scenario).await;
    });
}

/// A request for a deleted file's lock arrived while a new file was being created at that address.
/// The creator mistook the new lock for a forgotten one, found no inode of that birth, and freed
/// it. The synced file was lost when the host died.
#[test]
fn a_late_ring_does_not_free_the_lock_of_a_file_being_created() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let (mut serve_a, mut serve_b) = (Box::pin(a.serve()), Box::pin(b.serve()));
        let old = while_serving(join(&mut serve_a, &mut serve_b), async {
            let old = a.dirs.create(a.root(), b"old", file()).await.expect("create").id;
            a.data.fsync(old).await.expect("fsync");
            old
        })
        .await;
        let (lock, ring) = (old.addr.offset(), a.superblock().geometry().slot_offset(a.slot()));
        let is_first = Cell::new(true);
        lun.set_rule(move |request| match request.op {
            // A ring begins by reading the doorbell.
            Op::Read if request.at == ring && request.len > 512 && is_first.replace(false) => {
                Some(Fault::Slow(Duration::from_secs(60)))
            }
            Op::Write if request.at == lock && kind_of(&request.data) == Some(kind::LOCK) => {
                Some(Fault::Slow(Duration::from_secs(100)))
            }
            _ => None,
        });
        let asks = async {
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            b.files.setattr(old, set).await.expect_err("it is gone");
        };
        let makes = async {
            a.dirs.unlink(a.root(), b"old").await.expect("unlink");
            a.data.fsync(a.root()).await.expect("fsync");
            sleep(env, 2000).await;
            // A disk's lock is written before it counts as held.
            let new = a.disks.create_disk(a.root(), b"new", file(), 4096).await.expect("create").id;
            assert_eq!(new.addr, old.addr);
            a.data.fsync(new).await.expect("fsync");
            new
        };
        let ((), new) = while_serving(join(&mut serve_a, &mut serve_b), join(asks, makes)).await;
        lun.clear_rules();
        env.fence.release_liveness_lock(a.slot());
        while_serving(serve_b, async {
            b.files.getattr(new).await.expect("synced data survives");
        })
        .await;
    });
}
