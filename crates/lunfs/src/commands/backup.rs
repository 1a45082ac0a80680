//! `lunfs backup`: runs the program that makes backups. It is separate, since it bundles C.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Args;

use crate::client::location::shown;
use crate::commands::mount::succession::program_name;
use crate::error::CouldNotRun;

/// Its places from the directory of this program: in a build, and in the package.
const PLACES: [&str; 2] = ["lunfs-backup", "../lib/lunfs/lunfs-backup"];

/// Command-line arguments.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Options {
    /// init, create, list, verify, restore or mount, with its arguments; see `lunfs backup --help`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// The arguments of `lunfs archive`.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct Archive {
    /// Disks or directories, and options; `lunfs archive --help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process.
pub fn run(options: &Options) -> Result<ExitCode> {
    exec(&options.arguments)
}

/// The same for `lunfs archive`.
pub fn archive(options: &Archive) -> Result<ExitCode> {
    exec(&[&["archive".into()], &options.arguments[..]].concat())
}

/// The same with any arguments.
pub fn exec(arguments: &[OsString]) -> Result<ExitCode> {
    // restic sends SIGHUP to the holder of a lock, to see whether it lives.
    let mut command = Command::new(program()?);
    Err(lunfs_host::ignore_sighup(&mut command).args(arguments).exec())
        .context("cannot run lunfs-backup")
}

/// The path of `lunfs-backup`.
pub fn program() -> Result<PathBuf> {
    let own = program_name()?;
    let places = PLACES.map(|place| own.with_file_name(place));
    let missing = format!("{} is missing; it is built with lunfs, copy both", shown(&places[0]));
    Ok(places.into_iter().find(|it| it.exists()).ok_or(CouldNotRun(missing))?)
}
