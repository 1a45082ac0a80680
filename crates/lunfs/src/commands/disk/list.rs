//! `lunfs disk list` and `lunfs disk info`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{DiskCondition, DiskUsage, ListedDisk};
use lunfs_api::source::SourceState;
use lunfs_api::transfer::RoleKind;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_disks::list::{self, Listing};
use lunfs_sys::text::encode;
use lunfs_vm::survey;

use super::Disks;
use crate::commands::snapshot;

/// Arguments of `disk list`.
#[derive(Args)]
pub struct List {
    /// Directory or mount point [default: all mounts of this machine]
    dir: Option<PathBuf>,
    /// Also show what each disk reads and what is being freed. This reads the maps of all disks
    #[arg(long)]
    space: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct Describe {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn describe(Describe { disk, json }: &Describe) -> Result<ExitCode> {
    let mut reply = list::describe(disk, true)?;
    if *json {
        reply.path = location::absolute(disk);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{:14}{}", "disk", shown(disk));
    outln!("{:14}{}", "size", Size(reply.size));
    if let Some(role) = &reply.role {
        let meaning = match role {
            RoleKind::Replica => "only its snapshots are usable, until `lunfs disk promote`",
            RoleKind::Copying => {
                "a copy, import or restore fills it; the same command resumes that"
            }
            _ => "`lunfs disk move` is running or unfinished; the same command finishes it",
        };
        outln!("{:14}{role}: {meaning}", "role");
    }
    if let Some(state) = &reply.source_state {
        let meaning = match state {
            SourceState::Filling => {
                "not all its data is here yet; `lunfs disk fill` fetches the rest now"
            }
            SourceState::Archived => "the next start of a VM recalls it, as does `lunfs disk fill`",
            _ => "it shows a backup; `lunfs disk delete` ends that",
        };
        outln!("{:14}{state}: {meaning}", "state");
        outln!("{:14}{}", "source", or_dash(reply.source.as_ref()));
    }
    if reply.thick {
        outln!("{:14}{}", "thick", thickness(true, reply.size, reply.allocated));
    }
    for (name, bytes) in [
        ("reads", reply.referenced),
        ("used", used(reply.allocated, reply.kept)),
        ("allocated", Some(reply.allocated)),
        ("for snapshots", reply.kept),
        ("shared", reply.shared_max),
        ("flush log", (reply.flush_log > 0).then_some(reply.flush_log)),
        ("freeing", reply.freeing.filter(|bytes| *bytes > 0)),
    ] {
        if let Some(bytes) = bytes {
            outln!("{name:14}{}", Size(bytes));
        }
    }
    if !reply.serial.is_empty() {
        outln!("{:14}{}", "serial", reply.serial);
    }
    outln!("{:14}{}", "writer", writer(reply.writer.as_ref(), reply.multi_writer));
    if reply.anchored {
        outln!("{:14}its guests write without locks, until `lunfs disk share --undo`", "anchored");
    }
    if let Some(copy) = &reply.needed_by {
        outln!("{:14}the instant copy {copy}", "needed by");
    }
    let conditions = reply.conditions.unwrap_or_default();
    for damage in conditions.iter().filter(|found| ["damaged", "repaired"].contains(&&*found.name))
    {
        outln!("{:14}{}", "damage", damage.text);
    }
    print_users(&conditions);
    outln!("{:14}{}", "snapshots", reply.snapshots.len());
    if !reply.snapshots.is_empty() {
        snapshot::print(&reply.snapshots);
    }
    Ok(ExitCode::SUCCESS)
}

/// An open file is only worth a line if nothing else on its host explains it.
fn print_users(all: &[DiskCondition]) {
    for (at, user) in all.iter().enumerate().filter(|(_, condition)| condition.host.is_some()) {
        if user.pid.is_some() || all[..at].iter().all(|earlier| earlier.host != user.host) {
            outln!("{:14}{}", "use", user.text);
        }
    }
}

/// What deleting a disk frees.
fn used(allocated: u64, kept: Option<u64>) -> Option<u64> {
    kept.map(|kept| kept.saturating_add(allocated))
}

/// Lists the disks below a directory, or of all mounts.
pub fn list(List { dir, space, json }: &List) -> Result<ExitCode> {
    let Listing { mut disks, mut is_complete } = list::find_all(dir.as_deref(), *space)?;
    let survey = survey::known();
    if survey.failures.is_empty() || survey.read_ms > 0 {
        for disk in &mut disks {
            let owner = disk.usage.as_ref().and_then(|usage| usage.vm_uuid.as_deref());
            disk.vms = Some(survey.users_of(&disk.path, owner));
        }
    }
    is_complete &= disks.iter().all(|disk| disk.error.is_none());
    if *json {
        out::json(Disks { disks });
    } else if *space {
        print_space(&disks);
    } else {
        let titles = [
            ">size",
            ">allocated",
            ">for snapshots",
            ">shared",
            ">snapshots",
            "writer",
            "VM",
            "disk",
        ];
        let mut table = Table::new(&titles);
        disks.iter().for_each(|disk| add_row(&mut table, disk));
        table.print();
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn add_row(table: &mut Table, ListedDisk { path, error, usage, vms, .. }: &ListedDisk) {
    let Some(usage) = usage else {
        errln!("{path}: {}", or_dash(error.as_ref()));
        return;
    };
    let DiskUsage { size, allocated, kept, shared_max, snapshots, multi_writer, .. } = *usage;
    let by = writer(usage.writer.as_ref(), multi_writer);
    let [size, allocated, kept, shared] =
        [Some(size), Some(allocated), kept, shared_max].map(|bytes| or_dash(bytes.map(Size)));
    let by = usage.role.as_ref().map_or(by, |role| format!("({role})"));
    let by = match &usage.source_state {
        Some(SourceState::MountedReadOnly) => "(mounted)".into(),
        Some(state) if by == "-" => format!("({state})"),
        _ if usage.anchored => "(anchored)".into(),
        _ if usage.needed_by.is_some() => "(source)".into(),
        _ => by,
    };
    let vms = match vms {
        None => "?".into(),
        Some(vms) if vms.is_empty() => "-".into(),
        Some(vms) => vms.join(","),
    };
    table.add(&[&size, &allocated, &kept, &shared, &snapshots, &by, &vms, path]);
}

fn writer(writer: Option<&String>, is_shared: bool) -> String {
    match writer {
        None if is_shared => "(any)".into(),
        _ => or_dash(writer.map(encode)),
    }
}

/// `short`: it is to be thick, but writes may need space.
fn thickness(is_thick: bool, size: u64, allocated: u64) -> &'static str {
    match is_thick {
        true if allocated < size => "short",
        true => "yes",
        false => "no",
    }
}

fn print_space(disks: &[ListedDisk]) {
    let titles =
        [">size", ">reads", ">used", ">allocated", ">for snapshots", ">freeing", "thick", "disk"];
    let mut table = Table::new(&titles);
    let mut provisioned: u64 = 0;
    for ListedDisk { path, error, usage, .. } in disks {
        let Some(DiskUsage { size, allocated, kept, referenced, freeing, thick, .. }) = *usage
        else {
            errln!("{path}: {}", or_dash(error.as_ref()));
            continue;
        };
        let figures =
            [Some(size), referenced, used(allocated, kept), Some(allocated), kept, freeing];
        let thick = thickness(thick, size, allocated);
        provisioned = provisioned.saturating_add(size);
        let [size, reads, used, allocated, kept, freeing] =
            figures.map(|bytes| or_dash(bytes.map(Size)));
        table.add(&[&size, &reads, &used, &allocated, &kept, &freeing, &thick, path]);
    }
    table.print();
    outln!("{} provisioned", Size(provisioned));
}
