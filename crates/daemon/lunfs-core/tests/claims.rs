//! Claims of dead hosts' slots when the LUN fails during replay.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use crate::support::crash::{Crash, break_block, crash, crash_after};
use crate::support::*;
use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, Identity, Kind, MountOptions, SetAttr, StopReason, Volume};
use lunfs_format::{Heartbeat, HeartbeatState, Holder, Incarnation, SECTOR, Sizes, SlotNo, kind};

/// The hung writes may still land, so the claim cannot be handed back. The next claimer fences this
/// one first.
#[test]
fn a_claimer_self_fences_when_replay_exceeds_its_deadline() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { b, victim, .. } = crash(env).await;
        break_block(lun, victim.addr.plus(1), Fault::Hang);
        let began = env.clock.now();
        let stopped = b.serve.await;
        let b = b.volume;
        assert!(fence_reason(stopped).contains("overran its deadline"));
        let took = env.clock.now().since(began);
        assert!(took > Duration::from_secs(60) && took < Duration::from_secs(75), "{took:?}");
        assert_eq!(b.counters().claims_handed_back, 0);
    });
}

/// One unwritable block made every host self-fence in turn. The first claimer still does, since its
/// path may be at fault; the second keeps the claim and continues.
#[test]
fn an_unwritable_block_fences_only_the_first_claimer() {
    only_first_claimer_self_fences(Fault::Fail);
}

/// When each write took over a minute, every claimer exceeded its deadline and self-fenced.
#[test]
fn a_block_whose_writes_hang_fences_only_the_first_claimer() {
    only_first_claimer_self_fences(Fault::Hang);
}

fn only_first_claimer_self_fences(fault: Fault) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, b, c, own, victim } = crash(env).await;
        break_block(lun, victim.addr.plus(1), fault);
        let stopped = b.serve.await;
        assert!(fence_reason(stopped).contains("replay of slot 0 failed"));
        env.fence.release_liveness_lock(b.volume.slot());

        let (c, mut serving) = (c.volume, c.serve);
        let d = while_serving(&mut serving, async {
            while c.counters().claims_kept == 0 {
                sleep(env, 100).await;
            }
            sleep(env, 100_000).await;
            assert_eq!((c.counters().claims_kept, c.counters().claims_handed_back), (1, 0));
            c.data.write(own, 0, pattern(10_000, 1)).await.expect("the host still works");
            c.data.fsync(own).await.expect("the host still works");
            mount(env, "d").await
        })
        .await;
        // A live host does not lose a kept claim, and does not free its own slot on unmount.
        let scenario = async {
            sleep(env, 100_000).await;
            assert_eq!(d.counters().takeovers + d.counters().claims_after_claimer, 0);
            let left = c.unmount().await.expect_err("its writes may land");
            assert!(left.what.contains("may still land"), "{left}");
        };
        let mut serving_d = Box::pin(d.serve());
        let (left, ()) = while_serving(&mut serving_d, join(serving, scenario)).await;
        assert!(fence_reason(left).contains("have to take this host over"));
        env.fence.release_liveness_lock(c.slot());
        lun.clear_rules();

        let scenario = async {
            d.files.getattr(victim).await.expect("synced file survives");
            assert_eq!(d.data.read(own, 0, 1 << 20).await.expect("read"), pattern(10_000, 1));
            assert_eq!(d.counters().takeovers, 2, "{} and {}", a.slot(), c.slot());
            d.unmount().await.expect("unmount");
        };
        assert_eq!(join(serving_d, scenario).await.0, StopReason::Unmounted);
        check_clean(env).await;
    });
}

