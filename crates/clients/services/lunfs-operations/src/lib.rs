//! The operations on whole VMs: `lunfs vm` and `lunfs replicate`, and what backups share with them.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | [`daemons`], [`paths`], [`stored`] | restarts; names; a VM as it is stored |
//! | [`vm_files`] | what is kept of a VM |
//! | [`managed`] | opens a VM, on any machine |
//! | [`source`] | the disks of a VM, and their snapshot |
//! | [`subjects`] | what a run works on |
//! | [`placement`], [`upkeep`] | the paths of a new VM; what the timer does for the records |
//! | `saved_vm`, [`power`] | a VM in the record of a snapshot; stopping and starting it |
//! | `replicate` | replication, failovers and switches |
//! | `vm` | `lunfs vm` |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod daemons;
pub mod managed;
pub mod paths;
pub mod placement;
pub mod power;
mod replicate;
mod saved_vm;
pub mod source;
pub mod stored;
pub mod subjects;
pub mod upkeep;
mod vm;
pub mod vm_files;

use anyhow::Result;
use lunfs_cli::replicate::Replicate;
use lunfs_cli::vm::VmCommand;
use lunfs_client::failure::require;
use lunfs_client::terminal::out;

pub use self::replicate::sites;
pub use self::saved_vm::SavedVm;
pub use self::vm::info::details;
pub use self::vm::restore;

/// Runs a subcommand of `lunfs vm`.
pub fn run_vm(command: &VmCommand, json: bool) -> Result<()> {
    run(|| vm::run(command, json))
}

/// Runs `lunfs replicate`.
pub fn run_replicate(options: &Replicate, json: bool) -> Result<()> {
    run(|| replicate::run(options, json))
}

/// Runs `lunfs publish-vms`.
pub fn run_upkeep() -> Result<()> {
    upkeep::run(sites::upkeep)
}

fn run(operation: impl FnOnce() -> Result<()>) -> Result<()> {
    // A lost terminal must not leave a VM between two states.
    lunfs_sys::ignore_own_sighup()?;
    // This machine may not have seen its pools yet.
    lunfs_paths::pool::all()?;
    operation()?;
    require!(!out::has_failed(), Failed, "the work is done, but its output is incomplete");
    Ok(())
}
