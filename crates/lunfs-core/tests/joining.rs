//! What may keep a host from joining, and what must not.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::moody::{Ask, Fault, World, world};
use crate::support::{
    beside, block_on, check_clean, file, formatted, journal_headers, left_after, mount, pattern,
    served, sleep, within,
};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, MountOptions, Result, Volume};
use lunfs_format::{BLOCK, Heartbeat, HeartbeatState, JOURNAL_ORPHANS, RECORD, SlotNo};
use lunfs_testkit::Marks;

/// Mounts on a machine that began anew, or on another one.
async fn mount_after_boot(env: &Env, name: &str) -> Result<Rc<Volume>> {
    let (run, boot, machine) = ([9; 16], [9; 16], [9; 16]);
    let identity = Identity { run, boot, machine, pid: 77, ..Identity::default() };
    let options = MountOptions { name: name.into(), read_only: false, identity };
    Volume::mount(env.clone(), options).await
}

/// A machine lost its power and never came back: its image was moved to another one, or its system
/// installed anew. Its slot said "live" for ever, and nobody could mount the volume again.
#[test]
fn a_host_of_a_machine_that_is_gone_keeps_nobody_out() {
    let World { env, time, .. } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.write(id, 0, pattern(10_000, 1)).await.expect("works");
            a.fsync(id).await.expect("works");
            id
        })
        .await;
        env.fence.leave(a.slot());
        let began = env.clock.now();
        let b = mount_after_boot(&env, "a").await.expect("nobody is there");
        assert!(env.clock.now().since(began) >= Duration::from_secs(12), "it was sure of that");
        // What was silent before it joined needs no second silence.
        assert!(env.clock.now().since(began) < Duration::from_secs(18));
        assert_eq!(b.counters().takeovers, 1, "the next one need not ask again");
        left_after(&b, async {
            let read = within(&env, 1_000, b.read(id, 0, 1 << 20)).await;
            assert_eq!(read.expect("was synced"), pattern(10_000, 1));
        })
        .await;
        check_clean(&env).await;
    });
}

/// Compare-and-write of two machines on one device is none, and neither sees the other's marks.
#[test]
fn nobody_joins_beside_a_host_that_heartbeats_on_another_machine() {
    let World { env, time, .. } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            let elsewhere = Env { fence: Rc::new(Marks::default()), ..env.clone() };
            let refused = within(&env, 5_000, mount_after_boot(&elsewhere, "b")).await;
            let refused = refused.map(drop).expect_err("it lives");
            assert_eq!(refused.kind, Kind::Busy);
            assert!(refused.what.contains("another machine"), "{refused}");
            sleep(&env, 20_000).await;
            a.create(a.root(), b"f", file()).await.expect("works on");
        })
        .await;
    });
}

/// What a joiner finds damaged or unreadable in the journal that comes with its slot.
async fn joins_elsewhere(world: &World, spoil: impl AsyncFnOnce(&Volume)) {
    let World { env, disk, .. } = world;
    formatted(env).await;
    let a = mount(env, "a").await;
    left_after(&a, a.create(a.root(), b"f", file())).await.expect("works");
    env.fence.leave(a.slot());
    spoil(&a).await;
    for _ in 0..2 {
        let b = mount(env, "b").await;
        assert_ne!(b.slot(), a.slot(), "its journal is of no use");
        left_after(&b, async { b.lookup(b.root(), b"f").await.expect("is there") }).await;
        env.fence.leave(b.slot());
    }
    disk.well();
}

fn journal_of(disk: &crate::support::Ram, of: &Volume) -> u64 {
    let at = of.superblock().geometry().slot_offset(of.slot());
    let heartbeat = Heartbeat::decode(&disk.get(at, RECORD), of.superblock().volume, of.slot());
    heartbeat.expect("a pulse").journal.expect("it has one").offset()
}

