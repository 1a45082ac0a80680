//! Proxmox VE, on this node.
//!
//! | module | purpose |
//! |---|---|
//! | [`config`], [`cluster`] | the configuration of a VM; the guests and the storages. No I/O |
//! | `standby` | switches a configuration to what another site has |
//! | `setup` | what a node needs for a volume |
//! | `new` | reserves the ID of a new VM, and completes that |
//! | `pauses` | locks a VM, and holds its guest still |
//! | [`autostart`] | starts the guests that have lacked a volume at boot |

pub mod autostart;
pub mod cluster;
pub mod config;
mod new;
mod pauses;
pub(crate) mod setup;
mod sites;
mod standby;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::local_files::{names_in, read};
use lunfs_client::process::Process;
use lunfs_disks::finish;
use lunfs_paths::{resolve, series};
use lunfs_rules::advice;
use lunfs_sys::text::encode;

use self::cluster::{GUESTS, STORAGES, Storage};
use self::config::{Config, Drive, DriveKind};
pub use self::new::{discard_commands, register_commands};
pub(crate) use self::pauses::lock;
pub use self::sites::{end_test, owner_of, put_under_ha, tested_by, tests};
use crate::command;
use crate::manager::{Claim, Hypervisor, NewVm, Outcome, Pause};
use crate::vm::{Attachment, File, Role, Vm};

/// The configurations of this node's VMs.
const CONFIGS: &str = "/etc/pve/qemu-server";
const HA_RESOURCES: &str = "/etc/pve/ha/resources.cfg";
/// The PID files of qemu-server.
const RUNNING: &str = "/var/run/qemu-server";
/// While a VM has one of these locks, its disks may be incomplete.
const UNSETTLED: [&str; 4] = ["create", "clone", "rollback", "destroyed"];

/// This node.
pub struct Proxmox;

/// Whether this machine is a node, even if its cluster file system is down.
pub fn is_node() -> bool {
    Path::new(CONFIGS).exists() || Path::new("/usr/sbin/qm").exists()
}

/// The name of a VM, as in [`Vm::name`].
pub fn name_of(vmid: u32) -> String {
    format!("vm/{vmid}")
}

/// The reverse of [`name_of`].
pub fn vmid_in(name: &str) -> Option<u32> {
    name.strip_prefix("vm/")?.parse().ok()
}

/// The name of the VM that a user means: on a node, a number is an ID.
pub fn name_for(word: &str) -> String {
    match word.parse() {
        Ok(vmid) if is_node() => name_of(vmid),
        _ => word.into(),
    }
}

fn id_of(name: &str) -> u32 {
    vmid_in(name).expect("Proxmox VE is asked only for its own VMs")
}

/// The configuration of a VM of this node.
pub fn config_path(vmid: u32) -> String {
    format!("{CONFIGS}/{vmid}.conf")
}

/// The rules of its firewall.
pub fn firewall_path(vmid: u32) -> String {
    format!("/etc/pve/firewall/{vmid}.fw")
}

/// The command that starts a VM, for people.
pub fn start_command(vmid: u32) -> String {
    format!("qm start {vmid}")
}

/// The node of each VM and container of the cluster. Other machines have none.
pub fn guests() -> Result<BTreeMap<u32, String>> {
    let Some(list) = read(GUESTS)? else { return Ok(BTreeMap::new()) };
    cluster::guests(list.as_bytes()).context(GUESTS)
}

