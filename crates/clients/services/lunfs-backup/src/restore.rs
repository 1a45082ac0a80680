//! `lunfs backup restore` and `lunfs backup mount`.

use anyhow::{Context, Result};
use lunfs_api::source::SourceState;
use lunfs_cli::backup::output::{Lost, Restored};
use lunfs_cli::backup::{Mount, Restore as Options};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_operations::placement::{self, Beside};
use lunfs_operations::restore::complete_state;
use lunfs_operations::stored::{DEFINITION, Definition, NVRAM, Stored};
use lunfs_operations::{SavedVm, power};
use lunfs_restic::repository::Damage;
use lunfs_rules::advice;
use lunfs_sys::text::decode;
use lunfs_vm::Identity;
use lunfs_vm::{NewVm, proxmox};

use crate::catalogue::Catalogue;
use crate::manifest::{MANIFEST, Manifest, chunk_for, unless_lost};
use crate::restored_disks::{Restore, with_backup};
use crate::restored_vm::RestoredVm;
use crate::settings::Settings;

/// Offers the disks of a backup without copying them.
pub fn mount(
    settings: &Settings,
    Mount { backup, path, file, writable, no_lock }: &Mount,
) -> Result<()> {
    let (backup, to, file) = (backup.clone(), Some(path.clone()), file.clone());
    let state = if *writable { SourceState::Mounted } else { SourceState::MountedReadOnly };
    let options =
        Options { backup, to, file, no_lock: *no_lock, instant: true, ..Options::default() };
    restore(settings, &options, &state)
}

/// Restores the disks, and the definition of a VM.
pub fn run(settings: &Settings, options: &Options) -> Result<()> {
    restore(settings, options, &SourceState::Filling)
}

fn restore(settings: &Settings, options: &Options, state: &SourceState) -> Result<()> {
    let find = |catalogue: &Catalogue| catalogue.find(&options.backup).cloned();
    with_backup(settings, options, find, |restore| restore.run(state))
}

/// The domain that `--register` adds. Fails if another VM has its name or its UUID.
fn new_domain(vm: Option<&Definition>) -> Result<NewVm> {
    let text = vm.map(|vm| vm.text(DEFINITION)).transpose()?.flatten();
    let (vm, text) = vm.zip(text).context("--register needs the backup of a domain of libvirt")?;
    let new = NewVm { name: vm.name.clone(), definition: text.into(), ..NewVm::default() };
    lunfs_vm::reserve(&new).map(|()| new)
}

