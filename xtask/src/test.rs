//! `cargo xtask test`: the checks of a change, with a planned time for each part.
//!
//! It runs the fast tests. `--deep` adds the lints, the slow tests, and short slices of the
//! scenarios with fixed seeds. Fresh seeds and the exhaustive forms of tests belong to `soak`.

#[cfg(test)]
mod features;
mod lints;
mod nearest;
pub mod nextest;
pub mod quick;

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;

use crate::jobs::{self, Finished, Job};
use crate::{TaskResult, deny, in_ci, lab, root, shell, tools};
use nextest::Tier;

/// Which parts to run.
#[derive(Args)]
pub struct Options {
    /// Run only the parts whose names contain this, such as `lint`, `slow` or `prove`
    only: Option<String>,
    /// Run all that CI runs: also the lints, the slow tests, and slices of the scenarios
    #[arg(long, conflicts_with = "only")]
    deep: bool,
}

/// A part and the time planned for it, in seconds, on a clean clone on two cores.
struct Part {
    name: &'static str,
    planned: u64,
    run: fn() -> Result<String>,
}

/// A short run of a `cargo xtask prove` scenario, with the programs that the tests have built.
pub struct Slice {
    /// The name of the scenario.
    pub scenario: &'static str,
    rounds: Option<u32>,
    planned: u64,
}

const INSTALL: Part = Part {
    name: "install for tests",
    planned: 60,
    run: || tools::with_retries(tools::install_for_tests),
};

/// The README's command, after the demo has built the programs.
const FAST_PARTS: &[Part] = &[
    INSTALL,
    Part { name: "build fast tests", planned: 180, run: || Tier::Fast.build() },
    Part { name: "fast tests", planned: 250, run: || Tier::Fast.run() },
];

/// The parts that `--deep` runs before the slices. Downloads come early, so that no test waits for
/// a mirror or runs beside the build of a tool. They begin during the first part, which needs none.
const DEEP_PARTS: &[Part] = &[
    Part { name: "lint clippy", planned: 200, run: lints::clippy },
    INSTALL,
    Part {
        name: "install for lints",
        planned: 20,
        run: || tools::with_retries(tools::install_for_lints),
    },
    Part { name: "install for slices", planned: 60, run: install_for_slices },
    Part { name: "lint fmt", planned: 10, run: lints::fmt },
    Part { name: "lint tidy", planned: 5, run: lints::tidy },
    Part { name: "lint typos", planned: 3, run: lints::typos },
    Part { name: "lint shellcheck", planned: 2, run: lints::shellcheck },
    Part { name: "lint deny", planned: 10, run: || deny::check().map(|()| String::new()) },
    Part { name: "build all tests", planned: 600, run: || Tier::All.build() },
    Part { name: "all tests", planned: 1000, run: || Tier::All.run() },
];

/// Runs only by its name: `--deep` has most of these tests, in one queue with the fast ones.
const SLOW_PART: Part = Part { name: "slow tests", planned: 750, run: || Tier::Slow.run() };

/// Runs only by its name or with `lint`: it compiles all crates once more, to find broken links.
const DOC_PART: Part = Part { name: "lint doc", planned: 70, run: lints::doc };

/// Runs before any slice. With `--deep`, the installation for the slices has done its work.
const BUILD_LAB: Part =
    Part { name: "build lab", planned: 30, run: || lab::build().map(|()| String::new()) };

/// These run in parallel, longest first.
const SLICES: &[Slice] = &[
    Slice { scenario: "readme-commands", rounds: None, planned: 90 },
    Slice { scenario: "lives-libvirt", rounds: Some(20), planned: 80 },
    Slice { scenario: "lives", rounds: Some(40), planned: 80 },
    Slice { scenario: "lives-sites", rounds: Some(30), planned: 80 },
    Slice { scenario: "torture", rounds: None, planned: 60 },
    Slice { scenario: "lifecycle", rounds: Some(25), planned: 50 },
    Slice { scenario: "kill-group", rounds: Some(3), planned: 50 },
    Slice { scenario: "stop", rounds: None, planned: 40 },
    Slice { scenario: "reports", rounds: None, planned: 30 },
    Slice { scenario: "callers", rounds: None, planned: 20 },
    Slice { scenario: "demo", rounds: None, planned: 20 },
    Slice { scenario: "kill-daemon", rounds: Some(2), planned: 20 },
    Slice { scenario: "holetest", rounds: None, planned: 20 },
];

