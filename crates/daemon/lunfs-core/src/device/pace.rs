//! Makes background work give way to guests when the LUN gets slow.
//!
//! The measure is the latency of the doorbell read, which runs five times a second. It queues with
//! the I/O of all guests, also with direct I/O and that of other machines, which the core never
//! sees.

use std::cell::Cell;
use std::time::Duration;

use super::Device;
use crate::env::Instant;

/// Latency that is no sign of load, however fast the LUN can be.
const HARMLESS: Duration = Duration::from_millis(5);
/// A stall counts as this much, so that it is soon forgotten.
const SAMPLE_MAX: Duration = Duration::from_millis(500);
/// Ratio of pause to work, and the longest pause: beside local users, and on a loaded LUN.
const BESIDE_USERS: (u32, Duration) = (3, Duration::from_millis(200));
const LOADED: (u32, Duration) = (20, Duration::from_secs(1));
/// How long freeing does not pause after an operation has needed space.
const HURRY_TIME: Duration = Duration::from_secs(30);

/// The latency of the LUN.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// The average of the last few reads.
    recent: Duration,
    /// That of the unloaded LUN. It follows `recent` down at once, and up within half an hour.
    usual: Duration,
}

impl Latency {
    fn after(before: Option<Latency>, sample: Duration) -> Latency {
        let sample = sample.min(SAMPLE_MAX);
        let Latency { recent, usual } = before.unwrap_or(Latency { recent: sample, usual: sample });
        let recent = (recent * 7 + sample) / 8;
        Latency { recent, usual: recent.min(usual + recent.saturating_sub(usual) / 8192) }
    }

    /// How often the latency exceeds what is harmless; zero on an unloaded LUN.
    fn load(self) -> u32 {
        let load = self.recent.as_nanos() / (self.usual * 2 + HARMLESS).as_nanos();
        u32::try_from(load).unwrap_or(u32::MAX)
    }
}

/// The pause after a step of background work. It is bounded, so the work ends under any load.
fn pause(step: Duration, load: u32, has_users: bool) -> Duration {
    match load {
        0 if has_users => (step * BESIDE_USERS.0).min(BESIDE_USERS.1),
        0 => Duration::ZERO,
        _ => (step * load.saturating_add(BESIDE_USERS.0).min(LOADED.0)).min(LOADED.1),
    }
}

/// The inputs of the pauses.
#[derive(Default)]
pub(super) struct Pace {
    latency: Cell<Option<Latency>>,
    hurry_until: Cell<Instant>,
}

impl Device {
    /// Records the latency of a doorbell read.
    pub(super) fn note_latency(&self, sample: Duration) {
        self.pace.latency.set(Some(Latency::after(self.pace.latency.get(), sample)));
    }

    /// Records that an operation of some host waits for space to be freed.
    pub fn hurry_freeing(&self) {
        self.pace.hurry_until.set(self.now() + HURRY_TIME);
    }

    /// Pauses after a step of freeing that started at `began`, unless the space is needed.
    pub async fn pace_freeing(&self, began: Instant) {
        if self.now() >= self.pace.hurry_until.get() {
            self.pace(began, false).await;
        }
    }

    /// Pauses after a step of background work that started at `began`. `has_users`: operations of
    /// this host may wait for the guards that the work takes.
    pub async fn pace(&self, began: Instant, has_users: bool) {
        let load = self.pace.latency.get().map_or(0, Latency::load);
        if load > 0 || has_users {
            self.count(|c| c.background_yields += u64::from(load > 0));
            self.sleep_with_jitter(pause(self.now().since(began), load, has_users)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_pause_grows_with_the_load_up_to_a_bound() {
        for (step, load, has_users, expected) in [
            (10, 0, false, 0),
            (10, 0, true, 30),
            (100, 0, true, 200),
            (10, 1, false, 40),
            (10, 7, true, 100),
            (10, u32::MAX, true, 200),
            (500, 1, false, 1000),
        ] {
            assert_eq!(pause(MS * step, load, has_users), MS * expected, "{step} ms at {load}");
        }
    }

    #[test]
    fn load_is_latency_well_above_the_usual() {
        // Runs of samples: their number, and their latency in milliseconds.
        let rows: [(&[(usize, u32)], u32); 7] = [
            (&[(50, 1)], 0),
            (&[(50, 40)], 0),
            (&[(50, 1), (50, 6)], 0),
            (&[(50, 1), (1, 30)], 0),
            (&[(50, 1), (50, 32)], 4),
            (&[(50, 1), (1, 600_000), (25, 1)], 0),
            (&[(50, 1), (9000, 32)], 0),
        ];
        for (runs, expected) in rows {
            let samples = runs.iter().flat_map(|(count, ms)| vec![MS * *ms; *count]);
            let latency = samples.fold(None, |before, it| Some(Latency::after(before, it)));
            assert_eq!(latency.map(Latency::load), Some(expected), "{runs:?}");
        }
    }
}
