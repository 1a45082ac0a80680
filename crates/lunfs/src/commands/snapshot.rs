//! `lunfs snapshot`: creates, lists, rolls back, deletes and prunes snapshots.

pub mod prune;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::record;
use lunfs_api::reply::{ListedSnapshot, NewSnapshot, Snapshot, SnapshotSpace};
use lunfs_api::request::{self, SnapshotName};
use lunfs_cli::name::SnapshotAt;
use lunfs_client::failure::{CouldNotRun, refuse, require};
use lunfs_client::location;
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_disks::{delete, list};
use lunfs_format::xattr::ROLLBACK_XATTR;
use lunfs_mover::prune::by_age;
use lunfs_paths::resolve::{self, Directory, Resolved, Target};
use lunfs_rules::limits::DISKS_AT_ONCE_MAX;
use lunfs_sys::Mount;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Snapshot up to 32 disks atomically, including all acknowledged writes. Their VMs keep
    /// running, on any host
    Create(Several),
    /// List the snapshots of a disk, or of all disks in a directory and below it, oldest first
    #[command(visible_alias = "ls")]
    List(List),
    /// Roll an unused disk back to a snapshot. Changes since then are lost; later snapshots remain,
    /// and the disk can be rolled to them too
    Rollback(Named),
    /// Delete snapshots, one after the other; their clones remain
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        names: Several,
        /// Also the snapshot that a replica needs for its promotion, or a damaged one
        #[arg(long)]
        force: bool,
    },
    /// Delete the old snapshots of each disk. A snapshot stays if either rule keeps it
    Prune(prune::Options),
}

#[derive(Args)]
struct Named {
    /// The disk, and a name without / and @
    #[arg(value_name = "DISK@NAME")]
    snapshot: SnapshotAt,
    /// Even if a stopped VM uses the disk
    #[arg(long)]
    ignore_vm: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Several {
    /// Each disk, and a name without / and @
    #[arg(value_name = "DISK@NAME", required = true)]
    snapshots: Vec<SnapshotAt>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct List {
    /// Disk or directory on a mounted volume
    #[arg(value_name = "DISK|DIR")]
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `snapshot create --json`.
    pub struct Creation {
        /// The new snapshots, in the order of the arguments.
        pub snapshots: Vec<NewSnapshot>,
    }

    /// The output of `snapshot list --json`.
    pub struct Listing {
        /// The snapshots of the disk, by name; of a directory, by path and name.
        pub snapshots: Vec<Row>,
    }

    /// A snapshot in a list.
    pub struct Row {
        /// Absolute path of its disk.
        pub path: String,
        /// The snapshot.
        #[key(flatten)]
        pub listed: ListedSnapshot,
    }

    /// The output of `snapshot delete --json`.
    pub struct Deletion {
        /// The first deleted snapshot.
        #[key(flatten)]
        pub first: Deleted,
        /// All deleted snapshots, in the order of the arguments; `path` and `name` repeat the
        /// first.
        pub snapshots: Vec<Deleted>,
    }

    /// A deleted snapshot.
    pub struct Deleted {
        /// Absolute path of the disk.
        pub path: String,
        /// Name of the deleted snapshot.
        pub name: String,
    }
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List(_))
    }
}

/// Runs a subcommand against the mount's daemon.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::Create(options) => create(options),
        Command::List(list) => print_all(list),
        Command::Rollback(options) => roll_back(options),
        Command::Delete { names, force } => delete(names, *force),
        Command::Prune(options) => prune::run(options),
    }
}

