//! The disks and the configuration of a VM on this node of Proxmox VE.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, anyhow, bail, ensure};
use lunfs_client::disk::Disk;
use lunfs_disks::list::ANCHORED;
use lunfs_ha::manager;
use lunfs_paths::{resolve, series};
use lunfs_sys::text::encode;
use lunfs_terminal::out::errln;
use lunfs_vm::proxmox::cluster::{self, GUESTS, STORAGES, Storage};
use lunfs_vm::proxmox::existing::{Config, Drive, DriveKind};

use crate::manifest::{CONFIG, Definition, FIREWALL, Stored};
use crate::pause::{Pause, Pauses};
use crate::source::{Source, Vm, unfrozen};

/// The configurations of this node's VMs.
const CONFIGS: &str = "/etc/pve/qemu-server";
/// While a VM has one of these locks, its disks may be incomplete.
const UNSETTLED: [&str; 4] = ["create", "clone", "rollback", "destroyed"];

/// Whether this machine is a node, even if its cluster file system is down.
pub fn is_node() -> bool {
    Path::new(CONFIGS).exists() || Path::new("/usr/sbin/qm").exists()
}

/// The name of the backups of a VM. No domain of libvirt has a slash in its own.
pub fn name_of(vmid: u32) -> String {
    format!("vm/{vmid}")
}

/// The reverse of [`name_of`].
pub fn vmid_in(name: &str) -> Option<u32> {
    name.strip_prefix("vm/")?.parse().ok()
}

/// The configuration of a VM of this node.
pub fn config_path(vmid: u32) -> String {
    format!("{CONFIGS}/{vmid}.conf")
}

/// The rules of its firewall.
pub fn firewall_path(vmid: u32) -> String {
    format!("/etc/pve/firewall/{vmid}.fw")
}

/// The text of a file, if it exists.
pub fn read(path: &str) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {path}")),
    }
}

/// The node that has a VM or a container with this ID, if any.
pub fn node_of(vmid: u32) -> Result<Option<String>> {
    let Some(list) = read(GUESTS)? else { return Ok(None) };
    Ok(cluster::guests(list.as_bytes()).context(GUESTS)?.remove(&vmid))
}

/// The storages that may be on a volume. Other machines have none.
pub fn storages() -> Result<Vec<Storage>> {
    Ok(cluster::storages(&read(STORAGES)?.unwrap_or_default()))
}

/// The UUID of a VM. `None` also after an error.
pub fn uuid_of(vmid: u32) -> Option<String> {
    Config(&read(&config_path(vmid)).ok()??).uuid()
}

fn file_of(drive: &Drive<'_>, storages: &[Storage]) -> Option<PathBuf> {
    let path = drive.volume.starts_with('/').then(|| drive.volume.into());
    path.or_else(|| storages.iter().find_map(|storage| storage.file_of(drive.volume)))
}

/// Whether a drive is on a volume, or should be. An error counts as that, and fails its backup. So
/// does a missing file, since the volume of a directory storage may not be mounted.
fn is_ours(drive: &Drive<'_>, storages: &[Storage]) -> bool {
    let is_mounted =
        |file: PathBuf| !file.exists() || !matches!(resolve::as_written(&file), Ok(None));
    storages.iter().any(|storage| storage.is_lunfs && drive.storage() == Some(&storage.id))
        || file_of(drive, storages).is_some_and(is_mounted)
}

/// The VMs of this node that have a disk on a volume.
pub fn vms(only_running: bool) -> Result<Vec<u32>> {
    // `qm` would list nothing without it.
    fs::metadata(CONFIGS).with_context(|| format!("cannot access {CONFIGS}"))?;
    let (table, storages, mut all) = (manager::run(&["qm", "list"])?, storages()?, Vec::new());
    for row in table.lines() {
        let mut columns = row.split_whitespace();
        let (vmid, pid) = (columns.next().and_then(|id| id.parse().ok()), columns.last());
        let Some(vmid) = vmid.filter(|_| !only_running || pid != Some("0")) else { continue };
        // After an error, its own backup fails.
        let has_disk = |text: String| Config(&text).disks().any(|disk| is_ours(&disk, &storages));
        match read(&config_path(vmid)).map_or(true, |text| text.is_some_and(has_disk)) {
            true => all.push(vmid),
            false => errln!("{} has no disk on a lunfs volume, and is left out", name_of(vmid)),
        }
    }
    Ok(all)
}

