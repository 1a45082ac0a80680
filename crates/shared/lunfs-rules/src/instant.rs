//! The time by which leases and hold-offs are decided.

use std::time::Duration;

/// A time on this host's clock, in nanoseconds of `CLOCK_BOOTTIME`, which includes system suspend.
/// Not comparable between hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// The end of time, for writes that no lease limits.
    pub const FAR: Instant = Instant(u64::MAX);

    /// Time since `earlier`, or zero if that lies ahead.
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, d: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }
}
