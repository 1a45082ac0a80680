//! `cargo xtask test`: everything a change must pass, with a planned time for each part.
//!
//! `--deep` runs short slices of the scenarios, with fixed seeds. Searches belong to `soak`.

#[cfg(test)]
mod features;
mod nearest;
mod programs;
pub mod quick;

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;

use crate::jobs::{self, Finished, Job};
use crate::prove::{self, world};
use crate::{TaskResult, deny, in_ci, root, shell, tidy, tools};

/// Which parts to run.
#[derive(Args)]
pub struct Options {
    /// Run only the parts whose names contain this, deep ones included
    only: Option<String>,
    /// Run slices of the scenarios on real mounts, with fixed seeds
    #[arg(long)]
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
    scenario: &'static str,
    rounds: Option<u32>,
    planned: u64,
}

/// The parts that every change must pass, cheap ones first.
const PARTS: &[Part] = &[
    Part { name: "install", planned: 30, run: || tools::with_retries(tools::install_for_tests) },
    Part { name: "fmt", planned: 5, run: fmt },
    Part { name: "tidy", planned: 5, run: tidy },
    Part { name: "typos", planned: 3, run: typos },
    Part { name: "shellcheck", planned: 2, run: shellcheck },
    Part { name: "deny", planned: 10, run: || deny::check().map(|()| String::new()) },
    Part { name: "clippy", planned: 110, run: clippy },
    Part {
        name: "build tests",
        planned: 450,
        run: || programs::build_all().map(|_| String::new()),
    },
    Part { name: "run tests", planned: 280, run: programs::run_all },
];

/// The parts that `--deep` runs before the slices.
const DEEP_PARTS: &[Part] = &[
    Part { name: "install for slices", planned: 120, run: || install_for(deep_slices()) },
    Part { name: "doc", planned: 70, run: doc },
    Part { name: "build programs", planned: 10, run: build },
];

/// These run in parallel, longest first.
const SLICES: &[Slice] = &[
    Slice { scenario: "torture", rounds: None, planned: 120 },
    Slice { scenario: "readme-commands", rounds: None, planned: 90 },
    Slice { scenario: "lifecycle", rounds: Some(150), planned: 90 },
    Slice { scenario: "kill-group", rounds: Some(3), planned: 50 },
    Slice { scenario: "stop", rounds: None, planned: 40 },
    Slice { scenario: "posix", rounds: None, planned: 40 },
    Slice { scenario: "fsx", rounds: None, planned: 30 },
    Slice { scenario: "reports", rounds: None, planned: 30 },
    Slice { scenario: "callers", rounds: None, planned: 20 },
    Slice { scenario: "demo", rounds: None, planned: 20 },
    Slice { scenario: "kill-daemon", rounds: Some(2), planned: 20 },
    Slice { scenario: "holetest", rounds: None, planned: 20 },
];

/// Runs after the others and alone: its emulated guests take all processors.
const LAST_SLICE: Slice = Slice { scenario: "file-export", rounds: Some(2), planned: 40 };

/// Too long for `--deep`. They run in a soak.
const LONG_SLICES: &[Slice] = &[
    Slice { scenario: "tools", rounds: None, planned: 180 },
    Slice { scenario: "copy-tree", rounds: None, planned: 60 },
    Slice { scenario: "san-solo", rounds: None, planned: 240 },
];

/// The time planned for all parts of a run, in seconds.
const PLANNED: u64 = 15 * 60;
const PLANNED_DEEP: u64 = 6 * 60;

/// The summary printed at the end.
#[derive(Default)]
struct Summary {
    rows: Vec<String>,
    failed: u32,
}

