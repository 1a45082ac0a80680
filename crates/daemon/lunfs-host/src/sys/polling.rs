//! Decides when a thread polls for its next event instead of sleeping.
//!
//! A poll saves one wake-up, and costs a processor for as long as the wait lasts. So it pays only
//! for short waits:
//!
//! | the thread waits for | fast LUN | slow LUN |
//! |---|---|---|
//! | a completion | polls | sleeps |
//! | the next request | polls | polls briefly |
//!
//! Polling is also wasted if the client pauses, or needs this very processor, so each miss doubles
//! the number of waits that do without it.

use std::time::Duration;

/// How long one wait polls: briefly, for the request of a client which must wake up first, and for
/// a completion of the LUN.
pub const POLL_TIME: Duration = Duration::from_micros(60);
const REQUEST_POLL_TIME: Duration = Duration::from_micros(100);
const DEVICE_POLL_TIME: Duration = Duration::from_micros(200);

/// A fast LUN answers a single request within this time. That includes a wake-up, so a thread that
/// has stopped polling starts again.
const FAST_LATENCY: Duration = Duration::from_micros(75);
/// Each further request in flight may add this. The thread works about as long on it.
const QUEUE_LATENCY: Duration = Duration::from_micros(15);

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

/// One bit for each of the last requests to the LUN, set if it was fast.
#[derive(Clone, Copy, Default)]
pub struct LunSpeed(u16);

impl LunSpeed {
    /// Records a request that was one of `depth` in flight.
    pub fn note(&mut self, latency: Duration, depth: usize) {
        let limit = FAST_LATENCY + QUEUE_LATENCY * depth.saturating_sub(1) as u32;
        self.0 = self.0 << 1 | u16::from(latency < limit);
    }

    pub fn is_fast(self) -> bool {
        self.0.count_ones() >= u16::BITS / 2
    }
}

/// What a thread is about to wait for.
#[derive(Clone, Copy)]
pub struct Wait {
    /// Otherwise it waits for a request.
    pub is_for_lun: bool,
    pub is_lun_fast: bool,
}

/// The polling of a thread that waits for requests and for completions, with a history for each.
#[derive(Default)]
pub struct IoPolling {
    for_requests: Polling,
    for_completions: Polling,
}

impl IoPolling {
    /// How long the wait that now begins polls, if at all.
    pub fn begin(&mut self, wait: Wait) -> Option<Duration> {
        let time = match (wait.is_for_lun, wait.is_lun_fast) {
            (true, true) => DEVICE_POLL_TIME,
            (true, false) => return None,
            (false, true) => REQUEST_POLL_TIME,
            (false, false) => POLL_TIME,
        };
        self.history(wait).is_worthwhile().then_some(time)
    }

    /// Where the result of that poll is recorded.
    pub fn history(&mut self, wait: Wait) -> &mut Polling {
        if wait.is_for_lun { &mut self.for_completions } else { &mut self.for_requests }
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

    /// On a LUN of 170 us every poll succeeded, so 4,800 reads a second took a whole processor.
    #[test]
    fn only_a_fast_lun_or_a_deep_queue_is_polled() {
        let (mut polling, mut speed) = (IoPolling::default(), LunSpeed::default());
        for (micros, depth, polls) in [
            ([30; 4], 1, true),
            ([170; 4], 1, false),
            ([60, 60, 60, 9000], 1, true),
            ([100; 4], 1, false),
            ([200; 4], 32, true),
            ([200; 4], 4, false),
            ([20, 500, 500, 500], 1, false),
            ([1000; 4], 32, false),
        ] {
            micros
                .repeat(4)
                .into_iter()
                .for_each(|it| speed.note(Duration::from_micros(it), depth));
            let wait = Wait { is_for_lun: true, is_lun_fast: speed.is_fast() };
            assert_eq!(polling.begin(wait).is_some(), polls, "{micros:?} at depth {depth}");
            assert!(polling.begin(Wait { is_for_lun: false, ..wait }).is_some());
        }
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