fn create(Several { snapshots, json }: &Several) -> Result<ExitCode> {
    // Before any path is resolved, which takes long for thousands.
    require!(
        snapshots.len() <= DISKS_AT_ONCE_MAX,
        Invalid,
        "{} snapshots are named, but {DISKS_AT_ONCE_MAX} disks can be frozen together at most; \
         nothing was done",
        snapshots.len()
    );
    let (mount, all) = on_one_mount(snapshots)?;
    let mut reply = location::call(&mount, request::CreateSnapshots { all })?;
    if *json {
        for (made, SnapshotAt(disk, _)) in reply.iter_mut().zip(snapshots) {
            made.path = location::absolute(disk);
        }
        out::json(Creation { snapshots: reply });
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
    let mut first: Option<(Mount, &Path)> = None;
    let mut all = Vec::new();
    for SnapshotAt(disk, name) in snapshots {
        let Resolved { mount: found, inside: path } = resolve::file_to_change(disk)?;
        let (mount, first_disk) = first.get_or_insert((found.clone(), disk));
        if mount.device != found.device {
            refuse!(
                Invalid,
                "{} and {} are on different mounts; nothing was done: give all disks through one \
                 mount, even if other hosts use them",
                first_disk.display(),
                disk.display()
            );
        }
        all.push(SnapshotName { path, name: name.clone() });
    }
    let (mount, _) = first.context("no disk is named")?;
    Ok((mount, all))
}

fn roll_back(options: &Named) -> Result<ExitCode> {
    let Named { snapshot: SnapshotAt(disk, name), ignore_vm, json } = options;
    let Resolved { mount, inside: path } = resolve::file_to_change(disk)?;
    if !ignore_vm {
        lunfs_operations::upkeep::ensure_unused(&resolve::real(disk)?)?;
    }
    let mut reply = location::call(&mount, request::Rollback { path, name: name.clone() })?;
    // So `qm rollback` undoes an unfinished restore.
    let rolled_back = resolve::disk(disk)?;
    if rolled_back.xattr(ROLLBACK_XATTR)?.is_some_and(|mark| mark == name.as_bytes()) {
        rolled_back.set_xattr(ROLLBACK_XATTR, None)?;
    }
    if *json {
        reply.path = location::absolute(disk);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    let disk = disk.display();
    outln!("rolled {disk} back to {disk}@{name}; later changes are discarded");
    Ok(ExitCode::SUCCESS)
}

/// As with rm(1), a name that fails does not keep the others from being deleted.
fn delete(Several { snapshots, json }: &Several, force: bool) -> Result<ExitCode> {
    let (mut deleted, mut stopped) = (Vec::new(), None);
    for SnapshotAt(disk, name) in snapshots {
        match delete::snapshot(disk, name, force) {
            Ok(()) => deleted.push(Deleted { path: location::absolute(disk), name: name.clone() }),
            // After a timeout, each further name would wait as long.
            Err(e) if snapshots.len() == 1 || e.is::<CouldNotRun>() => {
                stopped = Some(e);
                break;
            }
            Err(e) => {
                errln!("cannot delete {}@{name}: {e:#}", location::shown(disk));
                continue;
            }
        }
        if !json {
            outln!("{}@{name} is deleted", disk.display());
        }
    }
    let is_complete = deleted.len() == snapshots.len();
    if let Some(first) = deleted.first().cloned().filter(|_| *json) {
        out::json(Deletion { first, snapshots: deleted });
    }
    stopped.map_or(Ok(()), Err)?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_all(List { path, json }: &List) -> Result<ExitCode> {
    let snapshots = match resolve::target(path)? {
        Target::Directory(dir) => return print_directory(&dir, *json),
        Target::File(disk) => list::describe(&disk, true)?.snapshots,
    };
    match json {
        true => out::json(Listing { snapshots: rows(&location::absolute(path), snapshots) }),
        false => print(&snapshots),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_directory(dir: &Directory, json: bool) -> Result<ExitCode> {
    let list::Listing { disks, mut is_complete } = list::below(dir, true)?;
    let mut all = Vec::new();
    for disk in &disks {
        match list::snapshots_of(disk) {
            Ok(snapshots) => all.extend(rows(&disk.path, snapshots)),
            Err(e) if e.is::<CouldNotRun>() => return Err(e),
            // A damaged disk must not hide the others.
            Err(e) => {
                errln!("{}: {e:#}", disk.path);
                is_complete = false;
            }
        }
    }
    if json {
        out::json(Listing { snapshots: all });
    } else {
        all.sort_by(|a, b| {
            a.path.cmp(&b.path).then_with(|| by_age(&a.listed.snapshot, &b.listed.snapshot))
        });
        print_table(all.iter().map(|row| (format!("{}@", row.path), &row.listed)));
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn rows(path: &str, snapshots: Vec<ListedSnapshot>) -> Vec<Row> {
    snapshots.into_iter().map(|listed| Row { path: path.into(), listed }).collect()
}

/// Prints a table of snapshots, oldest first.
pub fn print(snapshots: &[ListedSnapshot]) {
    let mut snapshots = Vec::from_iter(snapshots);
    snapshots.sort_by(|a, b| by_age(&a.snapshot, &b.snapshot));
    print_table(snapshots.into_iter().map(|snapshot| (String::new(), snapshot)));
}

/// Each snapshot comes with what precedes its name.
fn print_table<'s>(rows: impl Iterator<Item = (String, &'s ListedSnapshot)>) {
    let mut table =
        Table::new(&["created", ">size", ">reads", ">allocated", ">gives back", "snapshot"]);
    for (prefix, ListedSnapshot { snapshot, space, .. }) in rows {
        let Snapshot { name, created, size, .. } = snapshot;
        let own = or_dash(space.as_ref().map(|space| Size(space.allocated)));
        let reads = or_dash(space.as_ref().and_then(|space| space.referenced).map(Size));
        let name = format!("{prefix}{name}");
        table.add(&[created, &Size(*size), &reads, &own, &freed(space.as_ref()), &name]);
    }
    table.print();
}

/// The space that deletion would free. Without a scan, only an upper bound is known.
fn freed(space: Option<&SnapshotSpace>) -> String {
    match space {
        Some(SnapshotSpace { referenced: Some(_), freed_min, .. }) => Size(*freed_min).to_string(),
        _ => or_dash(
            space.and_then(|space| space.freed_max).map(|most| format!("<= {}", Size(most))),
        ),
    }
}
