//! Decides when a thread polls for its next event instead of sleeping.
//!
//! Waking a thread takes longer than most requests. Polling is wasted if the client pauses, or
//! needs this very processor, so each miss doubles the number of waits that do without it.

use std::time::Duration;

/// How long one wait polls: for a request of the kernel, for that of a client which must wake up
/// first, and for a completion of the LUN.
pub const POLL_TIME: Duration = Duration::from_micros(60);
const REQUEST_POLL_TIME: Duration = Duration::from_micros(100);
const DEVICE_POLL_TIME: Duration = Duration::from_micros(200);

/// Limits the waste to one poll in this many waits.
const BACKOFF_MAX: u32 = 64;

/// The recent success of polling.
#[derive(Default)]
pub struct Polling {
    /// Waits that sleep at once after the next miss.
    backoff: u32,
    /// Waits that still sleep at once.
    remaining: u32,
}

impl Polling {
    /// Whether the wait that now begins should poll.
    pub fn is_worthwhile(&mut self) -> bool {
        let is_worthwhile = self.remaining == 0;
        self.remaining = self.remaining.saturating_sub(1);
        is_worthwhile
    }

    /// Records that polling found a request.
    pub fn note_hit(&mut self) {
        self.backoff /= 2;
    }

    /// Records that polling found none in time.
    pub fn note_miss(&mut self) {
        self.remaining = self.backoff;
        self.backoff = (2 * self.backoff).clamp(1, BACKOFF_MAX);
    }
}

/// The polling of a thread that waits for requests and for completions, with a history for each.
#[derive(Default)]
pub struct IoPolling {
    for_requests: Polling,
    for_completions: Polling,
}

impl IoPolling {
    /// The history that applies to the next wait, and how long that may poll.
    pub fn select(&mut self, has_io_in_flight: bool) -> (&mut Polling, Duration) {
        match has_io_in_flight {
            true => (&mut self.for_completions, DEVICE_POLL_TIME),
            false => (&mut self.for_requests, REQUEST_POLL_TIME),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `waits` poll, if each poll has the result `is_hit`.
    fn polls(polling: &mut Polling, waits: u32, is_hit: bool) -> usize {
        let poll = |_: &u32| {
            let is_worthwhile = polling.is_worthwhile();
            match (is_worthwhile, is_hit) {
                (true, true) => polling.note_hit(),
                (true, false) => polling.note_miss(),
                (false, _) => {}
            }
            is_worthwhile
        };
        (0..waits).filter(poll).count()
    }

    #[test]
    fn polling_stops_while_it_fails_and_resumes_when_it_succeeds() {
        let mut polling = Polling::default();
        assert_eq!(polls(&mut polling, 100, true), 100);
        polls(&mut polling, 200, false);
        assert_eq!(polls(&mut polling, 10 * (BACKOFF_MAX + 1), false), 10);
        polls(&mut polling, BACKOFF_MAX + 10, true);
        assert_eq!(polls(&mut polling, 1, false), 1);
        assert_eq!(polls(&mut polling, 100, true), 100, "one miss is forgiven");
    }
}