/// A joining host without room for a journal recovered dead hosts and kept one claim after a failed
/// replay write. It then freed its slot, which promises that none of its writes can land. The next
/// host replayed the same journal with that write still outstanding.
#[test]
fn a_joiner_that_keeps_a_claim_does_not_free_its_slot() {
    on_lun(DEFAULT_SIZE, async |env, lun| {
        // Too few groups to reserve one for journals.
        let sizes = Sizes { group_blocks: Some(4096), ..Sizes::default() };
        mkfs_with(env, sizes).await;
        let Crash { a, b, c, victim, .. } = crash_after(env, async |a, c, (victim, own)| {
            a.sync().await.expect("sync");
            let all = 1 << 40;
            c.files
                .setattr(own, SetAttr { size: Some(all), ..SetAttr::default() })
                .await
                .expect("setattr");
            let allocate = Fallocate::Allocate { keep_size: true };
            let full =
                c.data.fallocate(own, 0, all, allocate).await.expect_err("exceeds the volume");
            assert_eq!(full.kind, Kind::NoSpace);
            c.sync().await.expect("sync");
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            a.files.setattr(victim, set).await.expect("setattr");
            a.data.fsync(victim).await.expect("fsync");
        })
        .await;
        let c = c.volume;
        env.fence.release_liveness_lock(c.slot());
        break_block(lun, victim.addr.plus(1), Fault::Fail);
        assert!(fence_reason(b.serve.await).contains("replay of slot 0 failed"));
        env.fence.release_liveness_lock(b.volume.slot());
        drop((a, b.volume, c));

        let identity = Identity { run: [77; 16], ..Identity::default() };
        let machines = lunfs_core::Machines::Several;
        let options = MountOptions { name: "d".into(), read_only: false, machines, identity };
        let refused = Volume::mount(env.clone(), options).await.map(drop);
        let refused = refused.expect_err("it keeps a claim");
        assert!(refused.what.contains("may still land"), "{refused}");
        let sb = lunfs_core::read_superblock(env).await.expect("read_superblock");
        let sector = lun.get(sb.geometry().slot_offset(SlotNo(3)), SECTOR);
        let own = Heartbeat::decode(&sector, sb.volume, SlotNo(3)).expect("a heartbeat");
        assert_eq!((own.name.as_str(), own.state), ("d", HeartbeatState::Joining));
    });
}

/// A liveness lock is local to one boot. It cannot show a process on a cloned machine with the same
/// machine id.
#[test]
fn a_free_liveness_lock_proves_nothing_about_another_boot() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, sb) = (SlotNo(1), a.superblock());
        let at = sb.geometry().slot_offset(slot);
        // A host on the clone joined at the same time.
        let mut elsewhere = Heartbeat {
            state: HeartbeatState::Live,
            boot: [9; 16],
            timing: sb.timing,
            ..Heartbeat::free(slot, Incarnation(1), 1)
        };
        served(&[&a], async {
            for _ in 0..60 {
                elsewhere.counter += 1;
                lun.put(at, &elsewhere.encode(sb.volume)[..]);
                sleep(env, 1_000).await;
                assert_eq!(lun.get(at, SECTOR), elsewhere.encode(sb.volume)[..]);
            }
        })
        .await;
        assert_eq!(a.counters().takeovers, 0);
    });
}

/// Unmount excluded recoveries from its start. Its write-back could wait for a dead host's lock,
/// which this host could then never recover.
#[test]
fn write_back_during_unmount_does_not_block_recovery() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { c, own, .. } = crash(env).await;
        let (c, mut serve) = (c.volume, c.serve);
        let leaves = async {
            c.data.write(own, 0, pattern(5000, 1)).await.expect("write");
            // The first flush of the write-back hangs.
            let is_first = Cell::new(true);
            lun.set_rule(move |request| {
                (request.op == Op::Flush && is_first.replace(false)).then_some(Fault::Hang)
            });
            c.unmount().await
        };
        let recovers = within(env, 10_000, wait_for_takeovers(env, &c, 1));
        let both = select(Box::pin(leaves), Box::pin(recovers));
        let first = while_serving(&mut serve, both).await;
        assert!(matches!(first, Either::Right(_)), "the unmount did not wait");
    });
}

