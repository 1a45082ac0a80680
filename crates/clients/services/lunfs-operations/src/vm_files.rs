//! What a backup holds of a VM: its disks, its definition, and the small files of its state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_paths::{resolve, series};
use lunfs_rules::advice;
use lunfs_sys::text::encode;
use lunfs_vm::{Attachment, File, Role, Vm, manager_of};

use crate::stored::{CONFIG, DEFINITION, Definition, FIREWALL, NVRAM, Stored, TPM};

/// How often a small file is read until two readings agree.
const READINGS_MAX: u32 = 100;

/// Whether a backup takes a file for a disk. Proxmox VE keeps the state of a VM on disks too.
pub fn is_drive(vm: &Vm, file: &File) -> bool {
    file.role == Role::Disk || vm.vmid.is_some() && file.role.is_state()
}

/// Whether a drive is on a volume, or should be. An error counts as that, and fails its backup. So
/// does a missing file, since the volume of a directory storage may not be mounted.
pub fn belongs_on_volume(drive: &File) -> bool {
    match &drive.attachment {
        Attachment::Device(_) | Attachment::Undefined => false,
        Attachment::Direct(path) => {
            let path = path.as_ref();
            !matches!(resolve::on_volume(path), Ok(None)) || !path.exists()
        }
        _ => true,
    }
}

/// Whether several VMs may write a file.
pub fn is_shared(disk: &Disk) -> Result<bool> {
    Ok(disk.find_history()?.is_some()
        && (disk.xattr(SHARED_XATTR)?.is_some() || disk.is_anchored()?))
}

/// Whether the definition of its VM leaves a drive out of snapshots and replicas.
pub fn is_left_out(drive: &File) -> Result<bool> {
    match drive.attachment {
        // libvirt itself excludes every disk on vhost-user.
        Attachment::VhostUser(_) if drive.is_excluded => Ok(drive.on_volume()?.is_none()),
        _ => Ok(drive.is_excluded),
    }
}

/// The disk of a drive, and how the definition names it.
pub(crate) fn find(vm: &Vm, drive: &File) -> Result<(Disk, Stored)> {
    let key = &drive.key;
    let real = drive.path().and_then(|path| series::real(path.as_ref()).ok());
    if let Some(missing) = real.filter(|real| vm.vmid.is_some() && !real.exists()) {
        refuse!(NotFound, "it lacks {}: is that volume mounted?", encode(missing));
    }
    let mut all = vm.files.iter().chain(&vm.pending);
    require!(
        !all.any(|file| file.role == Role::Backing && file.key == *key),
        Unsupported,
        "it has a backing file"
    );
    require!(belongs_on_volume(drive), Unsupported, "it is on no lunfs volume");
    let (disk, path) = series::find(&drive.find()?)?;
    disk.history()?;
    let stored = match (vm.vmid, &drive.stored_as) {
        (Some(_), _) => Stored { path, named: Some(key.clone()), ..Stored::default() },
        (None, Some(pooled)) => Stored { path, pooled: Some(pooled.clone()), ..Stored::default() },
        (None, None) => Stored { path, named: drive.path().map(Into::into), ..Stored::default() },
    };
    Ok((disk, stored))
}

/// The same for a snapshot or a replica. `None`: it is left out.
fn disk_of(vm: &Vm, drive: &File) -> Result<Option<(Disk, Stored)>> {
    let name = &vm.name;
    let key = &drive.key;
    if is_left_out(drive)? {
        let mark = if vm.vmid.is_some() { "backup=0" } else { "snapshot='no'" };
        errln!("{name}: the drive {key} has {mark}, and is left out");
        return Ok(None);
    }
    let (disk, stored) = find(vm, drive).with_context(|| {
        let advice = manager_of(name).backup_advice(vm, drive);
        format!("its drive {key} can have no snapshot ({advice})")
    })?;
    if disk.is_anchored()? {
        errln!("{name}: the drive {key} is anchored, and is left out");
        return Ok(None);
    }
    Ok(Some((disk, stored)))
}

/// What the backup of a VM takes.
#[derive(Default)]
pub(crate) struct Chosen {
    /// The disks of its snapshot.
    pub disks: Vec<(Disk, Stored)>,
    /// What has no snapshot.
    pub extras: Extras,
}

/// What a VM writes besides the disks of its snapshot, unless a person has excluded it.
#[derive(Default)]
pub struct Extras {
    /// Its anchored disks, each with the label of its drive.
    pub anchored: Vec<(String, Disk, Stored)>,
    /// For the label of each drive that no backup can hold: why not.
    pub lacking: BTreeMap<String, String>,
}

/// What tells a drive from another one in its place: that, and the serial of its disk.
pub fn identity_of(vm: &Vm, drive: &File) -> String {
    // After an error it is no longer excluded, and its backup fails.
    let serial = find(vm, drive).and_then(|(disk, _)| disk.serial()).unwrap_or_default();
    format!("{} {serial}", drive.place())
}

/// Says how a drive stays out of backups.
pub fn exclusion(name: &str, label: &str) -> String {
    format!("{} leaves it out", advice!("lunfs backup exclude {} --drive {}", name, label))
}

