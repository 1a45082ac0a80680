use futures_util::future::join;
use lunfs_core::env::{Instant, IoError, Lun};

use super::*;
use crate::clock::HostClock;
use faults::SECOND;

const A: Owner = Owner(1);
const B: Owner = Owner(2);

struct Bench {
    executor: Rc<Executor>,
    lun: Rc<SharedLun>,
}

impl Bench {
    fn new(seed: u64) -> Bench {
        let executor = Executor::new(SeededRng::new(seed));
        let trace = Rc::new(Trace::new(false));
        let model = LunModel {
            unit: 512,
            size: 1 << 30,
            writes_through: false,
            before: InitialContents::Zeroes,
            latency: Latency::USUAL,
        };
        let lun = SharedLun::new(&executor, &trace, SeededRng::new(seed ^ 1), model);
        Bench { executor, lun }
    }

    fn handle(&self, owner: Owner) -> HostLun {
        HostLun::new(&self.lun, owner, &HostClock::exact(&self.executor))
    }

    /// Runs a future as a task of `owner` until it ends.
    fn run<T: 'static>(&self, owner: Owner, future: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let to = Rc::clone(&result);
        self.executor.spawn(owner, async move { *to.borrow_mut() = Some(future.await) });
        self.executor.run(u64::MAX, || result.borrow().is_some());
        result.borrow_mut().take().unwrap()
    }

    fn start(&self, owner: Owner, future: impl Future + 'static) {
        self.executor.spawn(owner, async move {
            future.await;
        });
    }

    fn settle(&self) {
        self.executor.run(self.executor.now() + 100 * SECOND, || false);
    }
}

fn repeated(value: u8, units: usize) -> Vec<u8> {
    vec![value; 512 * units]
}

#[test]
fn a_read_returns_the_written_data() {
    let bench = Bench::new(1);
    let lun = bench.handle(A);
    bench.run(A, lun.write(4096, repeated(7, 3), false, Instant::FAR)).unwrap();
    assert_eq!(bench.run(A, lun.read(4096, 1536)).unwrap(), repeated(7, 3));
    assert!(bench.executor.now() > 0 && bench.executor.now() < SECOND / 100);
}

#[test]
fn nothing_is_submitted_after_the_lease() {
    let bench = Bench::new(1);
    let lun = bench.handle(A);
    let late = bench.run(A, lun.write(0, repeated(7, 1), true, Instant(0)));
    assert_eq!(late, Err(IoError::LeaseExpired));
    let late = bench.run(A, lun.compare_and_write(0, repeated(0, 1), repeated(1, 1), Instant(0)));
    assert_eq!(late, Err(IoError::LeaseExpired));
    assert_eq!(bench.lun.peek(0, 512), repeated(0, 1));
}

#[test]
fn readers_see_writes_in_flight_torn_between_blocks_only() {
    let mut torn = 0;
    for seed in 0..200 {
        let bench = Bench::new(seed);
        let (writer, reader) = (bench.handle(A), bench.handle(B));
        let both =
            join(writer.write(0, repeated(1, 8), false, Instant::FAR), reader.read(0, 8 * 512));
        let (_, found) = bench.run(A, both);
        let found = found.unwrap();
        for unit in found.chunks(512) {
            assert!(unit.iter().all(|&byte| byte == unit[0]));
        }
        torn += u32::from(found != repeated(0, 8) && found != repeated(1, 8));
    }
    assert!(torn > 20, "{torn} torn reads");
}

#[test]
fn of_two_compare_and_writes_one_wins() {
    for seed in 0..200 {
        let bench = Bench::new(seed);
        let (a, b) = (bench.handle(A), bench.handle(B));
        let both = join(
            a.compare_and_write(0, repeated(0, 1), repeated(1, 1), Instant::FAR),
            b.compare_and_write(0, repeated(0, 1), repeated(2, 1), Instant::FAR),
        );
        let (a, b) = bench.run(A, both);
        let winner = match (a.unwrap(), b.unwrap()) {
            (Compared::Written, Compared::Miscompare) => 1,
            (Compared::Miscompare, Compared::Written) => 2,
            both => panic!("{both:?}"),
        };
        assert_eq!(bench.lun.peek(0, 512), repeated(winner, 1));
    }
}

#[test]
fn a_doubled_compare_and_write_reports_a_miscompare_although_it_was_done() {
    let mut miscompares = 0;
    for seed in 0..50 {
        let bench = Bench::new(seed);
        bench.lun.set_rates(Rates { doubled: 1_000_000, ..Rates::NONE });
        let lun = bench.handle(A);
        let completion = lun.compare_and_write(0, repeated(0, 1), repeated(1, 1), Instant::FAR);
        miscompares += u32::from(bench.run(A, completion) == Ok(Compared::Miscompare));
        assert_eq!(bench.lun.peek(0, 512), repeated(1, 1));
    }
    assert_eq!(miscompares, 50);
}

