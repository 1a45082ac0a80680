//! What other machines need to know of a VM: its files, and whether it runs. It is read from the
//! files of this machine's manager, without access to a volume.

use std::collections::BTreeSet;

use anyhow::Result;
use lunfs_client::local_files::read_note;
use lunfs_rules::census::KnownVm;

use crate::attach::backing::{backing_files, is_on_volume};
use crate::libvirt::{self, Domain, Xml};
use crate::proxmox::config::Config;
use crate::proxmox::{self, cluster, name_of};
use crate::vm::{Attachment, File, Role};

/// What is wrong with a file of a VM that has disks on a volume.
fn remark_on(file: &File) -> Option<String> {
    let Attachment::Direct(path) = &file.attachment else { return None };
    Some(match (file.role, is_on_volume(path)) {
        (Role::Other, _) | (Role::Medium, false) => return None,
        (_, true) => format!("{path} bypasses the exports"),
        (Role::Variables, false) => "its UEFI variables are on one machine only".into(),
        (Role::Tpm, false) => "its TPM is on one machine only".into(),
        (Role::Disk | Role::Backing, false) => format!("{path} is on no volume"),
    })
}

/// A VM that uses these files, of which it reaches those in `sockets` by vhost-user-blk.
fn using(files: &[File], sockets: &[String]) -> KnownVm {
    let attachment_of = |file: &File| match &file.attachment {
        Attachment::Export(path) if sockets.contains(path) => Some("vhost-user-blk"),
        Attachment::Export(_) => Some("file"),
        Attachment::VhostUser(_) => Some("vhost-user-blk"),
        Attachment::Nbd(_) => Some("nbd"),
        Attachment::Direct(path) if is_on_volume(path) => Some("mount"),
        _ => None,
    };
    let disks = files.iter().filter(|file| file.role == Role::Disk);
    KnownVm {
        attachments: disks.filter_map(attachment_of).map(Into::into).collect(),
        disks: files
            .iter()
            .filter(|file| file.is_written)
            .filter_map(File::path)
            .map(Into::into)
            .collect(),
        remarks: files.iter().filter_map(remark_on).collect(),
        files: files.iter().filter_map(File::path).map(Into::into).collect(),
        ..KnownVm::default()
    }
}

/// Whether a domain is the appliance of libguestfs, which borrows the disks of a stopped VM.
pub(crate) fn is_appliance(vm: &KnownVm) -> bool {
    vm.name.starts_with("guestfs-")
}

/// A domain with this XML.
pub fn of_xml(text: &str) -> Result<KnownVm> {
    let xml = Xml::parse(text)?;
    let files = xml.files();
    let written = files.iter().filter(|file| file.is_written || file.role.is_state());
    let shareable = Vec::from_iter(xml.shareable_files());
    let exclusive = written.filter_map(File::path).filter(|path| !shareable.contains(path));
    let mut vm = using(&files, &Vec::from_iter(xml.vhost_disks().map(String::from)));
    if xml.vhost_disks().next().is_some() && !xml.refuses_snapshots() {
        vm.remarks.push("a snapshot by libvirt would lack its disks: repeat `lunfs vm add`".into());
    }
    Ok(KnownVm {
        exclusive: exclusive.map(Into::into).collect(),
        name: xml.name().unwrap_or_default().into(),
        uuid: xml.uuid(),
        overlays: xml.overlays().map(Into::into).collect(),
        ..vm
    })
}

/// A domain with this definition for its next start, and this one while it runs.
pub(crate) fn of_domain(next: &str, live: Option<&str>) -> Result<KnownVm> {
    let next = of_xml(next)?;
    let Some(live) = live else { return Ok(next) };
    let mut vm = of_xml(live)?;
    if next.remarks.len() < vm.remarks.len() {
        vm.remarks.push("its next start changes that".into());
    }
    vm.files.extend(next.files);
    vm.exclusive.extend(next.exclusive);
    vm.overlays.extend(next.overlays);
    Ok(KnownVm { name: next.name, is_running: true, ..vm })
}

/// `None`: it has just been undefined.
fn of_name(name: &str) -> Result<Option<KnownVm>> {
    let domain = Domain { name: name.into(), uuid: String::new() };
    let live = domain.live()?;
    let Some(next) = domain.config()?.or(live.clone()) else { return Ok(None) };
    of_domain(&next, live.as_deref()).map(Some)
}

/// Adds the backing files of the images outside the volumes, which no other machine can read.
pub(crate) fn add_backing_files(vm: &mut KnownVm) {
    for overlay in vm.overlays.iter().filter(|overlay| !is_on_volume(overlay)) {
        match backing_files(overlay) {
            Ok(files) => vm.files.extend(files),
            Err(why) => {
                vm.is_unreadable = true;
                vm.remarks = vec![format!("{why:#}")];
            }
        }
    }
}

fn of_node() -> Result<Vec<KnownVm>> {
    let running = BTreeSet::from_iter(proxmox::processes().map(|(vmid, _)| vmid));
    let under_ha = proxmox::under_ha()?;
    let storages = read_note(cluster::STORAGES.as_ref())?.unwrap_or_default();
    let known = |vmid: u32| {
        let config = proxmox::read_config(vmid)?;
        let files = proxmox::files(&config)?;
        let mut vm = using(&files, &[]);
        for (storage, _) in files.iter().filter(|file| file.is_written).flat_map(|it| &it.stored_as)
        {
            if !cluster::has_storage(&storages, storage)
                && vm.missing_storages.insert(storage.clone())
            {
                vm.remarks.push(format!("its storage {storage} is not defined"));
            }
        }
        Ok(KnownVm {
            name: name_of(vmid),
            title: Config(&config).value("name").map(Into::into),
            uuid: Config(&config).uuid().unwrap_or_default(),
            is_running: running.contains(&vmid.to_string()),
            has_managers_ha: under_ha.contains(&vmid),
            ..vm
        })
    };
    let or_unreadable = |vmid| known(vmid).unwrap_or_else(|why| unreadable(name_of(vmid), &why));
    Ok(proxmox::own_ids()?.into_iter().map(or_unreadable).collect())
}

fn unreadable(name: String, why: &anyhow::Error) -> KnownVm {
    KnownVm { name, remarks: vec![format!("{why:#}")], is_unreadable: true, ..KnownVm::default() }
}

/// The VMs of this machine. Only root can read them.
pub fn own() -> Result<Vec<KnownVm>> {
    let mut all = of_node()?;
    for name in libvirt::defined()? {
        all.extend(of_name(&name).unwrap_or_else(|why| Some(unreadable(name, &why))));
    }
    Ok(all)
}
