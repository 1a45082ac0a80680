//! How long an operation waits for a lock whose holder does not answer, and how the wait ends.
//!
//! In all tests, the *holder* is the host in slot 0, and the *waiter* is an operation of the host
//! in slot 1. A test stages the holder's fate by editing its heartbeat. Releasing its liveness lock
//! stands for the exit of its process. All times are virtual milliseconds.

use std::ops::Range;

use futures_util::future::join;
use lunfs_core::env::IoError;
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest, Volume};
use lunfs_format::HeartbeatState::{Dead, Free};
use lunfs_format::{
    BellState, DOORBELLS, Doorbell, Incarnation, LOCK_LAST, LockCall, RangeMode, SECTOR, SlotNo,
};

use super::fixture::*;
use crate::support::*;

const HOLDER: u32 = 0;
const WAITER: u32 = 1;
/// A third host, which exists only as a heartbeat.
const CLAIMER: u32 = 2;

/// Mounts both hosts. The holder then hangs with the lock of the root directory and a flock on a
/// file. Returns the waiter's host and that file.
async fn with_hung_holder(rig: &Rig) -> (Host, FileId) {
    let holder = mount(&rig.env, "holder").await;
    let mut host = rig.host().await;
    let flocked = while_serving(join(holder.serve(), &mut host.serve), async {
        let id = holder.dirs.create(holder.root(), b"f", file()).await.expect("create").id;
        try_flock(&holder, id).await.expect("flock");
        assert_eq!(try_flock(&host.volume, id).await.expect_err("locked").kind, Kind::Locked);
        holder.dirs.create(holder.root(), b"g", file()).await.expect("locks the root");
        holder.sync().await.expect("sync");
        id
    })
    .await;
    (host, flocked)
}

/// Like `flock(LOCK_EX | LOCK_NB)`.
async fn try_flock(volume: &Volume, file: FileId) -> lunfs_core::Result<()> {
    let range = RangeRequest {
        first: 0,
        last: LOCK_LAST,
        id: 7,
        handle: 7,
        pid: 1,
        call: LockCall::Flock,
        mode: RangeMode::Write,
    };
    volume.file_locks.lock_range(file, &range, &LockWaiter::new(false)).await
}

/// Creates a file, which needs the lock of the root directory.
async fn create_in_root(host: &mut Host) -> lunfs_core::Result<()> {
    let create = host.volume.dirs.create(host.volume.root(), b"x", file());
    while_serving(&mut host.serve, create).await.map(drop)
}

fn end_holder_process(rig: &Rig) {
    rig.env.fence.release_liveness_lock(SlotNo(HOLDER));
}

/// The offset of an entry of the holder's doorbell, through which other hosts request its locks.
fn doorbell_offset(rig: &Rig, entry: u32) -> u64 {
    rig.sb.geometry().doorbell_offset(SlotNo(HOLDER), entry)
}

/// Writes a pending request for `file` into the doorbell, for this incarnation of the holder.
fn put_request(rig: &Rig, entry: u32, file: FileId, target_incarnation: Incarnation) {
    let bell = Doorbell {
        state: BellState::Rung,
        target_incarnation,
        locks: vec![file.addr],
        ..Doorbell::empty(1)
    };
    rig.lun
        .put(doorbell_offset(rig, entry), &bell.encode(rig.sb.volume, SlotNo(HOLDER), entry)[..]);
}

/// The entry of the holder's doorbell that a request to the LUN addresses.
fn doorbell_entry_of(rig: &Rig, request: &Request) -> Option<u32> {
    (0..DOORBELLS).find(|entry| doorbell_offset(rig, *entry) == request.at)
}

/// A fate of the holder, and the answer to a flock that conflicts with the holder's.
struct Conflict {
    fate: &'static str,
    stage: fn(&Rig),
    waits_ms: Range<u64>,
    is_granted: bool,
}

const CONFLICTS: [Conflict; 6] = [
    Conflict { fate: "it seems alive", stage: |_| (), waits_ms: 0..50, is_granted: false },
    Conflict {
        fate: "it has exited",
        stage: end_holder_process,
        waits_ms: 0..100,
        is_granted: true,
    },
    Conflict {
        fate: "it has exited, and had a parent process",
        stage: |rig| {
            rig.edit(HOLDER, |heartbeat| heartbeat.has_parent = true);
            end_holder_process(rig);
        },
        waits_ms: 400..600,
        is_granted: true,
    },
    Conflict {
        fate: "it is marked dead, but its process cannot be killed",
        stage: |rig| {
            rig.edit(HOLDER, |heartbeat| heartbeat.state = Dead);
            rig.fence.immortal.set(Some(HOLDER));
        },
        waits_ms: 0..50,
        is_granted: false,
    },
    Conflict {
        fate: "it is marked dead, but another process has locked the write unit of its slot",
        stage: |rig| {
            rig.edit(HOLDER, |heartbeat| heartbeat.state = Dead);
            rig.fence.blocked.set(Some(HOLDER));
        },
        waits_ms: 24_000..24_300,
        is_granted: false,
    },
    Conflict {
        fate: "it has exited, and its slot is damaged",
        stage: |rig| {
            end_holder_process(rig);
            rig.corrupt(HOLDER);
        },
        waits_ms: 0..50,
        is_granted: false,
    },
];

