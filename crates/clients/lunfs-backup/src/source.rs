//! The disks of a backup, and their snapshot at one instant.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use lunfs_api::request::{self, SnapshotName};
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::is_no_disk;
use lunfs_paths::{resolve, series};
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;

use crate::manifest::{Definition, Stored};
use crate::pause::{Paused, Pauses};

/// What one backup holds.
pub struct Source {
    /// Its disks.
    pub disks: Vec<Disk>,
    /// The path of each in the backup.
    pub paths: Vec<String>,
    /// Their VM.
    pub vm: Option<Vm>,
}

/// A domain of libvirt, or a VM of Proxmox VE.
pub struct Vm {
    /// What it has besides its disks.
    pub definition: Definition,
    /// How that names each disk, which may be through a link.
    pub disks: Vec<Stored>,
    /// Where its UEFI variables are, unless they are on a disk.
    pub nvram: Option<String>,
    /// Tells it from an earlier VM of its name.
    pub uuid: Option<String>,
    /// Asks how its guest can be held still now.
    pub pauses: Box<dyn Fn() -> Result<Pauses>>,
}

/// A path as the name of a backup, even if its file is gone.
pub fn absolute(path: &str) -> String {
    let path = std::path::absolute(resolve::name(decode(path).as_ref())).unwrap_or_default();
    if let Some(Ok((_, name))) = path.is_symlink().then(|| series::find(&path)) {
        return name;
    }
    encode(resolve::without_links(&path).unwrap_or(path))
}

/// The reply to a request about a disk. `None`: its daemon has answered that there is no such disk.
pub fn if_disk<T>(reply: Result<T>) -> Result<Option<T>> {
    match reply {
        Err(why) if is_no_disk(&why) => Ok(None),
        reply => reply.map(Some),
    }
}

/// The identity of the volume on which a path is or would be.
pub fn volume_at(path: &str) -> Result<Option<String>> {
    let path = PathBuf::from(decode(path));
    let found = if path.is_absolute() { resolve::on_volume(&path)? } else { None };
    found.map(|found| found.volume()).transpose()
}

impl Source {
    /// Disks of one mount.
    pub fn of_disks(paths: &[PathBuf]) -> Result<Source> {
        let (disks, paths): (Vec<_>, _) =
            paths.iter().map(|path| series::find(path)).collect::<Result<_>>()?;
        let is_together = disks.iter().all(|disk| disk.mount.device == disks[0].mount.device);
        ensure!(
            is_together,
            "disks of several mounts have no common instant: use --domain, --vmid or --each"
        );
        Ok(Source { disks, paths, vm: None })
    }

    /// A VM with these disks, in the order of its own list.
    pub fn of_vm(vm: Vm, disks: Vec<Disk>) -> Result<Source> {
        ensure!(!disks.is_empty(), "it has no disk on a lunfs volume");
        let paths = vm.disks.iter().map(|disk| disk.path.clone()).collect();
        Ok(Source { disks, paths, vm: Some(vm) })
    }

    /// The identity of its VM, or else of its volume.
    pub fn owner(&self) -> Result<String> {
        let uuid = self.vm.as_ref().and_then(|vm| vm.uuid.clone());
        let owner = if uuid.is_some() { uuid } else { series::owner(&self.paths[0])? };
        let owner = if owner.is_some() { owner } else { volume_at(&self.paths[0])? };
        owner.map_or_else(|| volume_of(&self.disks[0].mount), Ok)
    }

    /// Snapshots these disks under one name. Returns whether the guest's file systems were frozen.
    pub fn snapshot(&self, disks: &[&Disk], name: &str) -> Result<bool> {
        let mut mounts: BTreeMap<_, Vec<&Disk>> = BTreeMap::new();
        disks.iter().for_each(|disk| mounts.entry(disk.mount.device).or_default().push(disk));
        let pauses = self.vm.as_ref().map(|vm| (vm.pauses)()).transpose()?.unwrap_or_default();
        let frozen = pauses.freeze.and_then(|freeze| freeze.begin().inspect_err(unfrozen).ok());
        // Two volumes have no common instant, unless the guest stands still.
        let suspend = pauses.suspend.filter(|_| mounts.len() > 1);
        let paused = suspend.map(|suspend| suspend.begin()).transpose()?;
        for disks in mounts.values() {
            let all =
                disks.iter().map(|disk| SnapshotName { path: disk.path(), name: name.into() });
            disks[0].call(request::CreateSnapshots { all: all.collect() })?;
        }
        paused.map(Paused::end).transpose()?;
        let has_lasted = frozen.map(Paused::end).transpose()?;
        if has_lasted == Some(false) {
            unfrozen(&anyhow::anyhow!("the guest may have ended its freeze too early"));
        }
        Ok(has_lasted == Some(true))
    }
}

/// Says why a guest is not frozen.
pub fn unfrozen(why: &anyhow::Error) {
    errln!("the snapshot is as after a power loss: {why:#}");
}

/// Whether a repository is a directory on the volume of one of these disks, and would be lost with
/// it.
pub fn shares_volume(location: &str, disks: &[Disk]) -> Result<bool> {
    let Some(volume) = volume_at(location)? else { return Ok(false) };
    for disk in disks {
        if volume_of(&disk.mount)? == volume {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::io;

    use lunfs_api::{ErrorKind, Failure};
    use lunfs_sys::HostError;

    use super::*;

    #[test]
    fn only_a_daemon_can_say_that_there_is_no_disk() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, ""));
        for (error, is_answer) in [
            (reply(ErrorKind::NotADisk), true),
            (reply(ErrorKind::NotFound), true),
            (reply(ErrorKind::Io), false),
            (HostError::timeout("no response"), false),
            (HostError::io("no socket", io::ErrorKind::NotFound), false),
        ] {
            let shown = format!("{error:?}");
            assert_eq!(if_disk::<()>(Err(error.into())).is_ok(), is_answer, "{shown}");
        }
    }
}
