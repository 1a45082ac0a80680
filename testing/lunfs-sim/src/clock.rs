//! Drifting clocks: each host has its own origin and rate.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use lunfs_core::env::{Clock, Instant};
use lunfs_format::Timestamp;

use crate::executor::Executor;
use crate::rng::SeededRng;

const BILLION: u64 = 1_000_000_000;
/// Largest deviation of a clock in parts per million.
const DRIFT_MAX: u64 = 200;
/// The true time of day at world time zero, in seconds.
const EPOCH: i64 = 1_700_000_000;

/// The clock of one host.
#[derive(Clone)]
pub struct HostClock {
    executor: Rc<Executor>,
    /// The reading at world time zero.
    offset: u64,
    /// Its nanoseconds per billion nanoseconds of the world.
    rate: u64,
    /// The wall-clock time at world time zero, in seconds.
    epoch: Rc<Cell<i64>>,
    /// The world time until which it stands still, and for how long it will have by then.
    frozen: Rc<Cell<(u64, u64)>>,
}

impl HostClock {
    /// Draws a clock.
    pub fn draw(executor: &Rc<Executor>, rng: &SeededRng) -> HostClock {
        let drift = rng.between(0, 2 * DRIFT_MAX);
        HostClock {
            executor: Rc::clone(executor),
            offset: rng.between(BILLION, 1_000_000 * BILLION),
            rate: BILLION - DRIFT_MAX * 1_000 + drift * 1_000,
            epoch: Rc::new(Cell::new(EPOCH + i64::try_from(rng.below(10_000)).unwrap_or(0))),
            frozen: Rc::default(),
        }
    }

    /// A clock that shows world time.
    pub fn exact(executor: &Rc<Executor>) -> HostClock {
        let (executor, frozen) = (Rc::clone(executor), Rc::default());
        HostClock { executor, offset: 0, rate: BILLION, epoch: Rc::new(Cell::new(EPOCH)), frozen }
    }

    /// Sets its time of day, and that of its clones, to the true one.
    pub fn synchronise(&self) {
        self.epoch.set(EPOCH);
    }

    /// Stops the clock and all its clones until world time `until`.
    pub fn freeze(&self, until: u64) {
        let (end, lost) = self.frozen.get();
        let from = end.max(self.executor.now());
        self.frozen.set((until.max(from), lost + until.saturating_sub(from)));
    }

    /// Lets a frozen clock run again.
    pub fn thaw(&self) {
        let ((end, lost), now) = (self.frozen.get(), self.executor.now());
        self.frozen.set((end.min(now), lost - end.saturating_sub(now)));
    }

    /// The reading at world time `world`, which does not precede the last freeze.
    pub fn at(&self, world: u64) -> Instant {
        let (end, lost) = self.frozen.get();
        let world = world.max(end) - lost;
        // Second by second, so that nothing overflows: a rate is below two billion.
        let (seconds, rest) = (world / BILLION, world % BILLION);
        let own = seconds.saturating_mul(self.rate).saturating_add(rest * self.rate / BILLION);
        Instant(self.offset.saturating_add(own))
    }

    /// The earliest world time at which the clock reads at least `at`.
    pub fn world(&self, at: Instant) -> u64 {
        let own = at.0.saturating_sub(self.offset);
        let (seconds, rest) = (own / self.rate, own % self.rate);
        let running = (rest * BILLION).div_ceil(self.rate) + self.frozen.get().1;
        seconds.saturating_mul(BILLION).saturating_add(running)
    }
}

impl Clock for HostClock {
    fn now(&self) -> Instant {
        self.at(self.executor.now())
    }

    fn sleep_until(&self, at: Instant) -> LocalBoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move {
            // The clock may be frozen meanwhile.
            while clock.now() < at {
                clock.executor.sleep_until(clock.world(at)).await;
            }
        })
    }

    fn wall(&self) -> Timestamp {
        let since = Duration::from_nanos(self.executor.now());
        Timestamp {
            seconds: self.epoch.get() + i64::try_from(since.as_secs()).unwrap_or(0),
            nanos: since.subsec_nanos(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_never_ends_early() {
        let executor = Executor::new(SeededRng::new(1));
        let rng = SeededRng::new(2);
        for _ in 0..1_000 {
            let clock = HostClock::draw(&executor, &rng);
            let at = Instant(clock.offset + rng.below(1_000_000 * BILLION));
            let world = clock.world(at);
            assert!(clock.at(world) >= at);
            assert!(world == 0 || clock.at(world - 1) < at);
        }
    }

    #[test]
    fn clocks_drift_within_bounds() {
        let executor = Executor::new(SeededRng::new(1));
        let rng = SeededRng::new(3);
        for _ in 0..1_000 {
            let clock = HostClock::draw(&executor, &rng);
            let passed = clock.at(1_000 * BILLION).since(clock.at(0));
            let off = passed.as_nanos().abs_diff(1_000_000_000_000);
            assert!(off <= 200_000_000, "{off} ns in 1000 s");
        }
    }
}
