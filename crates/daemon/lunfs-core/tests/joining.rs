//! Conditions that must, or must not, prevent a mount.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, MountOptions, Result, Volume};
use lunfs_format::{BLOCK, Heartbeat, JOURNAL_ORPHANS, SECTOR, SlotNo};
use lunfs_testkit::MemoryFence;

/// Mounts with different boot and machine ids.
async fn mount_after_boot(env: &Env, name: &str) -> Result<Rc<Volume>> {
    let (run, boot, machine) = ([9; 16], [9; 16], [9; 16]);
    let identity = Identity { run, boot, machine, pid: 77, ..Identity::default() };
    let options = MountOptions {
        name: name.into(),
        read_only: false,
        machines: lunfs_core::Machines::Several,
        identity,
    };
    Volume::mount(env.clone(), options).await
}

/// After a power loss the image was moved to another machine, or the system was reinstalled. The
/// slot stayed live and blocked all mounts.
#[test]
fn a_host_of_a_vanished_machine_does_not_block_mounts() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        let id = while_serving(a.serve(), async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(10_000, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let began = env.clock.now();
        let b = mount_after_boot(env, "a").await.expect("no live host");
        assert!(env.clock.now().since(began) >= Duration::from_secs(12), "a full silence period");
        // Silence observed before joining counts.
        assert!(env.clock.now().since(began) < Duration::from_secs(18));
        assert_eq!(b.counters().takeovers, 1, "the next one need not ask again");
        then_unmount(&b, async {
            let read = within(env, 1_000, b.data.read(id, 0, 1 << 20)).await;
            assert_eq!(read.expect("synced data survives"), pattern(10_000, 1));
        })
        .await;
        check_clean(env).await;
    });
}

/// Emulated compare-and-write is not atomic across machines, and liveness locks are local.
#[test]
fn a_live_host_on_another_machine_blocks_mounts() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let elsewhere = Env { fence: Rc::new(MemoryFence::default()), ..env.clone() };
            let refused = within(env, 5_000, mount_after_boot(&elsewhere, "b")).await;
            let refused = refused.map(drop).expect_err("the host is alive");
            assert_eq!(refused.kind, Kind::Unsupported);
            assert!(refused.what.contains("another machine"), "{refused}");
            sleep(env, 20_000).await;
            a.dirs.create(a.root(), b"f", file()).await.expect("the host still works");
        })
        .await;
    });
}

/// Breaks the journal of a free slot and checks that mounts choose another slot.
async fn joins_elsewhere(world: &World, break_journal: impl AsyncFnOnce(&Volume)) {
    let World { env, lun, .. } = world;
    mkfs(env).await;
    let a = mount(env, "a").await;
    then_unmount(&a, a.dirs.create(a.root(), b"f", file())).await.expect("works");
    env.fence.release_liveness_lock(a.slot());
    break_journal(&a).await;
    for _ in 0..2 {
        let b = mount(env, "b").await;
        assert_ne!(b.slot(), a.slot(), "its journal is of no use");
        then_unmount(&b, async { b.dirs.lookup(b.root(), b"f").await.expect("lookup") }).await;
        env.fence.release_liveness_lock(b.slot());
    }
    lun.clear_rules();
}

fn journal_of(lun: &crate::support::MemoryLun, of: &Volume) -> u64 {
    let at = of.superblock().geometry().slot_offset(of.slot());
    let heartbeat = Heartbeat::decode(&lun.get(at, SECTOR), of.superblock().volume, of.slot());
    heartbeat.expect("decode").journal.expect("journal").offset()
}

/// Every mount chose the lowest slot with a journal, so one damaged block there failed them all.
#[test]
fn a_damaged_journal_of_a_free_slot_is_skipped() {
    for block in [0, JOURNAL_ORPHANS] {
        let world = world();
        block_on(
            &world.time,
            joins_elsewhere(&world, async |a| {
                let lun = &world.lun;
                let at = journal_of(lun, a) + block * 4096;
                let mut lock = lun.get(at, 512);
                lock[100] ^= 1;
                lun.put(at, &lock);
            }),
        );
    }
}

#[test]
fn an_unreadable_journal_of_a_free_slot_is_skipped() {
    let world = world();
    block_on(
        &world.time,
        joins_elsewhere(&world, async |a| {
            let journal = journal_of(&world.lun, a);
            world.lun.set_rule(move |request| {
                let matches =
                    request.op == Op::Read && (journal..journal + (1 << 20)).contains(&request.at);
                matches.then_some(Fault::Fail)
            });
        }),
    );
}

