//! `lunfs vm rename`. The record changes first, and the definitions of all machines follow it.

use anyhow::{Context, Result};
use lunfs_cli::vm::Rename;
use lunfs_cli::vm_output::RenamedVm;
use lunfs_rules::census::KnownVm;
use lunfs_vm::libvirt::Domain;
use lunfs_vm::proxmox::Task;
use lunfs_vm::records::copies;

use crate::managed::{Access, Managed};
use crate::upkeep;

/// Runs the command.
pub fn run(Rename { vm, name }: &Rename, json: bool) -> Result<()> {
    let managed = Managed::for_task(vm, Task::Rename(name), Access::Change)?;
    let registry = &managed.registry;
    let old = managed.vm.name.clone();
    let check = || {
        super::ensure_valid_name(name)?;
        managed.entry.as_ref().context("it has no disk on a volume, or lacks one")?;
        // libvirt cannot rename a domain with a saved memory, so that may get its name back.
        if managed.copy()?.is_none_or(|copy| copy.name != *name || copy.is_running()) {
            managed.ensure_stopped()?;
        }
        managed.ensure_not_elsewhere()?;
        lunfs_vm::ensure_name_is_free(
            registry,
            &Domain { name: name.clone(), uuid: managed.uuid().into() },
        )
    };
    if old != *name {
        check().with_context(|| format!("{old} was not renamed"))?;
        let known =
            KnownVm { name: old.clone(), uuid: managed.uuid().into(), ..KnownVm::default() };
        upkeep::rename(registry, &known, name)?;
    }
    let follow = || {
        let entry = registry.find(managed.uuid())?.context("its record is gone")?;
        if managed.copy()?.is_some_and(|copy| copy.name != *name) {
            copies::fetch(registry, &entry)?;
        }
        upkeep::follow_renames(registry)
    };
    follow()
        .with_context(|| format!("{old} is called {name} now, but the timer must finish that"))?;
    let line =
        format!("{old} is called {name} now; its files and its backups so far keep their names");
    let renamed = RenamedVm { name: name.clone(), previous_name: old, uuid: managed.uuid().into() };
    super::print(json, renamed, [line]);
    Ok(())
}
