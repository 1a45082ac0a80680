//! Builds and starts `lunfs-lab`, the program of the scenarios, benchmarks and searches.
//!
//! xtask, `cargo run` and `.cargo/run` each replace their process with the next. The lab thus has
//! the process ID, the standard streams and the working directory of `cargo xtask`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{TaskResult, root, shell, target_dir};

const PACKAGE: &str = "lunfs-lab";
/// The directory of its package, from the root of the workspace.
pub const DIR: &str = "testing/lunfs-lab";

/// Its tasks, with their lines in `--help`.
pub const TASKS: [(&str, &str); 7] = [
    ("fuzz", "Run fuzz targets under libFuzzer"),
    ("mutants", "Mutate the core; a test or the simulator must detect each mutant"),
    ("prove", "Run one named scenario on real mounts, or list them"),
    ("bench", "Measure speed beside a baseline"),
    (
        "torture",
        "Kill, stop, unmount and mount real hosts at random, and verify that no data is lost",
    ),
    ("san", "Start and control virtual machines that share a LUN"),
    ("soak", "Search for defects on fresh seeds, for a given time"),
];

/// Its hidden task that installs the tools of the slices of `test --deep`.
pub const INSTALL_FOR_SLICES: &str = "install-for-slices";

/// Whether these arguments of xtask run a task of the lab, or ask for the help of one.
pub fn has_task(arguments: impl IntoIterator<Item = OsString>) -> bool {
    let task = arguments.into_iter().take(2).find(|argument| argument != "help");
    task.is_some_and(|task| TASKS.iter().any(|(name, _)| task == *name))
}

/// A command that builds the lab in `profile` and runs it with the arguments that are added.
pub fn command(profile: &str) -> Command {
    let mut cargo = shell::cargo(["run", "--profile", profile, "--manifest-path"]);
    cargo.arg(root().join(DIR).join("Cargo.toml")).arg("--");
    cargo
}

/// Builds the lab in the profile `dev`.
pub fn build() -> Result<()> {
    shell::run(&mut shell::cargo(["build", "--package", PACKAGE]))
}

/// Its program, after [`build`].
pub fn program() -> PathBuf {
    target_dir().join("debug").join(PACKAGE)
}

/// Replaces this process with the lab, built in `profile`, and passes on its arguments. Returns
/// only an error.
pub fn exec(profile: &str) -> Result<TaskResult> {
    let mut lab = command(profile);
    // A relative path among the arguments starts at the caller's directory.
    lab.args(std::env::args_os().skip(1)).current_dir(std::env::current_dir()?);
    Err(lab.exec()).context("cannot start cargo")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_the_task_selects_the_lab() {
        for (line, is_of_lab) in [
            ("prove --list", true),
            ("san help", true),
            ("help bench files", true),
            ("test prove", false),
            ("help test", false),
            ("help", false),
            ("--help", false),
        ] {
            assert_eq!(has_task(line.split(' ').map(Into::into)), is_of_lab, "{line}");
        }
    }
}