/// Chooses all that a VM writes. `snapshot='no'` may have other reasons, so it excludes nothing.
pub(crate) fn for_backup(vm: &Vm, excluded: &BTreeMap<String, String>) -> Result<Chosen> {
    let name = &vm.name;
    let mut chosen = Chosen::default();
    let mut seen = BTreeSet::new();
    for drive in vm.files.iter().chain(&vm.pending) {
        let label = drive.label();
        if !is_drive(vm, drive) && !drive.is_written {
            continue;
        }
        if excluded.get(&label).is_some_and(|known| *known == identity_of(vm, drive))
            || vm.vmid.is_some() && drive.is_excluded
        {
            errln!("{name}: the drive {label} is excluded");
            continue;
        }
        match find(vm, drive) {
            Ok((disk, _)) if !seen.insert(disk.shown()) => {}
            Ok((disk, stored)) if disk.is_anchored()? => {
                chosen.extras.anchored.push((label, disk, stored));
            }
            Ok(found) => chosen.disks.push(found),
            // The guest has not written it.
            Err(why) if vm.pending.contains(drive) || drive.is_excluded && !drive.is_written => {
                errln!("{name}: the drive {label} is left out: {why:#}");
            }
            Err(why) if drive.is_excluded || drive.role == Role::Other => {
                chosen.extras.lacking.insert(label, format!("{why:#}"));
            }
            Err(why) => {
                let advice = match vm.vmid {
                    Some(_) => manager_of(name).backup_advice(vm, drive),
                    None => exclusion(name, &label),
                };
                return Err(
                    why.context(format!("its drive {label} cannot be backed up ({advice})"))
                );
            }
        }
    }
    require!(!chosen.disks.is_empty(), Unsupported, "it has no disk of its own on a lunfs volume");
    Ok(chosen)
}

/// The disks of a VM, each with its name in the backup and in the definition.
pub fn disks(vm: &Vm) -> Result<Vec<(Disk, Stored)>> {
    let mut all = Vec::new();
    for drive in vm.files.iter().filter(|file| is_drive(vm, file)) {
        all.extend(disk_of(vm, drive)?);
    }
    for drive in vm.pending.iter().filter(|file| is_drive(vm, file)) {
        // The guest has not written it yet, so it does not fail the backup.
        let found = disk_of(vm, drive).inspect_err(|why| errln!("{}: {why:#}", vm.name));
        let is_new = |new: &Disk| all.iter().all(|(old, _): &(Disk, _)| old.shown() != new.shown());
        let new = found.ok().flatten().filter(|(disk, _)| is_new(disk));
        all.extend(new);
    }
    require!(!all.is_empty(), Unsupported, "it has no disk on a lunfs volume");
    Ok(all)
}

/// The path and the contents of a small file, on whichever member of a pool it is. `None`: there is
/// no such file.
fn read_settled(path: PathBuf) -> Result<Option<(String, Vec<u8>)>> {
    let path = match series::real(&path) {
        Err(error) if lunfs_paths::pool::is_missing(&error) => path,
        real => real?,
    };
    if !path.try_exists()? {
        return Ok(None);
    }
    // Its VM may be rewriting it in place.
    let mut last = std::fs::read(&path)?;
    for _ in 0..READINGS_MAX {
        let again = std::fs::read(&path)?;
        if std::mem::replace(&mut last, again) == last {
            return Ok(Some((encode(&path), last)));
        }
    }
    refuse!(Failed, "{} keeps changing", encode(&path))
}

/// The path and the contents of a domain's UEFI variables or TPM. A domain that has never run has
/// none, and one that keeps them locally may have them on another machine.
fn state_of(vm: &Vm, role: Role, what: &str) -> Result<Option<(String, Vec<u8>)>> {
    let Some(file) = vm.files.iter().find(|file| file.role == role) else { return Ok(None) };
    let Some(path) = file.path() else {
        errln!("{}: {what} is in no file, and is left out", vm.name);
        return Ok(None);
    };
    let found = read_settled(path.into()).with_context(|| format!("cannot read {what}"))?;
    if found.is_none() {
        errln!("{}: {what} is not at {path}, and is left out", vm.name);
    }
    Ok(found)
}

/// What a VM has besides its disks, and where its UEFI variables are unless they are on a disk.
pub fn definition(vm: &Vm) -> Result<(Definition, Option<String>)> {
    let text = vm.definition.clone().into_bytes();
    let mut files = BTreeMap::new();
    if let Some(vmid) = vm.vmid {
        files.insert(CONFIG.into(), text);
        files.extend(vm.firewall.clone().map(|rules| (FIREWALL.into(), rules.into())));
        return Ok((Definition { name: vmid.to_string(), vmid: vm.vmid, files }, None));
    }
    let (nvram, variables) = state_of(vm, Role::Variables, "the state of its UEFI")?.unzip();
    let tpm = state_of(vm, Role::Tpm, "the state of its TPM")?;
    files.insert(DEFINITION.into(), text);
    files.extend(variables.map(|bytes| (NVRAM.into(), bytes)));
    files.extend(tpm.map(|(_, bytes)| (TPM.into(), bytes)));
    Ok((Definition { name: vm.name.clone(), vmid: None, files }, nvram))
}
