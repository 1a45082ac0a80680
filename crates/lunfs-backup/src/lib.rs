//! `lunfs backup`: a program of its own, so that the daemon holds no network code, keys or C.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `output`, `daemons` | text for people, and JSON; waiting for a restarted daemon |
//! | `settings`, `catalogue`, `source` | the repository; its backups; the disks of a new one |
//! | `chunks`, `monitor` | which parts of a disk are read; the outcome for `lunfs status` |
//! | `pin` | a backup as the source of a disk |
//! | `create`, `restore`, `inspect`, `supply`, `archive` | the commands |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod archive;
mod catalogue;
mod chunks;
mod create;
mod daemons;
mod inspect;
mod monitor;
mod output;
mod pin;
mod restore;
mod settings;
mod source;
mod supply;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::settings::Settings;

/// Backups of disks and VMs that read only what has changed, in a repository of restic.
///
/// The repository and its secrets come from restic's variables, in the environment or in
/// /etc/lunfs/backup.env. restic itself forgets and prunes.
#[derive(Parser)]
#[command(name = "lunfs backup", bin_name = "lunfs backup", version, max_term_width = 100)]
struct Arguments {
    #[command(flatten)]
    settings: Settings,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a repository
    Init,
    /// Back up disks or libvirt domains, also while they run
    Create(create::Options),
    /// List the backups
    #[command(visible_alias = "ls")]
    List(inspect::List),
    /// Read backups completely, and check every byte
    Verify(inspect::Verify),
    /// Restore a backup as new disks; nothing is overwritten
    Restore(restore::Options),
    /// Offer a backup as disks without copying it, to fetch a file or to test that it boots
    Mount(restore::Mount),
    /// Move idle disks into the repository; the next start of a VM recalls them
    #[command(hide = true, override_usage = "lunfs archive [OPTIONS] --idle <TIME> <PATHS>...")]
    Archive(archive::Options),
    #[command(hide = true)]
    Supply(supply::Options),
}

fn run(Arguments { settings, command }: &Arguments) -> Result<()> {
    match command {
        Command::Init => {
            let repository = settings.create()?;
            let text =
                format!("{} is a repository; keep its password elsewhere, too", repository.shown);
            settings.print(&serde_json::json!({ "id": repository.config.id }), &text)
        }
        Command::Create(options) => create::run(settings, options),
        Command::List(options) => inspect::list(settings, options),
        Command::Verify(options) => inspect::verify(settings, options),
        Command::Restore(options) => restore::run(settings, options),
        Command::Mount(options) => restore::mount(settings, options),
        Command::Archive(options) => archive::run(settings, options),
        Command::Supply(options) => supply::run(options),
    }
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::warn(&format!("{error:#}"));
            lunfs_mover::failure::print_json(&error);
            ExitCode::FAILURE
        }
    }
}
