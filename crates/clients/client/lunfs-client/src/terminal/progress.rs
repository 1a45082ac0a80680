//! Progress display.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use lunfs_sys::text::printable;

use crate::terminal::time::duration;

const BAR_WIDTH: usize = 25;
/// The time left is estimated after this much, and updated at least as often.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(2);

/// A bar that is updated on stderr, if that is a terminal.
pub struct Progress {
    label: String,
    total: u64,
    /// The first report: a job may be half done when it is followed.
    first: Option<(u64, Instant)>,
    /// The percentage that was last drawn.
    displayed: Option<(u64, Instant)>,
}

impl Progress {
    /// Starts a display for `total` units of work.
    pub fn new(label: &str, total: u64) -> Progress {
        Progress { label: printable(label), total, first: None, displayed: None }
    }

    /// Reports that `done` units are complete.
    pub fn reach(&mut self, done: u64) {
        let (percent, now) = (percent(done, self.total), Instant::now());
        let (first, began) = *self.first.get_or_insert((done, now));
        let is_current = |(shown, at)| shown == percent && now < at + ESTIMATE_INTERVAL;
        if self.displayed.is_some_and(is_current) || !std::io::stderr().is_terminal() {
            return;
        }
        self.displayed = Some((percent, now));
        let left =
            seconds_left(done.saturating_sub(first), self.total.saturating_sub(done), now - began);
        let left = left.map(|left| format!("{} left", duration(left))).unwrap_or_default();
        let bar = "#".repeat(percent as usize * BAR_WIDTH / 100);
        let line = format!("\r{} [{bar:BAR_WIDTH$}] {percent:3}% {left:16}", self.label);
        // Progress output is best effort.
        drop(std::io::stderr().write_all(line.as_bytes()));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.displayed.is_some() {
            drop(writeln!(std::io::stderr()));
        }
    }
}

fn percent(done: u64, total: u64) -> u64 {
    let hundred = u128::from(done) * 100;
    let whole = hundred.checked_div(u128::from(total)).unwrap_or(100);
    u64::try_from(whole.min(100)).unwrap_or(100)
}

/// The time for `rest`, at the rate at which `done` took `time`.
fn seconds_left(done: u64, rest: u64, time: Duration) -> Option<u64> {
    let ms = (time.as_millis() * u128::from(rest)).checked_div(done.into())?;
    u64::try_from(ms / 1000).ok().filter(|_| rest > 0 && time >= ESTIMATE_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentage_handles_zero_and_overflow() {
        assert_eq!(percent(0, 0), 100);
        assert_eq!(percent(1, 3), 33);
        assert_eq!(percent(u64::MAX, u64::MAX), 100);
    }

    #[test]
    fn the_time_left_needs_some_progress_and_some_time() {
        let left = |done, rest, seconds| seconds_left(done, rest, Duration::from_secs(seconds));
        let all = [left(1, 3, 10), left(0, 3, 10), left(1, 3, 1), left(4, 0, 10)];
        assert_eq!(all, [Some(30), None, None, None]);
    }
}