/// A free liveness lock justifies a claim but not a replay: the process may still run under another
/// device name of the LUN. So the host fences again after claiming.
#[test]
fn a_claim_is_handed_back_when_fencing_fails() {
    let World { mut env, time, .. } = world();
    let fence = FailingFence::install(&mut env);
    block_on(&time, async {
        mkfs(&env).await;
        let Crash { b, c, victim, .. } = crash(&env).await;
        let (b, c) = ((b.volume, b.serve), (c.volume, c.serve));
        let scenario = async {
            sleep(&env, 20_000).await;
            let of = |v: &Volume| (v.counters().takeovers, v.counters().claims_handed_back);
            let (of_b, of_c) = (of(&b.0), of(&c.0));
            assert_eq!(of_b.0 + of_c.0, 0, "replayed without a fence");
            assert!(of_b.1 + of_c.1 > 0, "no attempt was made");
            fence.refuses.set(false);
            b.0.files.getattr(victim).await.expect("synced file survives");
            assert_eq!(b.0.counters().takeovers + c.0.counters().takeovers, 1);
        };
        while_serving(join(b.1, c.1), scenario).await;
    });
}

/// Two tasks of the second claimer waited for the dead host. The first kept the claim after a write
/// in doubt; the second mistook the claim for a leftover and finished the recovery. The late write
/// then overwrote newer data.
#[test]
fn a_waiting_task_does_not_resume_a_kept_claim() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { b, c, victim, .. } = crash(env).await;
        let late =
            Fault::Late { error: Duration::from_millis(200), landing: Duration::from_secs(30) };
        let (times, inode) = (Cell::new(0), victim.addr.plus(1).offset());
        lun.set_rule(move |request| {
            let matches = request.op == Op::Write && request.at == inode;
            times.set(times.get() + u32::from(matches));
            match times.get() {
                1 if matches => Some(Fault::Fail),
                2 if matches => Some(late),
                _ => None,
            }
        });
        let stopped = b.serve.await;
        assert!(fence_reason(stopped).contains("replay of slot 0 failed"));
        env.fence.release_liveness_lock(b.volume.slot());
        let (root, one) = (c.volume.root(), &c.volume);
        let for_the_root = Box::pin(one.dirs.create(root, b"x", file()));
        // Arrives while the replay write is in flight and finds its own host's claim.
        let for_the_file = Box::pin(async {
            wait_for_takeovers(env, one, 1).await;
            sleep(env, 100).await;
            one.data.write(victim, 0, pattern(100, 1)).await
        });
        let waiters = join(
            select(for_the_root, Box::pin(sleep(env, 20_000))),
            select(for_the_file, Box::pin(sleep(env, 20_000))),
        );
        while_serving(c.serve, waiters).await;
        assert_eq!((one.counters().claims_kept, one.counters().takeovers), (1, 1), "only of b");
    });
}

/// After handing a claim back, the host paused for up to 32 s, during which it could neither
/// recover other hosts nor unmount.
#[test]
fn an_unrecoverable_slot_does_not_delay_others() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, mut b, mut c, own, .. } = crash(env).await;
        let journal = journal_of(lun, &a);
        lun.set_rule(move |request| {
            (request.op == Op::Read && journal.contains(&request.at)).then_some(Fault::Fail)
        });
        let handed_back = |of: &Host| of.volume.counters().claims_handed_back;
        while_serving(join(&mut b.serve, &mut c.serve), sleep(env, 20_000)).await;
        assert!(handed_back(&b) + handed_back(&c) > 3, "the pause is long by now");
        env.fence.release_liveness_lock(c.volume.slot());
        let died = env.clock.now();
        let scenario = async {
            b.volume.files.getattr(own).await.expect("is recovered");
            b.volume.unmount().await.expect("unmount");
        };
        assert_eq!(join(b.serve, scenario).await.0, StopReason::Unmounted);
        let took = env.clock.now().since(died);
        assert!(took < Duration::from_secs(3), "{took:?}");
    });
}

