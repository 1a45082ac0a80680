//! The lease gate, request by request.

pub(crate) mod manual;

use self::manual::{DONE, FAILED, LEASE, Op, Reply, Task, leased_device};
use super::policy::READ_ATTEMPTS;
use super::*;

const OLD: Sector = [1; SECTOR];
const NEW: Sector = [2; SECTOR];
const IN_DOUBT: Reply = Err(IoError::InDoubt(String::new()));
const UNFLUSHED: Reply = Err(IoError::Unflushed(String::new()));
const PAUSE: Op = Op::Sleep(RETRY_PAUSE);
const WRITE: Op = Op::Write(7, 1);
const TICK: Duration = Duration::from_nanos(1);

async fn submit(device: &Device, op: Op) -> std::result::Result<(), Kind> {
    let done = match op {
        Op::Read => device.read_sector(0).await.map(drop),
        Op::Flush => device.flush().await,
        Op::Compare => device.exchange(0, &OLD, &NEW, Instant::FAR).await.map(drop),
        _ => device.write(BlockNo(7), vec![0; BLOCK], false).await,
    };
    done.map_err(|e| e.kind)
}

/// R1.
#[test]
fn requests_wait_from_the_instant_of_expiry_until_renewal() {
    for op in [WRITE, Op::Flush, Op::Compare] {
        for renew in [Device::extend_lease, Device::set_lease] {
            let (device, env) = leased_device();
            device.extend_lease(device.now());
            env.advance(LEASE - TICK);
            assert!(device.has_lease(), "a late heartbeat does not shorten the lease");
            env.advance(TICK);
            let mut task = Task::start(submit(&device, op));
            assert!(!device.has_lease() && env.in_flight().is_empty(), "{op:?}");
            renew(&device, device.now() + LEASE);
            env.serve(&mut task, op, DONE);
            assert_eq!(task.finish(), Ok(()));
        }
    }
}

/// R1.
#[test]
fn a_write_that_missed_its_lease_is_resubmitted_under_the_next() {
    for op in [WRITE, Op::Compare] {
        let (device, env) = leased_device();
        let mut task = Task::start(submit(&device, op));
        env.advance(LEASE);
        let first = env.serve(&mut task, op, Err(IoError::LeaseExpired));
        assert!(task.is_waiting() && env.in_flight().is_empty());
        device.extend_lease(device.now() + LEASE);
        assert_eq!(env.serve(&mut task, op, DONE), first);
        assert_eq!((task.finish(), env.until.get()), (Ok(()), device.lease_until()));
    }
}

/// R1: another host may have changed the block meanwhile.
#[test]
fn a_read_that_outlasts_the_lease_returns_no_data() {
    let (device, env) = leased_device();
    let mut read = Task::start(submit(&device, Op::Read));
    env.advance(LEASE);
    env.serve(&mut read, Op::Read, Ok(OLD.to_vec()));
    assert!(read.is_waiting());
    device.self_fence("claimed");
    assert_eq!(read.finish(), Err(Kind::Stopped));
}

#[test]
fn a_closed_gate_fails_all_waiters_and_never_reopens() {
    let cancel: fn(&Device) = |device| drop(FenceOnDrop::new(device, "cancelled"));
    for (close, reason) in [(cancel, "cancelled"), (Device::close, "unmounted")] {
        let (device, env) = leased_device();
        env.advance(LEASE);
        let waiters = [WRITE, Op::Flush, Op::Compare].map(|op| Task::start(submit(&device, op)));
        let stopped = Task::start(device.until_stopped());
        close(&device);
        assert_eq!(waiters.map(Task::finish), [Err(Kind::Stopped); 3]);
        assert_eq!((stopped.finish().as_str(), device.lease_until()), (reason, Instant(0)));
        device.self_fence("a consequence");
        device.extend_lease(Instant::FAR);
        assert!(!device.has_lease());
        assert_eq!(Task::start(device.until_stopped()).finish(), reason);
        assert_eq!(Task::start(submit(&device, WRITE)).finish(), Err(Kind::Stopped));
    }
}

/// R11.
#[test]
fn failed_writes_self_fence_and_only_failed_flushes_lose_writes() {
    for (op, reply, has_lost) in [
        (WRITE, FAILED, false),
        (WRITE, IN_DOUBT, false),
        (WRITE, UNFLUSHED, true),
        (Op::Compare, UNFLUSHED, true),
        (Op::Flush, FAILED, true),
    ] {
        let (device, env) = leased_device();
        let mut task = Task::start(submit(&device, op));
        env.serve(&mut task, op, reply);
        assert_eq!((task.finish(), device.has_lost_writes()), (Err(Kind::Stopped), has_lost));
        assert!(device.stop_reason().is_some() && !device.is_flushed_after(0));
    }
}

