//! `cargo xtask soak`: runs the searches on fresh seeds for a given time, and lists their findings.
//!
//! Each search has a share of the time, in which it runs trials with consecutive seeds. A trial is
//! one process. If it still runs at the end of the share, it is cut off, which is no finding. Only
//! a scenario runs to its end, since most take longer than the share of a short soak.

mod rotation;
mod search;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum as _};
use xtask::jobs::Finished;
use xtask::{TaskResult, shell};

use crate::prove::writer;
use crate::san;
use search::{Search, Trial};

/// No trial starts with less time.
const TRIAL_MIN: Duration = Duration::from_secs(2);
/// That of the scenario, which then reports what hangs.
const EXHAUSTIVE_LIMIT: Duration = Duration::from_secs(20 * 60);
/// A search ends after this many findings: they are likely to have one cause.
const FINDINGS_MAX: usize = 20;

/// Options of `cargo xtask soak`.
#[derive(Args)]
pub struct Options {
    /// Time for all searches; installing, building and the exhaustive tests are not counted
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Processors to use
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    jobs: u32,
    /// Spend all the time on these searches
    #[arg(long, value_delimiter = ',')]
    only: Vec<Search>,
    /// First seed [default: derived from the clock]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..1 << 62))]
    from: Option<u64>,
}

/// One run of the searches.
struct Soak {
    commit: String,
    from: u64,
    jobs: u32,
}

/// The trials of one search.
#[derive(Default)]
struct Tally {
    finished: u64,
    cut_off: u64,
    findings: Vec<String>,
}

/// Runs the selected searches, also past a finding.
pub fn run(options: &Options) -> Result<TaskResult> {
    let mut describe = shell::command("git", ["describe", "--always", "--dirty", "--exclude=*"]);
    let commit = shell::output(&mut describe)?.trim().to_owned();
    // Spaced so that successive runs do not repeat each other's seeds.
    let from = options.from.unwrap_or_else(|| writer::seed_from_clock() * 1_000_003);
    let soak = Soak { commit, from, jobs: options.jobs };
    let mut searches = Search::value_variants().to_vec();
    searches.retain(|search| options.only.is_empty() || options.only.contains(search));
    searches.iter().try_for_each(|search| search.prepare(from, soak.jobs))?;

    let (began, mut tallies) = (Instant::now(), Vec::new());
    // CI runs only a sample of these tests. A share of the time would always cut off the same ones.
    for search in searches.extract_if(.., |search| *search == Search::Exhaustive) {
        println!("== {}: to its end", san::name(&search));
        tallies.push((search, soak.search(search, Instant::now() + EXHAUSTIVE_LIMIT)?));
    }
    let (started, time) = (Instant::now(), Duration::from_secs(60) * options.minutes);
    for (index, search) in searches.iter().enumerate() {
        let share = share(&searches[index..], time.saturating_sub(started.elapsed()));
        println!("== {}: {} s", san::name(search), share.as_secs());
        tallies.push((*search, soak.search(*search, Instant::now() + share)?));
    }
    Ok(soak.report(&tallies, began.elapsed()))
}

/// The time of the first of `searches`. The others make up for what it leaves or overruns.
fn share(searches: &[Search], left: Duration) -> Duration {
    left * searches[0].weight() / searches.iter().map(|search| search.weight()).sum::<u32>()
}

impl Soak {
    fn search(&self, search: Search, end: Instant) -> Result<Tally> {
        let (next, tally) = (AtomicU64::new(0), Mutex::new(Tally::default()));
        let locked = || tally.lock().expect("no lane panics");
        let work = &|lane: u32| -> Result<()> {
            while end >= Instant::now() + TRIAL_MIN && locked().findings.len() < FINDINGS_MAX {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number > 0 && search.is_one_trial() {
                    break;
                }
                let trial = search.trial(self.from + number, end - Instant::now(), self.jobs)?;
                let done = trial.job(lane).run();
                locked().add(&trial, &done, &self.commit);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let lanes = (0..search.lanes(self.jobs)).map(|lane| scope.spawn(move || work(lane)));
            Vec::from_iter(lanes).into_iter().try_for_each(|it| it.join().expect("no lane panics"))
        })?;
        Ok(std::mem::take(&mut *locked()))
    }

    fn report(&self, tallies: &[(Search, Tally)], took: Duration) -> TaskResult {
        println!("\n{:14}{:>9}{:>9}{:>9}", "search", "trials", "cut off", "findings");
        for (search, Tally { finished, cut_off, findings }) in tallies {
            println!("{:14}{finished:9}{cut_off:9}{:9}", san::name(search), findings.len());
        }
        let findings: Vec<_> = tallies.iter().flat_map(|(_, tally)| &tally.findings).collect();
        findings.iter().for_each(|finding| println!("{finding}"));
        let (Soak { commit, from, .. }, count) = (self, findings.len());
        println!("xtask soak: {count} findings at {commit}, from seed {from}, in {took:.0?}");
        if count == 0 { TaskResult::Passed } else { TaskResult::Failed }
    }
}

impl Tally {
    /// Counts a trial, and prints its findings at once: the run may be interrupted.
    fn add(&mut self, trial: &Trial, done: &Finished, commit: &str) {
        if done.code.is_none() && done.took >= trial.limit() && !trial.search.ends_by_itself() {
            self.cut_off += 1;
            return println!("cut off: {}", trial.command());
        }
        self.finished += 1;
        let has_passed = done.code == Some(0);
        if !has_passed || trial.search.is_one_trial() {
            println!("{}", done.output);
        }
        for (seed, command) in if has_passed { Vec::new() } else { trial.blame(&done.output) } {
            let finding = format!("FINDING at commit {commit}, seed {seed}: {command}");
            println!("{finding}");
            self.findings.push(finding);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn tally(search: Search, code: Option<i32>, minutes: u32, output: &str) -> Tally {
        let done =
            Finished { name: String::new(), took: MINUTE * minutes, output: output.into(), code };
        let mut tally = Tally::default();
        tally.add(&search.trial(7, MINUTE, 2).unwrap(), &done, "abc");
        tally
    }

    #[test]
    fn the_last_search_gets_the_rest_of_the_time() {
        assert_eq!(share(&[Search::Simulator], MINUTE), MINUTE);
        assert_eq!(share(&[Search::Mutations, Search::Simulator], 5 * MINUTE), MINUTE);
    }

    #[test]
    fn a_failure_a_crash_and_a_hang_are_findings_but_the_end_of_the_time_is_not() {
        for (search, code, minutes, counts) in [
            (Search::Model, Some(0), 0, (0, 0)),
            (Search::Model, Some(1), 1, (0, 1)),
            (Search::Model, None, 0, (0, 1)),
            (Search::Model, None, 1, (1, 0)),
            (Search::Simulator, None, 9, (0, 1)),
            (Search::Exhaustive, None, 9, (0, 1)),
        ] {
            let tally = tally(search, code, minutes, "");
            assert_eq!((tally.cut_off, tally.findings.len()), counts, "{code:?} {minutes}");
        }
    }

    #[test]
    fn each_broken_seed_of_the_simulator_is_a_finding_with_its_commit() {
        let output = "cut off: sim --seed 8\n  again: sim --seed 9\n  again: sim --seed 12 --twice";
        let findings = [
            "FINDING at commit abc, seed 9: sim --seed 9",
            "FINDING at commit abc, seed 12: sim --seed 12 --twice",
        ];
        assert_eq!(tally(Search::Simulator, Some(1), 1, output).findings, findings);
    }
}
