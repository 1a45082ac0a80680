//! `lunfs vm`, except its list. Each command works on a domain of any machine.
//!
//! | file | contents |
//! |---|---|
//! | `add` | gives a domain exports, and puts its state on a volume |
//! | `snapshots`, `rollback` | the snapshots of all its disks and its state; a return to one |
//! | `new_domain`, `clone`, `delete` | a domain from a saved one; on clones; the end of a domain |
//! | [`restore`] | a VM as a backup has it |
//! | `failover`, `rehearsal`, `claim` | a VM of another site; a test of that; a person's word |
//! | `rename`, `info` | another name; its files and snapshots |

mod add;
mod claim;
mod clone;
mod delete;
mod failover;
pub mod info;
mod new_domain;
mod rehearsal;
mod rename;
pub mod restore;
mod rollback;
mod snapshots;

use anyhow::Result;
use lunfs_cli::vm::{SnapshotCommand, VmCommand};
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, outln};
use serde::Serialize;

use crate::replicate::switch;

/// Runs a subcommand.
pub fn run(command: &VmCommand, json: bool) -> Result<()> {
    let result = match command {
        VmCommand::Add(options) => add::run(options, json),
        VmCommand::Snapshot(SnapshotCommand::Create(named)) => {
            return snapshots::create(named, json);
        }
        VmCommand::Snapshot(SnapshotCommand::List { vm }) => return snapshots::list(vm, json),
        VmCommand::Snapshot(SnapshotCommand::Delete { named, force }) => {
            return snapshots::delete(named, *force, json);
        }
        VmCommand::Snapshot(SnapshotCommand::Rollback { named, with_detached }) => {
            rollback::run(named, *with_detached, json)
        }
        VmCommand::Clone(options) => clone::run(options, json),
        VmCommand::Rename(options) => rename::run(options, json),
        VmCommand::Delete(options) => delete::run(options, json),
        VmCommand::Claim(options) => claim::run(options, json),
        VmCommand::Failover(options) => return failover::run(options, json),
        VmCommand::Switch(options) => return switch::run(options, json),
    };
    // Other machines learn of the change now. After a failure they do from the timer.
    result.inspect(|()| drop(crate::upkeep::exchange()))
}

/// Fails unless a new name suits libvirt, HA and the names of files.
fn ensure_valid_name(name: &str) -> Result<()> {
    lunfs_ha::table::name(name)?;
    require!(!name.starts_with(['-', '.']), Invalid, "a name begins with neither - nor .");
    Ok(())
}

/// Prints a result as JSON, or else these lines.
fn print(json: bool, value: impl Serialize, lines: impl IntoIterator<Item = String>) {
    match json {
        true => out::json(value),
        false => lines.into_iter().for_each(|line| outln!("{line}")),
    }
}
