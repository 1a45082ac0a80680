//! The tasks of `cargo xtask` that few changes need. xtask builds this program when one of them
//! runs, and passes its arguments on.
//!
//! `prove` runs scenarios on real mounts, `san` controls a SAN of virtual machines, `bench`
//! measures speed, and `fuzz`, `mutants`, `torture` and `soak` search for defects. The program is
//! also the init of their guests. See docs/reference/testing.md.

mod bench;
mod fuzz;
mod mutants;
mod prove;
mod released;
mod san;
mod soak;
mod vm;

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use sha2::{Digest as _, Sha256};
use xtask::{TaskResult, lab, root, target_dir, test};

/// The profile of benchmarks, the simulator and whole scenarios.
const OPTIMISED: &str = "optimised";

/// Scenarios, benchmarks and searches of the lunfs workspace.
#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

// `lab::TASKS` describes those that are not hidden.
#[derive(Subcommand)]
enum Task {
    Fuzz(fuzz::Options),
    Mutants(mutants::Options),
    Prove(prove::Options),
    Bench(bench::Options),
    Torture(prove::torture::Options),
    San(san::commands::Options),
    Soak(soak::Options),
    /// Install the tools of the slices; run by `test --deep`
    #[command(hide = true, name = lab::INSTALL_FOR_SLICES)]
    InstallForSlices,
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

fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    if let Some((program, words)) = words.split_first()
        && let Some(result) = prove::lives::stand_in::run(program, words)
    {
        return result
            .inspect_err(|why| eprintln!("error: {why:#}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let arguments = Arguments::from_arg_matches(&command_line().get_matches());
    xtask::exit_code(match arguments.unwrap_or_else(|error| error.exit()).task {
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
        Task::InstallForSlices => {
            prove::install_for(test::deep_slices()).map(|()| TaskResult::Passed)
        }
    })
}

fn command_line() -> Command {
    lab::TASKS.iter().fold(Arguments::command(), |command, (name, about)| {
        command.mut_subcommand(name, |task| task.about(about).long_about(None))
    })
}

/// This program. Not its path: a build may have replaced the file since this process started.
fn own_program() -> PathBuf {
    format!("/proc/{}/exe", std::process::id()).into()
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn xtask_passes_on_each_task_that_is_not_hidden() {
        let command = command_line();
        let shown = command.get_subcommands().filter(|task| !task.is_hide_set());
        let shown: BTreeSet<_> = shown.map(Command::get_name).collect();
        assert_eq!(shown, lab::TASKS.map(|(name, _)| name).into());
    }
}