/// Runs the parts in order and prints their times. Continues after a failure, so that one run
/// reports all problems.
pub fn run(options: &Options) -> Result<TaskResult> {
    let (parts, slices) = select(options)?;
    let mut summary = Summary::default();
    let began = Instant::now();
    for part in parts {
        summary.run(part.name, part.planned, part.run);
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
    Ok(summary.print("test", began, if options.deep { PLANNED_DEEP } else { PLANNED }))
}

/// Selects the parts to run. A filter that matches nothing is an error, not an empty pass.
fn select(options: &Options) -> Result<(Vec<&'static Part>, Vec<&'static Slice>)> {
    let Some(only) = options.only.as_deref() else {
        return Ok(if options.deep {
            (DEEP_PARTS.iter().collect(), deep_slices().collect())
        } else {
            (PARTS.iter().collect(), Vec::new())
        });
    };
    let parts = PARTS.iter().chain(DEEP_PARTS).filter(|part| part.name.contains(only));
    let parts: Vec<_> = parts.collect();
    let slices: Vec<_> = deep_slices().filter(|slice| slice.name().contains(only)).collect();
    if parts.is_empty() && slices.is_empty() {
        let names = PARTS.iter().chain(DEEP_PARTS).map(|part| part.name.to_owned());
        let names: Vec<_> = names.chain(deep_slices().map(Slice::name)).collect();
        bail!("no part is called {only:?}; the parts are {}", names.join(", "));
    }
    Ok((parts, slices))
}

fn deep_slices() -> impl Iterator<Item = &'static Slice> {
    SLICES.iter().chain([&LAST_SLICE])
}

/// The slices of `--deep`, and the longer ones.
pub fn all_slices() -> impl Iterator<Item = &'static Slice> {
    deep_slices().chain(LONG_SLICES)
}

impl Slice {
    fn name(&self) -> String {
        format!("prove {}", self.scenario)
    }

    /// The arguments of xtask that run it.
    pub fn arguments(&self) -> String {
        let rounds = self.rounds.map(|rounds| format!(" --rounds {rounds}")).unwrap_or_default();
        format!("{} --slice{rounds}", self.name())
    }

    fn job(&self) -> Job {
        let arguments = self.arguments().split(' ').map(Into::into).collect();
        let (program, dir) = (shell::xtask(), root().join("xtask"));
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
    /// Runs a part, and returns whether it passed.
    fn run(&mut self, name: &str, planned: u64, part: impl FnOnce() -> Result<String>) -> bool {
        println!("\n== {name}");
        let started = Instant::now();
        let outcome = part().map_err(|error| format!("{error:#}"));
        self.add(name, &outcome, started.elapsed(), planned);
        outcome.is_ok()
    }

    fn print(&self, task: &str, began: Instant, planned: u64) -> TaskResult {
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

fn fmt() -> Result<String> {
    shell::run(&mut shell::cargo(["fmt", "--all", "--check"])).map(|()| String::new())
}

fn clippy() -> Result<String> {
    let mut clippy = shell::cargo(["clippy", "--workspace", "--all-targets", "--quiet"]);
    shell::run(clippy.args(["--", "-D", "warnings"])).map(|()| String::new())
}

fn tidy() -> Result<String> {
    match tidy::run()? {
        TaskResult::Passed => Ok(String::new()),
        _ => bail!("see the findings above"),
    }
}

fn typos() -> Result<String> {
    let typos = tools::wheel("typos")?;
    shell::run(&mut shell::command(typos, ["--format", "brief", "--color", "never"]))
        .map(|()| String::new())
}

fn doc() -> Result<String> {
    let mut doc = shell::cargo(["doc", "--workspace", "--no-deps", "--quiet"]);
    shell::run(doc.args(["--document-private-items"]).env("RUSTDOCFLAGS", "-D warnings"))
        .map(|()| String::new())
}

fn shellcheck() -> Result<String> {
    let is_script = |path: &String| {
        let text = std::fs::read_to_string(root().join(path)).unwrap_or_default();
        text.lines().next().is_some_and(|line| line.starts_with("#!") && line.ends_with("sh"))
    };
    let scripts = tidy::tracked()?.into_iter().filter(is_script);
    shell::run(&mut shell::command("shellcheck", scripts)).map(|()| String::new())
}

/// Downloads and builds the tools of these slices.
pub fn install_for(mut slices: impl Iterator<Item = &'static Slice>) -> Result<String> {
    slices.try_for_each(|slice| tools::with_retries(|| prove::install(slice.scenario)))?;
    Ok(String::new())
}

/// Builds the programs up front, so that no slice runs beside a compiler.
pub fn build() -> Result<String> {
    world::build("lunfs", true).map(|_| String::new())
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
        assert!(refused.to_string().contains("fmt, tidy, typos"), "{refused}");
        assert_eq!(parts_of("tests").ok(), Some((2, 0)));
        assert_eq!(parts_of("prove kill").ok(), Some((0, 2)));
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

    #[test]
    fn all_parts_together_are_planned_to_take_a_quarter_of_an_hour() {
        assert!(PARTS.iter().map(|part| part.planned).sum::<u64>() <= PLANNED);
    }
}