/// The VMs of this node.
pub(crate) fn own_ids() -> Result<Vec<u32>> {
    Ok(names_in(CONFIGS, ".conf")?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Whether the cluster is known to have no VM with this ID on another node.
pub(crate) fn is_on_no_other_node(vmid: u32) -> Result<bool> {
    let is_up = Path::new(CONFIGS).try_exists()?;
    Ok(is_up && (own_ids()?.contains(&vmid) || !guests()?.contains_key(&vmid)))
}

/// The VMs that are under the HA of Proxmox VE.
pub(crate) fn under_ha() -> Result<Vec<u32>> {
    let resources = read(HA_RESOURCES)?.unwrap_or_default();
    Ok(resources.lines().filter_map(|line| line.strip_prefix("vm:")?.trim().parse().ok()).collect())
}

/// What an administrator does to a whole VM.
#[derive(Clone, Copy)]
pub enum Task<'a> {
    /// Gives it exports, and HA.
    Add,
    /// Takes the snapshot of this name.
    Snapshot(&'a str),
    /// Lists its snapshots.
    ListSnapshots,
    /// Rolls it back to the snapshot of this name.
    Rollback(&'a str),
    /// Deletes the snapshot of this name.
    DeleteSnapshot(&'a str),
    /// Clones it under this name.
    Clone(&'a str),
    /// Gives it this name.
    Rename(&'a str),
    /// Deletes it.
    Delete,
}

/// Fails with the command of Proxmox VE for a task, if the name is that of one of its VMs.
pub fn ensure_not_own(name: &str, task: Task<'_>) -> Result<()> {
    let Some(vmid) = vmid_in(name).or(name.parse().ok().filter(|_| is_node())) else {
        return Ok(());
    };
    let command = match task {
        Task::Add => {
            let to_storage = advice!("qm disk move {} DRIVE STORAGE", vmid);
            format!("{to_storage} for each drive, and {}", advice!("ha-manager add {}", vmid))
        }
        Task::Snapshot(name) => advice!("qm snapshot {} {}", vmid, name).to_string(),
        Task::ListSnapshots => advice!("qm listsnapshot {}", vmid).to_string(),
        Task::Rollback(name) => advice!("qm rollback {} {}", vmid, name).to_string(),
        Task::DeleteSnapshot(name) => advice!("qm delsnapshot {} {}", vmid, name).to_string(),
        Task::Clone(name) => advice!("qm clone {} NEW_ID --name {}", vmid, name).to_string(),
        Task::Rename(name) => advice!("qm set {} --name {}", vmid, name).to_string(),
        Task::Delete => format!(
            "{destroy}, and {remove} if needed",
            destroy = advice!("qm destroy {} --purge", vmid),
            remove = advice!("lunfs expect remove backup vm/{}", vmid)
        ),
    };
    refuse!(Unsupported, "Proxmox VE does this itself; nothing was done. Run {command}")
}

/// The configuration of each VM of the cluster.
pub fn configs() -> Result<BTreeMap<u32, String>> {
    let mut paths = BTreeMap::new();
    for (vmid, node) in guests()? {
        paths.insert(vmid, format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"));
    }
    paths.extend(own_ids()?.into_iter().map(|vmid| (vmid, config_path(vmid))));
    let mut all = BTreeMap::new();
    for (vmid, path) in paths {
        // A container has none.
        all.extend(read(path)?.map(|text| (vmid, text)));
    }
    Ok(all)
}

/// The storages that may be on a volume. `None`: this machine has no list of them.
pub fn storages() -> Result<Option<Vec<Storage>>> {
    Ok(read(STORAGES)?.as_deref().map(cluster::storages))
}

/// The volume ID of a file in the images of a storage, or else its path.
pub fn volume_of(path: &str) -> Result<String> {
    let [file, owner, _] = *Vec::from_iter(path.rsplitn(3, '/')) else { return Ok(path.into()) };
    for storage in storages()?.unwrap_or_default() {
        let volume = format!("{}:{owner}/{file}", storage.id);
        if storage.file_of(&volume).is_some_and(|own| series::is_same(&encode(own), path)) {
            return Ok(volume);
        }
    }
    Ok(path.into())
}

/// Takes a snapshot of a VM.
pub fn snapshot(vmid: u32, name: &str) -> Result<()> {
    command::run(&["qm", "snapshot", &vmid.to_string(), name]).map(drop)
}

/// The version of its QEMU, if this machine is a node.
pub fn installed_qemu() -> Option<(u32, u32)> {
    Path::new(GUESTS).exists().then_some(())?;
    let output = command::run(&["kvm", "--version"]).ok()?;
    let (_, version) = output.split_once("version ")?;
    let mut numbers =
        version.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// The QEMU of each running VM, with its ID. An error hides only the VM that it concerns.
pub fn processes() -> impl Iterator<Item = (String, Process)> {
    let files = fs::read_dir(RUNNING).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter_map(|file| {
        let vmid = file.file_name()?.to_str()?.strip_suffix(".pid")?.into();
        Some((vmid, Process::of_file(&file, &file.to_string_lossy()).ok()??))
    })
}

fn file_of(drive: Drive<'_>, storages: &[Storage]) -> File {
    let storage = storages.iter().find(|storage| drive.storage() == Some(&storage.id));
    let path = storage.and_then(|storage| storage.file_of(drive.volume));
    let path = path.map(|path| path.to_string_lossy().into_owned());
    let attachment = match (storage.is_some_and(|storage| storage.is_lunfs), path) {
        (true, Some(path)) => Attachment::Export(path),
        (true, None) => Attachment::Unknown("it is no image of its storage".into()),
        (false, Some(path)) => Attachment::Direct(path),
        _ if drive.volume.starts_with('/') => Attachment::Direct(drive.volume.into()),
        _ => Attachment::Device(drive.volume.into()),
    };
    let role = match (drive.kind, drive.key) {
        (DriveKind::Medium | DriveKind::CloudInit, _) => Role::Medium,
        (_, "efidisk0") => Role::Variables,
        (_, "tpmstate0") => Role::Tpm,
        _ => Role::Disk,
    };
    let stored_as = drive.volume.split_once(':').filter(|_| drive.storage().is_some());
    File {
        key: drive.key.into(),
        stored_as: stored_as.map(|(storage, name)| (storage.into(), name.into())),
        is_written: role != Role::Medium,
        is_excluded: drive.kind == DriveKind::Excluded,
        ..File::new(role, attachment)
    }
}

/// The drives in a configuration.
pub fn files(config: &str) -> Result<Vec<File>> {
    let storages = storages()?.unwrap_or_default();
    Ok(Config(config).drives().map(|drive| file_of(drive, &storages)).collect())
}

/// Fails if a VM of this node would give the guest of an anchored disk sectors that are too small.
pub fn ensure_large_sectors(path: &Path) -> Result<()> {
    if !is_node() {
        return Ok(());
    }
    let disk = &*finish::usable(&std::path::absolute(resolve::name(path))?)?;
    let Some(size) = Disk::find(disk)?.large_sector()? else { return Ok(()) };
    for vmid in own_ids()? {
        let config = read_config(vmid)?;
        let arguments = Config(&config).value("args").unwrap_or_default();
        for file in files(&config)? {
            let set = |which| format!("-set device.{}.{which}_block_size={size}", file.key);
            if file.existing()?.as_deref() == Some(disk) && !arguments.contains(&set("logical")) {
                let new = format!("{arguments} {} {}", set("logical"), set("physical"));
                refuse!(
                    Invalid,
                    "{} is anchored on a volume with sectors of {size} bytes, and a guest with \
                     smaller ones would undo the writes of others: run {set}",
                    disk.display(),
                    set = advice!("qm set {} --args {}", vmid, new.trim_start())
                );
            }
        }
    }
    Ok(())
}

/// The configuration of a VM of this node, whatever lock it has.
pub fn read_config(vmid: u32) -> Result<String> {
    require!(is_node(), Unsupported, "this machine is no node of Proxmox VE");
    if let Some(text) = read(config_path(vmid))? {
        return Ok(text);
    }
    match guests()?.remove(&vmid) {
        Some(node) => refuse!(Invalid, "the guest {vmid} is on the node {node}, or is a container"),
        None => refuse!(NotFound, "Proxmox VE has no VM {vmid}"),
    }
}

fn status_of(vmid: u32) -> Result<String> {
    let status = command::run(&["qm", "status", &vmid.to_string()])?;
    Ok(status.trim().trim_start_matches("status: ").into())
}

fn described(vmid: u32, definition: String) -> Result<Vm> {
    let config = Config(&definition);
    if let Some(lock) = config.value("lock").filter(|lock| UNSETTLED.contains(lock)) {
        refuse!(Busy, "it has the lock `{lock}`, so its disks may be incomplete");
    }
    Ok(Vm {
        name: name_of(vmid),
        vmid: Some(vmid),
        uuid: config.uuid(),
        firewall: read(firewall_path(vmid))?,
        has_agent: config.may_freeze(),
        files: files(&definition)?,
        pending: Vec::new(),
        is_absent: false,
        definition,
    })
}

/// Reads a VM of the cluster.
pub fn describe_on_any_node(name: &str) -> Result<Vm> {
    let vmid = id_of(name);
    let definition = configs()?.remove(&vmid);
    let definition = definition.with_context(|| format!("Proxmox VE has no VM {vmid}"))?;
    Ok(Vm { is_absent: !own_ids()?.contains(&vmid), ..described(vmid, definition)? })
}

impl Hypervisor for Proxmox {
    fn list(&self, only_running: bool) -> Result<Vec<String>> {
        // `qm` would list nothing without it.
        fs::metadata(CONFIGS).with_context(|| format!("cannot access {CONFIGS}"))?;
        let name_in = |row: &str| {
            let mut columns = row.split_whitespace();
            let vmid = columns.next()?.parse().ok()?;
            let has_process = columns.last() != Some("0");
            (has_process || !only_running).then(|| name_of(vmid))
        };
        Ok(command::run(&["qm", "list"])?.lines().filter_map(name_in).collect())
    }

    fn describe(&self, name: &str) -> Result<Vm> {
        let vmid = id_of(name);
        described(vmid, read_config(vmid)?)
    }

    fn uuid_of(&self, name: &str) -> Result<Option<String>> {
        Ok(Config(&read_config(id_of(name))?).uuid())
    }

    fn is_running(&self, name: &str) -> Result<bool> {
        Ok(status_of(id_of(name))? == "running")
    }

    fn pause(&self, name: &str, pause: Pause) -> Result<Outcome> {
        pauses::begin(id_of(name), pause)
    }

    fn resume(&self, name: &str, pause: Pause) -> Result<Outcome> {
        pauses::end(id_of(name), pause)
    }

    fn resume_command(&self, name: &str, pause: Pause) -> String {
        let vmid = id_of(name);
        match pause {
            Pause::Suspend => format!("qm resume {vmid} --skiplock"),
            Pause::Freeze => format!("qm guest cmd {vmid} fsfreeze-thaw"),
            Pause::Tasks => format!("qm unlock {vmid}"),
        }
    }

    fn is_held(&self, name: &str, pause: Pause) -> Result<bool> {
        let vmid = id_of(name);
        if self.claim_on(name)? == Claim::Free
            || pause != Pause::Tasks && status_of(vmid)? == "stopped"
        {
            return Ok(false);
        }
        pauses::is_held(vmid, pause)
    }

    fn claim_on(&self, name: &str) -> Result<Claim> {
        new::claim_on(id_of(name))
    }

    fn reserve(&self, new: &NewVm) -> Result<()> {
        new::reserve(id_of(&new.name), new)
    }

    fn define(&self, new: &NewVm) -> Result<()> {
        new::define(id_of(&new.name), new)
    }

    fn ensure_installable(&self, name: &str, uuid: Option<&str>) -> Result<()> {
        let vmid = id_of(name);
        require!(is_node(), Unsupported, "this machine is no node of Proxmox VE");
        if self.claim_on(name)? == Claim::Free {
            return Ok(());
        }
        require!(
            self.uuid_of(name)?.as_deref() == uuid && uuid.is_some(),
            Exists,
            "Proxmox VE has a guest {vmid} without this VM's UUID; nothing was done. Removing that \
             guest may also delete the replicas"
        );
        require!(status_of(vmid)? == "stopped", Busy, "the VM {vmid} runs here; nothing was done");
        Ok(())
    }

    fn install(&self, name: &str, definition: &str) -> Result<()> {
        let _lock = pauses::lock_config(id_of(name))?;
        new::install(id_of(name), definition)
    }

    fn is_off(&self, name: &str) -> Result<bool> {
        let vmid = id_of(name);
        let is_saved = Config(&read_config(vmid)?).value("vmstate").is_some();
        require!(!is_saved, Busy, "it is hibernated: start it first");
        Ok(status_of(vmid)? == "stopped")
    }

    fn start(&self, name: &str) -> Result<()> {
        command::run(&["qm", "start", &id_of(name).to_string()]).map(drop)
    }

    fn shut_down(&self, name: &str, limit: Duration) -> Result<()> {
        let seconds = limit.as_secs().to_string();
        let words = ["qm", "shutdown", &id_of(name).to_string(), "--timeout", &seconds];
        command::run_within(&(limit.as_secs() + 60).to_string(), &words).map(drop)
    }

    fn start_command(&self, name: &str) -> String {
        start_command(id_of(name))
    }

    fn backup_advice(&self, vm: &Vm, drive: &File) -> String {
        let other = if drive.role == Role::Disk { "; backup=0 leaves it out" } else { "" };
        let command =
            format!("qm disk move {} {} STORAGE --format raw", id_of(&vm.name), drive.key);
        format!("`{command}` makes it a lunfs disk{other}")
    }
}
