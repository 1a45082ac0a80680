//! The `lunfs` command: arguments, output, and the processes of a mount. Rules live in other
//! crates.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `http`, `runs`, `version` | a server for GET; lists of ranges; the version of this program |
//! | `environment`, `logging` | the core's environment; the log, and long waits |
//! | `source`, `systemd` | a volume without a daemon; units and notifications |
//! | `commands` | one module for each subcommand |
//! | `programs` | the other names of this program, such as `mount.lunfs` |
//!
//! Exit codes: 0 success; 1 failed, refused, or errors found; 2 could not run: invalid arguments,
//! `check` cannot read the volume, `demo` lacks a requirement, or a listing cannot be written.
//! `status` and `probe` have their own. `commands/schema.txt` lists them, and names the type of
//! each output.

// The print macros panic on a closed pipe and do not escape names. Use `out` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod commands;
mod environment;
mod http;
mod logging;
mod programs;
mod runs;
mod source;
mod systemd;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::CommandFactory as _;
use lunfs_cli::program;

use crate::commands::Arguments;

/// The command line, with `mount` inserted if needed: for the type `fuse.lunfs`, libfuse's mount
/// helper calls `lunfs SOURCE DIR -o LIST`.
fn argv() -> Vec<OsString> {
    let mut argv: Vec<OsString> = std::env::args_os().collect();
    let is_command = |name: &OsString| Arguments::command().find_subcommand(name).is_some();
    if argv.get(3).is_some_and(|option| option == "-o") && !is_command(&argv[1]) {
        argv.insert(1, "mount".into());
        // That helper adds these two unless it is given their opposites.
        if let Some(list) = argv.get(5).and_then(|list| list.to_str()) {
            let meant = list.split(',').filter(|option| !matches!(*option, "suid" | "dev"));
            argv[5] = Vec::from_iter(meant).join(",").into();
        }
    }
    argv
}

fn main() -> ExitCode {
    if let Some(code) = programs::run_by_name().or_else(lunfs_vm::still::keep_if_asked) {
        return code;
    }
    let result = commands::run(program::arguments(&argv()));
    logging::finish();
    program::finish(result)
}
