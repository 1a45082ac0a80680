//! Checks and their baseline. A check is one process: a core test or a few simulator worlds.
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
use super::sources::{Sources, TESTS};
use super::{Options, hash, parallel_map, work_dir};

/// Dependencies of every check, apart from the core.
const COMMON: &[&str] = &[
    "crates/shared/lunfs-format/src/",
    "crates/shared/lunfs-rules/src/",
    "crates/daemon/lunfs-check/src/",
    "testing/lunfs-testkit/src/",
    "Cargo.lock",
];
const SHORT_WORLDS_PER_CHECK: usize = 4;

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
    let common = (build.core, sources.fingerprint(COMMON));
    let check = |executable: &Path, name: &str, arguments: &str, code: &[&str]| Check {
        name: name.to_owned(),
        executable: executable.to_owned(),
        arguments: arguments.split(' ').map(str::to_owned).collect(),
        is_simulator: build.simulator.as_deref() == Some(executable),
        fingerprint: hash((name, common, sources.fingerprint(code))),
        cost: Duration::ZERO,
        reached: Vec::new(),
    };
    let mut checks = Vec::new();
    if let Some(tests) = &build.tests {
        let names = shell::output(&mut shell::command(tests, ["--list", "--format", "terse"]))?;
        for name in names.lines().filter_map(|line| line.strip_suffix(": test")) {
            if options.tests.is_empty() || options.tests.iter().any(|part| name.contains(part)) {
                let module = format!("{TESTS}{}", name.split("::").next().unwrap_or_default());
                let support = format!("{TESTS}support/");
                checks.push(check(tests, name, &format!("--exact {name}"), &[&module, &support]));
            }
        }
    }
    if let Some(simulator) = &build.simulator {
        let kind = if options.guests { "--guests" } else { "--short" };
        let short = (0..options.seeds)
            .step_by(SHORT_WORLDS_PER_CHECK)
            .map(|seed| format!("{kind} --from {seed} --seeds {SHORT_WORLDS_PER_CHECK}"));
        for worlds in short.chain((0..options.long_seeds).map(|seed| format!("--seed {seed}"))) {
            let (name, arguments) = (format!("lunfs-sim {worlds}"), worlds + " --no-shrink");
            checks.push(check(simulator, &name, &arguments, &["testing/lunfs-sim/src/"]));
        }
    }
    Ok(checks)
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
