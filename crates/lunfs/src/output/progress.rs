//! Progress display.

use std::io::{IsTerminal as _, Write as _};

/// A percentage that is updated on stderr, if that is a terminal.
pub struct Progress {
    label: &'static str,
    total: u64,
    displayed: Option<u64>,
}

impl Progress {
    /// Starts a display for `total` units of work.
    pub fn new(label: &'static str, total: u64) -> Progress {
        Progress { label, total, displayed: None }
    }

    /// Reports that `done` units are complete.
    pub fn reach(&mut self, done: u64) {
        let percent = percent(done, self.total);
        if self.displayed != Some(percent) && std::io::stderr().is_terminal() {
            self.displayed = Some(percent);
            // Progress output is best effort.
            drop(write!(std::io::stderr(), "\r{} {percent}%", self.label));
        }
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

#[cfg(test)]
mod tests {
    #[test]
    fn percentage_handles_zero_and_overflow() {
        assert_eq!(super::percent(0, 0), 100);
        assert_eq!(super::percent(1, 3), 33);
        assert_eq!(super::percent(u64::MAX, u64::MAX), 100);
    }
}
