//! What comes of a claim when the disk fails during the replay.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use crate::support::death::{Death, death, death_after, spoil};
use crate::support::moody::{Ask, Fault, Moody, World, why, world};
use crate::support::{
    Polled, Ram, Refusing, beside, block_on, check_clean, file, formatted, formatted_as,
    journal_headers, left_after, mount, pattern, served, sleep, taken_over, within,
};
use futures_util::future::{Either, join, select};
use lunfs_core::check::repair;
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, Identity, Kind, MountOptions, SetAttr, StopReason, Volume};
use lunfs_format::{
    Heartbeat, HeartbeatState, Holder, Incarnation, RECORD, Sizes, SlotNo, kind, kind_of,
};

/// A claimer whose replay hangs may not hand the claim back, since its writes may land: it
/// stops, and the next one fences it first.
#[test]
fn a_claim_beyond_its_deadline_stops_its_claimer() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, victim, .. } = death(&env).await;
        spoil(&disk, victim.addr.plus(1), Fault::Hang);
        let began = env.clock.now();
        let stopped = b.serve.await;
        let b = b.volume;
        assert!(why(stopped).contains("overran its deadline"));
        let took = env.clock.now().since(began);
        assert!(took > Duration::from_secs(60) && took < Duration::from_secs(75), "{took:?}");
        assert_eq!(b.counters().claims_handed_back, 0);
    });
}

/// One block that could not be written stopped every host in turn. Now the first claimer
/// stops, since its path may be the reason; the second one keeps its claim and works on.
#[test]
fn a_block_that_cannot_be_written_stops_one_claimer_not_all() {
    one_claimer_stops(Fault::Fail);
}

/// The same where the storage took more than a minute for each try: every claim overran its
/// deadline, and every claimer stopped.
#[test]
fn a_block_whose_writes_hang_stops_one_claimer_not_all() {
    one_claimer_stops(Fault::Hang);
}

fn one_claimer_stops(fault: Fault) {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, b, c, own, victim } = death(&env).await;
        spoil(&disk, victim.addr.plus(1), fault);
        let stopped = b.serve.await;
        assert!(why(stopped).contains("replay of slot 0 failed"));
        env.fence.leave(b.volume.slot());

        let (c, mut serving) = (c.volume, c.serve);
        let d = beside(&mut serving, async {
            while c.counters().claims_kept == 0 {
                sleep(&env, 100).await;
            }
            sleep(&env, 100_000).await;
            assert_eq!((c.counters().claims_kept, c.counters().claims_handed_back), (1, 0));
            c.write(own, 0, pattern(10_000, 1)).await.expect("works on");
            c.fsync(own).await.expect("works on");
            mount(&env, "d").await
        })
        .await;
        // Nobody takes the claim from a host that lives, and that host does not free its slot.
        let story = async {
            sleep(&env, 100_000).await;
            assert_eq!(d.counters().takeovers + d.counters().claims_after_claimer, 0);
            let left = c.unmount().await.expect_err("its writes may land");
            assert!(left.what.contains("may still land"), "{left}");
        };
        let mut serving_d = Box::pin(d.serve());
        let (left, ()) = beside(&mut serving_d, join(serving, story)).await;
        assert!(why(left).contains("have to take this host over"));
        env.fence.leave(c.slot());
        disk.well();

        let story = async {
            d.getattr(victim).await.expect("what was durable is there");
            assert_eq!(d.read(own, 0, 1 << 20).await.expect("reads"), pattern(10_000, 1));
            assert_eq!(d.counters().takeovers, 2, "{} and {}", a.slot(), c.slot());
            d.unmount().await.expect("works");
        };
        assert_eq!(join(serving_d, story).await.0, StopReason::Unmounted);
        check_clean(&env).await;
    });
}

