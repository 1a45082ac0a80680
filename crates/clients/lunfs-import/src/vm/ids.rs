//! Gives VMs their IDs in Proxmox VE.
//!
//! Invariant: a VM whose import has begun keeps its ID, whichever other VMs the source has by then.
//! Its disks tell that: a partial one by its role, a named one by an attribute.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use lunfs_api::transfer::Peer;
use lunfs_client::disk::Disk;
use lunfs_client::failure::if_found;
use lunfs_format::xattr::IMPORTED_VM_XATTR;
use lunfs_image::survey::Found;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve::{self, Target};
use lunfs_sys::text::encode;
use lunfs_vm::proxmox::cluster::{self, GUESTS};
use lunfs_vm::proxmox::existing::Config;

use super::inventory::Inventory;
use super::order::Ids;
use super::places;

/// The highest ID of Proxmox VE. It owns the shared disks, and no VM gets it.
pub(super) const ID_MAX: u32 = 999_999_999;

/// Stands for a disk of a VM, whatever its contents.
pub(super) fn peer(inventory: &Inventory<'_>, found: &Found, index: usize) -> Peer {
    let id = digest(&format!("{}/{index}", found.vm.uuid.as_ref().unwrap_or(&found.vm.name)));
    Peer { id, path: inventory.shown(found) }
}

/// Stands for a VM, by the peer of its first disk. A copy of the VM has its UUID, but another
/// directory; and its source may be mounted elsewhere next time.
pub(super) fn key(first: &Peer) -> String {
    digest(&format!("{} {:?}", first.id, Vec::from_iter(first.path.rsplit('/').take(2))))
}

/// Stands for the test of a VM.
pub(super) fn test_key(first: &Peer) -> String {
    digest(&format!("{} test", key(first)))
}

/// The node of each guest in the list of Proxmox VE. Other machines have no list.
pub(super) fn guests(list: &Path) -> Result<BTreeMap<u32, String>> {
    let text = match fs::read(list) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        text => text.with_context(|| format!("cannot read {}", encode(list)))?,
    };
    cluster::guests(&text).context(encode(list))
}

/// Whether Proxmox VE has a VM with this ID and this volume.
pub(super) fn has_volume(id: u32, volume: &str) -> Result<bool> {
    let Some(node) = guests(Path::new(GUESTS))?.remove(&id) else { return Ok(false) };
    let path = format!("/etc/pve/nodes/{node}/qemu-server/{id}.conf");
    match fs::read_to_string(&path) {
        // It is a container.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        text => Ok(Config(&text.context(path)?).drives().any(|drive| drive.volume == volume)),
    }
}

/// The version of the QEMU of Proxmox VE, if this machine is a node.
pub fn installed_qemu() -> Option<(u32, u32)> {
    Path::new(GUESTS).exists().then_some(())?;
    let output = Command::new("kvm").arg("--version").stdin(Stdio::null()).output().ok()?;
    let (_, version) = str::from_utf8(&output.stdout).ok()?.split_once("version ")?;
    let mut numbers =
        version.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// The IDs that are in use.
#[derive(Default)]
struct Taken {
    all: BTreeSet<u32>,
    /// Those of imports, by their keys.
    imported: BTreeMap<String, u32>,
}

impl Taken {
    fn read(to: &Path) -> Result<Taken> {
        let all = guests(Path::new(GUESTS))?.into_keys().collect();
        let mut taken = Taken { all, ..Taken::default() };
        let images = to.join("images");
        if places::existing(&images)?.is_none() {
            return Ok(taken);
        }
        let Target::Directory(images) = resolve::target(&images)? else { return Ok(taken) };
        ensure!(images.is_complete, "a member of the pool may have any ID");
        for part in images.parts {
            for name in names(&part.path)? {
                let Ok(id) = name.parse() else { continue };
                taken.add(id, &part.path.join(name))?;
            }
        }
        Ok(taken)
    }

    fn add(&mut self, id: u32, dir: &Path) -> Result<()> {
        for name in names(dir)?.into_iter().filter(|name| !name.starts_with('.')) {
            let file = Disk::named(&dir.join(&name))?;
            let key = match name.strip_prefix(&format!("vm-{id}-disk-0.raw")) {
                Some("") => file.xattr(IMPORTED_VM_XATTR)?.map(String::from_utf8).transpose()?,
                // Two commands have taken the ID at once, and the other one has won.
                Some(".partial") if dir.join(name.trim_end_matches(".partial")).exists() => None,
                Some(".partial") => match file.find_history()?.and_then(|history| history.role) {
                    Some(role) => role.peer.as_ref().map(key),
                    // A kill has come before the role, and the next import takes the disk.
                    None if file.handle()?.metadata()?.len() == 0 => continue,
                    None => None,
                },
                _ => None,
            };
            if let Some(key) = key {
                let lowest = self.imported.entry(key).or_insert(id);
                *lowest = id.min(*lowest);
            }
            self.all.insert(id);
        }
        Ok(())
    }

    /// VMs with one key get one ID, so that only the first of them is imported.
    fn take(&mut self, key: &str, first: u32) -> Result<u32> {
        let free = || (first..ID_MAX).find(|id| !self.all.contains(id));
        let id = self.imported.get(key).copied().or_else(free).context("no ID is free")?;
        self.all.insert(id);
        self.imported.insert(key.into(), id);
        Ok(id)
    }
}

fn names(dir: &Path) -> Result<Vec<String>> {
    let list = || fs::read_dir(dir)?.map(|entry| Ok(encode(entry?.file_name()))).collect();
    let names = if_found(list()).with_context(|| format!("cannot list {}", encode(dir)))?;
    Ok(names.unwrap_or_default())
}

/// The IDs of one batch.
pub struct Numbering<'a> {
    to: &'a Path,
    first: Ids,
    taken: Taken,
}

impl<'a> Numbering<'a> {
    /// Gives out the free IDs from the `first` on, on the storage at `to`.
    pub fn new(to: &'a Path, first: Ids) -> Numbering<'a> {
        Numbering { to, first, taken: Taken::default() }
    }

    /// The IDs that a VM has, and else the next free ones.
    pub fn of(&mut self, inventory: &Inventory<'_>, found: &Found) -> Result<Ids> {
        let (peer, first) = (peer(inventory, found, 0), self.first);
        Ok(Ids {
            own: first.own.map(|first| self.take(&key(&peer), first)).transpose()?,
            test: first.test.map(|first| self.take(&test_key(&peer), first)).transpose()?,
        })
    }

    fn take(&mut self, key: &str, first: u32) -> Result<u32> {
        // Other commands may have taken IDs since the last VM.
        if !self.taken.imported.contains_key(key) {
            let Taken { all, imported } = Taken::read(self.to)?;
            self.taken.all.extend(all);
            self.taken.imported.extend(imported);
        }
        self.taken.take(key, first)
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// The new disks got the ID of another guest, which Proxmox VE deletes together with that.
    #[test]
    fn a_list_of_guests_that_cannot_be_read_is_not_empty() {
        let scratch = Scratch::dir("guests");
        let list = scratch.path().join("list");
        assert!(guests(&list).unwrap().is_empty());
        fs::write(&list, r#"{"ids": {"100": {}}}"#).unwrap();
        assert_eq!(guests(&list).unwrap(), [(100, String::new())].into());
        assert!(guests(scratch.path()).is_err());
    }
}
