//! `lunfs snapshot`: creates, lists, rolls back and deletes snapshots.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use lunfs_api::reply::{Disk, ListedSnapshot, Snapshot, SnapshotSpace};
use lunfs_api::request::{self, SnapshotName};
use lunfs_host::Mount;
use serde_json::json;

use crate::client::location;
use crate::output::name::SnapshotAt;
use crate::output::out::{self, or_dash, outln};
use crate::output::size::Size;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Snapshot one or more disks atomically, including all acknowledged writes. Their VMs keep
    /// running, on any host
    Create(Create),
    /// List the snapshots of a disk
    #[command(visible_aliases = ["ls", "status"])]
    List(List),
    /// Roll an unused disk back to a snapshot. Changes since then are lost; later snapshots remain,
    /// and the disk can be rolled to them too
    Rollback(Named),
    /// Delete a snapshot; its clones remain
    #[command(visible_alias = "rm")]
    Delete(Named),
}

#[derive(Args)]
struct Named {
    /// The disk, and a name without / and @
    #[arg(value_name = "DISK@NAME")]
    snapshot: SnapshotAt,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Create {
    /// Each disk, and a name without / and @
    #[arg(value_name = "DISK@NAME", required = true)]
    snapshots: Vec<SnapshotAt>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct List {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs a subcommand against the mount's daemon.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::Create(options) => create(options),
        Command::List(list) => print_all(list),
        Command::Rollback(options) => roll_back(options),
        Command::Delete(named) => delete(named),
    }
}

fn create(Create { snapshots, json }: &Create) -> Result<ExitCode> {
    let (mount, all) = on_one_mount(snapshots)?;
    let mut reply = location::call(&mount, request::CreateSnapshots { all })?;
    if *json {
        for (made, SnapshotAt(disk, _)) in reply.iter_mut().zip(snapshots) {
            made.path = location::absolute(disk)?;
        }
        out::json(json!({ "snapshots": reply }));
        return Ok(ExitCode::SUCCESS);
    }
    for SnapshotAt(disk, name) in snapshots {
        let disk = disk.display();
        outln!("created snapshot {disk}@{name}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Disks of two volumes cannot be frozen together.
fn on_one_mount(snapshots: &[SnapshotAt]) -> Result<(Mount, Vec<SnapshotName>)> {
    let (mut mount, mut all): (Option<Mount>, _) = (None, Vec::new());
    for SnapshotAt(disk, name) in snapshots {
        let (found, path) = location::file_to_change(disk)?;
        let first = mount.get_or_insert(found.clone());
        if first.device != found.device {
            bail!(
                "{} and {} are on different mounts; nothing was done: give all disks through one \
                 mount, even if other hosts use them",
                snapshots[0].0.display(),
                disk.display()
            );
        }
        all.push(SnapshotName { path, name: name.clone() });
    }
    Ok((mount.context("no disk is named")?, all))
}

fn roll_back(Named { snapshot: SnapshotAt(disk, name), json }: &Named) -> Result<ExitCode> {
    let (mount, path) = location::file_to_change(disk)?;
    let mut reply = location::call(&mount, request::Rollback { path, name: name.clone() })?;
    if *json {
        reply.path = location::absolute(disk)?;
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    let disk = disk.display();
    outln!("rolled {disk} back to {disk}@{name}; later changes are discarded");
    Ok(ExitCode::SUCCESS)
}

fn delete(Named { snapshot: SnapshotAt(disk, name), json }: &Named) -> Result<ExitCode> {
    let (mount, path) = location::file_to_change(disk)?;
    location::call(&mount, request::DeleteSnapshot { path, name: name.clone() })?;
    match json {
        true => out::json(json!({ "path": location::absolute(disk)?, "name": name })),
        false => outln!("{}@{name} is deleted", disk.display()),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_all(list: &List) -> Result<ExitCode> {
    let snapshots = of_disk(&list.disk)?.snapshots;
    if list.json {
        out::json(json!({ "snapshots": snapshots }));
    } else {
        print(&snapshots);
    }
    Ok(ExitCode::SUCCESS)
}

/// Fetches the description of a disk from its daemon.
pub fn of_disk(path: &Path) -> Result<Disk> {
    let (mount, inside) = location::file(path)?;
    location::call(&mount, request::Disk { path: inside })
}

/// Prints a table of snapshots.
pub fn print(snapshots: &[ListedSnapshot]) {
    outln!("{:24}  {:>10}  {:>10}  {:21}  snapshot", "created", "size", "allocated", "gives back");
    for ListedSnapshot { snapshot: Snapshot { name, created, size, .. }, space, .. } in snapshots {
        let (size, freed) = (Size(*size).to_string(), freed(space.as_ref()));
        let own = or_dash(space.as_ref().map(|space| Size(space.allocated)));
        outln!("{created:24}  {size:>10}  {own:>10}  {freed:21}  {name}");
    }
}

/// Bounds on the space that deletion would free, as far as known without a full scan.
fn freed(space: Option<&SnapshotSpace>) -> String {
    match space.map(|space| (space.freed_min, space.freed_max)) {
        Some((_, Some(most))) => format!("at most {}", Size(most)),
        Some((least @ 1.., None)) => format!("at least {}", Size(least)),
        _ => "unknown".into(),
    }
}
