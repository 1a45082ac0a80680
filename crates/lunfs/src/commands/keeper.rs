//! `lunfs keeper`: keeps the file exports of a mount open between two daemons.

use std::io;
use std::os::fd::AsFd as _;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::runtime;
use lunfs_host::export::{run_errand, run_keeper};

use crate::commands::mount::succession;
use crate::systemd;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Only make this change to a loop device
    errand: Option<String>,
}

/// Returns when it has neither a daemon nor an export.
pub fn run(options: &Options) -> Result<ExitCode> {
    if let Some(errand) = &options.errand {
        run_errand(errand).context("cannot change the loop device")?;
        return Ok(ExitCode::SUCCESS);
    }
    // `pkill -HUP lunfs` is meant for the logs of daemons.
    runtime::on_reload(|| ())?;
    run_keeper(io::stdin().as_fd(), command).context("only a daemon starts a keeper")?;
    Ok(ExitCode::SUCCESS)
}

/// Under systemd it gets a scope, since all processes of a service end with a crash.
pub fn command() -> io::Result<Command> {
    let mut command = if systemd::manages_mounts() {
        let mut scope = Command::new("systemd-run");
        scope.args(systemd::scope_options("lunfs keeper"));
        scope.arg(succession::program_name().map_err(io::Error::other)?);
        scope
    } else {
        succession::own_program().map_err(io::Error::other)?
    };
    command.arg("keeper");
    Ok(command)
}