/// A joiner found no place for a journal, recovered dead hosts, and kept the claim of one: a write
/// of its replay had failed. Then it gave its slot back, which said that nothing of its could land
/// any more; whoever came next replayed the same journal and went on, under a write still to land.
#[test]
fn a_joiner_that_keeps_a_claim_does_not_free_its_slot() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        // So few groups that none is kept for journals.
        let sizes = Sizes { group_blocks: Some(4096), ..Sizes::default() };
        formatted_as(&env, sizes).await;
        let Death { a, b, c, victim, .. } = death_after(&env, async |a, c, (victim, own)| {
            a.sync().await.expect("works");
            let all = 1 << 40;
            c.setattr(own, SetAttr { size: Some(all), ..SetAttr::default() }).await.expect("works");
            let allocate = Fallocate::Allocate { keep_size: true };
            let full = c.fallocate(own, 0, all, allocate).await.expect_err("not that much");
            assert_eq!(full.kind, Kind::NoSpace);
            c.sync().await.expect("works");
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.setattr(victim, set).await.expect("works");
            a.fsync(victim).await.expect("works");
        })
        .await;
        let c = c.volume;
        env.fence.leave(c.slot());
        spoil(&disk, victim.addr.plus(1), Fault::Fail);
        assert!(why(b.serve.await).contains("replay of slot 0 failed"));
        env.fence.leave(b.volume.slot());
        drop((a, b.volume, c));

        let identity = Identity { run: [77; 16], ..Identity::default() };
        let options = MountOptions { name: "d".into(), read_only: false, identity };
        let refused = Volume::mount(env.clone(), options).await.map(drop);
        let refused = refused.expect_err("it keeps a claim");
        assert!(refused.what.contains("may still land"), "{refused}");
    });
}

/// A mark of life is of one boot of one machine. That there is none says nothing of a program
/// on its copy, which has the same machine id.
#[test]
fn a_free_mark_says_nothing_of_a_program_of_another_boot() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let (slot, sb) = (SlotNo(1), a.superblock());
        let at = sb.geometry().slot_offset(slot);
        // It joined in the same moment.
        let mut elsewhere = Heartbeat {
            state: HeartbeatState::Live,
            boot: [9; 16],
            timing: sb.timing,
            ..Heartbeat::free(slot, Incarnation(1), 1)
        };
        served(&[&a], async {
            for _ in 0..60 {
                elsewhere.counter += 1;
                disk.ram.put(at, &elsewhere.encode(sb.volume)[..]);
                sleep(&env, 1_000).await;
                assert_eq!(disk.ram.get(at, RECORD), elsewhere.encode(sb.volume)[..]);
            }
        })
        .await;
        assert_eq!(a.counters().takeovers, 0);
    });
}

/// An unmount had the turn of recoveries from its beginning on. What it wrote back could wait for
/// what a dead host held, and nobody on its host could recover that.
#[test]
fn an_unmount_that_writes_back_holds_up_no_recovery() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { c, own, .. } = death(&env).await;
        let (c, mut serve) = (c.volume, c.serve);
        let leaves = async {
            c.write(own, 0, pattern(5000, 1)).await.expect("works");
            // The flush that the write-back begins with does not end.
            let is_first = Cell::new(true);
            disk.when(move |asked| {
                (asked.ask == Ask::Flush && is_first.replace(false)).then_some(Fault::Hang)
            });
            c.unmount().await
        };
        let recovers = within(&env, 10_000, taken_over(&env, &c, 1));
        let both = select(Box::pin(leaves), Box::pin(recovers));
        let first = beside(&mut serve, both).await;
        assert!(matches!(first, Either::Right(_)), "the unmount did not wait");
    });
}

/// A free mark is evidence enough for a claim, and not for a replay: the program may go on under
/// another name of the disk. So the fence is asked once more when the claim has landed.
#[test]
fn a_claim_that_cannot_be_fenced_is_handed_back() {
    let World { mut env, time, .. } = world();
    let fence = Refusing::put_before(&mut env);
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, c, victim, .. } = death(&env).await;
        let (b, c) = ((b.volume, b.serve), (c.volume, c.serve));
        let story = async {
            sleep(&env, 20_000).await;
            let of = |v: &Volume| (v.counters().takeovers, v.counters().claims_handed_back);
            let (of_b, of_c) = (of(&b.0), of(&c.0));
            assert_eq!(of_b.0 + of_c.0, 0, "replayed without a fence");
            assert!(of_b.1 + of_c.1 > 0, "nobody tried");
            fence.refuses.set(false);
            b.0.getattr(victim).await.expect("what was durable is there");
            assert_eq!(b.0.counters().takeovers + c.0.counters().takeovers, 1);
        };
        beside(join(b.1, c.1), story).await;
    });
}