/// Every mount tried the same bad slot although others were free. The failed write may land after
/// the host has joined elsewhere.
#[test]
fn an_unwritable_free_slot_is_skipped() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (of, bad) = (a.superblock().volume, a.superblock().geometry().slot_offset(SlotNo(0)));
        then_unmount(&a, async {}).await;
        env.fence.release_liveness_lock(a.slot());
        let tried = Rc::new(RefCell::new(Vec::new()));
        let to = tried.clone();
        lun.set_rule(move |request| {
            let matches = request.op == Op::CompareAndWrite && request.at == bad;
            matches.then(|| to.borrow_mut().extend_from_slice(&request.data));
            matches.then_some(Fault::Stray)
        });
        let b = mount_after_boot(env, "b").await.expect("mount_after_boot");
        assert_eq!(b.slot(), SlotNo(1));
        then_unmount(&b, async {
            lun.clear_rules();
            let late = Heartbeat::decode(&tried.borrow()[..SECTOR], of, SlotNo(0)).expect("decode");
            assert_eq!(late.pid, 0, "it must name no process to kill");
            lun.put(bad, &tried.borrow());
            within(env, 10_000, crate::support::wait_for_takeovers(env, &b, 1)).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// One unreadable sector in an unused slot failed every scan of the slot table, and with it all
/// mounts and failure detection.
#[test]
fn an_unreadable_slot_does_not_block_mounts() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let geometry = a.superblock().geometry();
        let bad = geometry.slot_offset(SlotNo(9));
        lun.set_rule(move |request| {
            let is_there = (request.at..request.at + request.len as u64).contains(&bad);
            (request.op == Op::Read && is_there).then_some(Fault::Fail)
        });
        served(&[&a], async {
            let b = mount(env, "b").await;
            served(&[&b], async {
                b.dirs.create(b.root(), b"f", file()).await.expect("create");
            })
            .await;
            env.fence.release_liveness_lock(b.slot());
            within(env, 30_000, crate::support::wait_for_takeovers(env, &a, 1)).await;
        })
        .await;
    });
}

/// One unreadable header of the two prevented mounts in that slot and the recovery of its host.
#[test]
fn one_header_of_a_journal_is_enough() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let b = while_serving(a.serve(), async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            a.sync().await.expect("sync");
            // Wait until both headers are of this incarnation.
            while journal_headers(lun, &a).len() < 2 {
                a.dirs.create(a.root(), b"more", file()).await.ok();
                sleep(env, 6_000).await;
            }
            mount(env, "b").await
        })
        .await;
        let headers = journal_headers(lun, &a);
        let oldest = headers.iter().min_by_key(|(_, header)| header.version.count);
        let bad = oldest.expect("two").0.offset();
        lun.set_rule(move |request| {
            (request.op == Op::Read && request.at == bad).then_some(Fault::Fail)
        });
        env.fence.release_liveness_lock(a.slot());
        then_unmount(&b, async {
            within(env, 10_000, crate::support::wait_for_takeovers(env, &b, 1)).await;
            b.dirs.lookup(b.root(), b"f").await.expect("synced data survives");
            let c = mount(env, "c").await;
            assert_eq!(c.slot(), a.slot());
            then_unmount(&c, async {}).await;
        })
        .await;
    });
}

/// The mount read all groups serially, twice in each of twelve rounds, which took hours on a large
/// volume.
#[test]
fn a_mount_without_room_for_a_journal_fails_promptly() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            for number in 0.. {
                let made = a.dirs.create(a.root(), format!("f{number}").as_bytes(), file()).await;
                let Ok(made) = made else { break };
                if a.data.write(made.id, 0, pattern(4 << 20, 1)).await.is_err() {
                    break;
                }
            }
            a.sync().await.expect("sync");
            // Slow reads stand in for the group count of a large volume.
            let slow = Fault::Slow(Duration::from_millis(100));
            lun.set_rule(move |request| {
                (request.op == Op::Read && request.len == 2 * BLOCK).then_some(slow)
            });
            // Allow for two silence periods spent waiting for possibly dead hosts.
            let refused = within(env, 24_000 + 15_000, lunfs_testkit::mount(env, "b")).await;
            assert_eq!(refused.map(drop).expect_err("no room for a journal").kind, Kind::NoSpace);
            lun.clear_rules();
        })
        .await;
    });
}