/// The disk of a drive, and how the configuration names it.
fn disk_of(vmid: u32, drive: &Drive<'_>, storages: &[Storage]) -> Result<(Disk, Stored)> {
    let Drive { key, volume, .. } = drive;
    let find = || {
        let file = file_of(drive, storages).filter(|_| is_ours(drive, storages));
        let (disk, path) = series::find(&file.context("it is on no lunfs volume")?)?;
        disk.history()?;
        anyhow::Ok((disk, Stored { path, named: Some((*key).into()), ..Stored::default() }))
    };
    let file = file_of(drive, storages);
    if let Some(file) = file.filter(|file| series::real(file).is_ok_and(|real| !real.exists())) {
        bail!("its drive {key} lacks {}: is that volume mounted?", encode(file));
    }
    let has_option = !["efidisk0", "tpmstate0"].contains(key);
    let option = if has_option { "; backup=0 leaves it out" } else { "" };
    find().with_context(|| {
        format!(
            "its drive {key}, {volume}, cannot be backed up (`qm disk move {vmid} {key} STORAGE \
             --format raw` makes it a lunfs disk{option})"
        )
    })
}

/// A VM of this node.
pub fn source(vmid: u32) -> Result<Source> {
    ensure!(is_node(), "this machine is no node of Proxmox VE");
    let Some(text) = read(&config_path(vmid))? else {
        match node_of(vmid)? {
            Some(node) => bail!("the guest {vmid} is on the node {node}, or is a container"),
            None => bail!("Proxmox VE has no VM {vmid}"),
        }
    };
    let (config, storages) = (Config(&text), storages()?);
    if let Some(lock) = config.value("lock").filter(|lock| UNSETTLED.contains(lock)) {
        bail!("it has the lock `{lock}`, so its disks may be incomplete");
    }
    for drive in config.drives().filter(|drive| drive.kind == DriveKind::Excluded) {
        errln!("{}: the drive {} has backup=0, and is left out", name_of(vmid), drive.key);
    }
    let (mut disks, mut named) = (Vec::new(), Vec::new());
    for drive in config.disks() {
        let (disk, stored) = disk_of(vmid, &drive, &storages)?;
        if disk.is_anchored()? {
            errln!("{}: the drive {} is {ANCHORED}", name_of(vmid), drive.key);
            continue;
        }
        disks.push(disk);
        named.push(stored);
    }
    let (uuid, may_freeze) = (config.uuid(), config.may_freeze());
    let mut files = BTreeMap::from([(CONFIG.into(), text.into())]);
    files.extend(read(&firewall_path(vmid))?.map(|rules| (FIREWALL.into(), rules.into())));
    let vm = Vm {
        definition: Definition { name: vmid.to_string(), vmid: Some(vmid), files },
        disks: named,
        nvram: None,
        uuid,
        pauses: Box::new(move || pauses_of(vmid, may_freeze)),
    };
    Source::of_vm(vm, disks)
}

fn pauses_of(vmid: u32, may_freeze: bool) -> Result<Pauses> {
    let (config, vmid) = (read(&config_path(vmid))?.unwrap_or_default(), &*vmid.to_string());
    // A migration would take the frozen guest out of this node's reach, and other tasks thaw it.
    let ensure_unlocked = || match Config(&config).value("lock") {
        Some(lock) => Err(anyhow!("the VM has the lock `{lock}`")),
        None => Ok(()),
    };
    let qm = |verb: &str| ["qm", verb, vmid].map(String::from).to_vec();
    let agent = |verb: &str| ["qm", "guest", "cmd", vmid, verb].map(String::from).to_vec();
    // A guest that somebody else has paused or frozen must stay so.
    if manager::run(&qm("status"))?.trim() != "status: running" {
        return Ok(Pauses::default());
    }
    let ensure_thawed = || match manager::run(&agent("fsfreeze-status"))?.trim() {
        "thawed" => Ok(()),
        state => Err(anyhow!("another program may thaw its file systems, which are {state}")),
    };
    let ensure_possible = || ensure_unlocked().and_then(|()| ensure_thawed());
    let freezes = may_freeze && ensure_possible().inspect_err(unfrozen).is_ok();
    Ok(Pauses {
        freeze: freezes.then(|| Pause::of("fsfreeze-freeze", "fsfreeze-thaw", agent)),
        suspend: Some(Pause::of("suspend", "resume", qm)),
    })
}