/// Two tasks of the second claimer waited for the dead host. When the first one's replay had met a
/// write in doubt and kept the claim, the other one took it for a claim that was left over, and
/// finished it. The late write then landed over what came after.
#[test]
fn a_kept_claim_is_not_taken_up_by_who_waited_meanwhile() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, c, victim, .. } = death(&env).await;
        let late =
            Fault::Late { answer: Duration::from_millis(200), landing: Duration::from_secs(30) };
        let (times, body) = (Cell::new(0), victim.addr.plus(1).offset());
        disk.when(move |asked| {
            let is_it = asked.ask == Ask::Write && asked.at == body;
            times.set(times.get() + u32::from(is_it));
            match times.get() {
                1 if is_it => Some(Fault::Fail),
                2 if is_it => Some(late),
                _ => None,
            }
        });
        let stopped = b.serve.await;
        assert!(why(stopped).contains("replay of slot 0 failed"));
        env.fence.leave(b.volume.slot());
        let (root, one) = (c.volume.root(), &c.volume);
        let for_the_root = Box::pin(one.create(root, b"x", file()));
        // Comes while the replay waits for its answer, and sees a claim of its own host.
        let for_the_file = Box::pin(async {
            taken_over(&env, one, 1).await;
            sleep(&env, 100).await;
            one.write(victim, 0, pattern(100, 1)).await
        });
        let waiters = join(
            select(for_the_root, Box::pin(sleep(&env, 20_000))),
            select(for_the_file, Box::pin(sleep(&env, 20_000))),
        );
        beside(c.serve, waiters).await;
        assert_eq!((one.counters().claims_kept, one.counters().takeovers), (1, 1), "only of b");
    });
}

/// After a claim was handed back the host paused for up to 32 s, and recovered no other dead
/// host meanwhile, nor could it be unmounted.
#[test]
fn a_slot_that_cannot_be_recovered_holds_up_no_other() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, mut b, mut c, own, .. } = death(&env).await;
        let journal = journal_of(&disk.ram, &a);
        disk.when(move |asked| {
            (asked.ask == Ask::Read && journal.contains(&asked.at)).then_some(Fault::Fail)
        });
        let handed_back = |of: &Polled| of.volume.counters().claims_handed_back;
        beside(join(&mut b.serve, &mut c.serve), sleep(&env, 20_000)).await;
        assert!(handed_back(&b) + handed_back(&c) > 3, "the pause is long by now");
        env.fence.leave(c.volume.slot());
        let died = env.clock.now();
        let story = async {
            b.volume.getattr(own).await.expect("is recovered");
            b.volume.unmount().await.expect("works");
        };
        assert_eq!(join(b.serve, story).await.0, StopReason::Unmounted);
        let took = env.clock.now().since(died);
        assert!(took < Duration::from_secs(3), "{took:?}");
    });
}

/// The slot of a dead host could be read and not written. Each claim of it was in doubt, looked,
/// and was tried again without end, in the turn of all recoveries: no other dead host was ever
/// recovered by anybody, and nobody could leave.
#[test]
fn a_slot_that_cannot_be_written_holds_up_no_other() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, mut b, mut c, own, .. } = death(&env).await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        disk.when(move |asked| {
            let is_it = asked.ask == Ask::Swap
                && Heartbeat::decode(&asked.new[..RECORD.min(asked.len)], of, slot).is_ok();
            is_it.then_some(Fault::Doubt { lands: false, after: Duration::from_millis(1) })
        });
        beside(join(&mut b.serve, &mut c.serve), sleep(&env, 20_000)).await;
        assert!(disk.doubts.get() > 0, "nobody tried");
        env.fence.leave(c.volume.slot());
        let story = async {
            within(&env, 10_000, b.volume.getattr(own)).await.expect("is recovered");
            within(&env, 10_000, b.volume.unmount()).await.expect("leaves");
        };
        assert_eq!(join(b.serve, story).await.0, StopReason::Unmounted);
        disk.well();
        let d = mount(&env, "d").await;
        left_after(&d, within(&env, 100_000, taken_over(&env, &d, 1))).await;
        check_clean(&env).await;
    });
}