/// Each mount took the lowest slot with a journal. One damaged block there, and every mount from
/// then on met it and gave up.
#[test]
fn a_damaged_journal_of_a_free_slot_keeps_nobody_out() {
    for block in [0, JOURNAL_ORPHANS] {
        let world = world();
        block_on(
            &world.time,
            joins_elsewhere(&world, async |a| {
                let ram = &world.disk.ram;
                let at = journal_of(ram, a) + block * 4096;
                let mut lock = ram.get(at, 512);
                lock[100] ^= 1;
                ram.put(at, &lock);
            }),
        );
    }
}

#[test]
fn an_unreadable_journal_of_a_free_slot_keeps_nobody_out() {
    let world = world();
    block_on(
        &world.time,
        joins_elsewhere(&world, async |a| {
            let journal = journal_of(&world.disk.ram, a);
            world.disk.when(move |asked| {
                let is_it =
                    asked.ask == Ask::Read && (journal..journal + (1 << 20)).contains(&asked.at);
                is_it.then_some(Fault::Fail)
            });
        }),
    );
}

/// Every mount came to the same free slot, whose block stayed bad, however many others were
/// free. What it had tried there may land when it is in another one.
#[test]
fn a_free_slot_that_cannot_be_written_keeps_nobody_out() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let (of, bad) = (a.superblock().volume, a.superblock().geometry().slot_offset(SlotNo(0)));
        left_after(&a, async {}).await;
        env.fence.leave(a.slot());
        let tried = Rc::new(RefCell::new(Vec::new()));
        let to = tried.clone();
        disk.when(move |asked| {
            let is_it = asked.ask == Ask::Swap && asked.at == bad;
            is_it.then(|| to.borrow_mut().extend_from_slice(asked.new));
            is_it.then_some(Fault::Stray)
        });
        let b = mount_after_boot(&env, "b").await.expect("mounts");
        assert_eq!(b.slot(), SlotNo(1));
        left_after(&b, async {
            disk.well();
            let late =
                Heartbeat::decode(&tried.borrow()[..RECORD], of, SlotNo(0)).expect("a pulse");
            assert_eq!(late.pid, 0, "nobody would be ended for it");
            disk.ram.put(bad, &tried.borrow());
            within(&env, 10_000, crate::support::taken_over(&env, &b, 1)).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// One sector that cannot be read, in the slot of nobody: no look at all slots succeeded any more,
/// so nobody could mount, and no dead host was found.
#[test]
fn an_unreadable_slot_keeps_nobody_out() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let geometry = a.superblock().geometry();
        let bad = geometry.slot_offset(SlotNo(9));
        disk.when(move |asked| {
            let is_there = (asked.at..asked.at + asked.len as u64).contains(&bad);
            (asked.ask == Ask::Read && is_there).then_some(Fault::Fail)
        });
        served(&[&a], async {
            let b = mount(&env, "b").await;
            served(&[&b], async {
                b.create(b.root(), b"f", file()).await.expect("works");
            })
            .await;
            env.fence.leave(b.slot());
            within(&env, 30_000, crate::support::taken_over(&env, &a, 1)).await;
        })
        .await;
    });
}

/// A journal has two headers. One that could not be read refused every mount in that slot, and the
/// recovery of its host.
#[test]
fn one_header_of_a_journal_is_enough() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let b = beside(a.serve(), async {
            a.create(a.root(), b"f", file()).await.expect("works");
            a.sync().await.expect("works");
            // Until both headers are of this life.
            while journal_headers(&disk.ram, &a).len() < 2 {
                a.create(a.root(), b"more", file()).await.ok();
                sleep(&env, 6_000).await;
            }
            mount(&env, "b").await
        })
        .await;
        let headers = journal_headers(&disk.ram, &a);
        let oldest = headers.iter().min_by_key(|(_, header)| header.version.count);
        let bad = oldest.expect("two").0.offset();
        disk.when(move |asked| (asked.ask == Ask::Read && asked.at == bad).then_some(Fault::Fail));
        env.fence.leave(a.slot());
        left_after(&b, async {
            within(&env, 10_000, crate::support::taken_over(&env, &b, 1)).await;
            b.lookup(b.root(), b"f").await.expect("was synced");
            let c = mount(&env, "c").await;
            assert_eq!(c.slot(), a.slot());
            left_after(&c, async {}).await;
        })
        .await;
    });
}

