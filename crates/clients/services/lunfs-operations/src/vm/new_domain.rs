//! A domain that a clone or a restore creates from a saved one.
//!
//! ```text
//! choose free paths -> unfinished record -> write the disks and the state -> install
//! ```
//!
//! Invariants:
//! - It overwrites no file, and the new domain writes none of another.
//! - Each new file names the new VM, or has a name that does. So what a dead command has left is
//!   discarded, and nothing else.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::{Phase, VmRecord};
use lunfs_sys::random_bytes;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::copy::{NewFiles, StatePaths};
use lunfs_vm::libvirt::state::{self, tpm_as_file};
use lunfs_vm::libvirt::{ClonedDomain, Domain, TpmState, Xml};
use lunfs_vm::records::{Entry, Lock, Registry, owners, upkeep};
use lunfs_vm::{Identity, NewVm, Role, existing};

use crate::placement;
use crate::saved_vm::SavedVm;
use crate::stored::{NVRAM, TPM};

/// The stems that are tried for the new files.
const STEMS_MAX: u32 = 100;

/// The files of the new domain.
pub struct Files {
    /// In the order of the saved VM.
    pub disks: Vec<Disk>,
    variables: Option<Disk>,
    tpm: Option<Disk>,
}

/// The new domain.
pub struct NewDomain<'a> {
    pub registry: &'a Registry,
    pub domain: &'a Domain,
    pub saved: &'a SavedVm,
    /// The name of its original.
    pub original: &'a str,
    /// The paths of the disks of that.
    pub old_disks: Vec<PathBuf>,
    /// The directory that a user has given for its files.
    pub to: Option<&'a Path>,
    /// It gets the keys in the TPM of its original.
    pub keeps_tpm: bool,
    /// It tests the failover of the VM with this UUID, and reaches nothing outside itself.
    pub test_of: Option<String>,
}

/// Clones a snapshot for the new VM with this UUID.
pub fn clone_for(
    uuid: &str,
    disk: &Disk,
    snapshot: &str,
    clone: &Disk,
    accepts_damage: bool,
) -> Result<()> {
    let draft = clone.sibling(upkeep::unfinished_name(uuid, &clone.shown()));
    placement::clone_disk(disk, snapshot, &draft, accepts_damage)?;
    owners::set(&draft.entry(), uuid)?;
    draft.rename(clone)
}

/// Whether a new file may get a path.
pub fn is_free(path: &Path) -> Result<bool> {
    Ok(!path.is_symlink() && existing(path)?.is_none())
}

