//! The start and the end of `main`.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use lunfs_client::background;
use lunfs_client::failure::{CouldNotRun, failure_of};
use lunfs_client::terminal::out::{self, errln};
use lunfs_sys::text::{encode, printable};

use crate::help;

/// Parses the command line, or prints help or an error and exits.
pub fn arguments<P: Parser>(argv: &[OsString]) -> P {
    P::try_parse_from(argv).unwrap_or_else(|error| {
        // Errors quote arguments, which may be untrusted names. So the message is the one for the
        // escaped arguments.
        let escaped = argv.iter().map(|argument| printable(&encode(argument)));
        match help::add_to(P::command()).try_get_matches_from(escaped) {
            Err(help) if !error.use_stderr() => help.exit(),
            Err(error) => out::lines_to_stderr(&error.render().to_string()),
            // Escaping removed the error, so escape the original message instead.
            Ok(_) => errln!("{}", error.render().to_string().trim_end()),
        }
        std::process::exit(error.exit_code())
    })
}

/// Reports the result of the command, and returns the exit code.
pub fn finish(result: Result<ExitCode>) -> ExitCode {
    let failure = result.as_ref().err().map(failure_of);
    if let Some(failure) = &failure {
        errln!("{}", failure.message);
        out::json_failure(failure);
    }
    let code = result
        .unwrap_or_else(|error| ExitCode::from(if error.is::<CouldNotRun>() { 2 } else { 1 }));
    background::conclude(code == ExitCode::SUCCESS, failure);
    code
}
