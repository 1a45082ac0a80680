//! `lunfs backup`: a program of its own, so that the daemon holds no network code, keys or C.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `output`, `daemons`, `env_file`, `manifest` | text; restarts; shell syntax; contents |
//! | `variables`, `source`, `monitor` | repositories; disks; outcomes |
//! | `chunks`, `settings`, `catalogue`, `placement` | what is read; options; backups; new paths |
//! | `pin`, `damage` | a backup as the source of a disk; packs that must not be relied on |
//! | `watch` | whether those sources are safe |
//! | `retention` | removing old backups |
//! | `create`, `restore`, `inspect`, `supply`, `archive` | the other commands |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod archive;
mod catalogue;
mod chunks;
mod create;
mod daemons;
mod damage;
mod env_file;
mod inspect;
mod manifest;
mod monitor;
mod output;
mod pin;
mod placement;
mod restore;
mod retention;
mod settings;
mod source;
mod supply;
mod variables;
mod watch;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::settings::Settings;

/// Backups of disks and VMs that read only what has changed, in a repository of restic.
///
/// The repository and its secrets come from restic's variables, in the environment or in
/// /etc/lunfs/backup.env.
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
    /// Have restic remove old backups by the policy in $LUNFS_KEEP, but no pin and no last backup
    Forget(retention::Options),
    /// Check that archived disks can be recalled, and renew lost pins; a timer runs this
    Watch,
    /// Move idle disks into the repository; the next start of a VM recalls them
    #[command(hide = true, override_usage = "lunfs archive [OPTIONS] --idle <TIME> <PATHS>...")]
    Archive(archive::Options),
    #[command(hide = true)]
    Supply(supply::Options),
}

/// Removes this process's locks before a signal ends it: they would keep restic from pruning.
fn handle_signals() -> Result<()> {
    let hang_up = lunfs_host::sighup_unmounts().then_some(SIGHUP);
    let mut signals = Signals::new([SIGTERM, SIGINT].into_iter().chain(hang_up))?;
    std::thread::spawn(move || {
        for signal in &mut signals {
            drop(monitor::conclude(None, |it| it.error = Some("it was stopped".into())));
            lunfs_restic::lock::release_all(Duration::from_secs(5));
            drop(signal_hook::low_level::emulate_default_handler(signal));
        }
    });
    Ok(())
}

fn run(Arguments { settings, command }: &Arguments) -> Result<()> {
    handle_signals()?;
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
        Command::Forget(options) => retention::run(settings, options),
        Command::Watch => watch::run(settings),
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