/// A dead host's slot was readable but not writable. Each claim was in doubt and retried for ever
/// while excluding other recoveries, so no host could recover another one or unmount.
#[test]
fn an_unwritable_slot_does_not_delay_others() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, mut b, mut c, own, .. } = crash(env).await;
        let (slot, of) = (a.slot(), a.superblock().volume);
        lun.set_rule(move |request| {
            let matches = request.op == Op::CompareAndWrite
                && Heartbeat::decode(&request.data[..SECTOR.min(request.len)], of, slot).is_ok();
            matches.then_some(Fault::InDoubt { lands: false, after: Duration::from_millis(1) })
        });
        while_serving(join(&mut b.serve, &mut c.serve), sleep(env, 20_000)).await;
        assert!(lun.stats().in_doubt > 0, "no attempt was made");
        env.fence.release_liveness_lock(c.volume.slot());
        let scenario = async {
            within(env, 10_000, b.volume.files.getattr(own)).await.expect("is recovered");
            within(env, 10_000, b.volume.unmount()).await.expect("leaves");
        };
        assert_eq!(join(b.serve, scenario).await.0, StopReason::Unmounted);
        lun.clear_rules();
        let d = mount(env, "d").await;
        then_unmount(&d, within(env, 100_000, wait_for_takeovers(env, &d, 1))).await;
        check_clean(env).await;
    });
}

/// A large replay on a slow LUN took over a minute and was treated as hung: its host self-fenced,
/// and the next one kept the claim.
#[test]
fn a_slow_replay_is_not_treated_as_hung() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { mut b, mut c, victim, .. } = crash_after(env, async |a, _, _| {
            for i in 0..100 {
                let name = format!("f{i}");
                a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create");
            }
            a.data.fsync(a.root()).await.expect("fsync");
        })
        .await;
        let slow = Duration::from_secs(25);
        lun.set_rule(move |request| {
            let is_inode = request.writes(kind::INODE);
            is_inode.then_some(Fault::Slow(slow))
        });
        let took = recovered_by_either(env, &mut b, &mut c).await;
        assert!(took > Duration::from_secs(70), "{took:?}: it was not slow");
        lun.clear_rules();
        let found = b.volume.files.getattr(victim);
        while_serving(join(b.serve, c.serve), found).await.expect("synced file survives");
    });
}

/// Reading the journal did not count as progress towards the deadline. Each claimer self-fenced and
/// left the next one two journals to read.
#[test]
fn slow_journal_reads_cause_no_self_fence() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, mut b, mut c, victim, .. } = crash(env).await;
        fault_ring_reads(lun, &a, Fault::Slow(Duration::from_secs(25)));
        recovered_by_either(env, &mut b, &mut c).await;
        lun.clear_rules();
        let found = b.volume.files.getattr(victim);
        while_serving(join(b.serve, c.serve), found).await.expect("synced file survives");
    });
}

/// Each claimer self-fenced in turn, although none had submitted a write.
#[test]
fn hung_journal_reads_cause_no_self_fence() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, mut b, mut c, own, .. } = crash(env).await;
        fault_ring_reads(lun, &a, Fault::Hang);
        while_serving(join(&mut b.serve, &mut c.serve), sleep(env, 400_000)).await;
        let handed_back = |of: &Host| of.volume.counters().claims_handed_back;
        assert!(handed_back(&b) + handed_back(&c) > 2, "no attempt was made");
        lun.clear_rules();
        let found = async {
            c.volume.files.getattr(own).await.expect("the host still works");
            within(env, 100_000, b.volume.dirs.create(b.volume.root(), b"x", file())).await
        };
        while_serving(join(b.serve, c.serve), found).await.expect("the dead host is recovered");
    });
}

/// Returns the time until either host has recovered the dead one.
async fn recovered_by_either(env: &Env, b: &mut Host, c: &mut Host) -> Duration {
    let began = env.clock.now();
    let recovered = async {
        while b.volume.counters().takeovers + c.volume.counters().takeovers == 0 {
            sleep(env, 100).await;
        }
        env.clock.now().since(began)
    };
    while_serving(join(&mut b.serve, &mut c.serve), within(env, 600_000, recovered)).await
}

/// The byte range of a host's journal, starting at its headers.
fn journal_of(lun: &MemoryLun, of: &Volume) -> Range<u64> {
    let first = journal_headers(lun, of)[0].0;
    first.offset()..first.plus(1020).offset()
}

