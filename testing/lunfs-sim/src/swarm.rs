//! Many seeds, one after the other or several at a time, until one breaks a rule.

mod report;
mod shrink;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use lunfs_sim::schedule::parameters::Reduction;
use lunfs_sim::schedule::{Outcome, Parameters, run_until};

use report::Totals;

/// In a timed run, one seed gets at most this part of the time.
const SHARES: u32 = 10;

/// The seeds to run.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Run this one seed.
    #[arg(long, conflicts_with_all = ["seeds", "from", "minutes"])]
    seed: Option<u64>,
    /// How many seeds to run.
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run seeds for this many minutes of real time. A seed is cut off after a tenth of them.
    #[arg(long, conflicts_with = "seeds", value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    #[command(flatten)]
    reduction: Reduction,
    /// Run each seed twice and compare the traces.
    #[arg(long)]
    twice: bool,
    /// Continue after a finding.
    #[arg(long)]
    keep_going: bool,
    /// Do not search for a smaller run that breaks the same rule.
    #[arg(long)]
    no_shrink: bool,
    /// Print every event.
    #[arg(long, conflicts_with = "jobs")]
    verbose: bool,
    /// Print a JSON summary as the last line.
    #[arg(long)]
    json: bool,
}

/// The result of one seed.
struct Run {
    seed: u64,
    outcome: Outcome,
    /// Hash and event count of the second run, if they differ.
    differs: Option<(u64, u64)>,
}

impl Arguments {
    fn parameters(&self, seed: u64) -> Parameters {
        let mut parameters = Parameters::draw(seed);
        self.reduction.apply(&mut parameters);
        parameters.world.verbose = self.verbose;
        parameters
    }

    /// The half-open range of seeds.
    fn range(&self) -> (u64, u64) {
        let (first, count) = match (self.seed, self.minutes) {
            (Some(seed), _) => (seed, 1),
            (None, Some(_)) => (self.from, u64::MAX),
            (None, None) => (self.from, self.seeds),
        };
        (first, first.saturating_add(count))
    }

    /// The command that reproduces a run.
    fn again(&self, seed: u64, reduction: &Reduction) -> String {
        let twice = if self.twice { " --twice" } else { "" };
        let arguments = reduction.arguments();
        format!("cargo sim --seed {seed}{arguments}{twice}")
    }

    /// `left` is the rest of a timed run.
    fn run_seed(&self, seed: u64, left: Option<Duration>) -> Run {
        let time = self.minutes.zip(left).map(|(whole, left)| left.min(whole / SHARES));
        let deadline = time.map(|time| Instant::now() + time);
        let outcome = run_until(&self.parameters(seed), deadline);
        let second = self.twice.then(|| run_until(&self.parameters(seed), deadline));
        let differs = second
            .filter(|second| !second.is_cut_off)
            .filter(|second| (second.hash, second.events) != (outcome.hash, outcome.events))
            .map(|second| (second.hash, second.events));
        Run { seed, outcome, differs }
    }
}

fn parse_minutes(text: &str) -> Result<Duration, &'static str> {
    let minutes = text.parse().ok().filter(|minutes| (0.001..=1e6).contains(minutes));
    minutes.map(|minutes| Duration::from_secs(60).mul_f64(minutes)).ok_or("expected 10 or 0.5")
}

/// Runs the seeds and returns success if all pass.
pub fn run(arguments: &Arguments) -> ExitCode {
    let begun = Instant::now();
    let mut totals = Totals::default();
    let (first, end) = arguments.range();
    let next = AtomicU64::new(first);
    let is_over = AtomicBool::new(false);
    let (sender, results) = channel();
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs {
            let (sender, next, is_over) = (sender.clone(), &next, &is_over);
            scope.spawn(move || work(arguments, Seeds { next, end, is_over }, begun, &sender));
        }
        drop(sender);
        for run in results {
            let is_fine = totals.take(arguments, &run);
            if !is_fine && !arguments.keep_going {
                is_over.store(true, Ordering::Relaxed);
                shrink_and_report(arguments, &run);
                break;
            }
        }
    });
    totals.end(arguments, begun.elapsed())
}

/// The seeds that remain for all workers.
struct Seeds<'a> {
    next: &'a AtomicU64,
    end: u64,
    is_over: &'a AtomicBool,
}

/// Runs seeds until they or the time run out, or the swarm is stopped.
fn work(
    arguments: &Arguments,
    Seeds { next, end, is_over }: Seeds<'_>,
    begun: Instant,
    results: &Sender<Run>,
) {
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        let left = arguments.minutes.map(|whole| whole.saturating_sub(begun.elapsed()));
        if seed >= end || left == Some(Duration::ZERO) || is_over.load(Ordering::Relaxed) {
            return;
        }
        if results.send(arguments.run_seed(seed, left)).is_err() {
            return;
        }
    }
}

fn shrink_and_report(arguments: &Arguments, run: &Run) {
    let Some(finding) = run.outcome.findings.first() else { return };
    let mut reduction = arguments.reduction.clone();
    if !arguments.no_shrink {
        let smaller = shrink::shrink(run.seed, &reduction, finding);
        println!("  smaller after {} runs: {}", smaller.runs, smaller.finding);
        println!("  again: {}", arguments.again(run.seed, &smaller.reduction));
        reduction = smaller.reduction;
    }
    let (seed, less) = (run.seed, reduction.arguments());
    println!("  story: cargo sim explain --seed {seed}{less}");
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn parsed(arguments: &str) -> Arguments {
        let words = ["lunfs-sim"].into_iter().chain(arguments.split_whitespace());
        crate::Arguments::try_parse_from(words).expect("arguments that are understood").swarm
    }

    #[test]
    fn the_printed_command_repeats_the_seed_as_it_was_run() {
        for run in [
            "",
            "--from 7 --minutes 3 --twice --keep-going",
            "--seeds 9 --virtual-minutes 2",
            "--short --seeds 9",
            "--minutes 1 --virtual-seconds 5 --twice --jobs 2",
            "--hosts 2 --workers 1 --events 7 --without crashes,power-losses,failures",
        ] {
            let run = parsed(run);
            let again = run.again(4711, &run.reduction);
            let arguments = again.strip_prefix("cargo sim ").expect("the alias of the simulator");
            let repeated = parsed(arguments);
            assert_eq!(repeated.range(), (4711, 4712));
            assert_eq!(repeated.reduction, run.reduction);
            assert_eq!(repeated.twice, run.twice);
        }
    }

    /// One long seed once took a whole run.
    #[test]
    fn a_seed_is_cut_off_at_any_point_without_a_finding() {
        let arguments = parsed("--minutes 60 --twice --virtual-minutes 600");
        for milliseconds in [0, 3, 30] {
            let run = arguments.run_seed(0, Some(Duration::from_millis(milliseconds)));
            assert!(run.outcome.is_cut_off && run.differs.is_none());
            assert_eq!(run.outcome.findings, []);
        }
    }

    #[test]
    fn a_timed_run_starts_at_the_given_seed() {
        let run = parsed("--from 30 --minutes 60");
        assert_eq!(run.range(), (30, u64::MAX));
        assert_eq!(run.minutes, Some(Duration::from_secs(3_600)));
        assert_eq!(parsed("--from 30 --seeds 2").range(), (30, 32));
    }
}
