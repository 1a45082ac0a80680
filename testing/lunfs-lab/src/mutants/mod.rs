//! `cargo xtask mutants`: mutation testing of lunfs-rules and of the core's safety code, against
//! their tests, the model and the simulator.
//!
//! ```text
//! find, rewrite, build   one copy of both crates, with a run-time switch for each mutation
//! check                  baseline: the cost of each check, and the points that it reaches
//! coverage               the branches that no check takes
//! judge                  runs the checks that reach a mutation until one fails
//! ```
//!
//! cargo-mutants would rebuild the core for every mutation, at minutes of CPU time each, and it
//! neither deletes nor reorders statements.

mod build;
mod check;
mod coverage;
mod diagnostics;
mod equivalent;
mod find;
mod history;
mod judge;
mod process;
mod rewrite;
mod sources;
mod statements;
/// Part of the mutated copy; declared here only for the lints.
#[cfg(test)]
#[expect(dead_code, reason = "its callers are generated")]
mod switch;
mod unit;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use xtask::{TaskResult, root};

use equivalent::Annotation;
use find::Point;
use judge::Verdict;
use rewrite::Id;
use sources::Sources;

/// Path prefixes of the code in which every survivor has been judged, so that a new one fails.
const JUDGED: &[&str] = &[
    sources::RULES,
    "crates/daemon/lunfs-core/src/intent/",
    "crates/daemon/lunfs-core/src/log_buffer",
    "crates/daemon/lunfs-core/src/map_cache",
];

/// A source of checks.
#[derive(Clone, Copy, Hash, ValueEnum)]
enum Suite {
    /// The unit tests of lunfs-rules
    Rules,
    /// The unit and integration tests of the core
    Core,
    /// The tests of the model's cases
    Model,
    /// The simulator of the file system
    Simulator,
    /// The simulator of HA
    Ha,
}

/// Selects the mutations and the checks.
#[derive(Args)]
pub struct Options {
    /// Only mutations with one of these ids, or whose names contain one of these strings
    filters: Vec<String>,
    /// List the mutations without building
    #[arg(long)]
    list: bool,
    /// Only build, and run the checks without a mutation
    #[arg(long)]
    prepare: bool,
    /// Judge a random sample of this size
    #[arg(long, value_name = "N")]
    sample: Option<usize>,
    /// Seed of the sample
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// List the branches that no check takes, instead of judging mutations
    #[arg(long, conflicts_with = "sample")]
    coverage: bool,
    /// Build and run only these checks
    #[arg(long, value_delimiter = ',', default_value = "rules,core,model,simulator,ha")]
    suites: Vec<Suite>,
    /// Number of short simulator worlds of each kind
    #[arg(long, value_name = "N", default_value_t = 300)]
    seeds: u64,
    /// The simulator's flags for one kind, such as "--short --intents"; may be repeated
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, default_value = "--short")]
    worlds: Vec<String>,
    /// Number of full-length simulator worlds
    #[arg(long, value_name = "N", default_value_t = 0)]
    long_seeds: u64,
    /// Number of seeds of the simulator of HA
    #[arg(long, value_name = "N", default_value_t = 400)]
    ha_seeds: u64,
    /// Run only tests whose names contain one of these strings
    #[arg(long, value_name = "STRINGS", value_delimiter = ',')]
    tests: Vec<String>,
    /// Skip checks that need more CPU seconds without a mutation
    #[arg(long, value_name = "S", default_value_t = 20)]
    slowest: u64,
    /// Stop judging after this many seconds; undecided mutations are not counted
    #[arg(long, value_name = "S")]
    seconds: Option<u64>,
    /// Survivors to enable in one run; with 1, none can mask another
    #[arg(long, value_name = "N", default_value_t = 48)]
    batch: usize,
    /// Number of concurrent checks
    #[arg(long, value_name = "N", default_value_t = 1)]
    jobs: usize,
    /// End with one line of JSON
    #[arg(long)]
    json: bool,
}

/// Lists or judges mutations, or reports coverage.
pub fn run(options: &Options) -> Result<TaskResult> {
    fs::create_dir_all(work_dir())?;
    let sources = Sources::read()?;
    let points = build::points(&sources)?;
    let annotations = equivalent::annotations(&sources, &points)?;
    let candidates = options.candidates(&points);
    ensure!(!candidates.is_empty(), "no mutation matches {:?}", options.filters);
    if options.list {
        let selected = options.select(candidates, &build::rejected(&sources, &points));
        selected.iter().for_each(|point| println!("{}", point.name()));
        return Ok(TaskResult::Passed);
    }
    let lock = fs::File::create(work_dir().join("lock"))?;
    lock.try_lock().context("another run is using target/mutants")?;
    let build = build::build(&sources, &points, &candidates, options)?;
    let selected = options.select(candidates, &build.rejected);
    let checks = check::baseline(&sources, &build, options)?;
    if options.prepare {
        return Ok(TaskResult::Passed);
    }
    if options.coverage {
        coverage::report(&sources, &selected, &checks);
        return Ok(TaskResult::Passed);
    }
    let verdicts = judge::judge(options, &points, &selected, &checks)?;
    Ok(report(options, &selected, &verdicts, &annotations))
}

