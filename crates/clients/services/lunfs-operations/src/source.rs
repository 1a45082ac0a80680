//! The disks of a backup, and their snapshot at one instant.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Error, Result};
use lunfs_api::request::{self, SnapshotName};
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::{refuse, require};
use lunfs_paths::series;
use lunfs_vm::records::residence;
use lunfs_vm::still::{Held, Hold};
use lunfs_vm::{File, Vm, ensure_settled};

use crate::managed::{Access, Managed};
use crate::paths::volume_at;
use crate::stored::{Definition, Stored};
use crate::vm_files::{self, Chosen, Extras};

/// What one backup holds.
pub struct Source {
    /// Its disks.
    pub disks: Vec<Disk>,
    /// The path of each in the backup, and how the definition of their VM names it.
    pub names: Vec<Stored>,
    /// Their VM.
    pub vm: Option<Vm>,
    /// What else its backup needs.
    pub extras: Extras,
}

/// What belongs to a snapshot besides its disks.
#[derive(Default)]
pub struct Instant {
    /// The definition and the state of their VM.
    pub definition: Option<Definition>,
    /// Where its UEFI variables are, unless they are on a disk.
    pub nvram: Option<String>,
    /// The guest's file systems were frozen.
    pub is_frozen: bool,
    /// Why the guest may still be frozen. The snapshot is sound, but the run must fail.
    pub stuck: Option<Error>,
}

/// The drives of a VM, with those that it gets at its next start.
fn drives(vm: &Vm) -> Vec<&File> {
    vm.files.iter().chain(&vm.pending).filter(|file| vm_files::is_drive(vm, file)).collect()
}

impl Source {
    /// Disks of one mount, each with its path in the backup.
    pub fn of_found(found: Vec<(Disk, String)>) -> Source {
        let stored = |(disk, path)| (disk, Stored { path, ..Stored::default() });
        let (disks, names) = found.into_iter().map(stored).unzip();
        Source { disks, names, vm: None, extras: Extras::default() }
    }

    /// The disks at these paths, which must be on one mount.
    pub fn of_disks(paths: &[PathBuf]) -> Result<Source> {
        let found = paths.iter().map(|path| series::find(path)).collect::<Result<_>>()?;
        let source = Source::of_found(found);
        let first = &source.disks[0].mount;
        require!(
            source.disks.iter().all(|disk| disk.mount.device == first.device),
            Invalid,
            "disks of several mounts have no common instant: use --domain, --vmid or --each"
        );
        Ok(source)
    }

    /// A VM of any machine.
    pub fn of_vm(name: &str) -> Result<Source> {
        let managed = Managed::open(name, Access::Read)?;
        managed.ensure_at_this_site()?;
        Source::of(managed.vm)
    }

    /// The same for a backup.
    pub fn for_backup(name: &str) -> Result<Source> {
        let managed = Managed::open(name, Access::Read)?;
        managed.ensure_at_this_site()?;
        let Managed { vm, entry, .. } = managed;
        // Its disks may be outdated, and would be its latest backup.
        if let Some(why) = entry.as_ref().filter(|it| !it.runs()).and_then(residence::obstacle) {
            refuse!(Busy, "{why}");
        }
        let excluded = entry.map(|entry| entry.record.excluded_drives).unwrap_or_default();
        let Chosen { disks, extras } = vm_files::for_backup(&vm, &excluded)?;
        let (disks, names) = disks.into_iter().unzip();
        Ok(Source { disks, names, vm: Some(vm), extras })
    }

    /// A VM that is open.
    pub(crate) fn of(vm: Vm) -> Result<Source> {
        let (disks, names) = vm_files::disks(&vm)?.into_iter().unzip();
        Ok(Source { disks, names, vm: Some(vm), extras: Extras::default() })
    }

    /// What tells its series from an earlier one of its name: the identity of its VM, or else of
    /// the pool or the volume at its path.
    pub fn owner(&self) -> Result<String> {
        if let Some(uuid) = self.vm.as_ref().and_then(|vm| vm.uuid.clone()) {
            return Ok(uuid);
        }
        let path = &self.names[0].path;
        if let Some(pool) = series::owner(path)? {
            return Ok(pool);
        }
        volume_at(path)?.map_or_else(|| volume_of(&self.disks[0].mount), Ok)
    }

    /// Snapshots some of its disks under one name.
    pub fn snapshot(&self, disks: &[&Disk], name: &str) -> Result<Instant> {
        let Some(known) = &self.vm else {
            disks.iter().try_for_each(|disk| ensure_settled(None, disk))?;
            if !disks.is_empty() {
                snapshot_together(disks, name)?;
            }
            return Ok(Instant::default());
        };
        let managed = Managed::open(&known.name, Access::Hold)?;
        require!(
            drives(&managed.vm) == drives(known) && managed.vm.uuid == known.uuid,
            Busy,
            "its drives have just changed; repeat the command"
        );
        managed.ensure_state_is_here()?;
        managed.ensure_whole_snapshot(
            disks.iter().all(|it| it.mount.device == disks[0].mount.device),
        )?;
        Source::snapshot_held(&managed, disks, name)
    }

    /// The same for a caller that has opened its VM.
    pub(crate) fn snapshot_held(
        Managed { vm, lock, .. }: &Managed,
        disks: &[&Disk],
        name: &str,
    ) -> Result<Instant> {
        let mut by_mount: BTreeMap<_, Vec<&Disk>> = BTreeMap::new();
        for disk in disks {
            ensure_settled(Some(&vm.name), disk)?;
            by_mount.entry(disk.mount.device).or_default().push(disk);
        }
        let snapshot_all =
            || by_mount.values().try_for_each(|disks| snapshot_together(disks, name));
        let (definition, nvram) = vm_files::definition(vm)?;
        // Two volumes have no common instant, unless the guest stands still.
        let Held { was_frozen, stuck } =
            Hold { vm, lock }.during(by_mount.len() > 1, snapshot_all)?;
        Ok(Instant { definition: Some(definition), nvram, is_frozen: was_frozen, stuck })
    }
}

/// Snapshots disks of one mount at one instant.
fn snapshot_together(disks: &[&Disk], name: &str) -> Result<()> {
    let all = disks.iter().map(|disk| SnapshotName { path: disk.path(), name: name.into() });
    disks[0].call(request::CreateSnapshots { all: all.collect() }).map(drop)
}
