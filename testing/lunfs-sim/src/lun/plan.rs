//! Plans the steps of a request in time.

use std::ops::Range;

use super::faults::{Execution, Fate, Latency, MILLISECOND, Rates, Request, SECOND};
use crate::rng::SeededRng;

/// Maximum number of portions in which a request accesses its blocks.
const PORTIONS_MAX: u64 = 5;
/// The same for a scattered read.
const SCATTERED_MAX: u64 = 16;
/// Larger requests are scattered in runs, to yield at most this many pieces.
const PIECES_MAX: u32 = 64;
/// Requests of at least this many blocks are usually executed in one step.
const LARGE: u32 = 256;
/// How long after an "in doubt" error a request may still execute.
const LATE_MAX: u64 = 8 * SECOND;
/// Some failed plain writes land this late: after any retry of a takeover.
const WRITE_LATE_MAX: u64 = 90 * SECOND;

/// The status that a completion reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The actual result.
    Actual,
    /// The request may or may not execute.
    InDoubt,
    /// An error.
    Failed,
    /// A reservation conflict.
    Refused,
    /// The thin pool has no space for the write.
    PoolFull,
    /// The write executed but will never be flushed.
    Unflushed,
}

/// Blocks in ascending runs.
pub type Runs = Vec<Range<u32>>;

/// Blocks of a request, counted from its first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Units {
    /// All of them.
    All,
    /// These.
    Some(Runs),
}

/// One step of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestStep {
    /// The request leaves its machine for the array.
    Arrive,
    /// These blocks are read, written or compared.
    Touch(Units),
    /// The write becomes durable.
    Harden,
    /// The process receives the completion.
    Complete(Verdict),
    /// The request of a dead process has drained.
    Gone,
}

/// The steps of a request, with their times.
pub type Steps = Vec<(u64, RequestStep)>;

/// The inputs of a plan.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Now.
    pub now: u64,
    /// When the device starts the request.
    pub start: u64,
    /// How long requests take.
    pub latency: Latency,
    /// How often they stall.
    pub rates: Rates,
}

/// An interval in which blocks are accessed.
#[derive(Clone, Copy, Debug)]
struct Window {
    from: u64,
    to: u64,
    portions: u64,
}

/// Schedules the access of `count` blocks, or of `only` those, in portions.
fn touches(steps: &mut Steps, count: u32, only: Option<&[u32]>, window: Window, rng: &SeededRng) {
    let len = only.map_or(count, |only| u32::try_from(only.len()).unwrap_or(u32::MAX));
    if len == 0 {
        return;
    }
    let portions = rng.between(1, window.portions.min(u64::from(len)));
    let when = || rng.between(window.from, window.to);
    if portions == 1 {
        let units = only.map_or(Units::All, |only| Units::Some(runs(only.iter().copied())));
        steps.push((when(), RequestStep::Touch(units)));
        return;
    }
    let unit_at = |index: u32| only.map_or(index, |only| only[index as usize]);
    let mut push = |runs: Runs| {
        if !runs.is_empty() {
            steps.push((when(), RequestStep::Touch(Units::Some(runs))));
        }
    };
    if rng.percent(50) {
        let each = len.div_ceil(u32::try_from(portions).unwrap_or(1));
        for first in (0..len).step_by(each as usize) {
            let indices = first..len.min(first + each);
            push(match only {
                Some(only) => runs(only[first as usize..indices.end as usize].iter().copied()),
                None => Runs::from([indices]),
            });
        }
        return;
    }
    let piece = len.div_ceil(PIECES_MAX);
    let mut scattered = vec![Runs::new(); usize::try_from(portions).unwrap_or(1)];
    for first in (0..len).step_by(piece as usize) {
        let to = rng.index(scattered.len());
        for index in first..len.min(first + piece) {
            extend(&mut scattered[to], unit_at(index));
        }
    }
    scattered.into_iter().for_each(push);
}

/// Ascending numbers as runs.
fn runs(units: impl Iterator<Item = u32>) -> Runs {
    let mut runs = Runs::new();
    units.for_each(|unit| extend(&mut runs, unit));
    runs
}

/// Appends a number that is greater than all others.
fn extend(runs: &mut Runs, unit: u32) {
    match runs.last_mut() {
        Some(last) if last.end == unit => last.end += 1,
        _ => runs.push(unit..unit + 1),
    }
}

