//! `cargo xtask quick`: the check before a commit. It runs the tests nearest to what has changed.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;

use super::nearest::Plan;
use super::{Summary, clippy, fmt, programs, tidy};
use crate::{TaskResult, shell};

/// What to compare with.
#[derive(Args)]
pub struct Options {
    /// Check what differs from this commit
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// Checks the format, the rules and the lints of all files, and runs the nearest tests. Cargo
/// repeats only the lints that a change can affect.
pub fn run(options: &Options) -> Result<TaskResult> {
    let changed = changed_paths(&options.commit)?;
    let plan = Plan::of(changed.iter().map(String::as_str));
    println!("{} files differ from {}; tests: {plan}", changed.len(), options.commit);
    let (mut summary, began) = (Summary::default(), Instant::now());
    summary.run("fmt", 5, fmt);
    summary.run("tidy", 5, tidy);
    // Code that does not compile would only fail a second time.
    let plan = if summary.run("clippy", 60, clippy) { plan } else { Plan::default() };
    if !plan.is_empty() {
        summary.run("nearest tests", 120, || programs::run_nearest(&plan));
    }
    println!(
        "\nleft to `cargo xtask test`: typos, shellcheck, deny, and the tests of {}",
        plan.left_out()
    );
    Ok(summary.print("quick", began, 180))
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