/// A further host had no place for its journal, and read all groups one after the other, twice in
/// each of twelve rounds: a mount of a large volume took hours to say so.
#[test]
fn a_host_without_a_place_for_its_journal_is_told_so_soon() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            for number in 0.. {
                let made = a.create(a.root(), format!("f{number}").as_bytes(), file()).await;
                let Ok(made) = made else { break };
                if a.write(made.id, 0, pattern(4 << 20, 1)).await.is_err() {
                    break;
                }
            }
            a.sync().await.expect("works");
            // As many groups as a large volume has take as long.
            let slow = Fault::Slow(Duration::from_millis(100));
            disk.when(move |asked| {
                (asked.ask == Ask::Read && asked.len == 2 * BLOCK).then_some(slow)
            });
            // Dead hosts would get the time to prove that they live: two silences.
            let refused = within(&env, 24_000 + 15_000, lunfs_testkit::mount(&env, "b")).await;
            assert_eq!(refused.map(drop).expect_err("there is no place").kind, Kind::NoSpace);
            disk.well();
        })
        .await;
    });
}

/// Hosts of version 3d66919 fence and recover only hosts that name the plain machine id. Beside a
/// host that named a hash of it, nobody got what that one had locked when it was dead, and programs
/// that waited for it could not be killed.
#[test]
fn slots_have_the_plain_machine_id_only_beside_a_host_of_3d66919() {
    const ID: [u8; 16] = [5; 16];
    let World { env, time, disk } = world();
    let mount = async |name: &str, run: u8| {
        let identity = Identity { run: [run; 16], machine_id: ID, ..Identity::default() };
        let options = MountOptions { name: name.into(), read_only: false, identity };
        Volume::mount(env.clone(), options).await.expect("mounts")
    };
    block_on(&time, async {
        formatted(&env).await;
        let a = mount("a", 1).await;
        let (of, geometry) = (a.superblock().volume, a.superblock().geometry());
        let slot = |number| {
            let bytes = disk.ram.get(geometry.slot_offset(SlotNo(number)), RECORD);
            Heartbeat::decode(&bytes, of, SlotNo(number)).expect("a pulse")
        };
        let put = |heartbeat: &Heartbeat| {
            disk.ram.put(geometry.slot_offset(heartbeat.slot), &heartbeat.encode(of)[..]);
        };
        let show = |numbers: &[u32]| numbers.iter().all(|number| slot(*number).machine == ID);
        beside(a.serve(), async {
            let b = mount("b", 2).await;
            beside(b.serve(), async {
                sleep(&env, 8_000).await;
                assert!(!show(&[0]) && !show(&[1]), "no such host is there");

                let free = slot(2);
                let state = HeartbeatState::Live;
                let (run, timing) = ([7; 16], slot(0).timing);
                assert!(env.fence.enter(SlotNo(2)).expect("a mark"));
                put(&Heartbeat { state, machine: ID, run, timing, ..free.clone() });
                // Shorter than a silence after which it would be fenced.
                sleep(&env, 8_000).await;
                assert!(show(&[0, 1]), "it must be able to fence both");
                let c = mount("c", 3).await;
                assert!(show(&[3]), "from the first pulse on");
                left_after(&c, async {}).await;

                // It leaves. The other two must not take each other for it.
                put(&free);
                env.fence.leave(SlotNo(2));
                sleep(&env, 8_000).await;
                assert!(!show(&[0]) && !show(&[1]), "the id says which machine it is");
            })
            .await;
        })
        .await;
    });
}
