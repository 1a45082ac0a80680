//! `lunfs vm clone`: a new domain on clones of the disks of another, with an identity of its own.
//!
//! Invariant: it overwrites no file, and the new domain writes none of its original.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::vm::CloneVm;
use lunfs_cli::vm_output::ClonedVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::TEMPORARY;
use lunfs_paths::resolve;
use lunfs_sys::random_bytes;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::copy::{NewFiles, StatePaths};
use lunfs_vm::libvirt::state::tpm_as_file;
use lunfs_vm::libvirt::{ClonedDomain, Libvirt, TpmState, Xml};
use lunfs_vm::proxmox::Task;
use lunfs_vm::{Claim, Hypervisor as _, NewVm, Role};

use super::managed::Managed;
use super::snapshots::{self, Snapshot};
use crate::new_vm::ensure_unknown;
use crate::saved_vm::SavedVm;
use crate::stored::{NVRAM, TPM};
use crate::{placement, power};

/// The new domain, and the files that were made for it so far.
struct NewDomain<'a> {
    options: &'a CloneVm,
    uuid: String,
    disks: Vec<Disk>,
    state: Vec<Disk>,
}

impl NewDomain<'_> {
    /// The free name of a new file, on the volume of a disk of the original. If that has a
    /// directory of its own, so does the clone.
    fn file_beside(&self, disk: &Disk, suffix: &str) -> Result<Disk> {
        let CloneVm { vm, name, to, .. } = self.options;
        let old = PathBuf::from(decode(&disk.shown())).with_file_name("");
        let is_own = old.file_name().is_some_and(|dir| **vm == *dir) && old != disk.mount.point;
        let default = if is_own { old.with_file_name(name) } else { old };
        let path = to.clone().unwrap_or(default).join(format!("{name}{suffix}"));
        let new = placement::prepared_on(&resolve::place_on(&path, &disk.mount)?)?;
        require!(
            new.mount.device == disk.mount.device,
            Invalid,
            "the clone of {} must be on the same volume; `lunfs disk move` moves it afterwards",
            disk.shown()
        );
        require!(
            !new.exists()?,
            Exists,
            "{} exists: delete it, or choose another name",
            new.shown()
        );
        Ok(new)
    }

    /// The path for UEFI variables or a TPM. Without contents, the file is made at the definition.
    fn state_file(&mut self, first: &Disk, suffix: &str, bytes: Option<&[u8]>) -> Result<String> {
        let file = self.file_beside(first, suffix)?;
        let path = file.shown();
        self.state.push(file);
        if let Some(bytes) = bytes {
            placement::write_new(&path, bytes)?;
            // libvirt may be set to change no owners.
            let owner = first.handle()?.metadata()?.uid();
            lchown(decode(&path), Some(owner), None)?;
        }
        Ok(path)
    }

    fn state_of(&mut self, first: &Disk, saved: &SavedVm) -> Result<StatePaths> {
        let xml = Xml::parse(saved.text()?)?;
        let files = &saved.definition.files;
        let mut paths = StatePaths::default();
        if xml.files().iter().any(|file| file.role == Role::Variables) {
            let bytes = files.get(NVRAM).map(Vec::as_slice);
            paths.variables = Some(self.state_file(first, ".nvram", bytes)?);
        }
        // libvirt finds a local TPM by the UUID of its domain.
        if matches!(xml.tpm_state(), Some(TpmState::File | TpmState::InDirectory(_))) {
            let kept = files.get(TPM).filter(|_| self.options.keep_tpm);
            let bytes = kept.map(|bytes| tpm_as_file(bytes)).transpose()?;
            paths.tpm = Some(self.state_file(first, ".tpm", bytes.as_deref())?);
        }
        Ok(paths)
    }

    /// Clones the snapshot of these disks, and defines the domain.
    fn create(&mut self, disks: &[Disk], snapshot: &str, saved: &SavedVm) -> Result<()> {
        for (index, disk) in disks.iter().enumerate() {
            let extension =
                Path::new(&disk.shown()).extension().map(|end| format!(".{}", end.display()));
            let clone =
                self.file_beside(disk, &format!("-{index}{}", extension.unwrap_or_default()))?;
            placement::clone_disk(disk, snapshot, &clone, false)?;
            self.disks.push(clone);
        }
        let state = self.state_of(&disks[0], saved)?;
        let paths = Vec::from_iter(self.disks.iter().map(Disk::shown));
        let new_disks = saved
            .disks
            .iter()
            .zip(&paths)
            .map(|(old, new)| placement::in_place_of(old, new.clone()));
        let files =
            NewFiles { disks: new_disks.collect(), variables: None, tpm: None, keeps_shared: true };
        let text = Xml::parse(saved.text()?)?.of_copy(&files);
        let text = Xml::parse(&text)?.with_state(&state);
        let text = Xml::parse(&text)?.with_generation(u128::from_le_bytes(random_bytes()));
        let name = &self.options.name;
        let own = [paths, self.state.iter().map(Disk::shown).collect()].concat();
        let clone = ClonedDomain { name, uuid: &self.uuid, files: &own, is_isolated: false };
        let (definition, lacking) = Xml::parse(&text)?.of_clone(&clone);
        for device in lacking {
            errln!("{name} does not get {device}, which belongs to {}", self.options.vm);
        }
        if self.options.keep_tpm {
            placement::replace_tpm(&definition, &saved.definition)?;
        }
        // Before the definition: after a crash in between, it would name files that are gone.
        lunfs_mover::points::sync(&self.disks)?;
        Libvirt.define(&NewVm { name: name.clone(), definition, ..NewVm::default() })
    }

    /// Removes the new files, unless libvirt may have a domain that uses them.
    fn discard(&self) {
        let is_undefined = || {
            let name = &self.options.name;
            anyhow::Ok(
                Libvirt.claim_on(name)? == Claim::Free
                    || Libvirt.uuid_of(name)?.as_ref() != Some(&self.uuid),
            )
        };
        if !is_undefined().unwrap_or(false) {
            return;
        }
        self.disks.iter().for_each(|clone| drop(clone.delete()));
        self.state.iter().for_each(|file| drop(file.unlink()));
        let paths = self.disks.iter().map(|clone| PathBuf::from(decode(&clone.shown())));
        super::remove_own_directories(&self.options.name, &Vec::from_iter(paths));
    }

    /// Clones the VM as it is now, by a snapshot of its own.
    fn create_from_current(&mut self, managed: &Managed) -> Result<()> {
        let _alone = managed.lock_snapshots()?;
        let source = snapshots::source_of(managed)?;
        let snapshot = format!("{TEMPORARY}clone");
        // A killed command may have left it.
        snapshots::discard(&source, &snapshot);
        let (saved, instant) = snapshots::take(&source, &snapshot)?;
        let created =
            instant.stuck.map_or_else(|| self.create(&source.disks, &snapshot, &saved), Err);
        snapshots::discard(&source, &snapshot);
        created
    }
}