/// A replay that needed more than a minute, because the disk was slow and there was much to put in
/// place, was taken for one that hangs: its host stopped, and the next one kept the claim.
#[test]
fn a_replay_that_goes_on_slowly_does_not_hang() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { mut b, mut c, victim, .. } = death_after(&env, async |a, _, _| {
            for i in 0..100 {
                let name = format!("f{i}");
                a.create(a.root(), name.as_bytes(), file()).await.expect("works");
            }
            a.fsync(a.root()).await.expect("works");
        })
        .await;
        let slow = Duration::from_secs(25);
        disk.when(move |asked| {
            let is_body = asked.ask == Ask::Write && kind_of(asked.new) == Some(kind::INODE);
            is_body.then_some(Fault::Slow(slow))
        });
        let took = recovered_by_either(&env, &mut b, &mut c).await;
        assert!(took > Duration::from_secs(70), "{took:?}: it was not slow");
        disk.well();
        let found = b.volume.getattr(victim);
        beside(join(b.serve, c.serve), found).await.expect("what was durable is there");
    });
}

/// The same where it was slow to read the journal: the deadline counted nothing before the first
/// image was in place. Each claimer stopped, and left the next one two journals to read.
#[test]
fn a_journal_that_is_read_slowly_stops_nobody() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, mut b, mut c, victim, .. } = death(&env).await;
        slow_to_read(&disk, &a, Fault::Slow(Duration::from_secs(25)));
        recovered_by_either(&env, &mut b, &mut c).await;
        disk.well();
        let found = b.volume.getattr(victim);
        beside(join(b.serve, c.serve), found).await.expect("what was durable is there");
    });
}

/// And where it was not read at all: nothing had been written that could land, and still each
/// claimer stopped in turn.
#[test]
fn a_journal_whose_reads_hang_stops_nobody() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, mut b, mut c, own, .. } = death(&env).await;
        slow_to_read(&disk, &a, Fault::Hang);
        beside(join(&mut b.serve, &mut c.serve), sleep(&env, 400_000)).await;
        let handed_back = |of: &Polled| of.volume.counters().claims_handed_back;
        assert!(handed_back(&b) + handed_back(&c) > 2, "nobody tried");
        disk.well();
        let found = async {
            c.volume.getattr(own).await.expect("works on");
            within(&env, 100_000, b.volume.create(b.volume.root(), b"x", file())).await
        };
        beside(join(b.serve, c.serve), found).await.expect("the dead host is recovered");
    });
}

/// How long it takes until one of both has recovered the dead host.
async fn recovered_by_either(env: &Env, b: &mut Polled, c: &mut Polled) -> Duration {
    let began = env.clock.now();
    let recovered = async {
        while b.volume.counters().takeovers + c.volume.counters().takeovers == 0 {
            sleep(env, 100).await;
        }
        env.clock.now().since(began)
    };
    beside(join(&mut b.serve, &mut c.serve), within(env, 600_000, recovered)).await
}

/// The bytes of a host's journal, from its headers on.
fn journal_of(ram: &Ram, of: &Volume) -> Range<u64> {
    let first = journal_headers(ram, of)[0].0;
    first.offset()..first.plus(1020).offset()
}

/// Each read in the ring of this host's journal.
fn slow_to_read(disk: &Moody, of: &Volume, fault: Fault) {
    let (first, _) = journal_headers(&disk.ram, of)[0];
    let ring = first.offset() + (1 << 20)..first.offset() + (4 << 20);
    disk.when(move |asked| (asked.ask == Ask::Read && ring.contains(&asked.at)).then_some(fault));
}