#[test]
fn a_flush_covers_exactly_the_writes_completed_before_it_began() {
    let (device, env) = leased_device();
    env.advance(LEASE);
    let mut flushes = [(); 3].map(|()| Task::start(device.flush()));
    device.extend_lease(Instant::FAR);
    assert!(flushes.iter_mut().all(Task::is_waiting));
    assert_eq!(device.flushes_begun(), 3);
    for (index, flush, covered) in [(1, 1, 2), (0, 0, 2), (0, 2, 3)] {
        env.complete(index, DONE);
        assert!(!flushes[flush].is_waiting());
        assert!(device.is_flushed_after(covered - 1) && !device.is_flushed_after(covered));
    }
    assert_eq!(env.serve_all(device.flush_after(2)).1, []);
    assert_eq!(env.serve_all(device.flush_after(3)).1, [Op::Flush]);
}

/// R2.
#[test]
fn a_compare_and_write_is_settled_by_reading_back() {
    let attempt = |reply| vec![(Op::Compare, reply)];
    let finds = |image: Sector| vec![(Op::Read, Ok(image.to_vec()))];
    let flush = |reply| vec![(Op::Flush, reply)];
    let retry = |reply| [attempt(reply), finds(OLD), vec![(PAUSE, DONE)]].concat();
    let mut unreadable = vec![[(Op::Read, FAILED), (PAUSE, DONE)]; READ_ATTEMPTS as usize].concat();
    unreadable.pop();
    let miscompare = || attempt(Ok(vec![0]));
    let rows = [
        (vec![attempt(IN_DOUBT), finds(NEW), flush(DONE)], Ok("won")),
        (vec![miscompare(), finds(NEW), flush(DONE)], Ok("won")),
        (vec![attempt(IN_DOUBT), finds(NEW), flush(FAILED)], Err(Kind::Stopped)),
        (vec![attempt(IN_DOUBT), finds([3; SECTOR])], Ok("lost")),
        (vec![retry(IN_DOUBT), attempt(DONE)], Ok("won")),
        (vec![retry(FAILED), attempt(FAILED), finds(OLD)], Ok("unwritten")),
        (vec![attempt(Err(IoError::Stray(String::new())))], Ok("unwritten")),
        (vec![attempt(Err(IoError::StrayUnit(String::new())))], Ok("keeps unit")),
        (vec![attempt(FAILED), unreadable.clone()], Err(Kind::Io)),
        (vec![miscompare(), unreadable.clone()], Err(Kind::Stopped)),
        (vec![retry(IN_DOUBT), attempt(FAILED), unreadable], Err(Kind::Stopped)),
    ];
    for (row, (steps, expected)) in rows.into_iter().enumerate() {
        let (device, env) = leased_device();
        let mut task = Task::start(device.exchange(0, &OLD, &NEW, device.now() + RETRY_PAUSE));
        for (op, reply) in steps.concat() {
            env.serve(&mut task, op, reply);
        }
        let outcome = task.finish().map_err(|e| e.kind).map(|exchanged| match exchanged {
            Exchanged::Settled(Settled::Won) => "won",
            Exchanged::Settled(Settled::Lost(_)) => "lost",
            Exchanged::Unwritten => "unwritten",
            Exchanged::KeepsUnit(_) => "keeps unit",
        });
        assert_eq!(outcome, expected, "row {row}");
        assert_eq!(device.stop_reason().is_some(), expected == Err(Kind::Stopped), "row {row}");
    }
}

#[test]
fn jitter_spans_half_to_one_and_a_half_of_the_duration() {
    let (device, env) = leased_device();
    for (random, ms) in [(0, 512), (512, 1024), (u64::MAX, 1535)] {
        env.random.set(random);
        let ((), ops) = env.serve_all(device.sleep_with_jitter(Duration::from_millis(1024)));
        assert_eq!(ops, [Op::Sleep(Duration::from_millis(ms))]);
    }
}

#[test]
fn the_watchdog_counts_only_busy_time_under_the_lease() {
    let services = [Service::Commit, Service::Doorbell, Service::Place];
    for hung in services {
        let (device, env) = leased_device();
        for service in services {
            device.begin_work(service);
        }
        env.advance(LEASE);
        device.self_fence_if_hung();
        device.extend_lease(Instant::FAR);
        for idle in services.into_iter().filter(|service| *service as usize != hung as usize) {
            device.end_work(idle);
            assert!(!device.is_working(idle) && device.is_working(hung));
        }
        for (time, is_fenced) in [(HANG_MAX, false), (TICK, true)] {
            env.advance(time);
            device.self_fence_if_hung();
            assert_eq!(device.stop_reason().is_some(), is_fenced);
        }
    }
}
