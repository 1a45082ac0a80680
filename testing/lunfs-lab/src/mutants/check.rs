//! Checks and their baseline. A check is one process: a test or a few seeds of the simulator.
//! Checks are deterministic, so one that does not reach a mutation cannot catch it.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use xtask::shell;

use super::build::Build;
use super::history::History;
use super::process::{self, Exit};
use super::rewrite::Id;
use super::sources::{RULES, Sources, TESTS};
use super::{Options, Suite, hash, parallel_map, work_dir};

/// Dependencies of every check, apart from the rules and the core.
const COMMON: &[&str] = &[
    "crates/shared/lunfs-format/src/",
    "crates/daemon/lunfs-check/src/",
    "testing/lunfs-testkit/src/",
    "Cargo.lock",
];
const SHORT_WORLDS_PER_CHECK: usize = 4;
const HA_SEEDS_PER_CHECK: usize = 20;

#[derive(Clone)]
pub struct Check {
    pub name: String,
    executable: PathBuf,
    arguments: Vec<String>,
    pub is_simulator: bool,
    /// Covers the name and all code that the check runs.
    pub fingerprint: u64,
    /// CPU time without a mutation.
    pub cost: Duration,
    /// Sorted.
    pub reached: Vec<Id>,
}

/// Runs each check without a mutation, unless the result is cached. Returns those that pass,
/// cheapest first.
pub fn baseline(sources: &Sources, build: &Build, options: &Options) -> Result<Vec<Check>> {
    let (history, entries) = History::open(&format!("baseline-{:016x}", build.switches))?;
    let cached: HashMap<_, _> = entries.iter().map(|e| (e["check"].as_u64(), e)).collect();
    let is_valid = |entry: &Value| entry["timeout"].as_u64().is_none_or(|s| s >= options.slowest);
    let checks = parallel_map(options.jobs, &list(sources, build, options)?, |worker, check| {
        let entry = match cached.get(&Some(check.fingerprint)) {
            Some(&entry) if is_valid(entry) => entry.clone(),
            _ => {
                let entry = check.measure(worker, options.slowest)?;
                history.append(&entry)?;
                entry
            }
        };
        let cost = Duration::from_millis(entry["ms"].as_u64().context("malformed baseline")?);
        if let Some(failure) = entry["failure"].as_str() {
            println!("skipped, FAILS without a mutation: {}: {failure}", check.name);
            return Ok(None);
        }
        if entry["timeout"].is_u64() || cost.as_secs() >= options.slowest {
            println!("skipped, slower than {} s: {}", options.slowest, check.name);
            return Ok(None);
        }
        let reached = serde_json::from_value(entry["reached"].clone())?;
        Ok(Some(Check { cost, reached, ..check.clone() }))
    })?;
    let mut checks: Vec<Check> = checks.into_iter().flatten().collect();
    checks.sort_by_key(|check| check.cost);
    let total: Duration = checks.iter().map(|check| check.cost).sum();
    println!("baseline: {} checks, {total:.0?} of CPU time", checks.len());
    Ok(checks)
}

fn list(sources: &Sources, build: &Build, options: &Options) -> Result<Vec<Check>> {
    let common = (build.code, sources.fingerprint(COMMON));
    let mut checks = Vec::new();
    for (suite, executable) in &build.executables {
        let runs = match suite {
            Suite::Rules | Suite::Core | Suite::Model => tests(executable, options)?,
            Suite::Simulator => worlds(options),
            Suite::Ha => seed_ranges("ha", options.ha_seeds, HA_SEEDS_PER_CHECK).collect(),
        };
        let is_simulator = matches!(suite, Suite::Simulator | Suite::Ha);
        for run in runs {
            let (name, arguments) = match is_simulator {
                true => (format!("lunfs-sim {run}"), run),
                false => (run.clone(), format!("--exact {run}")),
            };
            checks.push(Check {
                fingerprint: hash((suite, &name, common, own_code(sources, *suite, &name))),
                name,
                executable: executable.clone(),
                arguments: arguments.split(' ').map(str::to_owned).collect(),
                is_simulator,
                cost: Duration::ZERO,
                reached: Vec::new(),
            });
        }
    }
    Ok(checks)
}

