//! `cargo xtask quick`: the check before a commit. It lints and tests only what has changed.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use clap::Args;

use super::nearest::Plan;
use super::{Summary, lints, nextest};
use crate::{TaskResult, shell};

/// What to compare with.
#[derive(Args)]
pub struct Options {
    /// Check what differs from this commit
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// Checks the format and the rules of all files, lints the changed packages, and runs the tests of
/// the changed files, slow ones included.
pub fn run(options: &Options) -> Result<TaskResult> {
    let changed = changed_paths(&options.commit)?;
    let plan = Plan::of(changed.iter().map(String::as_str));
    println!("{} files differ from {}; tests: {plan}", changed.len(), options.commit);
    let mut summary = Summary::begin("quick", 240);
    summary.run("lint fmt", 10, lints::fmt);
    summary.run("lint tidy", 25, lints::tidy);
    let clippy = || lints::clippy_of(&selection(plan.changed.iter().map(String::as_str)));
    // Code that does not compile would only fail a second time.
    let compiles = plan.changed.is_empty() || summary.run("lint clippy", 80, clippy);
    if compiles && !plan.packages().is_empty() {
        let tests = || nextest::run_matching(&selection(plan.packages()), &plan.filter());
        summary.run("nearest tests", 150, tests);
    }
    println!("\n`cargo xtask test` and `test --deep` have all other packages, tests and lints.");
    Ok(summary.print())
}

fn selection<'a>(packages: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    packages.into_iter().map(|package| format!("--package={package}")).collect()
}

/// Changed, deleted and new files, whether committed, staged or neither.
fn changed_paths(commit: &str) -> Result<BTreeSet<String>> {
    let git = |arguments: &[&str]| shell::output(&mut shell::command("git", arguments));
    let changed =
        git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", commit, "--"])
            .with_context(|| format!("cannot compare with {commit}"))?;
    let new = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok([changed, new].concat().split_terminator('\0').map(str::to_owned).collect())
}