/// Runs after the others and alone: its emulated guests take all processors.
const LAST_SLICE: Slice = Slice { scenario: "file-export", rounds: Some(2), planned: 40 };

/// The time planned for all slices together, in seconds.
const SLICES_PLANNED: u64 = 250;

/// The summary printed at the end.
struct Summary {
    task: &'static str,
    planned: u64,
    began: Instant,
    rows: Vec<String>,
    failed: u32,
}

/// Runs the parts in order and prints their times. Continues after a failure, so that one run
/// reports all problems.
pub fn run(options: &Options) -> Result<TaskResult> {
    let (parts, slices) = select(options)?;
    let for_slices = slices.iter().map(|slice| slice.planned).sum::<u64>().min(SLICES_PLANNED);
    let for_lab = if slices.is_empty() { 0 } else { BUILD_LAB.planned };
    let planned = parts.iter().map(|part| part.planned).sum::<u64>() + for_lab + for_slices;
    let mut summary = Summary::begin("test", planned);
    // The parts that install repeat and report what fails here.
    let download = || drop(tools::install_for_tests().and(tools::install_for_lints()));
    let mut downloads = options.deep.then(|| std::thread::spawn(download));
    for part in parts {
        summary.run(part.name, part.planned, part.run);
        drop(downloads.take().map(std::thread::JoinHandle::join));
    }
    // After a failed build, the slices would run in an old lab.
    if slices.is_empty() || !summary.run(BUILD_LAB.name, BUILD_LAB.planned, BUILD_LAB.run) {
        return Ok(summary.print());
    }
    for together in slices.chunk_by(|_, next| next.scenario != LAST_SLICE.scenario) {
        let jobs: Vec<Job> = together.iter().map(|slice| slice.job()).collect();
        println!("\n== {} slices in parallel", jobs.len());
        jobs::run(&jobs, |done| {
            let slice = slices.iter().find(|slice| slice.name() == done.name);
            let planned = slice.map_or(0, |slice| slice.planned);
            summary.add(&done.name, &outcome(done), done.took, planned);
        });
    }
    Ok(summary.print())
}

/// Selects the parts to run. A filter that matches nothing is an error, not an empty pass.
fn select(options: &Options) -> Result<(Vec<&'static Part>, Vec<&'static Slice>)> {
    let Some(only) = options.only.as_deref() else {
        return Ok(if options.deep {
            (DEEP_PARTS.iter().collect(), deep_slices().collect())
        } else {
            (FAST_PARTS.iter().collect(), Vec::new())
        });
    };
    let all = || DEEP_PARTS.iter().chain(&FAST_PARTS[1..]).chain([&DOC_PART, &SLOW_PART]);
    let parts: Vec<_> = all().filter(|part| part.name.contains(only)).collect();
    let slices: Vec<_> = deep_slices().filter(|slice| slice.name().contains(only)).collect();
    if parts.is_empty() && slices.is_empty() {
        let names = all().map(|part| part.name.to_owned());
        let names: Vec<_> = names.chain(deep_slices().map(Slice::name)).collect();
        bail!("no part is called {only:?}; the parts are {}", names.join(", "));
    }
    Ok((parts, slices))
}

/// The slices of `--deep`.
pub fn deep_slices() -> impl Iterator<Item = &'static Slice> {
    SLICES.iter().chain([&LAST_SLICE])
}

impl Slice {
    fn name(&self) -> String {
        format!("prove {}", self.scenario)
    }

    /// The arguments of xtask that run it.
    fn arguments(&self) -> String {
        let rounds = self.rounds.map(|rounds| format!(" --rounds {rounds}")).unwrap_or_default();
        format!("{} --slice{rounds}", self.name())
    }

    fn job(&self) -> Job {
        let arguments = self.arguments().split(' ').map(Into::into).collect();
        let (program, dir) = (lab::program(), root().join(lab::DIR));
        Job { name: self.name(), program, arguments, dir, limit: jobs::TIMEOUT }
    }
}

/// Evaluates a finished slice. Prints its last line if it passed, otherwise all output.
fn outcome(done: &Finished) -> Result<String, String> {
    let last = done.output.lines().last().unwrap_or_default();
    match done.code {
        Some(0) => {
            println!("{last}");
            Ok(String::new())
        }
        _ => {
            println!("{}", done.output);
            // Exit code 2: a prerequisite is missing.
            if done.code == Some(2) && !in_ci() {
                return Ok("skipped: see above".into());
            }
            Err(format!("see above; reproduce: cargo xtask test '{}'", done.name))
        }
    }
}

