//! The files and the snapshots that `lunfs vm info` shows.

use anyhow::Result;
use lunfs_cli::vm_output::{VmDetails, VmFile};
use lunfs_client::failure::require;
use lunfs_client::location;
use lunfs_disks::list;
use lunfs_sys::text::encode;
use lunfs_vm::{Attachment, File, Role, Vm, proxmox};

use super::snapshots;
use crate::managed::{Access, Managed};

/// `None`: it is firmware, or an empty drive.
fn describe(file: &File) -> Result<Option<VmFile>> {
    let role = match file.role {
        Role::Disk => "disk",
        Role::Backing => "backing",
        Role::Medium => "medium",
        Role::Variables => "variables",
        Role::Tpm => "tpm",
        Role::Other => return Ok(None),
    };
    let real = file.existing()?;
    let path = match (&real, &file.attachment) {
        (Some(real), _) => encode(real),
        (None, Attachment::Device(name)) => name.clone(),
        (None, _) => file.path().unwrap_or_default().into(),
    };
    let mut row =
        VmFile { drive: file.key.clone(), role: role.into(), path, size: None, used: None };
    let Some(real) = real else { return Ok(Some(row)) };
    if file.on_volume()?.is_some() && location::is_disk(&real)? {
        let disk = list::describe(&real, false)?;
        row.size = Some(disk.size);
        row.used = Some(disk.allocated + disk.kept.unwrap_or(0));
    } else {
        row.size = Some(real.metadata()?.len());
    }
    Ok(Some(row))
}

/// A VM by its name, its UUID or its ID, with its files and its snapshots.
pub fn details(word: &str) -> Result<(Vm, VmDetails)> {
    require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
    let name = match word.parse() {
        Ok(vmid) if proxmox::is_node() => proxmox::name_of(vmid),
        _ => word.into(),
    };
    let managed = Managed::open(&name, Access::Read)?;
    let files = managed.files().filter_map(|file| describe(file).transpose());
    let details =
        VmDetails { files: files.collect::<Result<_>>()?, snapshots: snapshots::all_of(&managed)? };
    Ok((managed.vm, details))
}