/// Whoever handed a claim back in doubt looked and found the claim of the next one, who had not
/// waited. It took that for a foreign hand, and stopped.
#[test]
fn a_claim_that_is_handed_back_in_doubt_may_be_taken_at_once() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, b, c, .. } = death(&env).await;
        let journal = journal_of(&disk.ram, &a);
        let (slot, of) = (a.slot(), a.superblock().volume);
        let after = Duration::from_secs(2);
        disk.when(move |asked| {
            let hands_back = asked.ask == Ask::Swap
                && Heartbeat::decode(&asked.new[..RECORD.min(asked.len)], of, slot)
                    .is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Dead);
            match asked.ask {
                Ask::Read if journal.contains(&asked.at) => Some(Fault::Fail),
                Ask::Swap if hands_back => Some(Fault::Doubt { lands: true, after }),
                _ => None,
            }
        });
        let one_stops = async { select(b.serve, c.serve).await.factor_first().0 };
        beside(one_stops, sleep(&env, 60_000)).await;
        assert!(disk.doubts.get() > 3, "nobody handed it back");
    });
}

/// Has the first life of `claimer` claim a slot of the volume that `of` had mounted.
fn claim_by_hand(disk: &Moody, of: &Volume, slot: SlotNo, claimer: SlotNo) {
    let (at, volume) = (of.superblock().geometry().slot_offset(slot), of.superblock().volume);
    let mut heartbeat =
        Heartbeat::decode(&disk.ram.get(at, RECORD), volume, slot).expect("a pulse");
    heartbeat.state = HeartbeatState::Claimed;
    heartbeat.claimer = Some(Holder { slot: claimer, incarnation: Incarnation(1) });
    disk.ram.put(at, &heartbeat.encode(volume)[..]);
}

/// Two hosts that reached one disk under two names claimed each other, and both stopped. Whoever
/// looked at one of them looked at its claimer first, and so on without end.
#[test]
fn slots_that_claim_each_other_are_no_endless_walk() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, b, mut c, own, victim } = death(&env).await;
        let (one, other) = (a.slot(), b.volume.slot());
        env.fence.leave(other);
        for (slot, claimer) in [(one, other), (other, one)] {
            claim_by_hand(&disk, &a, slot, claimer);
        }
        let story = async {
            sleep(&env, 20_000).await;
            c.volume.getattr(own).await.expect("works on");
            c.volume.unmount().await.expect("leaves");
        };
        assert_eq!(join(&mut c.serve, story).await.0, StopReason::Unmounted);
        env.fence.leave(c.volume.slot());
        let mended = repair(&env, &Identity::default(), false).await.expect("repairs");
        assert_eq!(mended.len(), 2, "{mended:?}");
        let d = mount(&env, "d").await;
        left_after(&d, async {
            d.getattr(victim).await.expect("what was durable is there");
            within(&env, 100_000, taken_over(&env, &d, 2)).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// A program asked for a file of a dead host, whose recovery began for it, and went away. The claim
/// then looked like one that was left over, with a write of it still under way.
#[test]
fn a_takeover_that_is_dropped_halfway_stops_its_host() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, victim, .. } = death(&env).await;
        spoil(&disk, victim.addr.plus(1), Fault::Hang);
        let asked = async {
            select(b.volume.getattr(victim), Box::pin(sleep(&env, 5_000))).await;
            sleep(&env, 5_000).await;
        };
        let Either::Left((stopped, _)) = select(b.serve, Box::pin(asked)).await else {
            panic!("it went on")
        };
        assert!(why(stopped).contains("given up halfway"));
    });
}