/// Runs the command.
pub fn run(options: &CloneVm, json: bool) -> Result<()> {
    let CloneVm { vm, name, snapshot, ha, .. } = options;
    let managed = Managed::open(vm, Task::Clone(name))?;
    lunfs_ha::table::name(name)?;
    require!(!name.starts_with(['-', '.']), Invalid, "a name begins with neither - nor .");
    let uuid = placement::random_uuid();
    ensure_unknown(name, &uuid).context("nothing was done")?;
    let mut new = NewDomain { options, uuid, disks: Vec::new(), state: Vec::new() };
    let created = match snapshot {
        Some(snapshot) => {
            let snapshot = Snapshot::find(&managed, snapshot)?;
            new.create(&snapshot.disks, &snapshot.full_name, &snapshot.vm()?)
        }
        None => new.create_from_current(&managed),
    };
    created.inspect_err(|_| new.discard()).with_context(|| format!("{vm} was not cloned"))?;
    if *ha {
        power::put_under_ha(name).with_context(|| format!("{name} exists, but is not under HA"))?;
    }
    let line = format!("{name} is a clone of {vm}; next: {}", power::start_command(name)?);
    let disks = new.disks.iter().map(Disk::shown).collect();
    super::print(json, ClonedVm { name: name.clone(), uuid: new.uuid, disks }, [line]);
    Ok(())
}
