//! `cargo xtask quick`: the check before a commit. It lints and tests only what has changed.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use clap::Args;

use super::nearest::Plan;
use super::{Summary, lints, nextest};
use crate::{TaskResult, shell};

/// A change of one of these can change the format of every package.
const FORMAT_INPUTS: [&str; 3] = ["Cargo.toml", "rust-toolchain.toml", "rustfmt.toml"];

/// What to compare with.
#[derive(Args)]
pub struct Options {
    /// Check what differs from this commit
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// Checks the rules of all files and the format and lints of the changed packages, and runs the
/// tests of the changed files, slow ones included.
pub fn run(options: &Options) -> Result<TaskResult> {
    let changed = changed_paths(&options.commit)?;
    let plan = Plan::of(changed.iter().map(String::as_str));
    println!("{} files differ from {}; tests: {plan}", changed.len(), options.commit);
    let mut summary = Summary::begin("quick", 240);
    let packages = selection(plan.changed.iter().map(String::as_str));
    if FORMAT_INPUTS.iter().any(|path| changed.contains(*path)) {
        summary.run("lint fmt", 10, lints::fmt);
    } else if !packages.is_empty() {
        summary.run("lint fmt", 5, || lints::fmt_of(&packages));
    }
    summary.run("lint tidy", 5, lints::tidy);
    let clippy = || lints::clippy_of(&packages);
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
