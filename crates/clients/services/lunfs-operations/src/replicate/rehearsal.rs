//! `lunfs vm failover --test`: a copy of a VM on clones of its recovery point, without a network.
//!
//! Invariant: it changes no replica, and no VM that was there before.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::vm_output::RecoveredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_mover::points::VmName;
use lunfs_paths::resolve;
use lunfs_rules::quoted;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::{ClonedDomain, Xml};
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::{Claim, manager_of, proxmox};

use super::failover::{Takeover, install};
use super::lookup::with_suffix;
use crate::placement;
use crate::saved_vm::{SavedVm, Written};

/// The IDs that tests get in Proxmox VE, far from those that a failover will need.
const VMIDS: std::ops::Range<u32> = 990_000..1_000_000;

fn path_of(disk: &Disk) -> PathBuf {
    decode(&disk.shown()).into()
}

/// The directory that a VM of Proxmox VE would have beside that of this disk.
fn images_of(vmid: u32, beside: &Disk) -> PathBuf {
    path_of(beside).parent().unwrap_or(Path::new("/")).with_file_name(vmid.to_string())
}

fn free_vmid(disks: &[Disk]) -> Result<u32> {
    for vmid in VMIDS {
        let name = proxmox::name_of(vmid);
        let is_empty = |disk| images_of(vmid, disk).read_dir().map_or(0, Iterator::count) == 0;
        if manager_of(&name).claim_on(&name)? == Claim::Free && disks.iter().all(is_empty) {
            return Ok(vmid);
        }
    }
    refuse!(Exists, "all IDs for tests are taken: remove the earlier tests")
}

/// The name of the clone of a disk, which is on its volume.
fn clone_name(disk: &Disk, index: usize, vmid: Option<u32>) -> Result<Disk> {
    let path = match vmid {
        Some(vmid) => {
            let dir = images_of(vmid, disk);
            // The directory above a mount point is on no volume.
            Disk::named(&dir)?;
            fs::create_dir_all(&dir)?;
            dir.join(format!("vm-{vmid}-disk-{index}.raw"))
        }
        None => with_suffix(&path_of(disk), "test"),
    };
    let clone = Disk::named(&resolve::place_on(&path, &disk.mount)?)?;
    require!(!clone.exists()?, Exists, "{} exists: end the earlier test first", clone.shown());
    Ok(clone)
}

/// Adds the test VM.
pub fn run(takeover: &Takeover, accepts_damage: bool) -> Result<RecoveredVm> {
    let Takeover { disks, point, .. } = takeover;
    let mut vm = takeover.vm.clone();
    vm.definition.vmid = vm.definition.vmid.map(|_| free_vmid(disks)).transpose()?;
    let vmid = vm.definition.vmid;
    let name = vmid.map_or_else(|| format!("{}-test", vm.definition.name), proxmox::name_of);
    require!(
        manager_of(&name).claim_on(&name)? == Claim::Free,
        Exists,
        "{name} exists: end the earlier test first"
    );
    let clones = disks.iter().enumerate().map(|(index, disk)| clone_name(disk, index, vmid));
    let clones = clones.collect::<Result<Vec<_>>>()?;
    let mut created = Vec::new();
    let mut add = || {
        for (disk, clone) in disks.iter().zip(&clones) {
            placement::clone_disk(disk, &point.snapshot, clone, accepts_damage)?;
            created.push(clone);
            // The guest may find its disks by their serials.
            clone.set_identity(Some(disk.serial()?), disk.is_raw()?)?;
        }
        define(&mut vm, &name, &clones, &point.snapshot)
    };
    let written = add().inspect_err(|_| created.iter().for_each(|clone| drop(clone.delete())))?;
    Ok(RecoveredVm {
        disks: clones.iter().map(Disk::shown).collect(),
        lacks: vm.lacks(&written)?,
        definition: Some(written.path),
        test: Some(name),
        ..takeover.row()?
    })
}

fn define(vm: &mut SavedVm, name: &str, clones: &[Disk], snapshot: &str) -> Result<Written> {
    let vmid = vm.definition.vmid;
    if let Some(vmid) = vmid {
        vm.definition.name = vmid.to_string();
    }
    let Written { path, text } = vm.write_beside(clones, "test", snapshot)?;
    let uuid = placement::random_uuid();
    let state = ["nvram", "tpm"].map(|end| format!("{}{end}", path.trim_end_matches("xml")));
    let files = &Vec::from_iter(clones.iter().map(Disk::shown).chain(state));
    let text = match vmid {
        Some(_) => Config(&text).of_test(),
        None => {
            let test = ClonedDomain { name, uuid: &uuid, files, is_isolated: true };
            let (text, _lacking) = Xml::parse(&text)?.of_clone(&test);
            text
        }
    };
    placement::replace(&path, text.as_bytes())?;
    let name = VmName { name: name.into(), uuid: Some(uuid) };
    install(&name, &text, &vm.definition).context("cannot add the test VM")?;
    Ok(Written { path, text })
}

/// The commands of a shell that remove a test VM with its clones.
pub fn removal(name: &str, test: &RecoveredVm) -> String {
    let disks = test.disks.iter().map(|disk| format!("lunfs rm {}", quoted(disk)));
    // Proxmox VE deletes the disks of a VM with it.
    let disks = disks.filter(|_| proxmox::vmid_in(name).is_none());
    Vec::from_iter([manager_of(name).removal_command(name)].into_iter().chain(disks)).join("; ")
}
