//! Gives VMs their IDs in Proxmox VE.
//!
//! Invariant: a VM whose import has begun keeps its ID, whichever other VMs the source has by then.
//! Its reservation tells that, or its disks: a partial one by its role, a named one by an
//! attribute.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::transfer::Peer;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{if_found, require};
use lunfs_format::xattr::IMPORTED_VM_XATTR;
use lunfs_image::survey::Found;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve::{self, Target};
use lunfs_sys::text::encode;
use lunfs_vm::proxmox::cluster::Storage;
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::{proxmox, translate};
use lunfs_vmware::Vm;

use super::inventory::Inventory;
use super::order::Ids;
use super::places;

/// The highest ID of Proxmox VE. It owns the shared disks, and no VM gets it.
pub(super) const ID_MAX: u32 = 999_999_999;
/// Begins the task that reserves an ID.
const TASK: &str = "importing ";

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

/// The task that reserves the ID of the VM with this key.
pub(super) fn task(key: &str) -> String {
    format!("{TASK}{key}")
}

/// Whether a configuration of Proxmox VE has the UUID and the name that an import gives a VM.
pub(super) fn resembles(config: Config<'_>, vm: &Vm) -> bool {
    let has_uuid = vm.guest_uuid.is_some() && config.uuid() == vm.guest_uuid;
    has_uuid && config.value("name") == Some(&translate::proxmox::dns_name(&vm.name))
}

/// Fails if a storage has disks of the import of another VM under an ID.
pub(super) fn ensure_unused(to: &Path, id: u32, key: &str) -> Result<()> {
    let mut imports = Taken::read(to)?.imported.into_iter();
    let is_taken = imports.any(|(other, taken)| taken == id && other != key);
    let why = format!("the import of another VM has the ID {id}: give another --vmid");
    require!(!is_taken, Exists, "{why}");
    Ok(())
}

/// The IDs that are in use.
#[derive(Default)]
struct Taken {
    all: BTreeSet<u32>,
    /// Those of imports, by their keys.
    imported: BTreeMap<String, u32>,
    /// The configurations of the cluster.
    configs: BTreeMap<u32, String>,
}

impl Taken {
    /// Reads the guests of the cluster, and the images at `to` and on each storage: Proxmox VE
    /// deletes those together with whichever guest gets their ID.
    fn read(to: &Path) -> Result<Taken> {
        let mut taken = Taken { configs: proxmox::configs()?, ..Taken::default() };
        taken.all.extend(proxmox::guests()?.keys().chain(taken.configs.keys()));
        let storages = proxmox::storages()?.unwrap_or_default();
        let dirs = storages.iter().map(Storage::images).chain([to.join("images")]);
        for images in BTreeSet::from_iter(dirs) {
            taken.add_images(&images)?;
        }
        for (id, config) in &taken.configs {
            let key = Config(config).reserved_for().and_then(|task| task.strip_prefix(TASK));
            taken.imported.extend(key.map(|key| (key.into(), *id)));
        }
        Ok(taken)
    }

    fn add_images(&mut self, images: &Path) -> Result<()> {
        if places::existing(images)?.is_none() {
            return Ok(());
        }
        let Target::Directory(images) = resolve::target(images)? else { return Ok(()) };
        require!(images.is_complete, Failed, "a member of the pool may have any ID");
        for part in images.parts {
            for name in names(&part.path)? {
                let Ok(id) = name.parse() else { continue };
                self.add(id, &part.path.join(name))?;
            }
        }
        Ok(())
    }

    /// The guest that resembles a VM, and has no disk of the import of another one. Its disks may
    /// have left the volumes.
    fn guest_like(&self, vm: &Vm) -> Option<u32> {
        let is_other = |id: &u32| self.imported.values().any(|other| other == id);
        let mut guests = self.configs.iter().filter(|(id, _)| !is_other(id));
        guests.find(|(_, config)| resembles(Config(config), vm)).map(|(id, _)| *id)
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
        let peer = peer(inventory, found, 0);
        let Ids { own, test } = self.first;
        Ok(Ids {
            own: own.map(|first| self.take(&key(&peer), Some(&found.vm), first)).transpose()?,
            test: test.map(|first| self.take(&test_key(&peer), None, first)).transpose()?,
        })
    }

    fn take(&mut self, key: &str, vm: Option<&Vm>, first: u32) -> Result<u32> {
        // Other commands may have taken IDs since the last VM.
        if !self.taken.imported.contains_key(key) {
            let Taken { all, imported, configs } = Taken::read(self.to)?;
            self.taken.all.extend(all);
            self.taken.imported.extend(imported);
            self.taken.configs = configs;
        }
        if let Some(id) = vm.and_then(|vm| self.taken.guest_like(vm)) {
            self.taken.imported.entry(key.into()).or_insert(id);
        }
        self.taken.take(key, first)
    }
}
