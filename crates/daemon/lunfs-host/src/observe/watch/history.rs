//! Rates and latencies of the last seconds and of the last hour.

use std::time::Duration;

use lunfs_api::watch::{Histogram, Rates, Sample};
use lunfs_core::env::Instant;

use super::ring::Ring;

/// The interval between two calls of `tick`.
pub(super) const TICK: Duration = Duration::from_secs(1);
/// Ticks in a sample, and the samples of an hour.
const TICKS: usize = 10;
const SAMPLES_MAX: usize = 360;

pub(super) struct History {
    ticks: Ring<(Instant, Vec<Histogram>), { TICKS + 1 }>,
    pub samples: Ring<Sample, SAMPLES_MAX>,
}

impl History {
    pub fn new() -> History {
        History { ticks: Ring::new(), samples: Ring::new() }
    }

    /// Notes the histograms at `now`, which is `time_ms` by the wall clock.
    pub fn tick(&mut self, now: Instant, time_ms: u64, histograms: Vec<Histogram>) {
        self.ticks.push((now, histograms));
        if self.ticks.total() % TICKS as u64 == 1
            && let Some(sample) = self.latest(time_ms)
        {
            self.samples.push(sample);
        }
    }

    /// The requests of the last ticks; `None` before the second.
    pub fn latest(&self, time_ms: u64) -> Option<Sample> {
        let mut ticks = self.ticks.after(0);
        let ((began, first), (ended, last)) = (ticks.next()?, ticks.next_back()?);
        let seconds = ended.since(*began).max(TICK).as_secs_f64();
        let rates = |(last, first): (&Histogram, &Histogram)| {
            let new = last.since(first);
            let rates = Rates {
                requests: (new.count() as f64 / seconds * 10.0).round() / 10.0,
                bytes: (new.bytes as f64 / seconds).round(),
                p50_us: new.percentile_us(50)?,
                p99_us: new.percentile_us(99)?,
            };
            Some((new.op, rates))
        };
        Some(Sample { time_ms, ops: last.iter().zip(first).filter_map(rates).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_samples_is_kept_and_each_covers_its_own_interval() {
        let mut history = History::new();
        let mut reads = Histogram { op: "read".into(), ..Histogram::default() };
        for second in 0..=4000 {
            reads.buckets[if second > 3990 { 5 } else { 0 }] += 100;
            reads.bytes += 4096;
            let histograms = vec![reads.clone(), Histogram::default()];
            history.tick(Instant(second * 1_000_000_000), second * 1000, histograms);
        }
        let samples: Vec<_> = history.samples.after(0).collect();
        assert_eq!((samples.len(), samples[0].time_ms, samples[0].ops.len()), (360, 410_000, 1));
        let rates = |p50_us, p99_us| Rates { requests: 100.0, bytes: 4096.0, p50_us, p99_us };
        assert_eq!(samples[358].ops["read"], rates(12, 24));
        assert_eq!(samples[359].ops["read"], rates(750, 995));
    }
}
