//! Clocks: `CLOCK_BOOTTIME` for all decisions, wall-clock time for file timestamps.

use std::time::{Duration, UNIX_EPOCH};

use lunfs_core::env::{Clock, Instant, IoFuture};
use lunfs_format::Timestamp;
use lunfs_sys::boottime;

/// Longest single sleep. Timers stop during system suspend and `CLOCK_BOOTTIME` does not, so the
/// clock is rechecked at least this often.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// This machine's clocks; sleeping needs a tokio runtime with timers.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostClock;

impl Clock for HostClock {
    fn now(&self) -> Instant {
        boottime()
    }

    fn sleep_until(&self, at: Instant) -> IoFuture<()> {
        Box::pin(async move {
            loop {
                let now = boottime();
                if now >= at {
                    return;
                }
                tokio::time::sleep(at.since(now).min(SLEEP_MAX)).await;
            }
        })
    }

    fn wall(&self) -> Timestamp {
        // Linux sets no time before 1970.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        Timestamp { seconds: now.as_secs().cast_signed(), nanos: now.subsec_nanos() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn sleep_never_returns_early() {
        let clock = HostClock;
        let at = clock.now() + Duration::from_millis(30);
        clock.sleep_until(at).await;
        assert!(clock.now() >= at);
        clock.sleep_until(Instant(0)).await;
    }
}
