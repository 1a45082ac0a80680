//! `lunfs vm failover --test`: a copy of a VM on clones of its recovery point, without a network.
//!
//! Invariant: it changes no replica, and no VM that was there before. Its end deletes only its own
//! files.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::vm_output::RecoveredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_paths::resolve;
use lunfs_rules::advice;
use lunfs_rules::vm_record::{Phase, TEST_SUFFIX};
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::copy::StatePaths;
use lunfs_vm::libvirt::{Domain, Libvirt};
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::records::{Entry, Registry, upkeep};
use lunfs_vm::{Claim, Hypervisor as _, Identity, NewVm, manager_of, proxmox};

use super::delete;
use super::new_domain::{self, NewDomain};
use crate::placement;
use crate::replicate::inventory::Inventory;
use crate::replicate::lookup::with_suffix;
use crate::replicate::takeover::{Takeover, install_firewall};
use crate::saved_vm::SavedVm;

/// The IDs that tests get in Proxmox VE, far from those that a failover will need.
const VMIDS: std::ops::Range<u32> = 990_000..1_000_000;

fn path_of(disk: &Disk) -> PathBuf {
    decode(&disk.shown()).into()
}

/// The directory that a VM of Proxmox VE would have beside that of this disk.
fn images_of(vmid: u32, beside: &Disk) -> PathBuf {
    path_of(beside).parent().unwrap_or(Path::new("/")).with_file_name(vmid.to_string())
}

fn free_vmid(disks: &[Disk]) -> Result<u32> {
    for vmid in VMIDS {
        let name = proxmox::name_of(vmid);
        let is_empty = |disk| images_of(vmid, disk).read_dir().map_or(0, Iterator::count) == 0;
        if manager_of(&name).claim_on(&name)? == Claim::Free && disks.iter().all(is_empty) {
            return Ok(vmid);
        }
    }
    refuse!(Exists, "all IDs for tests are taken: remove the earlier tests")
}

/// The name of the clone of a disk, which is on its volume.
fn clone_name(disk: &Disk, index: usize, vmid: Option<u32>) -> Result<Disk> {
    let path = match vmid {
        Some(vmid) => {
            let dir = images_of(vmid, disk);
            // The directory above a mount point is on no volume.
            Disk::named(&dir)?;
            fs::create_dir_all(&dir)?;
            dir.join(format!("vm-{vmid}-disk-{index}.raw"))
        }
        None => with_suffix(&path_of(disk), "test"),
    };
    let clone = Disk::named(&resolve::place_on(&path, &disk.mount)?)?;
    require!(!clone.exists()?, Exists, "{} exists: end the earlier test first", clone.shown());
    Ok(clone)
}

/// Adds the test VM.
pub fn run(takeover: &Takeover, accepts_damage: bool) -> Result<RecoveredVm> {
    let mut vm = takeover.vm.clone();
    vm.definition.vmid = vm.definition.vmid.map(|_| free_vmid(&takeover.disks)).transpose()?;
    let vmid = vm.definition.vmid;
    let name =
        vmid.map_or_else(|| format!("{}{TEST_SUFFIX}", vm.definition.name), proxmox::name_of);
    let registry = &Registry::open()?;
    let domain = &Domain { name: name.clone(), uuid: placement::random_uuid() };
    let end = advice!("lunfs vm failover --test --end {}", takeover.name.name);
    let earlier = || format!("end the earlier test first, with {end}");
    require!(
        manager_of(&name).claim_on(&name)? == Claim::Free,
        Exists,
        "{name} exists: {}",
        earlier()
    );
    if vmid.is_none() {
        lunfs_vm::ensure_unknown(registry, domain).with_context(earlier)?;
    }
    let clones =
        takeover.disks.iter().enumerate().map(|(index, disk)| clone_name(disk, index, vmid));
    let clones = clones.collect::<Result<Vec<_>>>()?;
    let text = match vmid {
        Some(_) => add_to_proxmox(takeover, &vm, &clones, accepts_damage),
        None => add_domain(takeover, registry, domain, &clones, accepts_damage),
    };
    Ok(RecoveredVm {
        disks: clones.iter().map(Disk::shown).collect(),
        lacks: vm.lacks(&text.context("cannot add the test VM")?)?,
        test: Some(name),
        ..takeover.row()?
    })
}

/// The guest may find its disks by their serials.
fn copy_identity(disk: &Disk, clone: &Disk) -> Result<()> {
    clone.set_identity(Some(disk.serial()?), disk.is_raw()?)
}

