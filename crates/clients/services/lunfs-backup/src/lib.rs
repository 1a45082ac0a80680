//! `lunfs backup`: a program of its own, so that the daemon holds no network code, keys or C.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `manifest` | the contents of a backup |
//! | `variables`, `spellings` | repositories; the series of one disk in a pool |
//! | `chunks`, `anchored`, `catalogue` | what is read of a snapshot; of an anchored disk; backups |
//! | `monitor` | the findings for `status` |
//! | `settings`, `restored_vm` | the options of all commands; a restored VM of Proxmox VE |
//! | `pin`, `damage` | a backup as the source of a disk; packs that must not be relied on |
//! | `watch` | whether those sources are safe |
//! | `retention`, `restored_disks` | removing old backups; writing the disks of one |
//! | `init`, `create`, `exclude`, `restore`, `inspect`, `supply`, `archive`, `mend` | commands |
//! | `guest_files` | files of a guest, through libguestfs |
//! | `vm_restore` | `lunfs vm restore` |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod anchored;
mod archive;
mod catalogue;
mod chunks;
mod create;
mod damage;
mod exclude;
mod guest_files;
mod init;
mod inspect;
mod manifest;
mod mend;
mod monitor;
mod pin;
mod restore;
mod restored_disks;
mod restored_vm;
mod retention;
mod settings;
mod spellings;
mod supply;
mod variables;
mod vm_restore;
mod watch;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::reply::JobKind;
use lunfs_cli::backup::{Arguments, Command, VmArguments, VmCommand};
use lunfs_cli::program;
use lunfs_client::failure::require;
use lunfs_client::terminal::out;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::settings::Settings;

/// Removes this process's locks before a signal ends it: they would keep restic from pruning.
fn handle_signals() -> Result<()> {
    // As for a mount, SIGHUP counts only with a terminal, and not under `nohup`.
    let hang_up = lunfs_sys::sighup_unmounts().then_some(SIGHUP);
    let mut signals = Signals::new([SIGTERM, SIGINT].into_iter().chain(hang_up))?;
    std::thread::spawn(move || {
        for signal in &mut signals {
            lunfs_restic::lock::release_all(Duration::from_secs(5));
            drop(signal_hook::low_level::emulate_default_handler(signal));
        }
    });
    Ok(())
}

fn start(Arguments { common, command }: Arguments) -> Result<ExitCode> {
    let detached = match &command {
        Command::Create(options) => options.waiting.detach(JobKind::Backup, common.json)?,
        Command::Archive(options) => options.waiting.detach(JobKind::Backup, common.json)?,
        Command::Restore(options) => options.waiting.detach(JobKind::Restore, common.json)?,
        _ => None,
    };
    if let Some(code) = detached {
        return Ok(code);
    }
    run(&Settings::new(common), &command).and_then(|()| succeed())
}

fn restore_vm(VmArguments { common, command }: VmArguments) -> Result<ExitCode> {
    let VmCommand::Restore(options) = &command;
    if let Some(code) = options.waiting.detach(JobKind::Restore, common.json)? {
        return Ok(code);
    }
    handle_signals()?;
    // This machine may not have seen its pools yet.
    lunfs_paths::pool::all()?;
    vm_restore::run(&Settings::new(common), options).and_then(|()| succeed())
}

fn succeed() -> Result<ExitCode> {
    require!(!out::has_failed(), Failed, "the work is done, but its output is incomplete");
    Ok(ExitCode::SUCCESS)
}

fn run(settings: &Settings, command: &Command) -> Result<()> {
    handle_signals()?;
    if !matches!(command, Command::Init(_) | Command::Supply(_)) {
        // This machine may not have seen its pools yet. A daemon's supplier must wait for no mount.
        lunfs_paths::pool::all()?;
    }
    match command {
        Command::Init(options) => init::run(settings, options),
        Command::Create(options) => create::run(settings, options),
        Command::Exclude(options) => exclude::run(settings, options),
        Command::List(options) => inspect::list(settings, options),
        Command::Verify(options) => inspect::verify(settings, options),
        Command::Restore(options) => restore::run(settings, options),
        Command::Mount(options) => restore::mount(settings, options),
        Command::Mend(options) => mend::run(settings, options),
        Command::Prune(options) => retention::run(settings, options),
        Command::Watch => watch::run(settings),
        Command::Archive(options) => archive::run(settings, options),
        Command::Supply(options) => supply::run(options),
    }
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    if let Some(code) = lunfs_vm::still::keep_if_asked() {
        return code;
    }
    let argv = Vec::from_iter(std::env::args_os());
    if argv.get(1).is_some_and(|word| word == "vm") {
        return program::finish(restore_vm(program::arguments(&argv[1..])));
    }
    program::finish(start(program::arguments(&argv)))
}
