//! Has virt-v2v install the virtio drivers in a guest.
//!
//! ```text
//! snapshot all disks -> mark the first -> virt-v2v-in-place -> remove the mark
//!                                             '-- failure or kill: roll back, remove the mark
//! ```
//!
//! Invariant: no configuration is written while the disks have the mark.

use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use lunfs_api::request::{self, SnapshotName};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, require};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::CONVERSION_XATTR;
use lunfs_mover::snapshots;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::kill_on_parent_exit;
use lunfs_vm::translate::{Placement, libvirt};
use lunfs_vmware::{Sectors, Vm};
use rustix::fs::OFlags;

use super::stages::snapshot_name;
use crate::partial::temporary_file;

const PROGRAM: &str = "virt-v2v-in-place";
/// It also exits with 0 if it has found no drivers for Windows.
const SUCCESS: &str = "This guest has virtio drivers installed";
/// A write this many seconds after the snapshot may be one of a guest.
const DURATION_MAX: i64 = 3600;
/// The last lines of its errors that a message quotes.
const QUOTED_MAX: usize = 6;

/// The program. Red Hat keeps it outside the search path.
pub fn program() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain([Path::new("/usr/libexec").into()]);
    let found = dirs.map(|dir| dir.join(PROGRAM)).find(|file| file.is_file());
    found.ok_or_else(|| {
        refusal!(Unsupported, "--convert needs {PROGRAM}, which is in the package virt-v2v")
    })
}

/// The mark is the name of the snapshot.
fn set_mark(disks: &[Disk], mark: Option<&str>) -> Result<()> {
    disks[0].set_xattr(CONVERSION_XATTR, mark.map(str::as_bytes))?;
    disks[0].call(request::Sync).map(drop)
}

/// Snapshots disks that nobody uses, and returns the name.
fn snapshot(disks: &[Disk], name: &str) -> Result<String> {
    let mut taken = Vec::new();
    for disk in disks {
        disk.check(Operation::Rollback)?;
        taken.extend(disk.history()?.versions.into_iter().map(|version| version.name));
    }
    let name = snapshot_name(name, &taken);
    for disk in disks {
        let all = vec![SnapshotName { path: disk.path(), name: name.clone() }];
        disk.call(request::CreateSnapshots { all })?;
    }
    Ok(name)
}

fn roll_back(disks: &[Disk], name: &str) -> Result<()> {
    for disk in disks {
        disk.call(request::Rollback { path: disk.path(), name: name.into() })?;
    }
    // After the last rollback: a crash in between would leave half a conversion unmarked.
    set_mark(disks, None)?;
    disks.iter().try_for_each(|disk| snapshots::discard(disk, |version| version.name == name))
}

/// Rolls back a conversion that was killed, unless the user has deleted its snapshot.
pub fn undo_interrupted(disks: &[Disk]) -> Result<()> {
    let Some(first) = disks.first() else { return Ok(()) };
    let Some(before) = first.xattr(CONVERSION_XATTR)?.map(String::from_utf8).transpose()? else {
        return Ok(());
    };
    let (shown, versions) = (first.shown(), first.history()?.versions);
    let Some(version) = versions.into_iter().find(|version| version.name == before) else {
        return set_mark(disks, None);
    };
    let (began, _) = version.created;
    for disk in disks {
        require!(
            disk.handle()?.metadata()?.mtime() < began + DURATION_MAX,
            Invalid,
            "a conversion of {shown} was interrupted, and a guest may have run since. Roll the \
             disks of its VM back to {before:?}, or keep them; then delete that snapshot"
        );
    }
    let kept = snapshot(disks, "interrupted-virt-v2v")?;
    errln!("{shown}: an interrupted conversion is undone; the snapshot {kept:?} has its state");
    roll_back(disks, &before)
}

/// Converts the guest on these disks. Returns a note.
pub fn convert(vm: &Vm, disks: &[Disk]) -> Result<String> {
    let before = snapshot(disks, "before-virt-v2v")?;
    // After the snapshots, and before any change: a rollback after a crash needs both.
    set_mark(disks, Some(&before))?;
    errln!("virt-v2v converts {:?}, which takes some minutes", vm.name);
    if let Err(why) = run(vm, disks) {
        let unfinished = || format!("{why:#}. Repeat the command, which rolls the disks back");
        roll_back(disks, &before).with_context(unfinished)?;
        return Err(why.context("the disks are rolled back, and ready for a run without --convert"));
    }
    set_mark(disks, None)?;
    Ok(format!("the snapshot {before:?} has {:?} as it was before its conversion", vm.name))
}

fn run(vm: &Vm, disks: &[Disk]) -> Result<()> {
    // By the old buses, virt-v2v renames the devices in the guest's files.
    let paths = disks.iter().map(Disk::shown).collect();
    let placement = Placement { name: "guest".into(), disks: paths, ..Placement::default() };
    let mut bare = Vm { nics: Vec::new(), cd_drives: 0, has_new_tpm: false, ..vm.clone() };
    bare.disks.iter_mut().for_each(|disk| disk.sectors = Sectors::default());
    let mut domain = temporary_file(&disks[0])?;
    domain.write_all(libvirt::domain(&bare, &placement)?.text.as_bytes())?;
    let mut command = Command::new(program()?);
    command.args(["--root", "single", "-i", "libvirtxml"]);
    command.arg(format!("/proc/{}/fd/{}", std::process::id(), domain.as_raw_fd()));
    // Through libvirt, its appliance would change the owner of the disks.
    command.env("LIBGUESTFS_BACKEND", "direct").env("LC_ALL", "C").stdin(Stdio::null());
    let output = kill_on_parent_exit(&mut command).output().context("cannot run virt-v2v")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let errors = Vec::from_iter(errors.lines().filter(|line| !line.is_empty()));
    let last = errors[errors.len().saturating_sub(QUOTED_MAX)..].join(" ");
    require!(output.status.success(), Failed, "virt-v2v has failed ({}): {last}", output.status);
    let printed = String::from_utf8_lossy(&output.stdout);
    let warnings = printed.lines().filter(|line| line.contains(": warning: "));
    warnings.chain(errors).for_each(|warning| errln!("{warning}"));
    require!(
        printed.contains(SUCCESS),
        Unsupported,
        "virt-v2v has no virtio drivers for this guest; Windows needs /usr/share/virtio-win"
    );
    // Before the mark goes: a crash in between would leave a part of the changes without it.
    disks.iter().try_for_each(|disk| Ok(disk.open(OFlags::RDONLY)?.sync_all()?))
}