/// Returns its definition.
fn add_domain(
    Takeover { point, disks, vm, name }: &Takeover,
    registry: &Registry,
    domain: &Domain,
    clones: &[Disk],
    accepts_damage: bool,
) -> Result<String> {
    let saved = &SavedVm { definition: vm.for_this_site(&point.snapshot)?, ..vm.clone() };
    let new = NewDomain {
        registry,
        domain,
        saved,
        original: &name.name,
        old_disks: disks.iter().map(path_of).collect(),
        to: None,
        keeps_tpm: true,
        test_of: Some(name.uuid.clone().unwrap_or_default()),
    };
    let files = new.files_beside(clones)?;
    let text = new.as_clone(&files)?;
    new.create(&files, text.clone(), || {
        for (disk, clone) in disks.iter().zip(clones) {
            new_domain::clone_for(&domain.uuid, disk, &point.snapshot, clone, accepts_damage)?;
            copy_identity(disk, clone)?;
        }
        Ok(())
    })?;
    Ok(text)
}

/// Returns its configuration.
fn add_to_proxmox(
    takeover: &Takeover,
    vm: &SavedVm,
    clones: &[Disk],
    accepts_damage: bool,
) -> Result<String> {
    let snapshot = &takeover.point.snapshot;
    let mut created = Vec::new();
    let mut add = || {
        for (disk, clone) in takeover.disks.iter().zip(clones) {
            placement::clone_disk(disk, snapshot, clone, accepts_damage)?;
            created.push(clone);
            copy_identity(disk, clone)?;
        }
        let text = vm.on(clones, StatePaths::default(), snapshot)?;
        let vmid = vm.definition.vmid.context("it has no ID")?;
        let definition = Config(&text).of_test(&takeover.name.name, vmid);
        let name = proxmox::name_of(vmid);
        let new = NewVm { name, definition, ..NewVm::default() };
        install_firewall(&vm.definition)?;
        lunfs_vm::install(&new, Identity::Same, None).map(|()| new.definition)
    };
    add().inspect_err(|_| created.iter().for_each(|clone| drop(clone.delete())))
}

/// The tests of the VMs that these words name, or else all. Each has its original as its `name`.
pub fn find(inventory: &Inventory, words: &[String]) -> Result<Vec<RecoveredVm>> {
    let mut all = Vec::new();
    for Entry { record, .. } in Registry::open()?.all()?.0 {
        if record.is_test() {
            let name = record.vm.name.strip_suffix(TEST_SUFFIX).unwrap_or_default().into();
            let test = Some(record.vm.name);
            all.push(RecoveredVm { name, uuid: record.test_of, test, ..RecoveredVm::default() });
        }
    }
    for test in proxmox::tests()? {
        let name = proxmox::tested_by(&test)?.unwrap_or_default();
        all.push(RecoveredVm { name, test: Some(test), ..RecoveredVm::default() });
    }
    if words.is_empty() {
        return Ok(all);
    }
    let mut named = Vec::new();
    for word in words {
        let name = proxmox::name_for(word);
        // Its original may have been renamed since.
        let uuid = inventory.named(word).ok().and_then(|standby| standby.vm.uuid.clone());
        let is_meant = |row: &mut RecoveredVm| {
            row.name == name
                || row.test.as_ref() == Some(&name)
                || uuid.is_some() && row.uuid == uuid
        };
        let found = Vec::from_iter(all.extract_if(.., is_meant));
        require!(!found.is_empty(), NotFound, "{word} has no test; `lunfs vm list` shows all VMs");
        named.extend(found);
    }
    Ok(named)
}

/// Turns a test of [`find`] off, and deletes it.
pub fn end(test: RecoveredVm) -> Result<RecoveredVm> {
    let name = test.test.as_deref().context("it has no test")?;
    if proxmox::vmid_in(name).is_some() {
        return proxmox::end_test(name).map(|()| test);
    }
    let registry = Registry::open()?;
    let is_defined = Libvirt.claim_on(name)? == Claim::Taken;
    let is_meant = |Entry { record, .. }: &Entry| record.is_test() && record.vm.name == name;
    let entry = registry.all()?.0.into_iter().find(is_meant).context("it has just ended")?;
    let uuid = &entry.record.vm.uuid;
    if is_defined {
        require!(
            Libvirt.uuid_of(name)?.as_ref() == Some(uuid),
            Exists,
            "another domain is called {name}"
        );
        if !Libvirt.is_off(name)? {
            Domain::named(name).kill()?;
        }
    }
    if entry.record.phase == Phase::Unfinished && !is_defined {
        return upkeep::discard_unfinished(&registry).pop().map_or(Ok(test), Err);
    }
    let is_own = |path: &str| {
        path.rsplit('/').next().is_some_and(|it| it.contains(TEST_SUFFIX)) || path.contains(uuid)
    };
    let disks = delete::without_asking(name, is_own)?;
    Ok(RecoveredVm { disks, ..test })
}
