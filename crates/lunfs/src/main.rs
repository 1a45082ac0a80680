//! The `lunfs` command: file system rules live in the other crates.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `error`, `output`, `http` | exit codes; text, sizes and names for people; a server for GET |
//! | `runtime`, `logging` | the core's environment; the log, and long waits |
//! | `client` | finding a mount, and asking its daemon |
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

mod client;
mod commands;
mod error;
mod http;
mod logging;
mod output;
mod programs;
mod runtime;
mod source;
mod systemd;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};
use lunfs_host::sys::text::{encode, printable};

use crate::commands::Arguments;
use crate::error::CouldNotRun;
use crate::output::out;

/// The command line, with `mount` inserted if needed: for the type `fuse.lunfs`, libfuse's mount
/// helper calls `lunfs SOURCE DIR -o LIST`.
fn argv() -> Vec<OsString> {
    let mut argv: Vec<OsString> = std::env::args_os().collect();
    let is_command = |name: &OsString| Arguments::command().find_subcommand(name).is_some();
    if argv.get(3).is_some_and(|option| option == "-o") && !is_command(&argv[1]) {
        argv.insert(1, "mount".into());
    }
    argv
}

/// Parses the command line. Errors quote arguments, which may be untrusted names.
fn arguments() -> Arguments {
    Arguments::try_parse_from(argv()).unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        // Parse the escaped arguments to get an error message that is safe to print.
        let argv = argv().into_iter().map(|argument| printable(&encode(argument)));
        match Arguments::try_parse_from(argv) {
            Err(error) => out::lines_to_stderr(&error.render().to_string()),
            // Escaping removed the error, so escape the original message instead.
            Ok(_) => out::errln!("{}", error.render().to_string().trim_end()),
        }
        std::process::exit(error.exit_code())
    })
}

fn main() -> ExitCode {
    if let Some(code) = programs::run_by_name() {
        return code;
    }
    let result = commands::run(arguments());
    logging::finish();
    result.unwrap_or_else(|error| {
        out::errln!("{error:#}");
        lunfs_mover::failure::print_json(&error);
        ExitCode::from(if error.is::<CouldNotRun>() { 2 } else { 1 })
    })
}
