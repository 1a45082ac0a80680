//! `lunfs vm clone`: a new domain on clones of the disks of another, with an identity of its own.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_cli::vm::CloneVm;
use lunfs_cli::vm_output::ClonedVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_mover::plan::TEMPORARY;
use lunfs_paths::resolve;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::Domain;
use lunfs_vm::proxmox::Task;

use super::new_domain::{self, NewDomain};
use super::snapshots::{self, Snapshot};
use crate::managed::{Access, Managed};
use crate::saved_vm::SavedVm;
use crate::{placement, power};

/// Creates a domain on clones of this snapshot of disks. Returns their paths.
fn create_on(new: &NewDomain<'_>, disks: &[Disk], snapshot: &str) -> Result<Vec<String>> {
    let place = |path: &Path, index: usize| {
        let disk = &disks[index];
        let file = placement::prepared_on(&resolve::place_on(path, &disk.mount)?)?;
        require!(
            file.mount.device == disk.mount.device,
            Invalid,
            "the clone of {} must be on the same volume; `lunfs disk move` moves it afterwards",
            disk.shown()
        );
        Ok(file)
    };
    let files = new.choose_files(false, place)?;
    let uuid = &new.domain.uuid;
    new.create(&files, new.as_clone(&files)?, || {
        for (disk, clone) in disks.iter().zip(&files.disks) {
            new_domain::clone_for(uuid, disk, snapshot, clone, false)?;
        }
        Ok(())
    })?;
    Ok(files.disks.iter().map(Disk::shown).collect())
}

/// Clones a snapshot of a VM, or else the VM as it is now, by a snapshot of its own.
fn create(managed: &Managed, options: &CloneVm, domain: &Domain) -> Result<Vec<String>> {
    let create = |disks: &[Disk], snapshot: &str, saved: &SavedVm| {
        let new = NewDomain {
            registry: &managed.registry,
            domain,
            saved,
            original: &managed.vm.name,
            old_disks: disks.iter().map(|disk| decode(&disk.shown()).into()).collect(),
            to: options.to.as_deref(),
            keeps_tpm: options.keep_tpm,
            test_of: None,
        };
        create_on(&new, disks, snapshot)
    };
    if let Some(snapshot) = &options.snapshot {
        let snapshot = Snapshot::find(managed, snapshot)?;
        return create(&snapshot.disks, &snapshot.full_name, &snapshot.vm()?);
    }
    let source = snapshots::source_of(managed)?;
    let snapshot = format!("{TEMPORARY}clone");
    // A killed command may have left it.
    snapshots::discard(&source, &snapshot);
    let (saved, instant) = snapshots::take(managed, &source, &snapshot)?;
    let created = instant.stuck.map_or_else(|| create(&source.disks, &snapshot, &saved), Err);
    snapshots::discard(&source, &snapshot);
    created
}

/// Runs the command.
pub fn run(options: &CloneVm, json: bool) -> Result<()> {
    let CloneVm { vm, name, ha, .. } = options;
    let managed = Managed::for_task(vm, Task::Clone(name), Access::Change)?;
    super::ensure_valid_name(name)?;
    let new = Domain { name: name.clone(), uuid: placement::random_uuid() };
    lunfs_vm::ensure_unknown(&managed.registry, &new).context("nothing was done")?;
    let created = create(&managed, options, &new);
    let disks = created.with_context(|| format!("{vm} was not cloned"))?;
    if *ha {
        power::put_under_ha(name).with_context(|| format!("{name} exists, but is not under HA"))?;
    }
    let line = format!("{name} is a clone of {vm}; next: {}", power::start_command(name)?);
    super::print(json, ClonedVm { name: name.clone(), uuid: new.uuid, disks }, [line]);
    Ok(())
}
