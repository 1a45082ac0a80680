//! Chooses the mover's rate from the latency of guests.
//!
//! Latency alone does not tell who causes it. So while guests are active, the mover pauses now and
//! then, and compares their latency during the pause with that beside the mover.

use lunfs_api::transfer::Load;

/// Calls of [`Throttle::next`] in a second.
pub const TICKS: u64 = 20;
/// Fewer requests in a tick are no measurement.
const REQUESTS_MIN: u64 = 3;
/// A pause lets the mover's requests drain in its first tick, and measures in the others.
const PAUSE: u64 = 3;
const PERIOD: u64 = 3 * TICKS;
/// Guests may be slower by this percentage.
const TOLERANCE: u64 = 20;
/// Bytes per second that the mover always gets.
const RATE_MIN: u64 = 16 << 20;

/// The state between two ticks.
#[derive(Default)]
pub struct Throttle {
    /// Ticks since the last pause began; `None` before the first, and while guests are idle.
    age: Option<u64>,
    /// The load during that pause.
    alone: Load,
    rate: Option<u64>,
}

impl Throttle {
    /// The bytes per second for the next tick, from the guests' load and the bytes of the last.
    pub fn next(&mut self, load: Load, moved: u64) -> Option<u64> {
        let is_active = load.requests >= REQUESTS_MIN;
        self.age = match self.age {
            Some(age) if age < PERIOD => Some(age + 1),
            _ => is_active.then_some(0),
        };
        match self.age {
            None => self.rate = None,
            Some(0 | 1) => self.alone = Load::default(),
            Some(..=PAUSE) => {
                self.alone.requests += load.requests;
                self.alone.time_us += load.time_us;
            }
            Some(_) if is_active && self.is_slowed(load) => {
                let rate = self.rate.unwrap_or(u64::MAX).min(moved * TICKS);
                self.rate = Some(RATE_MIN.max(rate / 4 * 3));
            }
            Some(_) => self.rate = self.rate.map(|rate| rate.saturating_add(rate / 16)),
        }
        if self.age.is_some_and(|age| age < PAUSE) { Some(0) } else { self.rate }
    }

    fn is_slowed(&self, load: Load) -> bool {
        let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
        let (now, alone) = (
            product(load.time_us, self.alone.requests),
            product(self.alone.time_us, load.requests),
        );
        now * 100 > alone * u128::from(100 + TOLERANCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mean rate in MiB/s of a mover that could do 1000, beside guests with this latency.
    fn settled(requests: u64, latency: impl Fn(u64) -> u64) -> u64 {
        let (mut throttle, mut rate, mut sum) = (Throttle::default(), 1000 << 20, 0);
        for _ in 0..1000 {
            let load = Load { requests, time_us: requests * latency(rate >> 20) };
            rate = throttle.next(load, rate / TICKS).unwrap_or(u64::MAX).min(1000 << 20);
            sum += rate >> 20;
        }
        sum / 1000
    }

    #[test]
    fn only_latency_that_the_mover_causes_slows_it() {
        assert_eq!(settled(0, |_| 0), 1000);
        assert!(settled(100, |_| 9000) > 900);
        assert!((120..=220).contains(&settled(100, |rate| 1000 + rate)));
        assert!((14..=20).contains(&settled(100, |rate| 1000 + 1000 * rate)));
    }
}
