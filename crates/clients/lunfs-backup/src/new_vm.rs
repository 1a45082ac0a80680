//! The VM of Proxmox VE that a restore creates.
//!
//! Its configuration is written first, and reserves the ID. Until the disks are complete, it has
//! Proxmox's lock `create`, and a comment by which the same restore knows it again.
//!
//! Invariant: the configuration names no disk that was there before, since `qm destroy` deletes
//! all that it names.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::ErrorKind;
use lunfs_cli::backup::Restore;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_restic::id::{Id, random};
use lunfs_terminal::out::errln;
use lunfs_vm::proxmox::existing::{Config, VmCopy};

use crate::manifest::{CONFIG, Definition, FIREWALL, Manifest, Stored};
use crate::{placement, proxmox};

const MARKER: &str = "#lunfs is restoring the backup ";
const LOCK: &str = "lock: create";

/// A VM that is being restored.
pub struct NewVm<'a> {
    /// Its ID.
    pub vmid: u32,
    old_vmid: u32,
    definition: &'a Definition,
    config: Config<'a>,
    /// By the key of the drive.
    disks: BTreeMap<&'a str, NewDisk>,
    /// The comment that marks the unfinished configuration.
    marker: String,
}

struct NewDisk {
    volume: String,
    path: PathBuf,
}

impl<'a> NewVm<'a> {
    /// Chooses the ID and the volumes. `None`: the restore gives only disks.
    pub fn plan(
        definition: Option<&'a Definition>,
        options: &Restore,
        backup: Id,
    ) -> Result<Option<NewVm<'a>>> {
        let text = definition.map(|definition| definition.text(CONFIG)).transpose()?.flatten();
        let found = definition.and_then(|definition| Some((definition, definition.vmid?, text?)));
        let is_wanted = options.to.is_none() && options.file.is_empty() && proxmox::is_node();
        let Some((definition, old_vmid, text)) = found.filter(|_| is_wanted) else {
            ensure!(
                options.vmid.is_none() && options.storage.is_none(),
                "--vmid and --storage need the backup of a VM of Proxmox VE, and a node of it"
            );
            return Ok(None);
        };
        let (config, vmid) = (Config(text), options.vmid.unwrap_or(old_vmid));
        let (storages, names) = (proxmox::storages()?, config.file_names(old_vmid, vmid));
        let first = config.disks().find_map(|disk| disk.storage());
        let mut disks = BTreeMap::new();
        for drive in config.disks() {
            let storage = options.storage.as_deref().or(drive.storage()).or(first);
            let storage = storage.context("its disks were on no storage: give --storage")?;
            let volume = format!("{storage}:{vmid}/{}", names[drive.key]);
            let path = storages.iter().find_map(|storage| storage.file_of(&volume));
            let why = || format!("{storage} is no storage on a lunfs volume; --storage names one");
            disks.insert(drive.key, NewDisk { path: path.with_context(why)?, volume });
        }
        let marker = format!("{MARKER}{}", backup.short());
        let vm = NewVm { vmid, old_vmid, definition, config, disks, marker };
        // Before any directory is created for it.
        vm.unfinished().map(|_| Some(vm))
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

    /// The configuration that an earlier run of this restore has left. Fails if another guest has
    /// the ID.
    fn unfinished(&self) -> Result<Option<String>> {
        let (vmid, found) = (self.vmid, proxmox::read(&proxmox::config_path(self.vmid))?);
        let is_own = |text: &str| {
            let is_planned =
                |key, volume| self.disks.get(key).is_some_and(|new| new.volume == volume);
            text.lines().any(|line| line == self.marker)
                && text.lines().any(|line| line == LOCK)
                && Config(text).disks().all(|disk| is_planned(disk.key, disk.volume))
        };
        if found.as_deref().is_some_and(is_own)
            || found.is_none() && proxmox::node_of(vmid)?.is_none()
        {
            return Ok(found);
        }
        let is_locked = found.iter().any(|text| text.lines().any(|line| line == LOCK));
        let mut lines = found.iter().flat_map(|text| text.lines());
        if let Some(backup) = lines.find_map(|line| line.strip_prefix(MARKER)).filter(|_| is_locked)
        {
            let why = format!(
                "the guest {vmid} is an unfinished restore of the backup {backup}: repeat that \
                 with this ID and its --storage, or give another --vmid"
            );
            bail!(refused(ErrorKind::Exists, why));
        }
        let why = format!(
            "Proxmox VE has a guest {vmid}, and nothing is overwritten: give another --vmid, or \
             destroy that guest first"
        );
        bail!(refused(ErrorKind::Exists, why))
    }

    /// Writes the locked configuration, with those disks that the restore creates, and the rules of
    /// its firewall.
    pub fn reserve(&self, targets: &[(&Stored, &Disk)]) -> Result<()> {
        if self.unfinished()?.is_none() {
            self.create_config(targets)?;
        }
        // Once the ID is ours, and before any disk: after a crash, no VM starts unprotected.
        let Some(rules) = self.definition.files.get(FIREWALL) else { return Ok(()) };
        let path = proxmox::firewall_path(self.vmid);
        fs::create_dir_all(PathBuf::from(&path).with_file_name(""))?;
        placement::replace(&path, rules)
    }

    fn create_config(&self, targets: &[(&Stored, &Disk)]) -> Result<()> {
        let mut volumes = BTreeMap::new();
        for (stored, new) in targets {
            new.ensure_free().context("nothing is overwritten")?;
            let key = stored.named.clone().unwrap_or_default();
            volumes.insert(key.clone(), self.disks[&*key].volume.clone());
        }
        let generation = placement::generation(Id(random()));
        let text = self.config.of_copy(&VmCopy { vmid: self.vmid, volumes: &volumes, generation });
        let (path, text) =
            (proxmox::config_path(self.vmid), format!("{}\n{LOCK}\n{text}", self.marker));
        // The cluster file system refuses an ID that any node has.
        let written =
            fs::File::create_new(&path).and_then(|mut new| new.write_all(text.as_bytes()));
        written.with_context(|| format!("cannot create {path}"))
    }

    /// Says what a failed restore has left.
    pub fn say_unfinished(&self) {
        let vmid = self.vmid;
        errln!(
            "the VM {vmid} stays locked: repeat the command. To give up, `lunfs disk delete` the \
             files *.partial in images/{vmid}, then run `qm unlock {vmid}` and `qm destroy {vmid}`"
        );
    }

    /// Lets the VM start. Returns the path of its configuration.
    pub fn release(&self) -> Result<String> {
        let (vmid, path) = (self.vmid, proxmox::config_path(self.vmid));
        let release = || {
            let text = self.unfinished()?.context("its configuration was removed")?;
            let kept = text.lines().filter(|line| *line != self.marker && *line != LOCK);
            placement::replace(
                &path,
                String::from_iter(kept.flat_map(|line| [line, "\n"])).as_bytes(),
            )
        };
        let advice = || format!("the disks are complete; `qm unlock {vmid}` completes the VM");
        release().with_context(advice)?;
        if vmid != self.old_vmid {
            let old = self.old_vmid;
            errln!("the VM {vmid} has the MAC addresses of {old}: keep the two off one network");
        }
        Ok(path)
    }
}
