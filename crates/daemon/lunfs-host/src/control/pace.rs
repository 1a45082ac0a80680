//! Limits the share of the core thread that unprivileged clients get.
//!
//! Their work is measured in CPU time and paid for with a pause before the next connection is
//! accepted. Time spent waiting for the storage costs nothing, so a stall leaves no debt.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep_until};

/// Clients get one part in this many of the thread's time.
const SHARE: u32 = 10;

/// The time before which no new work starts.
pub(super) struct Pace(Cell<Instant>);

impl Pace {
    pub fn new() -> Pace {
        Pace(Cell::new(Instant::now()))
    }

    /// Waits until all pauses have passed. Only work in progress can add more meanwhile.
    pub async fn wait(&self) {
        while self.0.get() > Instant::now() {
            sleep_until(self.0.get()).await;
        }
    }

    /// Adds a pause.
    pub fn pause(&self, length: Duration) {
        self.0.set(self.0.get().max(Instant::now()) + length);
    }

    /// Runs `work`, and adds pauses for the CPU time that it uses.
    pub async fn metered<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let before = cpu_time();
            let polled = work.as_mut().poll(context);
            self.pause(cpu_time().saturating_sub(before) * SHARE);
            polled
        })
        .await
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_paid_for_with_a_longer_pause() {
        const WORK: Duration = Duration::from_millis(2);
        crate::scratch::block_on(async {
            let (started, pace) = (Instant::now(), Pace::new());
            pace.metered(async {
                let end = cpu_time() + WORK;
                while cpu_time() < end {}
            })
            .await;
            assert!(pace.0.get() >= started + WORK * SHARE);
            pace.wait().await;
            assert!(Instant::now() >= pace.0.get());
        });
    }
}