/// A host died while it recovered another one, and its heartbeat rotted. Whoever needed a lock of
/// the first one waited without end.
#[test]
fn nobody_waits_for_a_slot_whose_claimer_is_damaged() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, b, mut c, victim, .. } = death(&env).await;
        claim_by_hand(&disk, &a, a.slot(), b.volume.slot());
        let at = a.superblock().geometry().slot_offset(b.volume.slot());
        let mut bytes = disk.ram.get(at, RECORD);
        bytes[100] ^= 1;
        disk.ram.put(at, &bytes);
        env.fence.leave(b.volume.slot());
        let asked = within(&env, 100_000, c.volume.getattr(victim));
        let refused = beside(&mut c.serve, asked).await.expect_err("nobody can recover it");
        assert_eq!(refused.kind, Kind::Corrupt, "{refused}");
    });
}

/// A recovery that ended its host each time left a chain of a hundred claims. Whoever looked at the
/// first of them went from claimer to claimer, one call within the other, until its stack was full:
/// nobody could mount the volume.
#[test]
fn a_chain_of_dead_claimers_as_long_as_the_table_is_recovered() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        let slots = 1024;
        formatted_as(
            &env,
            Sizes { group_blocks: Some(1024), slot_count: Some(slots), ..Sizes::default() },
        )
        .await;
        let a = mount(&env, "a").await;
        let (sb, life) = (a.superblock(), Incarnation(1));
        let dead: Vec<_> = (0..slots).map(SlotNo).filter(|slot| *slot != a.slot()).collect();
        for (i, slot) in dead.iter().enumerate() {
            let claimer = dead.get(i + 1).map(|next| Holder { slot: *next, incarnation: life });
            let state =
                if claimer.is_some() { HeartbeatState::Claimed } else { HeartbeatState::Dead };
            let heartbeat = Heartbeat { state, claimer, ..Heartbeat::free(*slot, life, 7) };
            disk.ram.put(sb.geometry().slot_offset(*slot), &heartbeat.encode(sb.volume)[..]);
        }
        left_after(&a, within(&env, 600_000, taken_over(&env, &a, dead.len() as u64))).await;
        check_clean(&env).await;
    });
}

/// The second claimer of a dead host kept its claim, as it has to while a write of its may land.
/// Who waited on a third host for what the dead one had locked waited on when that host was to be
/// unmounted, and it never was.
#[test]
fn who_leaves_waits_for_no_claim_that_is_kept_elsewhere() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { b, mut c, victim, .. } = death(&env).await;
        spoil(&disk, victim.addr.plus(1), Fault::Fail);
        assert!(why(b.serve.await).contains("replay of slot 0 failed"));
        env.fence.leave(b.volume.slot());
        let d = beside(&mut c.serve, async {
            while c.volume.counters().claims_kept == 0 {
                sleep(&env, 100).await;
            }
            mount(&env, "d").await
        })
        .await;
        let story = async {
            let waits = async {
                d.create(d.root(), b"x", file()).await.expect_err("its directory stays locked")
            };
            let leaves = async {
                sleep(&env, 100_000).await;
                within(&env, 60_000, d.unmount()).await.expect("leaves");
            };
            join(waits, leaves).await.0
        };
        let (ended, refused) = beside(&mut c.serve, join(d.serve(), story)).await;
        assert_eq!((ended, refused.kind), (StopReason::Unmounted, Kind::Busy), "{refused}");
    });
}

/// Who claimed a dead host was recovered, and whoever came into his slot then was claimed from the
/// dead one's slot. That is no circle: the first claim is void. The second one waited a minute.
#[test]
fn a_claim_of_a_life_that_is_over_is_no_part_of_a_circle() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let Death { a, b, mut c, .. } = death(&env).await;
        let (one, other) = (a.slot(), b.volume.slot());
        env.fence.leave(other);
        claim_by_hand(&disk, &a, one, other);
        let (sb, claimer) = (a.superblock(), Some(a.me()));
        let next = Heartbeat {
            state: HeartbeatState::Claimed,
            claimer,
            ..Heartbeat::free(other, Incarnation(2), 7)
        };
        disk.ram.put(sb.geometry().slot_offset(other), &next.encode(sb.volume)[..]);
        let recovered = within(&env, 30_000, taken_over(&env, &c.volume, 2));
        beside(&mut c.serve, recovered).await;
    });
}
