//! `lunfs vm clone`: a new domain on clones of the disks of another, with an identity of its own.
//!
//! ```text
//! choose free paths -> unfinished record -> clone the disks, write the state -> install
//! ```
//!
//! Invariants:
//! - It overwrites no file, and the new domain writes none of its original.
//! - Each new file names the new VM, or has a name that does. So what a dead command has left is
//!   discarded, and nothing else.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::vm::CloneVm;
use lunfs_cli::vm_output::ClonedVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::TEMPORARY;
use lunfs_paths::resolve;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::{Phase, VmRecord};
use lunfs_sys::random_bytes;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::copy::{NewFiles, StatePaths};
use lunfs_vm::libvirt::state::{self, tpm_as_file};
use lunfs_vm::libvirt::{ClonedDomain, Domain, TpmState, Xml};
use lunfs_vm::proxmox::Task;
use lunfs_vm::records::{Lock, Registry, owners, upkeep};
use lunfs_vm::{Identity, NewVm, Role, existing};

use super::snapshots::{self, Snapshot};
use crate::managed::{Access, Managed};
use crate::saved_vm::SavedVm;
use crate::stored::{NVRAM, TPM};
use crate::{placement, power};

/// The stems that are tried for the new files.
const STEMS_MAX: u32 = 100;

/// The snapshot of a VM that is cloned.
struct Original<'a> {
    name: &'a str,
    disks: &'a [Disk],
    snapshot: &'a str,
    saved: &'a SavedVm,
}

/// The files of the new domain.
struct Files {
    disks: Vec<Disk>,
    variables: Option<Disk>,
    tpm: Option<Disk>,
}

/// The new domain.
struct NewDomain<'a> {
    options: &'a CloneVm,
    registry: &'a Registry,
    uuid: &'a str,
    original: Original<'a>,
}

impl Files {
    fn paths(&self) -> Vec<String> {
        self.disks.iter().chain(&self.variables).chain(&self.tpm).map(Disk::shown).collect()
    }
}

impl NewDomain<'_> {
    /// The path of a new file, beside a disk of the original. If that has a directory of its own,
    /// so does the clone.
    fn path_beside(&self, disk: &Disk, stem: &str, suffix: &str) -> PathBuf {
        let old = |disk: &Disk| PathBuf::from(decode(&disk.shown()));
        let dir = old(disk).with_file_name("");
        let mut beside = self.original.disks.iter().map(old).filter(|it| it.starts_with(&dir));
        let is_own = beside.any(|file| upkeep::has_own_directory(self.original.name, &file));
        let default =
            if is_own && dir != disk.mount.point { dir.with_file_name(stem) } else { dir };
        self.options.to.clone().unwrap_or(default).join(format!("{stem}{suffix}"))
    }

    /// Chooses free names, after the new VM if they can be. A VM that was renamed keeps its own.
    fn choose_files(&self) -> Result<Files> {
        let Original { disks, saved, .. } = self.original;
        let mut wanted = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let end = Path::new(&disk.shown()).extension().map(|end| format!(".{}", end.display()));
            wanted.push((disk, format!("-{index}{}", end.unwrap_or_default())));
        }
        let xml = Xml::parse(saved.text()?)?;
        let has_variables = xml.files().iter().any(|file| file.role == Role::Variables);
        // libvirt finds a local TPM by the UUID of its domain.
        let has_tpm = matches!(xml.tpm_state(), Some(TpmState::File | TpmState::InDirectory(_)));
        wanted.extend([".nvram", ".tpm"].map(|suffix| (&disks[0], suffix.into())));
        let stem = self.free_stem(&wanted)?;
        let place = |(disk, suffix): &(&Disk, String)| {
            let path = resolve::place_on(&self.path_beside(disk, &stem, suffix), &disk.mount)?;
            let new = placement::prepared_on(&path)?;
            require!(
                new.mount.device == disk.mount.device,
                Invalid,
                "the clone of {} must be on the same volume; `lunfs disk move` moves it afterwards",
                disk.shown()
            );
            Ok(new)
        };
        let mut disks = wanted.iter().map(place).collect::<Result<Vec<_>>>()?;
        let mut files = Files { tpm: disks.pop(), variables: disks.pop(), disks };
        files.variables.take_if(|_| !has_variables);
        files.tpm.take_if(|_| !has_tpm);
        Ok(files)
    }

    fn free_stem(&self, wanted: &[(&Disk, String)]) -> Result<String> {
        let name = &self.options.name;
        'stems: for number in 1..STEMS_MAX {
            let stem = if number == 1 { name.clone() } else { format!("{name}-{number}") };
            for (disk, suffix) in wanted {
                let path = self.path_beside(disk, &stem, suffix);
                if path.is_symlink() || existing(&path)?.is_some() {
                    continue 'stems;
                }
            }
            return Ok(stem);
        }
        refuse!(Exists, "all names for its files are taken; give another directory with --to")
    }

    fn definition(&self, files: &Files) -> Result<String> {
        let saved = self.original.saved;
        let new_disk = |(old, new): (_, &Disk)| placement::in_place_of(old, new.shown());
        let disks = saved.disks.iter().zip(&files.disks).map(new_disk).collect();
        let new = NewFiles { disks, variables: None, tpm: None, keeps_shared: true };
        let text = Xml::parse(saved.text()?)?.of_copy(&new);
        let [variables, tpm] =
            [&files.variables, &files.tpm].map(|it| it.as_ref().map(Disk::shown));
        let text = Xml::parse(&text)?.with_state(&StatePaths { variables, tpm });
        let text = Xml::parse(&text)?.with_generation(u128::from_le_bytes(random_bytes()));
        let name = &self.options.name;
        let files = &files.paths();
        let clone = ClonedDomain { name, uuid: self.uuid, files, is_isolated: false };
        let (definition, lacking) = Xml::parse(&text)?.of_clone(&clone);
        for device in lacking {
            errln!("{name} does not get {device}, which belongs to {}", self.original.name);
        }
        Ok(definition)
    }

    /// Takes the lock of the new VM, and stores the paths of its files.
    fn begin(&self, files: &Files) -> Result<Lock> {
        let mount = &files.disks[0].mount;
        let home = self.registry.volumes.iter().find(|volume| volume.has(mount));
        let home = home.with_context(|| format!("{} is down", mount.point.display()))?;
        let lock = Lock::try_on(home, self.uuid)?.context("another VM has its UUID")?;
        let vm = KnownVm {
            name: self.options.name.clone(),
            uuid: self.uuid.into(),
            disks: files.disks.iter().map(Disk::shown).collect(),
            exclusive: files.paths().into_iter().collect(),
            ..KnownVm::default()
        };
        let machine = home.host.clone();
        let copies = [machine.clone()].into();
        let phase = Phase::Unfinished;
        // Before any file: after a crash in between, nothing would lead to that.
        self.registry
            .create(home, VmRecord { vm, phase, machine, copies, ..VmRecord::default() })?;
        Ok(lock)
    }

    fn write_files(&self, files: &Files) -> Result<()> {
        let Original { disks, snapshot, saved, .. } = self.original;
        for (disk, clone) in disks.iter().zip(&files.disks) {
            let draft = clone.sibling(upkeep::unfinished_name(self.uuid, &clone.shown()));
            placement::clone_disk(disk, snapshot, &draft, false)?;
            owners::set(&draft.entry(), self.uuid)?;
            draft.rename(clone)?;
        }
        let kept = &saved.definition.files;
        let mut tpm = None;
        if self.options.keep_tpm && files.tpm.is_some() {
            tpm = kept.get(TPM).map(|bytes| tpm_as_file(bytes)).transpose()?;
        }
        // libvirt may be set to change no owners.
        let owner = Some(disks[0].handle()?.metadata()?.uid());
        // Without contents, a file is made at the definition.
        for (file, bytes) in [(&files.variables, kept.get(NVRAM)), (&files.tpm, tpm.as_ref())] {
            let (Some(file), Some(bytes)) = (file, bytes) else { continue };
            let is_new = state::create(&file.entry(), bytes, owner, Some(self.uuid))?;
            require!(is_new, Exists, "{} has just been created", file.shown());
        }
        // Before the definition: after a crash in between, it would name files that are gone.
        lunfs_mover::points::sync(&files.disks)
    }

    /// Creates it, and returns the paths of its disks. A failure leaves no file.
    fn create(&self) -> Result<Vec<String>> {
        let files = self.choose_files()?;
        let definition = self.definition(&files)?;
        let new = NewVm { name: self.options.name.clone(), definition, ..NewVm::default() };
        let lock = self.begin(&files)?;
        let created = self.write_files(&files).and_then(|()| {
            if self.options.keep_tpm {
                placement::replace_tpm(&new.definition, &self.original.saved.definition)?;
            }
            lunfs_vm::install(&new, Identity::New, Some(&lock))
        });
        if created.is_err()
            && let Err(why) = upkeep::discard(self.registry, self.uuid)
        {
            errln!("the timer removes its files: {why:#}");
        }
        created.map(|()| files.disks.iter().map(Disk::shown).collect())
    }
}

