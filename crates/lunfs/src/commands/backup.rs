//! `lunfs backup`: runs the program that makes backups. It is separate, since it bundles C.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Args;

use crate::error::CouldNotRun;

/// Its places from the directory of this program: in a build, and in the package.
const PLACES: [&str; 2] = ["lunfs-backup", "../lib/lunfs/lunfs-backup"];

/// Command-line arguments.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Options {
    /// init, create, list, verify or restore, with its arguments; `lunfs backup --help` has more
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process.
pub fn run(options: &Options) -> Result<ExitCode> {
    let own = std::env::current_exe().context("cannot find this program")?;
    let program = PLACES.iter().map(|place| own.with_file_name(place)).find(|it| it.exists());
    let missing =
        "lunfs-backup is not installed; `cargo build --release --package lunfs-backup` makes it";
    let program = program.ok_or_else(|| CouldNotRun(missing.into()))?;
    // restic sends SIGHUP to the holder of a lock, to see whether it lives.
    let mut command = Command::new(program);
    Err(lunfs_host::ignore_sighup(&mut command).args(&options.arguments).exec())
        .context("cannot run lunfs-backup")
}