/// Injects `fault` into reads of this host's journal ring.
fn fault_ring_reads(lun: &MemoryLun, of: &Volume, fault: Fault) {
    let (first, _) = journal_headers(lun, of)[0];
    let ring = first.offset() + (1 << 20)..first.offset() + (4 << 20);
    lun.set_rule(move |request| {
        (request.op == Op::Read && ring.contains(&request.at)).then_some(fault)
    });
}

/// A host handed a claim back in doubt, reread the slot and found the next host's claim. It took
/// that for an illegal change and self-fenced.
#[test]
fn a_claim_handed_back_in_doubt_may_be_taken_at_once() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, b, c, .. } = crash(env).await;
        let journal = journal_of(lun, &a);
        let (slot, of) = (a.slot(), a.superblock().volume);
        let after = Duration::from_secs(2);
        lun.set_rule(move |request| {
            let hands_back = request.op == Op::CompareAndWrite
                && Heartbeat::decode(&request.data[..SECTOR.min(request.len)], of, slot)
                    .is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Dead);
            match request.op {
                Op::Read if journal.contains(&request.at) => Some(Fault::Fail),
                Op::CompareAndWrite if hands_back => Some(Fault::InDoubt { lands: true, after }),
                _ => None,
            }
        });
        let one_stops = async { select(b.serve, c.serve).await.factor_first().0 };
        while_serving(one_stops, sleep(env, 60_000)).await;
        assert!(lun.stats().in_doubt > 3, "the claim was not handed back");
    });
}

/// Marks `slot` as claimed by the first incarnation of `claimer`.
fn forge_claim(lun: &MemoryLun, of: &Volume, slot: SlotNo, claimer: SlotNo) {
    let (at, volume) = (of.superblock().geometry().slot_offset(slot), of.superblock().volume);
    let mut heartbeat = Heartbeat::decode(&lun.get(at, SECTOR), volume, slot).expect("decode");
    heartbeat.state = HeartbeatState::Claimed;
    heartbeat.claimer = Some(Holder { slot: claimer, incarnation: Incarnation(1) });
    lun.put(at, &heartbeat.encode(volume)[..]);
}

/// Two hosts that reached one LUN under two names claimed each other, and both self-fenced.
/// Recovery follows the claimer first, so it looped for ever.
#[test]
fn a_claim_cycle_does_not_loop_and_can_be_repaired() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, b, mut c, own, victim } = crash(env).await;
        let (one, other) = (a.slot(), b.volume.slot());
        env.fence.release_liveness_lock(other);
        for (slot, claimer) in [(one, other), (other, one)] {
            forge_claim(lun, &a, slot, claimer);
        }
        let scenario = async {
            sleep(env, 20_000).await;
            c.volume.files.getattr(own).await.expect("the host still works");
            c.volume.unmount().await.expect("unmount");
        };
        assert_eq!(join(&mut c.serve, scenario).await.0, StopReason::Unmounted);
        env.fence.release_liveness_lock(c.volume.slot());
        let repairs = repaired(env).await;
        assert_eq!(repairs.len(), 2, "{repairs:?}");
        let d = mount(env, "d").await;
        then_unmount(&d, async {
            d.files.getattr(victim).await.expect("synced file survives");
            within(env, 100_000, wait_for_takeovers(env, &d, 2)).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// An operation started a takeover and was cancelled. The claim then looked like a leftover,
/// although one of its writes was in flight.
#[test]
fn a_cancelled_takeover_self_fences() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { b, victim, .. } = crash(env).await;
        break_block(lun, victim.addr.plus(1), Fault::Hang);
        let request = async {
            select(b.volume.files.getattr(victim), Box::pin(sleep(env, 5_000))).await;
            sleep(env, 5_000).await;
        };
        let Either::Left((stopped, _)) = select(b.serve, Box::pin(request)).await else {
            panic!("the host did not self-fence")
        };
        assert!(fence_reason(stopped).contains("given up halfway"));
    });
}

