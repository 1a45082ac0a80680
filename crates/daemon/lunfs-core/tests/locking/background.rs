//! The schedule of the background tasks, and their handling of errors.

use super::*;
use lunfs_core::env::IoError;
use lunfs_format::{Incarnation, kind};

/// Matches the doorbell polls of `a`.
fn doorbell_polls(p: &Pair) -> impl Fn(&Request) -> bool + use<> {
    let geometry = p.a.superblock().geometry();
    let poll = (Op::Read, geometry.slot_offset(p.a.slot()), geometry.slot_len());
    move |request| (request.op, request.at, request.len) == poll
}

#[test]
fn the_doorbell_is_polled_fast_only_after_a_request() {
    with_pair(async |p| {
        let polls = intercept(&p.path_a, None, doorbell_polls(p));
        let polls_in = async |ms| {
            polls.take();
            p.sleep(ms).await;
            polls.take().len()
        };
        // A single deletion is served, and nothing follows it.
        for (request, files, expected) in
            [(Release, 1, 40..=50), (RecheckFiles, 8, 40..=50), (RecheckFiles, 1, 0..=1)]
        {
            p.sleep(1000).await;
            assert!((4..=5).contains(&polls_in(1000).await));
            let served = p.a.counters().rings_served;
            p.send(p.bell(request, &vec![p.id.addr; files])).await;
            assert!(expected.contains(&polls_in(100).await));
            assert_eq!(p.bell_state(), BellState::Served);
            assert_eq!(p.a.counters().rings_served, served + 1);
        }
    });
}

#[test]
fn an_unreadable_doorbell_is_retried_slowly_until_the_watchdog_self_fences() {
    with_pair(async |p| {
        let polls = intercept(&p.path_a, Some(Fault::Fail), doorbell_polls(p));
        p.sleep(29_000).await;
        assert_eq!(p.a.stopped(), None);
        assert!(polls.take().len() <= 29 * 5 * 5, "five polls a second, five attempts each");
        p.sleep(3000).await;
        assert!(fence_reason(p.a.stopped().expect("self-fenced")).contains("hanging"));
    });
}

#[test]
fn a_request_is_served_although_its_entry_cannot_be_written() {
    with_pair(async |p| {
        p.sleep(1000).await;
        let entry = p.bell_offset();
        intercept(&p.path_a, Some(Fault::Fail), move |request| request.at == entry);
        p.request_release(&[p.id.addr]).await;
        p.path_a.clear_rules();
        let writes = intercept(&p.path_a, Some(Fault::Stray), move |request| request.at == entry);
        p.sleep(1000).await;
        assert_eq!((p.a.stopped(), p.lock(p.id.addr).holder), (None, None));
        assert!(writes.take().len() <= 6, "the pending entry is served at the idle rate");
    });
}

#[test]
fn requests_to_and_queries_from_an_ended_incarnation_are_ignored() {
    with_pair(async |p| {
        p.sleep(2000).await;
        let (served, ended) = (p.a.counters().rings_served, Incarnation(0));
        p.send(Doorbell { target_incarnation: ended, ..p.bell(Release, &[p.id.addr]) }).await;
        let ringer = Holder { incarnation: ended, ..p.b.me() };
        p.send(Doorbell { ringer, ..p.bell(RecheckFiles, &[p.id.addr]) }).await;
        assert_eq!((p.a.counters().rings_served, p.bell_state()), (served, BellState::Served));
    });
}

/// An early acknowledgement would let the other host free a file that is open here.
#[test]
fn a_failed_query_stays_pending_and_is_retried_after_a_pause() {
    for is_lock_broken in [true, false] {
        with_pair(async |p| {
            p.a.files.open(p.id, Access::Read).await.expect("open");
            p.request_release(&[p.id.addr]).await;
            let served = p.a.counters().rings_served;
            let broken = if is_lock_broken { p.id.addr.offset() } else { p.bell_offset() };
            intercept(&p.path_a, Some(Fault::Fail), move |request| request.at == broken);
            p.send(p.bell(RecheckFiles, &[p.id.addr])).await;
            let state = || (p.a.counters().rings_served - served, p.bell_state());
            assert_eq!(state(), (1, BellState::Rung));
            p.path_a.clear_rules();
            p.sleep(1500).await;
            assert_eq!(state(), (2, BellState::Served));
        });
    }
}

#[test]
fn the_monitor_reads_its_neighbours_often_and_distant_slots_rarely() {
    on_lun(64 << 20, async |env, lun| {
        let (group_blocks, slot_count) = (Some(1024), Some(128));
        mkfs_with(env, lunfs_format::Sizes { group_blocks, slot_count, ..Default::default() })
            .await;
        let a = mount(env, "a").await;
        let geometry = a.superblock().geometry();
        let reads = [1, 3, 63, 64].map(|slot| {
            let offset = geometry.slot_offset(lunfs_format::SlotNo(slot));
            intercept(lun, None, move |request| request.covers(offset))
        });
        let counts = || reads.each_ref().map(|reads| reads.borrow().len());
        let until_round = async |round| {
            while counts()[0] < round {
                sleep(env, 250).await;
            }
        };
        let rounds = async {
            until_round(59).await;
            assert_eq!(counts(), [59, 11, 11, 0]);
            // The search for orphans reads the used slots each minute.
            until_round(299 + 4).await;
            assert_eq!(counts(), [303, 63, 59, 0]);
            until_round(304).await;
            assert_eq!(counts()[3], 1);
        };
        served(&[&a], within(env, 350_000, rounds)).await;
    });
}