/// Clones a snapshot of a VM, or else the VM as it is now, by a snapshot of its own.
fn create(managed: &Managed, options: &CloneVm, uuid: &str) -> Result<Vec<String>> {
    let create = |disks: &[Disk], snapshot: &str, saved: &SavedVm| {
        let original = Original { name: &managed.vm.name, disks, snapshot, saved };
        NewDomain { options, registry: &managed.registry, uuid, original }.create()
    };
    if let Some(snapshot) = &options.snapshot {
        let snapshot = Snapshot::find(managed, snapshot)?;
        return create(&snapshot.disks, &snapshot.full_name, &snapshot.vm()?);
    }
    let source = snapshots::source_of(managed)?;
    let snapshot = format!("{TEMPORARY}clone");
    // A killed command may have left it.
    snapshots::discard(&source, &snapshot);
    let (saved, instant) = snapshots::take(managed, &source, &snapshot)?;
    let created = instant.stuck.map_or_else(|| create(&source.disks, &snapshot, &saved), Err);
    snapshots::discard(&source, &snapshot);
    created
}

/// Runs the command.
pub fn run(options: &CloneVm, json: bool) -> Result<()> {
    let CloneVm { vm, name, ha, .. } = options;
    let managed = Managed::for_task(vm, Task::Clone(name), Access::Change)?;
    super::ensure_valid_name(name)?;
    let new = Domain { name: name.clone(), uuid: placement::random_uuid() };
    lunfs_vm::ensure_unknown(&managed.registry, &new).context("nothing was done")?;
    let created = create(&managed, options, &new.uuid);
    let disks = created.with_context(|| format!("{vm} was not cloned"))?;
    if *ha {
        power::put_under_ha(name).with_context(|| format!("{name} exists, but is not under HA"))?;
    }
    let line = format!("{name} is a clone of {vm}; next: {}", power::start_command(name)?);
    super::print(json, ClonedVm { name: name.clone(), uuid: new.uuid, disks }, [line]);
    Ok(())
}