impl Summary {
    fn begin(task: &'static str, planned: u64) -> Summary {
        let time = about(planned);
        println!("xtask {task}: {time} on two cores, less if most is built already");
        Summary { task, planned, began: Instant::now(), rows: Vec::new(), failed: 0 }
    }

    /// Runs a part, and returns whether it passed.
    fn run(&mut self, name: &str, planned: u64, part: impl FnOnce() -> Result<String>) -> bool {
        println!("\n== {name} ({})", about(planned));
        let started = Instant::now();
        let outcome = part().map_err(|error| format!("{error:#}"));
        self.add(name, &outcome, started.elapsed(), planned);
        outcome.is_ok()
    }

    fn print(&self) -> TaskResult {
        let Summary { task, planned, began, .. } = self;
        println!("\n{:24}{:>8}{:>8}", "part", "seconds", "planned");
        self.rows.iter().for_each(|row| println!("{row}"));
        println!("{:24}{:8.1}{planned:8}  for all parts", "sum", began.elapsed().as_secs_f64());
        let (verdict, result) = match self.failed {
            0 => ("PASS".into(), TaskResult::Passed),
            failed => (format!("FAIL: {failed} parts"), TaskResult::Failed),
        };
        println!("xtask {task}: {verdict}");
        result
    }

    fn add(&mut self, name: &str, outcome: &Result<String, String>, took: Duration, planned: u64) {
        let verdict = format_verdict(outcome, took, planned);
        println!("== {name}: {verdict}");
        self.failed += u32::from(outcome.is_err());
        self.rows.push(format!("{name:24}{:8.1}{planned:8}  {verdict}", took.as_secs_f64()));
    }
}

/// Overruns are reported but never fail a part, because the machine may just be busy.
fn format_verdict(outcome: &Result<String, String>, took: Duration, planned: u64) -> String {
    let late = if took > Duration::from_secs(planned) { "longer than planned; " } else { "" };
    match outcome {
        Ok(what) => format!("ok {late}{what}").trim_end_matches([' ', ';']).to_owned(),
        Err(why) => format!("FAIL: {why}"),
    }
}

fn about(seconds: u64) -> String {
    match seconds {
        ..90 => format!("about {seconds} s"),
        _ => format!("about {} min", (seconds + 30) / 60),
    }
}

/// Builds the lab, which downloads and builds the tools of the slices.
fn install_for_slices() -> Result<String> {
    shell::run(lab::command("dev").arg(lab::INSTALL_FOR_SLICES)).map(|()| String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts_of(only: &str) -> Result<(usize, usize)> {
        let options = Options { only: Some(only.into()), deep: false };
        select(&options).map(|(parts, slices)| (parts.len(), slices.len()))
    }

    /// Regression: a mistyped filter ran nothing and passed.
    #[test]
    fn a_filter_that_matches_no_part_is_refused() {
        let refused = parts_of("tdiy").expect_err("nothing would have run");
        assert!(refused.to_string().contains("lint fmt, lint tidy"), "{refused}");
        assert_eq!(parts_of("fast").ok(), Some((2, 0)));
        assert_eq!(parts_of("prove kill").ok(), Some((0, 2)));
    }

    #[test]
    fn ci_runs_all_tests_and_the_random_scenarios() {
        let (parts, slices) = select(&Options { only: None, deep: true }).unwrap();
        assert!(parts.iter().any(|part| part.name == "all tests"));
        for scenario in ["torture", "lifecycle"] {
            assert!(slices.iter().any(|slice| slice.scenario == scenario), "{scenario}");
        }
    }

    #[test]
    fn a_part_that_takes_longer_than_planned_is_reported_and_passes() {
        let passed = Ok("7 tests".to_owned());
        assert_eq!(format_verdict(&passed, Duration::from_secs(9), 10), "ok 7 tests");
        assert_eq!(
            format_verdict(&passed, Duration::from_secs(11), 10),
            "ok longer than planned; 7 tests"
        );
        assert_eq!(
            format_verdict(&Ok(String::new()), Duration::from_secs(11), 10),
            "ok longer than planned"
        );
    }
}
