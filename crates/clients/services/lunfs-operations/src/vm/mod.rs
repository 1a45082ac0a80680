//! `lunfs vm`, except its list. Each command works on a domain of this machine's libvirt.
//!
//! | file | contents |
//! |---|---|
//! | `managed` | the domain of a command, with its current definition, and the other VMs |
//! | `add` | gives a domain exports, and puts its state on a volume |
//! | `snapshots`, `rollback` | the snapshots of all its disks and its state; a return to one |
//! | `clone`, `delete` | a new domain on clones; the end of a domain |

mod add;
mod clone;
mod delete;
mod managed;
mod rollback;
mod snapshots;

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_cli::vm::{SnapshotCommand, VmCommand};
use lunfs_client::terminal::out::{self, outln};
use lunfs_vm::census;
use serde::Serialize;

use crate::replicate::{failover, switch};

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
        VmCommand::Delete(options) => delete::run(options, json),
        VmCommand::Failover(options) => return failover::run(options, json),
        VmCommand::Switch(options) => return switch::run(options, json),
    };
    // Other machines learn of the change now. After a failure they do from the timer.
    result.inspect(|()| drop(census::refresh()))
}

/// Removes the directories of deleted files that are named after their VM, and are empty now.
fn remove_own_directories(name: &str, files: &[PathBuf]) {
    let dirs = files.iter().filter_map(|path| path.parent());
    dirs.filter(|dir| dir.ends_with(name)).for_each(|dir| drop(fs::remove_dir(dir)));
}

/// Prints a result as JSON, or else these lines.
fn print(json: bool, value: impl Serialize, lines: impl IntoIterator<Item = String>) {
    match json {
        true => out::json(value),
        false => lines.into_iter().for_each(|line| outln!("{line}")),
    }
}