#[test]
fn a_conflict_waits_only_while_a_recovery_of_the_holder_is_in_prospect() {
    for Conflict { fate, stage, waits_ms, is_granted } in CONFLICTS {
        println!("the holder: {fate}");
        with_rig(async |rig| {
            let (host, flocked) = with_hung_holder(rig).await;
            stage(rig);
            let waiter = rig.takes(waits_ms, try_flock(&host.volume, flocked));
            let refusal = while_serving(host.serve, waiter).await.err().map(|e| e.kind);
            assert_eq!(refusal, (!is_granted).then_some(Kind::Locked));
        });
    }
}

#[test]
fn a_waiter_fails_after_the_silence_timeout_and_the_next_one_triggers_a_retry() {
    with_rig(async |rig| {
        let (mut host, _) = with_hung_holder(rig).await;
        rig.edit(HOLDER, |heartbeat| {
            heartbeat.state = Dead;
            heartbeat.claim_attempts = 6;
        });
        rig.fence.immortal.set(Some(HOLDER));
        // Three waiters in turn. Each causes one more claim, whose fence fails.
        for (waits_ms, claims) in [(12_000..12_500, 1), (0..500, 2), (900..1500, 3)] {
            assert_outcome(
                rig.takes(waits_ms, create_in_root(&mut host)).await,
                Err("it still runs"),
            );
            assert_eq!(logged("claim"), claims);
        }
    });
}

#[test]
fn a_waiter_fails_once_a_live_claimer_has_missed_two_deadlines() {
    with_rig(async |rig| {
        let (mut host, _) = with_hung_holder(rig).await;
        rig.edit(HOLDER, |heartbeat| claim_by(heartbeat, CLAIMER));
        rig.hung(CLAIMER, |_| ());
        let waiter = async {
            // The waiter starts shortly before the claimer misses its second deadline.
            rig.serve(&mut host, 118_000).await.expect("healthy");
            rig.takes(2000..4000, create_in_root(&mut host)).await
        };
        assert_outcome(
            while_serving(rig.keep_alive(CLAIMER), waiter).await,
            Err("is not finishing"),
        );
    });
}

#[test]
fn a_waiter_fails_once_damage_or_a_claim_cycle_has_lasted_for_the_silence_timeout() {
    with_rig(async |rig| {
        let (mut host, _) = with_hung_holder(rig).await;

        // The holder's slot is damaged.
        let intact = rig.lun.get(rig.offset(HOLDER), SECTOR);
        rig.corrupt(HOLDER);
        rig.serve_until(&mut host, 0..2000, || logged("slot_damaged") == 1).await;
        let refused = rig.takes(11_900..12_500, create_in_root(&mut host)).await;
        assert_eq!(refused.expect_err("damaged").kind, Kind::Corrupt);
        rig.lun.put(rig.offset(HOLDER), &intact);

        // The holder and the claimer have claimed each other.
        rig.edit(HOLDER, |heartbeat| claim_by(heartbeat, CLAIMER));
        rig.crashed(CLAIMER, |heartbeat| claim_by(heartbeat, HOLDER));
        assert_outcome(
            rig.takes(12_000..14_000, create_in_root(&mut host)).await,
            Err("each other"),
        );
        assert_eq!(logged("slot_damaged"), 1);
        assert_eq!(logged("claimed_in_a_circle"), 2);
    });
}

#[test]
fn a_request_takes_the_next_doorbell_entry_that_is_stale_or_unused_and_writable() {
    with_rig(async |rig| {
        let (mut host, _) = with_hung_holder(rig).await;
        // Entries 0 and 4 are stale: they address another incarnation. Entry 2 is damaged, and all
        // others hold pending requests.
        for entry in 0..DOORBELLS {
            let target = Incarnation(if [0, 4].contains(&entry) { 9 } else { 1 });
            put_request(rig, entry, host.volume.root(), target);
        }
        rig.lun.put(doorbell_offset(rig, 2), &[0xEE; SECTOR]);
        // The write to entry 4 is refused. The write unit of a dead host holds no heartbeat that
        // matters, so the waiter may go on to the next entry.
        end_holder_process(rig);
        rig.inject(Op::CompareAndWrite, doorbell_offset(rig, 4), Fault::StrayUnit);
        rig.lun.start_log();
        rig.takes(0..100, create_in_root(&mut host))
            .await
            .expect("the holder is recovered at once");
        let writes =
            rig.submitted().into_iter().filter(|request| request.op == Op::CompareAndWrite);
        let tried: Vec<_> = writes.filter_map(|write| doorbell_entry_of(rig, &write)).collect();
        assert_eq!(tried, [4, 0]);
    });
}