fn are_free(paths: &[PathBuf]) -> Result<bool> {
    for path in paths {
        if !is_free(path)? {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Files {
    fn paths(&self) -> Vec<String> {
        self.disks.iter().chain(&self.variables).chain(&self.tpm).map(Disk::shown).collect()
    }
}

impl NewDomain<'_> {
    /// The directory for a new file, beside a disk of the original. If that has a directory of its
    /// own, so does the new domain.
    fn directory_beside(&self, disk: &Path, stem: &str) -> Result<PathBuf> {
        if let Some(to) = self.to {
            return Ok(to.into());
        }
        let dir = disk.with_file_name("");
        let mut beside = self.old_disks.iter().filter(|other| other.starts_with(&dir));
        let is_own = beside.any(|file| upkeep::has_own_directory(self.original, file));
        if is_own && !lunfs_paths::resolve::is_mount_point(&dir)? {
            return Ok(dir.with_file_name(stem));
        }
        Ok(dir)
    }

    /// The paths of its disks, and then of its UEFI variables and its TPM.
    fn paths_with(&self, stem: &str) -> Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for (index, disk) in self.old_disks.iter().enumerate() {
            let end = disk.extension().map(|end| format!(".{}", end.display())).unwrap_or_default();
            paths.push(self.directory_beside(disk, stem)?.join(format!("{stem}-{index}{end}")));
        }
        let first = paths[0].clone();
        paths.extend(["nvram", "tpm"].map(|end| first.with_file_name(format!("{stem}.{end}"))));
        Ok(paths)
    }

    /// Free paths, after the new VM if they can be. A VM that was renamed keeps its own.
    fn free_paths(&self, prefers_old: bool) -> Result<Vec<PathBuf>> {
        let name = &self.domain.name;
        let keeps_old = prefers_old && self.to.is_none() && are_free(&self.old_disks)?;
        for number in 1..STEMS_MAX {
            let stem = if number == 1 { name.clone() } else { format!("{name}-{number}") };
            let mut paths = self.paths_with(&stem)?;
            if keeps_old {
                let beside = |end| self.old_disks[0].with_file_name(format!("{stem}.{end}"));
                paths = [self.old_disks.clone(), ["nvram", "tpm"].map(beside).into()].concat();
            }
            if are_free(&paths)? {
                return Ok(paths);
            }
        }
        refuse!(Exists, "all names for its files are taken; give another directory with --to")
    }

    /// Chooses its files. `place` prepares one, for the disk of this index or beside that.
    pub fn choose_files(
        &self,
        prefers_old: bool,
        place: impl Fn(&Path, usize) -> Result<Disk>,
    ) -> Result<Files> {
        let mut disks = Vec::new();
        for (index, path) in self.free_paths(prefers_old)?.iter().enumerate() {
            disks.push(place(path, if index < self.old_disks.len() { index } else { 0 })?);
        }
        self.files_of(disks)
    }

    /// Its files, with these disks.
    pub fn files_beside(&self, disks: &[Disk]) -> Result<Files> {
        for number in 1..STEMS_MAX {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let name = |end| format!("{}{suffix}.{end}", self.domain.name);
            let state = ["nvram", "tpm"].map(|end| disks[0].sibling(name(end)));
            if are_free(&state.each_ref().map(|file| decode(&file.shown()).into()))? {
                return self.files_of([disks, &state].concat());
            }
        }
        refuse!(Exists, "all names for its state are taken beside {}", disks[0].shown())
    }

    /// The last two of these are for its UEFI variables and its TPM, as far as it has those.
    fn files_of(&self, mut disks: Vec<Disk>) -> Result<Files> {
        let mut files = Files { tpm: disks.pop(), variables: disks.pop(), disks };
        let xml = Xml::parse(self.saved.text()?)?;
        files.variables.take_if(|_| xml.files().iter().all(|file| file.role != Role::Variables));
        // libvirt finds a local TPM by the UUID of its domain.
        files.tpm.take_if(|_| matches!(xml.tpm_state(), None | Some(TpmState::Local(_))));
        Ok(files)
    }

    /// The saved definition with these files, which tells the guest that it has gone back in time.
    pub fn with_files(&self, files: &Files) -> Result<String> {
        let new_disk = |(old, new): (_, &Disk)| placement::in_place_of(old, new.shown());
        let disks = self.saved.disks.iter().zip(&files.disks).map(new_disk).collect();
        let new = NewFiles { disks, variables: None, tpm: None, keeps_shared: true };
        let text = Xml::parse(self.saved.text()?)?.of_copy(&new);
        let [variables, tpm] =
            [&files.variables, &files.tpm].map(|it| it.as_ref().map(Disk::shown));
        let text = Xml::parse(&text)?.with_state(&StatePaths { variables, tpm });
        Ok(Xml::parse(&text)?.with_generation(u128::from_le_bytes(random_bytes())))
    }

    /// The same with an identity of its own.
    pub fn as_clone(&self, files: &Files) -> Result<String> {
        let Domain { name, uuid } = self.domain;
        let is_isolated = self.test_of.is_some();
        let clone = ClonedDomain { name, uuid, files: &files.paths(), is_isolated };
        let (definition, lacking) = Xml::parse(&self.with_files(files)?)?.of_clone(&clone);
        if !is_isolated {
            for device in lacking {
                errln!("{name} does not get {device}, which belongs to {}", self.original);
            }
        }
        Ok(definition)
    }

    /// Takes the lock of the new VM, and stores the paths of its files.
    fn begin(&self, files: &Files) -> Result<Lock> {
        let Domain { name, uuid } = self.domain;
        let mount = &files.disks[0].mount;
        let earlier = self.registry.find(uuid)?.map(|entry| entry.volume);
        let home = earlier.as_ref().or(self.registry.volumes.iter().find(|it| it.has(mount)));
        let home = home.with_context(|| format!("{} is down", mount.point.display()))?;
        let lock = Lock::try_on(home, uuid)?.context("another command works on its UUID")?;
        let vm = KnownVm {
            name: name.clone(),
            uuid: uuid.clone(),
            disks: files.disks.iter().map(Disk::shown).collect(),
            exclusive: files.paths().into_iter().collect(),
            ..KnownVm::default()
        };
        // Before any file: after a crash in between, nothing would lead to that.
        let phase = Phase::Unfinished;
        self.registry.create(home, VmRecord { vm: vm.clone(), phase, ..VmRecord::default() })?;
        let begin = |Entry { volume, record }: &mut Entry| {
            let is_unused =
                record.phase == Phase::Deleted || record.phase == phase && record.vm == vm;
            require!(is_unused, Exists, "the VM {} has its UUID", record.vm.name);
            record.phase = phase;
            record.test_of.clone_from(&self.test_of);
            record.vm = vm.clone();
            record.move_to(&volume.host);
            record.copies.insert(volume.host.clone());
            Ok(())
        };
        self.registry.update(uuid, begin)?.context("its record has just been removed")?;
        Ok(lock)
    }

    fn write_state(&self, files: &Files) -> Result<()> {
        let kept = &self.saved.definition.files;
        let mut tpm = None;
        if self.keeps_tpm && files.tpm.is_some() {
            tpm = kept.get(TPM).map(|bytes| tpm_as_file(bytes)).transpose()?;
        }
        // libvirt may be set to change no owners.
        let owner = Some(files.disks[0].handle()?.metadata()?.uid());
        // Without contents, a file is made at the definition.
        for (file, bytes) in [(&files.variables, kept.get(NVRAM)), (&files.tpm, tpm.as_ref())] {
            let (Some(file), Some(bytes)) = (file, bytes) else { continue };
            let is_new = state::create(&file.entry(), bytes, owner, Some(&self.domain.uuid))?;
            require!(is_new, Exists, "{} has just been created", file.shown());
        }
        Ok(())
    }

    /// Creates it. `write_disks` makes each disk name its UUID. A failure leaves none of them.
    pub fn create(
        &self,
        files: &Files,
        definition: String,
        write_disks: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let new = NewVm { name: self.domain.name.clone(), definition, ..NewVm::default() };
        let lock = self.begin(files)?;
        let complete = || {
            // Another command may have begun a VM of this name, with these paths.
            lunfs_vm::ensure_unknown(self.registry, self.domain)?;
            write_disks()?;
            self.write_state(files)?;
            // Before the definition: after a crash in between, it would name files that are gone.
            lunfs_mover::points::sync(&files.disks)?;
            if self.keeps_tpm {
                placement::replace_tpm(&new.definition, &self.saved.definition)?;
            }
            lunfs_vm::install(&new, Identity::New, Some(&lock))
        };
        complete().inspect_err(|_| {
            if let Err(why) = upkeep::discard(self.registry, &self.domain.uuid) {
                errln!("the timer removes its files: {why:#}");
            }
        })
    }
}
