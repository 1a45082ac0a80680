//! Bounded polling.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::notes::{self, Kind};

/// An operation that takes longer is considered hung. Generous, because the machine may be busy.
pub const LIMIT: Duration = Duration::from_secs(120);

/// Polls `condition` every 5 ms until it holds. `what` names it in the timeout error.
pub fn wait_within(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let _note = notes::Temporary(notes::add(Kind::Wait, what));
    let started = Instant::now();
    while !condition()? {
        ensure!(started.elapsed() <= limit, "{what}: not within {} s", limit.as_secs());
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(started.elapsed())
}

/// [`wait_within`] the [`LIMIT`].
pub fn try_wait_until(what: &str, condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    wait_within(what, LIMIT, condition)
}

/// Panics unless `condition` holds within [`LIMIT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    try_wait_until(what, || Ok(condition())).expect("a hang");
}