/// The names of the selected tests of an executable.
fn tests(executable: &Path, options: &Options) -> Result<Vec<String>> {
    let listing = shell::output(&mut shell::command(executable, ["--list", "--format", "terse"]))?;
    let is_selected = |name: &&str| {
        options.tests.is_empty() || options.tests.iter().any(|part| name.contains(part))
    };
    let names = listing.lines().filter_map(|line| line.strip_suffix(": test"));
    Ok(names.filter(is_selected).map(str::to_owned).collect())
}

/// The simulator's arguments for each check of the file system.
fn worlds(options: &Options) -> Vec<String> {
    let kinds = options.worlds.iter();
    let short = kinds.flat_map(|flags| seed_ranges(flags, options.seeds, SHORT_WORLDS_PER_CHECK));
    let long = (0..options.long_seeds).map(|seed| format!("--seed {seed}"));
    short.chain(long).map(|arguments| arguments + " --no-shrink").collect()
}

fn seed_ranges(prefix: &str, seeds: u64, per_check: usize) -> impl Iterator<Item = String> {
    let firsts = (0..seeds).step_by(per_check);
    firsts.map(move |first| format!("{prefix} --from {first} --seeds {per_check}"))
}

/// Fingerprint of the code that a check has apart from [`COMMON`].
fn own_code(sources: &Sources, suite: Suite, name: &str) -> u64 {
    match suite {
        Suite::Rules => sources.fingerprint(&[RULES]),
        Suite::Core => {
            let module = format!("{TESTS}{}", name.split("::").next().unwrap_or_default());
            sources.fingerprint(&[&module, &format!("{TESTS}support/")])
        }
        Suite::Model => sources.fingerprint(&["testing/lunfs-model/"]),
        Suite::Simulator | Suite::Ha => sources.fingerprint(&["testing/lunfs-sim/src/"]),
    }
}

impl Check {
    pub fn reaches(&self, point: Id) -> bool {
        self.reached.binary_search(&point).is_ok()
    }

    /// The command that runs the check with these mutations enabled.
    pub fn command(&self, mutations: &[Id]) -> Command {
        let ids: Vec<String> = mutations.iter().map(Id::to_string).collect();
        let mut command = Command::new(&self.executable);
        command.args(&self.arguments).current_dir(work_dir().join("copy/crates/daemon/lunfs-core"));
        command.env("RUST_BACKTRACE", "0").env("LUNFS_MUTANT", ids.join(","));
        // By default glibc grows and trims the heap in small steps, with a system call for each.
        command.env("MALLOC_ARENA_MAX", "1").env("MALLOC_TOP_PAD_", (64 << 20).to_string());
        command
    }

    fn measure(&self, worker: usize, cpu_seconds: u64) -> Result<Value> {
        let report = work_dir().join(format!("reached-{worker}"));
        fs::write(&report, [])?;
        let mut command = self.command(&[]);
        command.env("LUNFS_REACHED", &report);
        let (exit, cost) = process::run(command, worker, cpu_seconds)?;
        let mut reached: Vec<Id> =
            fs::read(&report)?.as_chunks().0.iter().copied().map(Id::from_le_bytes).collect();
        reached.sort_unstable();
        let (key, value) = match exit {
            Exit::Passed => ("reached", json!(reached)),
            Exit::Failed(message) => ("failure", json!(message)),
            Exit::TimedOut => ("timeout", json!(cpu_seconds)),
        };
        let ms = u64::try_from(cost.as_millis())?;
        Ok(json!({ "check": self.fingerprint, "name": self.name, "ms": ms, key: value }))
    }
}
