//! The rules of CONTRIBUTING.md that no other tool checks.
//!
//! Each rule maps the files of the workspace to findings. Exceptions are listed next to their rule,
//! with a reason, and removed when no longer needed.
//!
//! xtask is not optimised, so a rule searches for candidates before it takes a line apart.

mod advice;
mod crates;
mod documents;
mod events;
mod habits;
mod layers;
mod owners;
mod parameters;
mod refusals;
mod skips;
mod sources;
mod terms;

use std::fmt;

use anyhow::{Context, Result};

use crate::{TaskResult, root, shell};

/// A text file of the workspace.
struct File {
    /// Relative to the workspace root, with `/`.
    path: String,
    text: String,
}

impl File {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    fn is_document(&self) -> bool {
        self.path.ends_with(".md")
    }

    /// The lines, counted from 1.
    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(index, line)| (index + 1, line))
    }

    fn finding(&self, line: usize, what: impl Into<String>) -> Finding {
        Finding { path: self.path.clone(), line, what: what.into() }
    }
}

/// A rule violation.
struct Finding {
    path: String,
    line: usize,
    what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.what)
    }
}

const RULES: &[fn(&[File]) -> Vec<Finding>] = &[
    sources::check,
    sources::stale_exceptions,
    parameters::check,
    habits::check,
    refusals::check,
    advice::check,
    skips::check,
    documents::check,
    events::check,
    terms::check,
    crates::check,
    owners::check,
    layers::check,
    layers::undescribed,
];

/// Checks the whole workspace and prints the findings.
pub fn run() -> Result<TaskResult> {
    let files = files()?;
    let findings = check(&files);
    for finding in &findings {
        println!("{finding}");
    }
    println!("tidy: {} files, {} findings", files.len(), findings.len());
    Ok(if findings.is_empty() { TaskResult::Passed } else { TaskResult::Failed })
}

/// Runs each rule in a thread of its own. The findings are in the order of the rules.
fn check(files: &[File]) -> Vec<Finding> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(RULES.iter().map(|rule| scope.spawn(|| rule(files))));
        threads.into_iter().flat_map(|thread| thread.join().expect("no rule panics")).collect()
    })
}

/// Every text file that git tracks or would track.
fn files() -> Result<Vec<File>> {
    Ok(tracked()?
        .into_iter()
        .filter_map(|path| {
            let text = std::fs::read_to_string(root().join(&path)).ok()?;
            Some(File { path, text })
        })
        .collect())
}

/// Paths of the files that git tracks or would track, sorted, relative to the root.
pub fn tracked() -> Result<Vec<String>> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let list = shell::output(&mut shell::command("git", arguments)).context("tidy needs git")?;
    let mut paths: Vec<String> =
        list.split('\0').filter(|path| !path.is_empty()).map(str::to_owned).collect();
    paths.sort();
    paths.dedup();
    // git still lists files that were deleted from the work tree.
    paths.retain(|path| root().join(path).is_file());
    Ok(paths)
}
