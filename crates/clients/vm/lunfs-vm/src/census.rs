//! The VMs of all machines. Each machine reads its own from its manager's files, and publishes them
//! on its volumes.
//!
//! Only [`refresh`] and [`Users`] access a volume. The first saves its result on this machine, for
//! `status`, which must not wait for a mount, and for the services that are not root.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::accounts::Account;
use lunfs_client::control;
use lunfs_client::disk::call;
use lunfs_client::failure::{io_kind_of, require};
use lunfs_client::local_files::read_note;
use lunfs_client::records::{self, Records};
use lunfs_rules::census::{Census, KnownVm, Survey};
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::{encode, hex};
use lunfs_sys::{Mount, now_ms};

use crate::attach::backing::{backing_files, is_on_volume};
use crate::libvirt::{self, Domain, Xml};
use crate::proxmox::config::Config;
use crate::proxmox::{self, cluster, name_of};
use crate::vm::{Attachment, File, Role, existing};

/// Root and the group `lunfs` can read it.
const DIRECTORY: &str = "/run/lunfs-vms";
const SAVED: &str = "/run/lunfs-vms/survey.json";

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

/// `None`: it has just been undefined.
fn of_domain(name: &str) -> Result<Option<KnownVm>> {
    let domain = Domain { name: name.into(), uuid: String::new() };
    let is_running = domain.is_running();
    let next = domain.config()?.as_deref().map(of_xml).transpose()?;
    let live = domain.status()?.filter(|_| is_running).as_deref().map(of_xml).transpose()?;
    let Some(mut vm) = live.or_else(|| next.clone()) else { return Ok(None) };
    if let Some(next) = next {
        if next.remarks.len() < vm.remarks.len() {
            vm.remarks.push("its next start changes that".into());
        }
        vm.files.extend(next.files);
        vm.exclusive.extend(next.exclusive);
        vm.overlays.extend(next.overlays);
    }
    Ok(Some(KnownVm { is_running, ..vm }))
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
fn own() -> Result<Vec<KnownVm>> {
    let mut all = of_node()?;
    for name in libvirt::defined()? {
        all.extend(of_domain(&name).unwrap_or_else(|why| Some(unreadable(name, &why))));
    }
    Ok(all)
}

/// What this machine knows without asking a volume.
pub fn known() -> Survey {
    let read = || {
        let saved = read_note(SAVED.as_ref())?.map(|text| serde_json::from_str(&text));
        let mut survey: Survey = saved.transpose().context(SAVED)?.unwrap_or_default();
        if rustix::process::geteuid().is_root() {
            survey.own = own()?;
        }
        anyhow::Ok(survey)
    };
    read().unwrap_or_else(|why| Survey { failures: vec![format!("{why:#}")], ..Survey::default() })
}

fn record_name(host: &str) -> String {
    records::name(host).unwrap_or_else(|_| format!("@{}", hex(host.as_bytes())))
}

/// Stores this machine's record, unless that would change nothing.
fn publish(mount: &Mount, own: &Census) -> Result<()> {
    let name = record_name(&own.host);
    let old = Records::<Census>::find(mount)?.map(|records| records.read(&name)).transpose();
    if mount.is_read_only()
        || matches!(&old, Ok(old) if old.iter().flat_map(|old| &old.vms).eq(&own.vms))
    {
        return Ok(());
    }
    let records = Records::<Census>::create(mount)?;
    // Only for its contents: while it is gone, other machines take the disks of its VMs for unused.
    if old.is_err_and(|why| io_kind_of(&why).is_none()) {
        records.remove(&name)?;
    }
    records.update(&name, |stored| {
        stored.clone_from(own);
        Ok(())
    })
}

fn read_others(mount: &Mount, own_host: &str) -> Result<Vec<Census>> {
    let Some(records) = Records::<Census>::find(mount)? else { return Ok(Vec::new()) };
    let others = records.names()?.into_iter().filter(|name| *name != record_name(own_host));
    others.map(|name| records.read(&name)).collect()
}

fn save(survey: &Survey) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(DIRECTORY)?;
    chown(DIRECTORY, None, Account::Group.find("lunfs")?)?;
    let dir = fs::File::open(DIRECTORY)?;
    dir.lock()?;
    Ok(replace(SAVED.as_ref(), &serde_json::to_vec(survey)?, Outlives::Process).map(drop)?)
}

/// Publishes the VMs of this machine on its volumes, and reads those of the others. Returns also
/// why they were not published, if so.
pub fn refresh() -> Result<(Survey, Result<()>)> {
    let mut survey = Survey { own: own()?, read_ms: now_ms(), ..Survey::default() };
    for vm in &mut survey.own {
        // No other machine can read these images.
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
    let mut published = Ok(());
    for mount in control::lunfs_mounts()?.iter().filter(|mount| mount.root == Path::new("/")) {
        let point = encode(&mount.point);
        let mut exchange = || {
            let host = call(mount, request::Watch { since: None })?.name;
            let own = Census { host, vms: survey.own.clone() };
            if let Err(why) = publish(mount, &own) {
                published = Err(why.context("other machines do not see the VMs of this one"));
            }
            read_others(mount, &own.host)
        };
        match exchange() {
            Ok(all) => survey.others.extend(all.into_iter().map(|other| (point.clone(), other))),
            Err(why) => survey.failures.push(format!("{point}: {why:#}")),
        }
    }
    let saved = save(&survey).with_context(|| format!("cannot write {SAVED}"));
    Ok((survey, published.and(saved)))
}

/// The files that some VMs use, by any of their names.
#[derive(Default)]
pub struct Users(BTreeMap<(u64, u64), String>);

/// The device and the inode number of a file, if it exists.
fn identity(path: &Path) -> Result<Option<(u64, u64)>> {
    let found = existing(path)?.map(fs::metadata).transpose()?;
    Ok(found.map(|found| (found.dev(), found.ino())))
}

impl Users {
    /// Looks up the files of these VMs, and reads their overlays. Fails if one may use any file.
    pub fn of<'a>(vms: impl IntoIterator<Item = &'a KnownVm>) -> Result<Users> {
        let mut users = Users::default();
        for vm in vms {
            let why = || format!("cannot tell which files {} uses", vm.name);
            users.add(vm).with_context(why)?;
        }
        Ok(users)
    }

    fn add(&mut self, vm: &KnownVm) -> Result<()> {
        require!(!vm.is_unreadable, Failed, "{}", vm.remarks.join("; "));
        let mut paths = vm.files.clone();
        for overlay in &vm.overlays {
            paths.extend(backing_files(overlay)?);
        }
        for path in paths {
            let found = identity(path.as_ref()).with_context(|| path.clone())?;
            self.0.extend(found.map(|identity| (identity, vm.name.clone())));
        }
        Ok(())
    }

    /// The name of a VM that uses a file.
    pub fn user_of(&self, path: &Path) -> Result<Option<&str>> {
        Ok(identity(path)?.and_then(|identity| self.0.get(&identity)).map(String::as_str))
    }
}
