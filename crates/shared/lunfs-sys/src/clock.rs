//! Clocks: `CLOCK_BOOTTIME` for all decisions, and the time of day for people.

use lunfs_rules::Instant;
use rustix::time::{ClockId, clock_gettime};

/// The current `CLOCK_BOOTTIME` in nanoseconds. Callable from any thread.
pub fn boottime() -> Instant {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).expect("uptime is not negative");
    let nanos = u64::try_from(now.tv_nsec).expect("nanoseconds are positive");
    Instant(seconds * 1_000_000_000 + nanos)
}

/// The time of day in milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