#[test]
fn a_self_fence_during_replay_keeps_the_claim_and_reaches_the_waiter_with_its_first_reason() {
    for write_fails in [true, false] {
        with_rig(async |rig| {
            let (Host { volume, serve }, flocked) = with_hung_holder(rig).await;
            end_holder_process(rig);
            // The waiter replays the holder's journal, and stalls at the root's inode.
            rig.inject(Op::Write, volume.root().addr.plus(1).offset(), Fault::Hold);
            let mut waiter = Box::pin(try_flock(&volume, flocked));
            let [write] = while_serving(&mut waiter, rig.lun.wait_held()).await;
            while_serving(&mut waiter, sleep(&rig.env, 100)).await;
            // The waiter's own host is claimed meanwhile, and fences itself.
            rig.edit(WAITER, |heartbeat| claim_by(heartbeat, CLAIMER));
            let stopped = serve.await;
            if write_fails {
                rig.lun.fail(&write, IoError::Failed("bad block".into()));
            } else {
                rig.lun.release(&write);
            }
            assert_outcome(waiter.await, Err("was claimed by"));
            assert_eq!(volume.stopped(), Some(stopped));
            assert_eq!(rig.get(HOLDER).claimer, Some(volume.me()));
        });
    }
}

#[test]
fn a_waiter_polls_the_slot_of_the_holder_at_a_limited_rate_and_reports_read_errors() {
    with_rig(async |rig| {
        let (mut host, _) = with_hung_holder(rig).await;
        let mut waiter = Box::pin(create_in_root(&mut host));
        rig.lun.start_log();
        while_serving(&mut waiter, sleep(&rig.env, 3000)).await;
        let slot_offset = rig.offset(HOLDER);
        let is_poll = move |request: &Request| request.at == slot_offset && request.len == SECTOR;
        let polls = rig.submitted().into_iter().filter(is_poll).count();
        assert!((8..=21).contains(&polls), "{polls}");
        rig.lun.set_rule(move |request| is_poll(request).then_some(Fault::Fail));
        assert_outcome(rig.takes(0..1000, waiter).await, Err("injected fault"));
    });
}

#[test]
fn a_read_that_began_before_the_recovery_of_the_holder_is_repeated() {
    with_rig(async |rig| {
        rig.crash_with_file().await;
        let mut host = rig.host().await;
        let volume = host.volume.clone();
        let root = volume.root();
        // The LUN reads the root before the replay changes it, but answers only afterwards.
        rig.lun.once(Fault::HoldCompletion, move |request| request.covers(root.addr.offset()));
        let mut reader = volume.files.getattr(root);
        let [read] = while_serving(&mut reader, rig.lun.wait_held()).await;
        rig.serve_until(&mut host, 0..2000, || logged("recovered") == 1).await;
        rig.lun.release(&read);
        let seen = reader.await.expect("getattr");
        assert_eq!(seen.mtime, volume.files.getattr(root).await.expect("getattr").mtime);
    });
}

#[test]
fn a_reader_polls_a_requested_lock_often_at_first_and_then_at_a_limited_rate() {
    with_rig(async |rig| {
        let (host, _) = with_hung_holder(rig).await;
        let root = host.volume.root();
        let mut reader = host.volume.files.getattr(root);
        // The polls in the first 25 ms, and in the next 300 ms.
        for (ms, expected) in [(25, 6..=10), (300, 15..=27)] {
            rig.lun.start_log();
            while_serving(&mut reader, sleep(&rig.env, ms)).await;
            let polls =
                rig.submitted().iter().filter(|request| request.covers(root.addr.offset())).count();
            assert!(expected.contains(&polls), "{polls} polls in {ms} ms");
        }
    });
}

/// The holder's slot may have a new host by the end of the recovery. A late request would overwrite
/// a pending request to that host.
#[test]
fn a_reader_sends_no_request_to_a_holder_that_it_has_recovered() {
    with_rig(async |rig| {
        let (host, _) = with_hung_holder(rig).await;
        let root = host.volume.root();
        let fill_doorbell = move |rig: &Rig, target| {
            (0..DOORBELLS).for_each(|entry| put_request(rig, entry, root, target));
        };
        // The reader finds no free entry. Once the slot is freed, all entries look stale to it.
        fill_doorbell(rig, Incarnation(1));
        rig.on_write(HOLDER, Free, move |rig| {
            fill_doorbell(rig, Incarnation(2));
            None
        });
        end_holder_process(rig);
        rig.lun.start_log();
        host.volume.files.getattr(root).await.expect("getattr");
        let is_request =
            |request: &Request| request.op != Op::Read && doorbell_entry_of(rig, request).is_some();
        assert_eq!(logged("recovered"), 1);
        assert!(!rig.submitted().iter().any(is_request));
    });
}