/// A host died while recovering another, and its heartbeat was then corrupted. Operations that
/// needed a lock of the first dead host hung.
#[test]
fn waiters_fail_when_the_slot_of_the_claimer_is_damaged() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, b, mut c, victim, .. } = crash(env).await;
        forge_claim(lun, &a, a.slot(), b.volume.slot());
        let at = a.superblock().geometry().slot_offset(b.volume.slot());
        let mut bytes = lun.get(at, SECTOR);
        bytes[100] ^= 1;
        lun.put(at, &bytes);
        env.fence.release_liveness_lock(b.volume.slot());
        let request = within(env, 100_000, c.volume.files.getattr(victim));
        let refused = while_serving(&mut c.serve, request).await.expect_err("unrecoverable");
        assert_eq!(refused.kind, Kind::Corrupt, "{refused}");
    });
}

/// A recovery that killed each claimer left a chain of a hundred claims. Following it recursively
/// overflowed the stack on every mount.
#[test]
fn a_chain_of_dead_claimers_as_long_as_the_table_is_recovered() {
    on_lun(DEFAULT_SIZE, async |env, lun| {
        let slots = 1024;
        mkfs_with(
            env,
            Sizes { group_blocks: Some(1024), slot_count: Some(slots), ..Sizes::default() },
        )
        .await;
        let a = mount(env, "a").await;
        let (sb, incarnation) = (a.superblock(), Incarnation(1));
        let dead: Vec<_> = (0..slots).map(SlotNo).filter(|slot| *slot != a.slot()).collect();
        for (i, slot) in dead.iter().enumerate() {
            let claimer = dead.get(i + 1).map(|next| Holder { slot: *next, incarnation });
            let state =
                if claimer.is_some() { HeartbeatState::Claimed } else { HeartbeatState::Dead };
            let heartbeat = Heartbeat { state, claimer, ..Heartbeat::free(*slot, incarnation, 7) };
            lun.put(sb.geometry().slot_offset(*slot), &heartbeat.encode(sb.volume)[..]);
        }
        then_unmount(&a, within(env, 600_000, wait_for_takeovers(env, &a, dead.len() as u64)))
            .await;
        check_clean(env).await;
    });
}

/// The second claimer kept its claim. An operation on a third host waited for a lock of the dead
/// host and blocked that host's unmount for ever.
#[test]
fn unmount_does_not_wait_for_a_claim_kept_by_another_host() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { b, mut c, victim, .. } = crash(env).await;
        break_block(lun, victim.addr.plus(1), Fault::Fail);
        assert!(fence_reason(b.serve.await).contains("replay of slot 0 failed"));
        env.fence.release_liveness_lock(b.volume.slot());
        let d = while_serving(&mut c.serve, async {
            while c.volume.counters().claims_kept == 0 {
                sleep(env, 100).await;
            }
            mount(env, "d").await
        })
        .await;
        let scenario = async {
            let waits = async {
                d.dirs.create(d.root(), b"x", file()).await.expect_err("its directory stays locked")
            };
            let leaves = async {
                sleep(env, 100_000).await;
                within(env, 60_000, d.unmount()).await.expect("leaves");
            };
            join(waits, leaves).await.0
        };
        let (ended, refused) = while_serving(&mut c.serve, join(d.serve(), scenario)).await;
        assert_eq!((ended, refused.kind), (StopReason::Unmounted, Kind::Busy), "{refused}");
    });
}

/// A claimer was recovered, and the next incarnation of its slot was claimed from the dead host's
/// slot. The first claim is stale, but this was treated as a cycle and delayed by a minute.
#[test]
fn a_stale_claim_is_not_part_of_a_cycle() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let Crash { a, b, mut c, .. } = crash(env).await;
        let (one, other) = (a.slot(), b.volume.slot());
        env.fence.release_liveness_lock(other);
        forge_claim(lun, &a, one, other);
        let (sb, claimer) = (a.superblock(), Some(a.me()));
        let next = Heartbeat {
            state: HeartbeatState::Claimed,
            claimer,
            ..Heartbeat::free(other, Incarnation(2), 7)
        };
        lun.put(sb.geometry().slot_offset(other), &next.encode(sb.volume)[..]);
        let recovered = within(env, 30_000, wait_for_takeovers(env, &c.volume, 2));
        while_serving(&mut c.serve, recovered).await;
    });
}
