//! Builds the workspace's test binaries and runs them in parallel.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::nearest::Plan;
use crate::jobs::{self, Job};
use crate::shell;

/// Started first, so that they do not end up running alone.
const LONGEST: &[&str] = &[ON_MOUNTS, "lunfs-core all", "lunfs-core lunfs_core"];
/// The program's tests on real mounts. They mostly wait, so more run at once than there are cores.
const ON_MOUNTS: &str = "lunfs all";

/// Tests counted over all programs.
#[derive(Default)]
struct Count {
    passed: u64,
    failed: u64,
    ignored: u64,
    /// How many tests were ignored for each reason.
    reasons: BTreeMap<String, u64>,
    /// Names of tests that ran for over a minute.
    slow: Vec<String>,
}

/// Builds all test programs.
pub fn build_all() -> Result<Vec<Job>> {
    build(&["--workspace".into()])
}

fn build(selection: &[String]) -> Result<Vec<Job>> {
    let mut build = shell::cargo(["test", "--no-run"]);
    build.args(selection);
    build.args(["--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let messages = shell::output(&mut build)?;
    let mut programs: Vec<Job> = messages.lines().filter_map(program).collect();
    ensure!(!programs.is_empty(), "cargo has built no tests");
    let rank = |job: &Job| LONGEST.iter().position(|name| *name == job.name);
    programs.sort_by_key(|job| rank(job).unwrap_or(LONGEST.len()));
    Ok(programs)
}

/// The test binary that a cargo JSON message announces, if any.
fn program(message: &str) -> Option<Job> {
    let artifact: Value = serde_json::from_str(message).ok()?;
    if artifact["profile"]["test"] != true {
        return None;
    }
    let program = artifact["executable"].as_str()?.into();
    let dir = Path::new(artifact["manifest_path"].as_str()?).parent()?.to_owned();
    // The core's tests are a package in its directory.
    let package = dir.iter().rfind(|name| *name != "tests")?.to_str()?;
    let name = format!("{package} {}", artifact["target"]["name"].as_str()?);
    let threads = 2 * std::thread::available_parallelism().map_or(1, usize::from);
    let arguments =
        Vec::from_iter((name == ON_MOUNTS).then(|| format!("--test-threads={threads}")));
    Some(Job { name, program, arguments, dir, limit: jobs::TIMEOUT })
}

/// Runs all tests and prints the failures.
pub fn run_all() -> Result<String> {
    run(&build_all()?)
}

/// Builds and runs only the tests of `plan`.
pub fn run_nearest(plan: &Plan) -> Result<String> {
    let mut packages = plan.packages.clone();
    packages.extend((!plan.modules.is_empty()).then(|| "lunfs".to_owned()));
    let mut jobs = build(&Vec::from_iter(packages.iter().map(|name| format!("--package={name}"))))?;
    jobs.retain(|job| job.name != "lunfs lunfs" || plan.packages.contains("lunfs"));
    if let Some(job) = jobs.iter_mut().find(|job| job.name == ON_MOUNTS) {
        // A filter of the test runner would match anywhere in a name.
        let listed =
            shell::output(&mut shell::command(&job.program, ["--list", "--format=terse"]))?;
        let tests = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        let is_near =
            |test: &&str| plan.modules.iter().any(|it| test.starts_with(&format!("{it}::")));
        job.arguments
            .extend(["--exact", "none"].into_iter().chain(tests.filter(is_near)).map(Into::into));
    }
    run(&jobs)
}

fn run(jobs: &[Job]) -> Result<String> {
    let mut count = Count::default();
    let done = jobs::run(jobs, |done| {
        let before = count.passed;
        done.output.lines().for_each(|line| count.add(line));
        let seconds = done.took.as_secs_f64();
        println!("{seconds:7.1} s  {}: {} passed", done.name, count.passed - before);
        if done.code != Some(0) {
            println!("{}", done.output);
        }
    });
    let failed = done.iter().filter(|done| done.code != Some(0));
    let failed: Vec<&str> = failed.map(|done| done.name.as_str()).collect();
    let Count { passed, failed: tests, ignored, reasons, slow } = count;
    reasons.iter().for_each(|(reason, tests)| println!("{tests:7} ignored: {reason}"));
    if !failed.is_empty() {
        bail!("{tests} tests failed, in {}", failed.join(", "));
    }
    let slow = slow.iter().map(|name| format!("; over a minute: {name}"));
    Ok(format!("{passed} tests, {ignored} ignored{}", slow.collect::<String>()))
}

impl Count {
    /// Parses lines such as
    /// `test result: ok. 3 passed; 0 failed; 1 ignored; ...`, `test a ... ignored, needs root` and
    /// `test a::b has been running for over 60 seconds`.
    fn add(&mut self, line: &str) {
        if let Some((test, _)) = line.split_once(" has been running for over ") {
            self.slow.push(test.trim_start_matches("test ").to_owned());
        }
        if let Some((_, reason)) = line.split_once(" ... ignored, ") {
            *self.reasons.entry(reason.to_owned()).or_default() += 1;
        }
        let Some(result) = line.strip_prefix("test result: ") else { return };
        let number_before = |what: &str| {
            let words: Vec<&str> = result.split([' ', ';']).filter(|w| !w.is_empty()).collect();
            let at = words.iter().position(|word| *word == what)?;
            words.get(at.checked_sub(1)?)?.parse::<u64>().ok()
        };
        self.passed += number_before("passed").unwrap_or_default();
        self.failed += number_before("failed").unwrap_or_default();
        self.ignored += number_before("ignored").unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_of_several_programs_add_up() {
        let mut count = Count::default();
        count.add("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out");
        count.add("running 3 tests");
        count.add("test two ... ignored, needs root");
        count.add("test disks::one has been running for over 60 seconds");
        count.add("test result: FAILED. 2 passed; 4 failed; 0 ignored; 0 measured");
        assert_eq!((count.passed, count.failed, count.ignored), (5, 4, 1));
        assert_eq!(count.reasons, [("needs root".to_owned(), 1)].into());
        assert_eq!(count.slow, ["disks::one"]);
    }

    #[test]
    fn only_test_programs_are_run() {
        let message = |is_test: &str| {
            format!(
                r#"{{"reason":"compiler-artifact","manifest_path":"/w/crates/a/Cargo.toml",
                "target":{{"name":"t"}},"profile":{{"test":{is_test}}},"executable":"/w/a-t"}}"#
            )
        };
        assert!(program(&message("false")).is_none() && program("Compiling a").is_none());
        let job = program(&message("true")).expect("a test program");
        assert_eq!((job.name.as_str(), job.dir.as_path()), ("a t", Path::new("/w/crates/a")));
    }
}