#[test]
fn no_later_flush_makes_up_for_one_that_failed() {
    let mut lost = 0;
    for seed in 0..50 {
        let bench = Bench::new(seed);
        bench.lun.set_rates(Rates { compare_unflushed: 1_000_000, ..Rates::NONE });
        let (lun, other) = (bench.handle(A), bench.handle(B));
        let completion = lun.compare_and_write(0, repeated(0, 1), repeated(1, 1), Instant::FAR);
        assert!(matches!(bench.run(A, completion), Err(IoError::Unflushed(_))));
        let again = lun.compare_and_write(0, repeated(0, 1), repeated(2, 1), Instant::FAR);
        assert_eq!(bench.run(A, again), Ok(Compared::Miscompare));
        bench.run(B, other.flush()).unwrap();
        assert_eq!(bench.lun.peek(0, 512), repeated(1, 1));
        bench.settle();
        bench.lun.lose_power();
        lost += u32::from(bench.lun.peek(0, 512) == repeated(0, 1));
    }
    assert!((5..50).contains(&lost), "{lost} of 50 were lost");
}

#[test]
fn a_request_in_doubt_is_done_early_late_or_never() {
    let (mut early, mut late, mut never) = (0, 0, 0);
    for seed in 0..100 {
        let bench = Bench::new(seed);
        bench.lun.set_rates(Rates { write_in_doubt: 1_000_000, ..Rates::NONE });
        let lun = bench.handle(A);
        let completion = bench.run(A, lun.write(0, repeated(1, 1), false, Instant::FAR));
        assert!(matches!(completion, Err(IoError::InDoubt(_))));
        assert!(bench.executor.now() >= SECOND);
        let before = bench.lun.peek(0, 512) == repeated(1, 1);
        bench.settle();
        let after = bench.lun.peek(0, 512) == repeated(1, 1);
        early += u32::from(before);
        late += u32::from(!before && after);
        never += u32::from(!after);
    }
    assert!(early > 10 && late > 10 && never > 10, "{early} {late} {never}");
}

#[test]
fn only_flushed_writes_survive_a_power_loss() {
    for seed in 0..100 {
        let bench = Bench::new(seed);
        let lun = bench.handle(A);
        bench.run(A, lun.write(0, repeated(1, 4), false, Instant::FAR)).unwrap();
        bench.run(A, lun.flush()).unwrap();
        bench.run(A, lun.write(0, repeated(2, 4), false, Instant::FAR)).unwrap();
        bench.run(A, lun.write(8192, repeated(3, 4), true, Instant::FAR)).unwrap();
        let all = lun.compare_and_write(16384, repeated(0, 1), repeated(4, 1), Instant::FAR);
        bench.run(A, all).unwrap();
        bench.executor.kill(A);
        bench.lun.lose_power();
        for unit in bench.lun.peek(0, 2048).chunks(512) {
            assert!(unit == repeated(1, 1) || unit == repeated(2, 1));
        }
        assert_eq!(bench.lun.peek(8192, 2048), repeated(3, 4));
        assert_eq!(bench.lun.peek(16384, 512), repeated(4, 1));
    }
}

#[test]
fn requests_of_a_dead_process_land_only_within_the_drain_time() {
    let (mut none, mut part, mut all) = (0, 0, 0);
    for seed in 0..200 {
        let bench = Bench::new(seed);
        let lun = bench.handle(A);
        bench.start(A, lun.write(0, repeated(1, 16), false, Instant::FAR));
        bench.executor.run(30_000, || false);
        bench.executor.kill(A);
        bench.lun.orphan(A);
        assert!(!bench.lun.is_drained(A));
        let killed = bench.executor.now();
        let (executor, lun) = (Rc::clone(&bench.executor), Rc::clone(&bench.lun));
        executor.run(u64::MAX, || lun.is_drained(A));
        assert!(executor.now() <= killed + DRAIN_MAX);
        let landed = bench.lun.peek(0, 16 * 512).iter().filter(|&&byte| byte == 1).count() / 512;
        bench.settle();
        let later = bench.lun.peek(0, 16 * 512).iter().filter(|&&byte| byte == 1).count() / 512;
        assert_eq!(landed, later);
        none += u32::from(landed == 0);
        part += u32::from((1..16).contains(&landed));
        all += u32::from(landed == 16);
    }
    assert!(none > 20 && part > 20 && all > 20, "{none} {part} {all}");
}

#[test]
fn a_pause_after_the_lease_check_holds_the_request() {
    let bench = Bench::new(1);
    let (lun, shared, executor) = (bench.handle(A), &bench.lun, &bench.executor);
    let (held, own) = (Rc::clone(shared), Rc::clone(executor));
    shared.arm(A, 2, Some(Request::Write), move || {
        let end = own.now() + 10 * SECOND;
        own.pause(A, end);
        own.at(end, move || held.resume(A));
    });
    bench.run(A, lun.write(0, repeated(1, 1), false, Instant(SECOND))).unwrap();
    bench.start(A, lun.write(0, repeated(2, 1), false, Instant(SECOND)));
    executor.run(9 * SECOND, || false);
    assert_eq!(shared.peek(0, 512), repeated(1, 1));
    assert!(!shared.is_drained(A));
    executor.run(11 * SECOND, || false);
    assert_eq!(shared.peek(0, 512), repeated(2, 1));
}

#[test]
fn a_held_request_of_a_killed_process_never_lands() {
    let bench = Bench::new(1);
    let lun = bench.handle(A);
    bench.executor.spawn(A, std::future::ready(()));
    bench.executor.pause(A, 100 * SECOND);
    drop(lun.write(0, repeated(2, 1), false, Instant::FAR));
    bench.executor.kill(A);
    bench.lun.orphan(A);
    assert!(bench.lun.is_drained(A));
    bench.settle();
    assert_eq!(bench.lun.peek(0, 512), repeated(0, 1));
}
