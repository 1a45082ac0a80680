//! The command line of `cargo xtask`. It runs its own tasks, and passes the others on to the lab.

use std::process::ExitCode;

use clap::{Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use xtask::{deny, lab, package, test, tidy};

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
}

fn main() -> ExitCode {
    if let Some(cargo) = std::env::var_os(deny::REAL_CARGO) {
        return deny::run_shim(&cargo);
    }
    if lab::has_task(std::env::args_os().skip(1)) {
        return xtask::exit_code(lab::exec("dev"));
    }
    let listed = lab::TASKS.map(|(name, about)| Command::new(name).about(about));
    let matches = Arguments::command().subcommands(listed).get_matches();
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    xtask::exit_code(match arguments.task {
        Task::Test(options) => test::run(&options),
        Task::Quick(options) => test::quick::run(&options),
        Task::Tidy => tidy::run(),
        Task::Package(options) => package::run(&options),
    })
}