/// Plans a request of `count` blocks.
pub fn plan(
    request: Request,
    count: u32,
    fua: bool,
    fate: Fate,
    timing: Timing,
    rng: &SeededRng,
) -> Steps {
    let Timing { now, start, latency, rates } = timing;
    let stall = if rng.hits(rates.stall) {
        rng.between(SECOND / 10, 6 * SECOND)
    } else {
        slowdown(request, &rates, rng)
    };
    // A delay comes either before execution or between execution and completion.
    let (before, after) = if rng.percent(50) { (stall, 0) } else { (0, stall) };
    let from = start + before;
    let done = from + rng.between(latency.low, latency.high);
    let completion = match fate {
        Fate::LateCompletion => done.max(now + rng.between(4 * SECOND, 20 * SECOND)),
        Fate::InDoubt(_) => done.max(now + rng.between(SECOND, 8 * SECOND)),
        Fate::Usual | Fate::Doubled | Fate::Failed | Fate::Unflushed => done + after,
    };
    let is_scattered = request == Request::Read && rng.hits(rates.read_scattered);
    let portions = match count {
        _ if is_scattered => SCATTERED_MAX,
        // Copying megabytes piecewise would dominate the run time.
        LARGE.. if !rng.percent(20) => 1,
        _ => PORTIONS_MAX,
    };
    let window = Window { from, to: done, portions };
    let mut steps = Vec::with_capacity(4);
    match fate {
        Fate::Usual | Fate::LateCompletion | Fate::Unflushed | Fate::InDoubt(Execution::Early) => {
            touches(&mut steps, count, None, window, rng);
        }
        Fate::Doubled => {
            touches(&mut steps, count, None, window, rng);
            touches(&mut steps, count, None, Window { to: completion, ..window }, rng);
        }
        Fate::InDoubt(Execution::Late) => {
            let some = some_of(0..count, rng);
            let is_very_late = request == Request::Write && rng.percent(30);
            let delay = rng.below(if is_very_late { WRITE_LATE_MAX } else { LATE_MAX });
            let late = Window { from: completion, to: completion + delay, portions };
            touches(&mut steps, count, Some(&some), late, rng);
        }
        Fate::Failed | Fate::InDoubt(Execution::Never) => {}
    }
    let landed = steps.iter().map(|&(at, _)| at).max().unwrap_or(done);
    if fua && !steps.is_empty() && fate != Fate::Unflushed {
        steps.push((rng.between(landed, landed.max(completion)), RequestStep::Harden));
    }
    let verdict = match fate {
        Fate::Usual | Fate::Doubled | Fate::LateCompletion => Verdict::Actual,
        Fate::InDoubt(_) => Verdict::InDoubt,
        Fate::Failed => Verdict::Failed,
        Fate::Unflushed => Verdict::Unflushed,
    };
    steps.push((completion, RequestStep::Complete(verdict)));
    // The sort is stable, so simultaneous steps keep their order: access, harden, complete.
    steps.sort_by_key(|&(at, _)| at);
    steps
}

/// The extra latency of a slow request, spread evenly over the orders of magnitude.
fn slowdown(request: Request, rates: &Rates, rng: &SeededRng) -> u64 {
    let rate = match request {
        Request::Read => rates.slow_read,
        Request::Write | Request::Unmap => rates.slow_write,
        Request::Flush => rates.slow_flush,
        Request::Compare => 0,
    };
    if rng.hits(rate) { rng.below(MILLISECOND << rng.below(9)) } else { 0 }
}

fn some_of(units: impl Iterator<Item = u32>, rng: &SeededRng) -> Vec<u32> {
    if rng.percent(50) {
        return units.collect();
    }
    units.filter(|_| rng.percent(50)).collect()
}

/// Plans the rest of a dead process's request: all, some or none of the remaining blocks land.
pub fn last_steps(units: &[u32], now: u64, drained: u64, rng: &SeededRng) -> Steps {
    let left = match rng.below(3) {
        0 => Vec::new(),
        1 => units.to_vec(),
        _ => some_of(units.iter().copied(), rng),
    };
    let end = drained.max(now + MILLISECOND);
    let mut steps = Vec::new();
    let window = Window { from: now, to: end, portions: PORTIONS_MAX };
    touches(&mut steps, 0, Some(&left), window, rng);
    steps.sort_by_key(|&(at, _)| at);
    steps.push((end, RequestStep::Gone));
    steps
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    #[test]
    fn a_request_touches_each_of_its_blocks_once() {
        for seed in 0..500 {
            let rng = SeededRng::new(seed);
            let count = u32::try_from(rng.between(1, 300)).unwrap_or(1);
            let rates = Rates { read_scattered: 500_000, ..Rates::NONE };
            let timing = Timing { now: 5, start: 5, latency: Latency::USUAL, rates };
            let steps = plan(Request::Read, count, false, Fate::Usual, timing, &rng);
            let mut touched = vec![0; count as usize];
            for (at, step) in &steps {
                let RequestStep::Touch(units) = step else { continue };
                assert!(*at >= 5);
                let all = 0..count;
                let runs = if let Units::Some(runs) = units { &runs[..] } else { from_ref(&all) };
                runs.iter().cloned().flatten().for_each(|unit| touched[unit as usize] += 1);
            }
            assert!(touched.iter().all(|&times| times == 1), "{touched:?}");
            assert!(matches!(steps.last(), Some((_, RequestStep::Complete(Verdict::Actual)))));
        }
    }
}
