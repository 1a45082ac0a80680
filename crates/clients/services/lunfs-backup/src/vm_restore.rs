//! `lunfs vm restore`: chooses the backup, and the way back.

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_api::source::SourceState;
use lunfs_cli::backup::{Restore as Options, RestoreVm};
use lunfs_cli::vm_output::RestoredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, require};
use lunfs_client::terminal::out::errln;
use lunfs_operations::managed::{Access, Managed};
use lunfs_operations::restore::{self, StoredDisks};
use lunfs_operations::stored::Stored;
use lunfs_operations::{SavedVm, power, upkeep};
use lunfs_rules::advice;
use lunfs_vm::proxmox;

use crate::catalogue::{Backup, Catalogue, VM};
use crate::manifest::Manifest;
use crate::restored_disks::{Attributes, Restore, with_backup};
use crate::settings::Settings;
use crate::{guest_files, restored_vm};

impl StoredDisks for Restore<'_> {
    fn create(&self, disks: &[(&Stored, &Disk)], attributes: Attributes<'_>) -> Result<()> {
        let wanted = disks.iter().map(|(stored, new)| (*stored, (*new).clone())).collect();
        self.create(self.destinations(wanted)?, &SourceState::Filling, attributes, || Ok(()))
    }

    fn ensure_room(&self, disks: &[(&Stored, &Disk)]) -> Result<()> {
        self.ensure_room(disks)
    }

    fn overwrite(&self, stored: &Stored, disk: &Disk) -> Result<()> {
        self.overwrite(stored, disk)
    }
}

