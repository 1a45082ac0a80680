//! `lunfs backup`: runs the program that makes backups. It is separate, since it bundles C.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_cli::backup::{Archive, Common};
use lunfs_client::failure::CouldNotRun;
use lunfs_client::location::shown;

use crate::commands::mount::succession::program_name;

/// The paths of `lunfs-backup` from the directory of this program: in a build, and in the package.
const PATHS: [&str; 2] = ["lunfs-backup", "../lib/lunfs/lunfs-backup"];

/// The arguments of `lunfs archive`.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    _archive: Archive,
    #[command(flatten)]
    _common: Common,
}

/// Replaces this process by `lunfs-backup`, with the same arguments.
pub fn run() -> Result<ExitCode> {
    let arguments = std::env::args_os().skip(1).skip_while(|argument| argument == "backup");
    // restic sends SIGHUP to the holder of a lock, to see whether it lives.
    let mut command = Command::new(program()?);
    Err(lunfs_sys::ignore_sighup(&mut command).args(arguments).exec())
        .context("cannot run lunfs-backup")
}

/// The path of `lunfs-backup`.
pub fn program() -> Result<PathBuf> {
    let own = program_name()?;
    let paths = PATHS.map(|path| own.with_file_name(path));
    let missing = format!("{} is missing; it is built with lunfs, copy both", shown(&paths[0]));
    Ok(paths.into_iter().find(|path| path.exists()).ok_or(CouldNotRun(missing))?)
}
