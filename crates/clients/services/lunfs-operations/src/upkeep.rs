//! Keeps the records of VMs current, with what HA and the expectations have of them.

use std::path::Path;

use anyhow::{Error, Result};
use lunfs_cli::env_file;
use lunfs_client::failure::refuse;
use lunfs_disks::expected::{BACKUP_AGE_MAX, Expectations, Limit, backup_of};
use lunfs_ha::admin::workloads;
use lunfs_ha::vm_records;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::Phase;
use lunfs_sys::now_ms;
use lunfs_vm::libvirt::Xml;
use lunfs_vm::records::{Entry, Registry, owners, upkeep};
use lunfs_vm::survey;

use crate::subjects::live_records;

/// Gives the record of a stopped domain another name, and its workload if it has one.
pub(crate) fn rename(registry: &Registry, old: &KnownVm, name: &str) -> Result<()> {
    if registry.find(&old.uuid)?.is_some_and(|entry| entry.record.is_under_ha())
        && let Some(site) = vm_records::site_with(registry, &old.name)?
    {
        workloads::rename(&site, &old.name, name)?;
        // After a crash in between, the timer or the next command does this.
        return vm_records::follow(registry, &site, name);
    }
    let rename = |Entry { record, .. }: &mut Entry| {
        record.definition = Xml::parse(&record.definition)?.with_name(name);
        record.defined_ms = now_ms();
        record.vm.name = name.into();
        Ok(())
    };
    registry.update(&old.uuid, rename).map(drop)
}

/// Lets the expectations of renamed VMs follow them.
pub(crate) fn follow_renames(registry: &Registry) -> Result<()> {
    let (mut entries, _) = registry.all()?;
    entries.retain(|entry| entry.record.phase == Phase::Ready);
    if entries.is_empty() {
        return Ok(());
    }
    let mut lists = Expectations::read();
    entries.iter().try_for_each(|entry| lists.rename(&entry.record.vm.uuid, &entry.record.vm.name))
}

/// Expects a backup of each VM that no person has excluded. An empty target stands for any.
pub fn expect_backups(target: &str) -> Result<()> {
    let entries = live_records()?;
    if entries.is_empty() {
        return Ok(());
    }
    let mut lists = Expectations::read();
    // It may have the expectation that seems to be missing.
    lists.unreadable.pop().map_or(Ok(()), Err)?;
    for Entry { volume, record } in entries {
        let subject = backup_of(&record.vm, target);
        if record.is_excluded || !record.needs_protection() {
            lists.forget_all(&subject)?;
        } else if !volume.mount.is_read_only() && !record.vm.attachments.is_empty() {
            lists
                .expect(&subject, Limit::Default(BACKUP_AGE_MAX), &|| Some(volume.mount.clone()))?;
        }
    }
    Ok(())
}

/// Tells the other machines what this one knows, and learns what they do. It changes nothing else.
pub fn exchange() -> Result<()> {
    let registry = Registry::open()?;
    let mut errors = vm_records::follow_all(&registry);
    errors.extend(survey::refresh(&registry).err());
    all_of(&errors)
}

/// Does all that is due, with `for_sites` as one step. A step that fails delays no other.
pub(crate) fn run(for_sites: fn(&Registry) -> Vec<Error>) -> Result<()> {
    let registry = &Registry::open()?;
    let mut errors = vm_records::follow_all(registry);
    errors.extend(upkeep::discard_unfinished(registry));
    errors.extend(upkeep::refresh_copies(registry));
    errors.extend(upkeep::follow_moves(registry, false));
    errors.extend(follow_renames(registry).err());
    errors.extend(for_sites(registry));
    if Path::new(env_file::BACKUP).exists() {
        errors.extend(expect_backups("").err());
    }
    errors.extend(survey::refresh(registry).err());
    all_of(&errors)
}

/// Moves the records whose disks have all left their volumes.
pub fn follow_moves() -> Result<()> {
    all_of(&upkeep::follow_moves(&Registry::open()?, true))
}

fn all_of(errors: &[Error]) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }
    let mut all = Vec::from_iter(errors.iter().map(|why| format!("{why:#}")));
    all.dedup();
    refuse!(Failed, "{}", all.join("; "))
}

/// Fails if a VM uses a disk that is about to be deleted, rolled back or shrunk.
pub fn ensure_unused(disk: &Path) -> Result<()> {
    // The daemon refuses such a change of any other user.
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let registry = Registry::open()?;
    // What these fail to store is still in libvirt's files, or in a census.
    drop(vm_records::follow_all(&registry));
    drop(upkeep::publish(&registry));
    owners::ensure_unused(&registry, disk)
}