/// Opens a VM. `None`: it is gone.
fn open(name: &str, access: Access) -> Result<Option<Managed>> {
    match Managed::open(name, access) {
        Err(why) if failure_of(&why).kind == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// The backup with this ID, or else the last of the VM that has the name now, or of that name.
fn choose(catalogue: &Catalogue, name: &str, id: Option<&str>, uuid: &str) -> Result<Backup> {
    if let Some(id) = id {
        return catalogue.find(id).cloned();
    }
    let last_of = |uuid: &str| {
        let mut own = catalogue.backups.iter().rev().filter(|backup| backup.is_of_vm(uuid));
        own.find(|backup| !backup.is_archive())
    };
    let named = match last_of(uuid) {
        Some(last) if last.name != name && catalogue.unread == 0 => return Ok(last.clone()),
        _ => catalogue.find(name)?,
    };
    // Its VM may have had other names since.
    let mut uuids = catalogue.backups.iter().filter_map(|backup| backup.tag(VM));
    let later = uuids.find(|uuid| named.is_of_vm(uuid)).and_then(last_of);
    Ok(later.filter(|later| later.name != named.name).unwrap_or(named).clone())
}

/// Reads the VM of a backup, and fails before any change if its data is known to be lost.
fn saved_vm(restore: &Restore<'_>, manifest: &Manifest) -> Result<SavedVm> {
    let id = restore.backup.id.short();
    let definition = restore.definition(manifest)?;
    let definition = definition
        .with_context(|| format!("the backup {id} has only disks: use `lunfs backup restore`"))?;
    let mut disks = manifest.disks.clone();
    for stored in &mut disks {
        let layout = restore.contents.layout(stored)?;
        layout.ensure_whole().and_then(|()| layout.ensure_present(restore.contents.index))?;
        stored.size = Some(layout.node.size);
    }
    for label in &manifest.lacks {
        errln!("the backup {id} lacks the drive {label}");
    }
    Ok(SavedVm { definition, disks, is_frozen: manifest.is_frozen, record: None })
}

fn as_new_guest(restore: &Restore<'_>, saved: &SavedVm, manifest: &Manifest) -> Result<RestoredVm> {
    let planned =
        restored_vm::RestoredVm::plan(Some(&saved.definition), restore.options, restore.backup.id)?;
    let mut new =
        planned.context("the backup is of Proxmox VE: restore it on a node, without --to")?;
    new.is_stranger = restore.options.vmid.is_some();
    let targets = new.targets(manifest)?;
    let pairs = Vec::from_iter(targets.iter().map(|(stored, disk)| (*stored, disk)));
    new.reserve(&pairs)?;
    StoredDisks::create(restore, &pairs, &[]).inspect_err(|_| new.say_unfinished())?;
    new.release(&pairs)?;
    let disks = pairs.iter().map(|(_, disk)| disk.shown()).collect();
    Ok(RestoredVm { name: proxmox::name_of(new.vmid), disks, ..RestoredVm::default() })
}

fn restore_vm(restore: &Restore<'_>, name: &str, options: &RestoreVm) -> Result<RestoredVm> {
    let manifest = &restore.contents.manifest()?;
    if !options.file.is_empty() {
        let directory = Some(guest_files::fetch(restore, manifest, options)?);
        return Ok(RestoredVm { name: name.into(), directory, ..RestoredVm::default() });
    }
    let saved = saved_vm(restore, manifest)?;
    let stored = saved.name()?;
    let id = restore.backup.id.short();
    let present = if options.new_name.is_some() { None } else { open(name, Access::Change)? };
    let is_meant = match &present {
        Some(managed) => managed.vm.uuid == stored.uuid && managed.vm.vmid == manifest.vmid,
        None => options.new_name.is_some() || manifest.vmid.is_none() || stored.name == name,
    };
    require!(
        is_meant,
        Invalid,
        "the backup {id} is of another VM, which was called {}; nothing was done. --as makes a new \
         VM of it",
        stored.name
    );
    if present.is_none() && manifest.vmid.is_some() {
        return as_new_guest(restore, &saved, manifest);
    }
    require!(options.storage.is_none(), Invalid, "--storage is for a new VM of Proxmox VE");
    require!(options.to.is_none() || manifest.vmid.is_none(), Invalid, "--to is for a domain");
    let to = options.to.as_deref();
    let way = restore::Restore { saved, data: restore, to, is_instant: options.instant };
    match present {
        Some(managed) => way.in_place(managed),
        None => way
            .as_new_domain(options.new_name.as_deref().unwrap_or(name), options.new_name.is_some()),
    }
}

fn describe(row: &RestoredVm, backup: &Backup, options: &RestoreVm) -> Result<String> {
    let RestoredVm { name, snapshot, detached, directory, .. } = row;
    let of = format!("the backup {} of {:.0}", backup.id.short(), backup.time);
    if let Some(directory) = directory {
        return Ok(format!("{directory} has the files of {of}"));
    }
    let mut text = String::new();
    if let Some(snapshot) = snapshot {
        text += &format!("the snapshot {snapshot} has its state until now\n");
    }
    for path in detached {
        text += &format!("{path} is detached, and stays with its snapshots\n");
    }
    if options.new_name.is_some() {
        text += "its NICs are down\n";
    }
    if options.instant {
        text += &format!("{} shows the data that has yet to arrive\n", advice!("lunfs job list"));
    }
    Ok(format!("{text}{name} is restored from {of}; next: {}", power::start_command(name)?))
}

/// Runs the command.
pub fn run(settings: &Settings, options: &RestoreVm) -> Result<()> {
    require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
    let name = &proxmox::name_for(&options.vm);
    let mut vmid = None;
    if let (Some(new), Some(_)) = (&options.new_name, proxmox::vmid_in(name)) {
        let id = proxmox::vmid_in(&proxmox::name_for(new)).filter(|id| *id >= 100);
        vmid = Some(id.context("--as needs a free ID of Proxmox VE, from 100 on")?);
    }
    let of_disks = Options {
        vmid,
        storage: options.storage.clone(),
        to: options.to.clone(),
        rate: options.rate,
        no_lock: options.no_lock,
        instant: options.instant || !options.file.is_empty(),
        ..Options::default()
    };
    // After an error, the name alone decides. A restore in place then meets that error again.
    let present = open(name, Access::Read).ok().flatten();
    let name = &present.as_ref().map_or(name, |managed| &managed.vm.name).clone();
    let uuid = present.map(|managed| managed.uuid().to_owned()).unwrap_or_default();
    let find = |catalogue: &Catalogue| choose(catalogue, name, options.backup.as_deref(), &uuid);
    with_backup(settings, &of_disks, find, |restore| {
        let row = restore_vm(restore, name, options)?;
        // Other machines learn of it now. After a failure they do from the timer.
        drop(upkeep::exchange());
        let text = describe(&row, restore.backup, options)?;
        settings.print(&RestoredVm { backup: restore.backup.id.to_string(), ..row }, &text);
        Ok(())
    })
}
