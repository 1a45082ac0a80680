//! Development and CI tasks of the workspace.
//!
//! `test` runs the tests and lints and `quick` those of a change, `tidy` checks project
//! conventions, `prove` runs scenarios on real mounts, `san` controls a SAN of virtual machines,
//! `bench` measures speed, and `fuzz` runs libFuzzer. See docs/testing.md.

mod apt;
mod bench;
mod deny;
mod fuzz;
mod jobs;
mod mutants;
mod package;
mod packages;
mod prove;
mod released;
mod san;
mod shell;
mod soak;
mod test;
mod tidy;
mod tools;
mod vm;

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sha2::{Digest as _, Sha256};

/// The profile of benchmarks, the simulator and whole scenarios.
const OPTIMISED: &str = "optimised";

/// Tasks of the lunfs workspace.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Run the fast tests, or with --deep all that CI runs
    Test(test::Options),
    /// Check a change before its commit: format, tidy, and the lints and tests of the changed files
    Quick(test::quick::Options),
    /// Check the rules of CONTRIBUTING.md that no other tool checks
    Tidy,
    /// Build the Debian package
    Package(package::Options),
    /// Run fuzz targets under libFuzzer
    Fuzz(fuzz::Options),
    /// Mutate the core; a test or the simulator must detect each mutant
    Mutants(mutants::Options),
    /// Run one named scenario on real mounts, or list them
    Prove(prove::Options),
    /// Measure speed beside a baseline
    Bench(bench::Options),
    /// Kill, stop, unmount and mount real hosts at random, and verify that no data is lost
    Torture(prove::torture::Options),
    /// Start and control virtual machines that share a LUN
    San(san::commands::Options),
    /// Search for defects on fresh seeds, for a given time
    Soak(soak::Options),
    /// Write files and log which are durable; spawned by scenarios
    #[command(hide = true)]
    ProveWriter(prove::writer::Options),
    /// Run as init of a guest; booted by scenarios
    #[command(hide = true)]
    ProveGuest(prove::guest::Options),
    /// Run as init or agent of a guest of the SAN test bed
    #[command(hide = true)]
    SanGuest(san::agent::Options),
    /// Write or verify files in a guest; run by the SAN scenarios
    #[command(hide = true)]
    SanWorkload(prove::san::workload::Options),
}

/// The result of a task that ran without an internal error.
enum TaskResult {
    Passed,
    Failed,
    CouldNotRun,
    /// The exit code of a command that the task ran for the user.
    Exited(u8),
}

fn main() -> ExitCode {
    if let Some(cargo) = std::env::var_os(deny::REAL_CARGO) {
        return deny::run_shim(&cargo);
    }
    let result = match Arguments::parse().task {
        Task::Test(options) => test::run(&options),
        Task::Quick(options) => test::quick::run(&options),
        Task::Tidy => tidy::run(),
        Task::Package(options) => package::run(&options),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Mutants(options) => mutants::run(&options),
        Task::Prove(options) => prove::run(&options),
        Task::Bench(options) => bench::run(&options),
        Task::Torture(options) => prove::torture::task(&options),
        Task::San(options) => san::commands::run(&options),
        Task::SanGuest(options) => san::agent::run(&options),
        Task::SanWorkload(options) => prove::san::workload::run(&options),
        Task::Soak(options) => soak::run(&options),
        Task::ProveWriter(options) => prove::writer::run(&options),
        Task::ProveGuest(options) => prove::guest::run_init(&options),
    };
    match result {
        Ok(TaskResult::Passed) => ExitCode::SUCCESS,
        Ok(TaskResult::Failed) => ExitCode::FAILURE,
        Ok(TaskResult::CouldNotRun) => ExitCode::from(2),
        Ok(TaskResult::Exited(code)) => ExitCode::from(code),
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The workspace this program was built from.
fn root() -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    here.parent().map_or(here.clone(), std::path::Path::to_path_buf)
}

/// Where cargo puts what it builds.
fn target_dir() -> PathBuf {
    root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// The directory for the volumes, sockets and logs of scenarios, to which `target/NAME` links. It
/// is outside the checkout, because the path of a socket has at most 107 bytes.
fn work_dir(name: &str) -> anyhow::Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let digest = Sha256::digest(format!("{user} {}", root().display()));
    let checkout: String = digest[..3].iter().map(|byte| format!("{byte:02x}")).collect();
    let dir = lunfs_harness::scratch_root().join(format!("lunfs-{name}-{checkout}"));
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&dir)?;
    // Any user can create a name in /var/tmp, and scenarios write there as root.
    let is_own = fs::symlink_metadata(&dir)?.uid() == user;
    anyhow::ensure!(is_own, "{} belongs to another user: set LUNFS_TEST_DIR", dir.display());
    fs::create_dir_all(target_dir())?;
    let link = target_dir().join(name);
    if fs::read_link(&link).is_ok_and(|old| old != dir) {
        fs::remove_file(&link)?;
    }
    // Scenarios that start together all try this.
    if symlink(&dir, &link).is_err() && !link.is_symlink() {
        println!("{} is not used; the files are in {}", link.display(), dir.display());
    }
    Ok(dir)
}

/// Whether a skipped part counts as a failure.
fn in_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}
