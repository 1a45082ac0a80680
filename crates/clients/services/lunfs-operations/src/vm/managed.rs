//! The domain that a command of `lunfs vm` works on.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::location::whole_mount;
use lunfs_client::records::Records;
use lunfs_client::terminal::out::errln;
use lunfs_client::wait::poll;
use lunfs_ha::admin::workloads;
use lunfs_ha::site::Site;
use lunfs_mover::plan::digest;
use lunfs_paths::series;
use lunfs_rules::advice;
use lunfs_rules::census::{Census, KnownVm};
use lunfs_rules::disk_state::Operation;
use lunfs_vm::census::{self, Users};
use lunfs_vm::libvirt::{Domain, Libvirt};
use lunfs_vm::proxmox::{self, Task};
use lunfs_vm::{Claim, File, Hypervisor as _, Role, Vm};

/// It outlasts the snapshots of many clones that are made at once.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// A domain of this machine's libvirt, whose definition is the current one.
pub struct Managed {
    /// What libvirt says of it.
    pub vm: Vm,
    /// The volume that has its records, if it is under HA.
    pub ha: Option<Site>,
}

/// What all machines know of VMs.
pub struct Others {
    /// The files of all VMs but one.
    pub users: Users,
    /// The other machines that have a definition of that one.
    pub machines: BTreeSet<String>,
}

/// Whether a VM with these files has state that another machine would lack.
pub fn has_local_state(files: &[File]) -> Result<bool> {
    for file in files.iter().filter(|file| file.role.is_state() && file.path().is_some()) {
        if file.on_volume()?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Managed {
    /// Finds a domain. A VM of Proxmox VE is refused, with the command for this task.
    pub fn open(name: &str, task: Task<'_>) -> Result<Managed> {
        proxmox::ensure_not_own(name, task)?;
        require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
        let ha = workloads::fetch_domain(name)?;
        require!(
            Libvirt.claim_on(name)? == Claim::Taken,
            NotFound,
            "this machine has no VM {name}; `lunfs vm list` shows which machine has each"
        );
        Ok(Managed { vm: Libvirt.describe(name)?, ha })
    }

    /// Its files, with those that it gets at its next start.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.vm.files.iter().chain(&self.vm.pending)
    }

    /// Its drives that are files on volumes. A missing one is left out.
    pub fn drives(&self) -> Result<Vec<(&File, Disk)>> {
        let mut all = Vec::new();
        for file in self.files().filter(|file| file.role == Role::Disk) {
            if file.existing()?.is_some() && file.on_volume()?.is_some() {
                all.push((file, series::find(&file.find()?)?.0));
            }
        }
        Ok(all)
    }

    /// Fails unless it is shut off, and HA leaves it so.
    pub fn ensure_stopped(&self) -> Result<()> {
        let name = &self.vm.name;
        self.ha.iter().try_for_each(|site| workloads::ensure_not_due(site, name))?;
        require!(
            Libvirt.is_off(name).with_context(|| format!("nothing was done to {name}"))?,
            Busy,
            "{name} runs; nothing was done. Shut it down first"
        );
        Ok(())
    }

    /// Fails if it is shut off here, but something writes one of these disks. Another machine then
    /// runs it, and has its current definition and state.
    pub fn ensure_not_elsewhere(&self, disks: &[&Disk]) -> Result<()> {
        let name = &self.vm.name;
        if self.is_running() {
            return Ok(());
        }
        disks.iter().try_for_each(|disk| disk.check(Operation::Start)).with_context(|| {
            format!("{name} is shut off here, but may run on another machine: repeat this there")
        })
    }

    /// Fails if its UEFI variables or its TPM are outside the volumes, and another machine may have
    /// newer ones.
    pub fn ensure_current_state(&self) -> Result<()> {
        let name = &self.vm.name;
        if self.is_running() || !has_local_state(&self.vm.files)? {
            return Ok(());
        }
        let is_same = |vm: &KnownVm| Some(&vm.uuid) == self.vm.uuid.as_ref();
        let (survey, _unpublished) = census::refresh()?;
        let is_only_here = survey.others.iter().all(|(_, other)| !other.vms.iter().any(is_same));
        require!(
            is_only_here && self.ha.is_none(),
            Invalid,
            "each machine has its own UEFI variables or TPM of {name}, and those of this one may \
             be outdated. Where it has last run, run {add}",
            add = advice!("lunfs vm add --last-ran-here {}", name)
        );
        Ok(())
    }

    /// Whether it has a process on this machine.
    pub fn is_running(&self) -> bool {
        Domain::named(&self.vm.name).is_running()
    }

    /// Keeps other commands from taking a snapshot of it, until the result is closed. One that
    /// fails would delete the snapshot of the other.
    pub fn lock_snapshots(&self) -> Result<Option<fs::File>> {
        let Some((_, disk)) = self.drives()?.into_iter().next() else { return Ok(None) };
        let records = Records::<Census>::create(&whole_mount(&disk.mount))?;
        // VMs share 256 of these locks.
        let name = &digest(self.vm.uuid.as_deref().unwrap_or_default())[..2];
        let lock = poll(LOCK_TIMEOUT, || records.try_lock(name, false).transpose());
        lock.context("another command takes a snapshot; nothing was done")?.map(Some)
    }

    /// Asks the volumes for all other VMs.
    pub fn others(&self) -> Result<Others> {
        let (survey, published) = census::refresh()?;
        let unknown = survey.failures.join("; ");
        require!(unknown.is_empty(), Failed, "cannot tell which files other VMs use: {unknown}");
        if let Err(why) = published {
            errln!("warning: the lists of the machines' VMs may be out of date: {why:#}");
        }
        let own = census::of_xml(&self.vm.definition)?;
        // A restored copy has the UUID of its original, but disks of its own. HA admits none.
        let is_own = |vm: &KnownVm| {
            let is_related = vm.disks.is_subset(&own.disks) || vm.disks.is_superset(&own.disks);
            vm.uuid == own.uuid && (is_related || self.ha.is_some())
        };
        let mut all = survey.own;
        all.retain(|vm| vm.name != own.name);
        let mut machines = BTreeSet::new();
        for (_, Census { host, vms }) in survey.others {
            let (same, others): (Vec<_>, Vec<_>) = vms.into_iter().partition(is_own);
            let with_host = |vm: KnownVm| KnownVm { name: format!("{} on {host}", vm.name), ..vm };
            all.extend(others.into_iter().map(with_host));
            machines.extend((!same.is_empty()).then_some(host));
        }
        for xml in workloads::stored_domains()? {
            all.extend(Some(census::of_xml(&xml)?).filter(|vm| !is_own(vm)));
        }
        Ok(Others { users: Users::of(&all)?, machines })
    }
}