#[test]
fn unsynced_writes_are_committed_in_batches_and_checkpointed_every_five_seconds() {
    with_pair(async |p| {
        p.sleep(7000).await;
        let before = p.a.counters();
        let records = intercept(&p.path_a, None, |request| request.writes(kind::JOURNAL_RECORD));
        for _ in 0..10 {
            p.a.data.append(p.id, vec![1]).await.expect("append");
            p.sleep(1300).await;
            assert_eq!(records.take().len(), 0, "write-back waits 400 ms, the commit 1 s");
            p.sleep(200).await;
            assert_eq!(records.take().len(), 1);
        }
        assert_eq!(p.a.counters().checkpoints - before.checkpoints, 3);
        p.a.data.append(p.id, vec![1]).await.expect("append");
        p.sleep(500).await;
        within(&p.env, 50, p.a.data.fsync(p.id)).await.expect("fsync ends the delay");
    });
}

#[test]
fn a_failed_write_back_is_retried_every_two_seconds() {
    with_pair(async |p| {
        let attempts = intercept(&p.path_a, None, at(Op::Read, p.orphan_list()));
        p.sleep(1000).await;
        p.break_write_back().await;
        p.sleep(5500).await;
        // Three write-backs, and one periodic pass each for orphans and merges.
        assert_eq!(attempts.take().len(), (3 + 2) * 5, "each read has five attempts");
        p.path_a.clear_rules();
        let commits = p.a.counters().commits;
        p.sleep(3500).await;
        assert!(p.a.counters().commits > commits);
    });
}

#[test]
fn the_watchdog_does_not_self_fence_a_host_that_is_idle_after_a_commit() {
    with_pair(async |p| {
        p.sleep(35_000).await;
        assert_eq!(p.a.stopped(), None);
    });
}

/// Ends all held requests with an error that no task expects of a read.
async fn fail_held(p: &Pair) {
    loop {
        let [request] = p.lun.wait_held().await;
        p.lun.fail(&request, IoError::LeaseExpired);
    }
}

/// Otherwise its heartbeats would go on, and no other host would ever get its locks.
#[test]
fn a_host_self_fences_when_a_background_task_ends_with_an_error() {
    for task in ["doorbell poll", "doorbell write", "monitor"] {
        with_pair(async |p| {
            let neighbour = p.a.superblock().geometry().slot_offset(p.b.slot());
            let (is_poll, entry) = (doorbell_polls(p), p.bell_offset());
            p.path_a.set_rule(move |request| match task {
                "doorbell poll" => is_poll(request).then_some(Fault::Hold),
                "monitor" => request.covers(neighbour).then_some(Fault::Hold),
                _ if request.op == Op::Read => (request.at == entry).then_some(Fault::Hold),
                _ => (request.at == entry).then_some(Fault::Fail),
            });
            let request = join(p.send(p.bell(Release, &[p.id.addr])), p.sleep(2500));
            while_serving(fail_held(p), request).await;
            let reason = fence_reason(p.a.stopped().expect(task));
            assert!(reason.contains("a service ended"), "{task}: {reason}");
            assert!(bytes(&p.b, p.id).await == pattern(LEN, 1));
        });
    }
}

fn held_inodes(p: &Pair) -> usize {
    p.a.locks().iter().filter(|lock| p.lock(lock.addr).object == LockObject::Inode).count()
}

#[test]
fn idle_locks_are_released_only_above_the_limit_of_cached_inodes() {
    with_pair(async |p| {
        let held = held_inodes(p);
        for (limit, left) in [(held, held), (held - 1, 1), (0, 1)] {
            p.a.limit_inodes(limit);
            p.sleep(12_000).await;
            assert_eq!(held_inodes(p), left, "the orphan list always stays; limit {limit}");
        }
        assert!(bytes(&p.b, p.id).await == pattern(LEN, 1));
    });
}

#[test]
fn a_slow_release_of_idle_locks_yields_to_write_back_between_batches() {
    for (delay, gap) in [(100, 100..200), (500, 900..1000)] {
        with_pair(async |p| {
            for n in 0..260 {
                let name = n.to_string();
                p.a.dirs.create(p.a.root(), name.as_bytes(), file()).await.expect("create");
            }
            p.sleep(6000).await;
            let (first, slow) = (p.a.root().addr.offset(), Duration::from_millis(delay));
            let releases = intercept(&p.path_a, Some(Fault::Slow(slow)), move |request| {
                request.op == Op::CompareAndWrite && request.at >= first
            });
            let time_of = async |count| {
                while releases.borrow().len() < count {
                    p.sleep(5).await;
                }
                p.env.clock.now()
            };
            p.a.limit_inodes(0);
            let began = time_of(1).await;
            let found = time_of(257).await.since(began).as_millis() + 5;
            assert!(gap.contains(&found), "{found} ms between the batches");
        });
    }
}