impl Options {
    /// The points to build. A sample has spares, because some mutations will not compile.
    fn candidates<'a>(&self, points: &'a [Point]) -> Vec<&'a Point> {
        let matches = |point: &Point, filter: &String| match filter.parse::<Id>() {
            Ok(id) => point.id == id,
            Err(_) => point.name().contains(filter),
        };
        let mut candidates: Vec<&Point> = points
            .iter()
            .filter(|point| point.mutates || self.coverage)
            .filter(|p| self.filters.is_empty() || self.filters.iter().any(|f| matches(p, f)))
            .collect();
        if let Some(sample) = self.sample {
            // By key, so that an edit of the sources leaves most of the sample unchanged.
            candidates.sort_by_cached_key(|point| hash((self.seed, point.key())));
            candidates.truncate(sample + sample / 8 + 10);
        }
        candidates
    }

    /// Drops the rejected candidates and the unused spares.
    fn select<'a>(&self, mut points: Vec<&'a Point>, rejected: &BTreeSet<Id>) -> Vec<&'a Point> {
        points.retain(|point| !rejected.contains(&point.id));
        points.truncate(self.sample.unwrap_or(usize::MAX));
        points.sort_by_key(|point| (&point.file, point.line, point.id));
        points
    }
}

/// Whether this outcome of a mutation in `file` fails the run.
fn is_finding(outcome: &str, file: &str) -> bool {
    let is_judged = JUDGED.iter().any(|prefix| file.starts_with(prefix));
    outcome == "stale" || (is_judged && matches!(outcome, "missed" | "unreached"))
}

fn report(
    options: &Options,
    points: &[&Point],
    verdicts: &[Verdict],
    annotations: &[Annotation],
) -> TaskResult {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut rows = Vec::new();
    let mut findings = 0;
    println!();
    for (point, verdict) in points.iter().zip(verdicts) {
        let annotation = annotations.iter().find(|annotation| annotation.covers(point));
        let (outcome, detail) = match (verdict, annotation) {
            (Verdict::Caught { by }, None) => ("caught", format!("by {by}")),
            (Verdict::Caught { by }, Some(_)) => {
                ("stale", format!("annotated as equivalent, but caught by {by}"))
            }
            (_, Some(annotation)) => ("equivalent", annotation.reason.clone()),
            (Verdict::Survived { reaching: 0, .. }, None) => {
                ("unreached", "makes no difference in any check".to_owned())
            }
            (Verdict::Survived { passed, reaching }, None) => {
                let outcome = if passed < reaching { "undecided" } else { "missed" };
                (outcome, format!("passed {passed} of the {reaching} checks that reach it"))
            }
        };
        if is_finding(outcome, &point.file) {
            findings += 1;
            println!("FINDING: {} {}\n    {detail}", outcome.to_uppercase(), point.name());
        } else if outcome != "caught" {
            println!("{} {}\n    {detail}", outcome.to_uppercase(), point.name());
        }
        *counts.entry(outcome).or_default() += 1;
        rows.push(json!({
            "id": point.id, "file": point.file, "line": point.line, "column": point.column,
            "mutation": point.description(), "outcome": outcome, "detail": detail,
        }));
    }
    let [caught, equivalent, missed, unreached, stale, undecided] =
        ["caught", "equivalent", "missed", "unreached", "stale", "undecided"]
            .map(|outcome| counts.get(outcome).copied().unwrap_or(0));
    let (caught, total) = (caught + stale, points.len() - undecided);
    println!(
        "mutants: {caught} of {total} caught, {equivalent} equivalent, {missed} missed, \
         {unreached} not reached; {undecided} undecided, {stale} stale annotations; \
         {findings} findings"
    );
    if options.json {
        println!("{}", Value::from(rows));
    }
    if findings == 0 { TaskResult::Passed } else { TaskResult::Failed }
}

/// Holds the mutated copy and all cached results.
fn work_dir() -> PathBuf {
    root().join("target/mutants")
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Maps the items on `jobs` threads, preserving their order. `work` also gets its thread's index.
fn parallel_map<T: Sync, R: Send>(
    jobs: usize,
    items: &[T],
    work: impl Fn(usize, &T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let (next, results) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    let drain = &|worker| -> Result<()> {
        loop {
            let i = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(i) else { return Ok(()) };
            let result = work(worker, item)?;
            results.lock().expect("no worker panics").insert(i, result);
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|worker| scope.spawn(move || drain(worker))).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })?;
    Ok(results.into_inner().expect("no worker panics").into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survivor_is_a_finding_only_in_judged_code_and_a_stale_annotation_anywhere() {
        for (outcome, findings) in [
            ("caught", [false, false]),
            ("equivalent", [false, false]),
            ("undecided", [false, false]),
            ("missed", [true, false]),
            ("unreached", [true, false]),
            ("stale", [true, true]),
        ] {
            let found = [JUDGED[0], "other.rs"].map(|file| is_finding(outcome, file));
            assert_eq!(found, findings, "{outcome}");
        }
    }
}
