//! `lunfs backup`: a program of its own, so that the daemon holds no network code, keys or C.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `output` | text for people, and JSON |
//! | `settings`, `catalogue`, `source` | the repository; its backups; the disks of a new one |
//! | `chunks`, `monitor` | which parts of a disk are read; the outcome for `lunfs status` |
//! | `create`, `restore`, `inspect` | the commands |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod catalogue;
mod chunks;
mod create;
mod inspect;
mod monitor;
mod output;
mod restore;
mod settings;
mod source;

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
    }
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::warn(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}