impl Restore<'_> {
    fn run(&self, state: &SourceState) -> Result<()> {
        let Restore { options, settings, .. } = self;
        let is_kept = *state == SourceState::Filling;
        let manifest = self.tolerate(MANIFEST, None, self.contents.manifest())?;
        let manifest = manifest.map_or_else(|| self.guess(), Ok)?;
        let vm = if is_kept { self.definition(&manifest)? } else { None };
        let new_vm = RestoredVm::plan(vm.as_ref(), options, self.backup.id)?;
        let domain = (options.register && new_vm.is_none()).then(|| new_domain(vm.as_ref()));
        let domain = domain.transpose().context("nothing was restored")?;
        let targets = self.destinations(match &new_vm {
            Some(new_vm) => new_vm.targets(&manifest)?,
            None => placement::targets(&manifest.disks, &options.file, options.to.as_deref())?,
        })?;
        let wanted = Vec::from_iter(targets.iter().map(|it| (it.stored, it.new.clone())));
        let pairs = Vec::from_iter(wanted.iter().map(|(stored, new)| (*stored, new)));
        new_vm.iter().try_for_each(|new_vm| new_vm.reserve(&pairs))?;
        let mut beside = None;
        let created = self.create(targets, state, &[], || {
            if let (Some(vm), None) = (&vm, &new_vm) {
                beside = self.define_beside(vm, &pairs)?;
            }
            Ok(())
        });
        created.inspect_err(|_| new_vm.iter().for_each(RestoredVm::say_unfinished))?;
        if let (Some(domain), Some(path)) = (&domain, &beside) {
            let definition = std::fs::read_to_string(decode(path))?;
            let new = NewVm { definition, ..domain.clone() };
            let installed = lunfs_vm::install(&new, Identity::New, None);
            installed
                .with_context(|| format!("its disks are complete, but {path} is not defined"))?;
        }
        let next = match (&new_vm, &beside, manifest.vmid) {
            _ if let Some(domain) = &domain => {
                format!("next: {}", power::start_command(&domain.name)?)
            }
            (Some(new_vm), ..) => format!("next: {}", proxmox::start_command(new_vm.vmid)),
            (_, Some(path), Some(_)) => format!("{path} is the configuration for Proxmox VE"),
            (_, Some(path), None) => format!(
                "{path} is the definition in the backup; `lunfs vm restore` makes a VM of a backup"
            ),
            (None, None, _) => String::new(),
        };
        let definition = new_vm.map(|new_vm| new_vm.release(&pairs)).transpose()?.or(beside);
        let disks: Vec<String> = pairs.iter().map(|(_, new)| new.shown()).collect();
        let mut text: String =
            pairs.iter().map(|(stored, new)| self.line(stored, new, is_kept)).collect();
        let (id, lost) = (self.backup.id, self.lost.take());
        text.extend(lost.iter().map(|Lost { path, range, why }| match range {
            Some([at, end]) => format!("lost: {} bytes at {at} of {path}, now zeroes\n", end - at),
            None => format!("lost or in doubt: {path}: {why}\n"),
        }));
        text.push_str(&next);
        settings
            .print(&Restored { id: id.to_string(), disks, definition, lost: lost.clone() }, &text);
        if !lost.is_empty() {
            return Err(Damage(format!("{} parts are lost or in doubt", lost.len())).into());
        }
        Ok(())
    }

    fn line(&self, stored: &Stored, new: &Disk, is_kept: bool) -> String {
        let as_of = stored.as_of.and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
        let (disk, time) = (new.shown(), format!("{:.0}", as_of.unwrap_or(self.backup.time)));
        match (is_kept, self.options.instant) {
            (false, _) => format!("{disk} shows the backup of {time}, until `lunfs disk delete`\n"),
            (_, true) => format!(
                "{disk} is usable, as of {time}; {fill} waits for its data\n",
                fill = advice!("lunfs disk fill {}", disk)
            ),
            _ if self.is_exact(stored) => format!("{disk} is restored, as of {time}\n"),
            _ => format!("{disk} is restored as far as possible, as of {time}\n"),
        }
    }

    /// What the snapshot tells of a lost manifest.
    fn guess(&self) -> Result<Manifest> {
        let disk = |path: &str| {
            // `Contents::layout` refuses a disk without the size of its chunks.
            let chunk = self.contents.node(path).and_then(|node| chunk_for(node.size)).unwrap_or(0);
            Stored { path: path.into(), named: Some(path.into()), chunk, ..Stored::default() }
        };
        let if_there = |path| -> Result<Option<String>> {
            Ok(unless_lost(self.contents.node(path))?.map(|_| self.backup.name.clone()))
        };
        let disks = self
            .backup
            .pin()
            .map_or_else(|| self.backup.disks().map(disk).collect(), |(path, _)| vec![disk(path)]);
        let (domain, nvram) = (if_there(DEFINITION)?, if_there(NVRAM)?);
        Ok(Manifest { disks, domain, nvram, ..Manifest::default() })
    }

    /// Writes the files of a VM beside its disks, and returns the path of its definition.
    fn define_beside(
        &self,
        definition: &Definition,
        disks: &[(&Stored, &Disk)],
    ) -> Result<Option<String>> {
        if disks.is_empty() {
            return Ok(None);
        }
        let (stem, version) = (&definition.name, &self.backup.id.to_string());
        let beside = Beside { definition, stem, disks, version };
        let path = beside.write_all()?;
        if self.options.to.is_none() && path.is_some() && definition.vmid.is_none() {
            // The VM may still have its own definition.
            let saved = SavedVm {
                definition: definition.clone(),
                disks: Vec::new(),
                is_frozen: false,
                record: None,
            };
            complete_state(&saved)?;
        }
        let has_own_tpm = placement::install_tpm(definition, &beside.path("tpm"))?;
        require!(has_own_tpm || !self.options.register, Exists, "do that, and repeat the command");
        Ok(path)
    }
}
