//! `lunfs disk promote` and `lunfs disk demote`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_cli::name::DiskAt;
use lunfs_client::disk::Disk;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_mover::{plan, promotion, traits};
use lunfs_paths::resolve;

/// The arguments of `disk promote`.
#[derive(Args)]
pub struct Promote {
    /// Replica, and the snapshot that it is to start from [default: its last recovery point, or
    /// else the one received last]
    #[arg(value_name = "DISK[@NAME]")]
    disk: DiskAt,
    /// The other replicas of its VM. All start from the same snapshot
    #[arg(value_name = "DISK", conflicts_with = "json")]
    others: Vec<PathBuf>,
    /// Use either disk of an unfinished move whose other disk is lost, which may lack later
    /// writes; a replica without snapshots, which may hold half of an interrupted stream; or a
    /// damaged one
    #[arg(long)]
    force: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `disk demote`.
#[derive(Args)]
pub struct Demote {
    /// Disk that no VM uses
    disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `disk promote` and `disk demote` with `--json`.
    pub struct Output {
        /// Absolute path of the disk.
        pub path: String,
        /// The snapshot with its contents at this moment; null after --force.
        pub snapshot: Option<String>,
    }
}

/// Makes replicas ordinary disks.
pub fn promote(
    Promote { disk: DiskAt { disk, snapshot }, others, force, json }: &Promote,
) -> Result<ExitCode> {
    let disks = [disk].into_iter().chain(others).map(|path| resolve::disk(path));
    let disks = disks.collect::<Result<Vec<_>>>()?;
    let snapshot = match others.is_empty() {
        true => snapshot.clone(),
        false => Some(promotion::common_snapshot(&disks, snapshot.as_deref())?),
    };
    for (index, disk) in disks.iter().enumerate() {
        if let Some(last) = promotion::last_received(disk)
            .ok()
            .filter(|last| !others.is_empty() && Some(&last.name) != snapshot.as_ref())
        {
            errln!("{} leaves out its last snapshot {}, which stays", disk.shown(), last.name);
        }
        let promoted = promote_one(disk, snapshot.as_deref(), *force, *json);
        if let Some(name) = snapshot.as_ref().filter(|_| promoted.is_err() && index > 0) {
            errln!("the VM is promoted only in part, and must not start yet. Later, run:");
            disks[index..]
                .iter()
                .for_each(|left| errln!("lunfs disk promote {}@{name}", left.shown()));
        }
        promoted?;
    }
    Ok(ExitCode::SUCCESS)
}

fn promote_one(disk: &Disk, snapshot: Option<&str>, force: bool, json: bool) -> Result<()> {
    let snapshot = promotion::promote(disk, snapshot, force)?.map(|version| version.name);
    lunfs_disks::expected::forget_replica(disk);
    if snapshot.as_deref().is_some_and(|name| name.starts_with(plan::DEMOTED)) {
        errln!("{} is as it was at its demotion, without any writes of another site", disk.shown());
    }
    if let Some(warning) = traits::allocate(disk, false) {
        errln!("{warning}");
    }
    if force && disk.source()?.is_some() {
        errln!("deleting the other disk may release its source: run `lunfs disk fill` first");
    }
    match (json, disk.shown(), snapshot) {
        (true, path, snapshot) => out::json(Output { path, snapshot }),
        (false, path, Some(name)) => outln!("{path} is writable, with the contents of {name}"),
        (false, path, None) => outln!("{path} is writable"),
    }
    Ok(())
}

/// Makes a disk a replica.
pub fn demote(Demote { disk, json }: &Demote) -> Result<ExitCode> {
    let disk = resolve::disk(disk)?;
    let (path, name) = (disk.shown(), promotion::demote(&disk)?.name);
    match json {
        true => out::json(Output { path, snapshot: Some(name) }),
        false => outln!("{path} is a replica; its snapshot {name} has its last state"),
    }
    Ok(ExitCode::SUCCESS)
}
