//! The VM of Proxmox VE that a restore creates.
//!
//! Invariant: the configuration names no disk that was there before, since `qm destroy` deletes
//! all that it names.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_cli::backup::Restore;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_operations::placement;
use lunfs_operations::stored::{CONFIG, Definition, FIREWALL, Stored};
use lunfs_restic::id::{Id, random};
use lunfs_vm::Identity;
use lunfs_vm::proxmox::config::{Config, VmCopy};
use lunfs_vm::proxmox::{self, Proxmox};
use lunfs_vm::{Claim, File, Hypervisor as _, NewVm, Role};

use crate::manifest::Manifest;

/// Begins the task that reserves the ID.
const TASK: &str = "restoring the backup ";

/// A VM that is being restored.
pub struct RestoredVm<'a> {
    /// Its ID.
    pub vmid: u32,
    old_vmid: u32,
    definition: &'a Definition,
    config: Config<'a>,
    /// By the key of the drive.
    disks: BTreeMap<&'a str, NewDisk>,
    task: String,
    /// Tells the guest that it has gone back in time.
    generation: u128,
    /// It gets an identity of its own, and its NICs are down.
    pub is_stranger: bool,
}

struct NewDisk {
    volume: String,
    path: PathBuf,
}

impl<'a> RestoredVm<'a> {
    /// Chooses the ID and the volumes. `None`: the restore gives only disks.
    pub fn plan(
        definition: Option<&'a Definition>,
        options: &Restore,
        backup: Id,
    ) -> Result<Option<RestoredVm<'a>>> {
        let text = definition.map(|definition| definition.text(CONFIG)).transpose()?.flatten();
        let found = definition.and_then(|definition| Some((definition, definition.vmid?, text?)));
        let is_wanted = options.to.is_none() && options.file.is_empty() && proxmox::is_node();
        let Some((definition, old_vmid, text)) = found.filter(|_| is_wanted) else {
            require!(
                options.vmid.is_none() && options.storage.is_none(),
                Invalid,
                "--vmid and --storage need the backup of a VM of Proxmox VE, and a node of it"
            );
            return Ok(None);
        };
        let (config, vmid) = (Config(text), options.vmid.unwrap_or(old_vmid));
        let storages = proxmox::storages()?.unwrap_or_default();
        let names = config.file_names(old_vmid, vmid);
        let first = config.disks().find_map(|disk| disk.storage());
        let mut disks = BTreeMap::new();
        for drive in config.disks() {
            let storage = options.storage.as_deref().or(drive.storage()).or(first);
            let storage = storage
                .ok_or_else(|| refusal!(Invalid, "its disks were on no storage: give --storage"))?;
            let volume = format!("{storage}:{vmid}/{}", names[drive.key]);
            let path = storages.iter().find_map(|storage| storage.file_of(&volume));
            let why = || format!("{storage} is no storage on a lunfs volume; --storage names one");
            disks.insert(drive.key, NewDisk { path: path.with_context(why)?, volume });
        }
        let task = format!("{TASK}{}", backup.short());
        let generation = u128::from_be_bytes(random());
        let vm = RestoredVm {
            vmid,
            old_vmid,
            definition,
            config,
            disks,
            task,
            generation,
            is_stranger: false,
        };
        // Before any directory is created for it.
        vm.is_reserved().map(|_| Some(vm))
    }

    /// The new disk for each one of the backup.
    pub fn targets<'m>(&self, manifest: &'m Manifest) -> Result<Vec<(&'m Stored, Disk)>> {
        let target = |stored: &'m Stored| {
            let new = stored.named.as_deref().and_then(|key| self.disks.get(key));
            let new = new.with_context(|| format!("the VM has no drive for {}", stored.path))?;
            let disk = placement::prepared(&new.path, stored.size.unwrap_or(0));
            Ok((stored, disk.with_context(|| format!("cannot create {}", new.volume))?))
        };
        manifest.disks.iter().map(target).collect()
    }

    /// Whether an earlier run of this restore has reserved the ID. Fails if another guest has it.
    fn is_reserved(&self) -> Result<bool> {
        let vmid = self.vmid;
        let is_planned = |file: &File| {
            let volume = file.stored_as.as_ref().map(|(storage, name)| format!("{storage}:{name}"));
            let planned = self.disks.get(&*file.key).map(|new| new.volume.clone());
            file.role == Role::Medium || planned.is_some() && planned == volume
        };
        let why = match Proxmox.claim_on(&proxmox::name_of(vmid))? {
            Claim::Free => return Ok(false),
            Claim::Reserved { task, files }
                if task == self.task && files.iter().all(is_planned) =>
            {
                return Ok(true);
            }
            Claim::Reserved { task, .. } if task.starts_with(TASK) => format!(
                "the guest {vmid} is an unfinished restore of the backup {}: repeat that with \
                 this ID and its --storage, or give another --vmid",
                &task[TASK.len()..]
            ),
            // Removing that guest would also delete its drives that no backup holds.
            _ => format!(
                "Proxmox VE has a guest {vmid}, and nothing is overwritten: give another ID, or \
                 return that guest to its own backup with `lunfs vm restore`"
            ),
        };
        refuse!(Exists, "{why}")
    }

    /// The VM with those disks that the restore creates.
    fn with_disks(&self, targets: &[(&Stored, &Disk)]) -> NewVm {
        let keys = targets.iter().filter_map(|(stored, _)| stored.named.clone());
        let volumes = &keys.map(|key| (key.clone(), self.disks[&*key].volume.clone())).collect();
        let is_beside = self.vmid != self.old_vmid;
        let copy = VmCopy { vmid: self.vmid, volumes, generation: self.generation, is_beside };
        let mut definition = self.config.of_copy(&copy);
        if self.is_stranger {
            definition = Config(&definition).of_stranger(|| u128::from_be_bytes(random()));
        }
        NewVm {
            attachment: None,
            name: proxmox::name_of(self.vmid),
            task: self.task.clone(),
            definition,
            new_drives: Vec::new(),
        }
    }

    /// Reserves the ID, and writes the rules of its firewall.
    pub fn reserve(&self, targets: &[(&Stored, &Disk)]) -> Result<()> {
        if !self.is_reserved()? {
            for (_, new) in targets {
                new.ensure_free().context("nothing is overwritten")?;
            }
            lunfs_vm::reserve(&self.with_disks(targets))?;
        }
        // Once the ID is ours, and before any disk: after a crash, no VM starts unprotected.
        let Some(rules) = self.definition.files.get(FIREWALL) else { return Ok(()) };
        let path = proxmox::firewall_path(self.vmid);
        fs::create_dir_all(PathBuf::from(&path).with_file_name(""))?;
        placement::replace(&path, rules)
    }

    /// Says what a failed restore has left.
    pub fn say_unfinished(&self) {
        let vmid = self.vmid;
        errln!(
            "the VM {vmid} stays locked: repeat the command. To give up, `lunfs disk delete` the \
             files *.partial in images/{vmid}, then run {}",
            proxmox::discard_commands(vmid)
        );
    }

    /// Lets the VM start. Returns the path of its configuration.
    pub fn release(&self, targets: &[(&Stored, &Disk)]) -> Result<String> {
        let vmid = self.vmid;
        let defined = lunfs_vm::install(&self.with_disks(targets), Identity::New, None);
        defined.with_context(|| format!("the disks are complete, but the VM {vmid} is locked"))?;
        if vmid != self.old_vmid && !self.is_stranger {
            let old = self.old_vmid;
            errln!("the VM {vmid} has the MAC addresses of {old}: keep the two off one network");
        }
        Ok(proxmox::config_path(vmid))
    }
}
