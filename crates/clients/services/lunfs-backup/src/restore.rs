//! `lunfs backup restore` and `lunfs backup mount`.
//!
//! Each disk is written as `NAME.partial`, with a role that keeps users away. All get their names
//! only when all are complete. An instant or mounted disk has the backup as its source instead.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::source::{Description, Origin, Properties, SourceState, StoredDisk};
use lunfs_api::transfer::{Peer, Role, RoleKind, Traits, TransferStep, Version};
use lunfs_cli::backup::output::{Lost, Restored};
use lunfs_cli::backup::{Mount, Restore as Options};
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::LINEAGE_XATTR;
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::pipeline::{self, Piece};
use lunfs_mover::plan::{Delta, TEMPORARY, digest, plan};
use lunfs_mover::room::Room;
use lunfs_mover::target::{self, Target};
use lunfs_mover::traits::{self, Scope};
use lunfs_mover::{instant, pairs, snapshots};
use lunfs_operations::paths::if_disk;
use lunfs_operations::placement::{self, Beside};
use lunfs_operations::power;
use lunfs_operations::stored::{DEFINITION, Definition, NVRAM, Stored};
use lunfs_restic::format::BlobKind;
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::{Damage, Repository, is_damage};
use lunfs_rules::advice;
use lunfs_sys::text::decode;
use lunfs_vm::Identity;
use lunfs_vm::libvirt;
use lunfs_vm::{NewVm, proxmox};

use crate::catalogue::{Backup, Catalogue};
use crate::manifest::{Contents, Layout, MANIFEST, Manifest, Proof, chunk_for, unless_lost};
use crate::pin::Pins;
use crate::restored_vm::RestoredVm;
use crate::settings::Settings;
use crate::{damage, variables};

/// Offers the disks of a backup without copying them.
pub fn mount(
    settings: &Settings,
    Mount { backup, path, file, writable, no_lock }: &Mount,
) -> Result<()> {
    let (backup, to, file) = (backup.clone(), Some(path.clone()), file.clone());
    let state = if *writable { SourceState::Mounted } else { SourceState::MountedReadOnly };
    restore(
        settings,
        &Options {
            backup,
            to,
            file,
            rate: Rate::default(),
            waiting: Waiting::default(),
            no_lock: *no_lock,
            instant: true,
            keep_going: false,
            vmid: None,
            storage: None,
            register: false,
        },
        &state,
    )
}

/// Restores the disks, and the definition of a VM.
pub fn run(settings: &Settings, options: &Options) -> Result<()> {
    restore(settings, options, &SourceState::Filling)
}

fn restore(settings: &Settings, options: &Options, state: &SourceState) -> Result<()> {
    let repository = &settings.open()?;
    settings.reading(repository, options.no_lock, |lock| {
        let catalogue = Catalogue::load(repository)?;
        let backup = catalogue.find(&options.backup)?;
        let mut index = Index::load(repository)?;
        index.elsewhere = variables::elsewhere;
        let restore = Restore {
            backup,
            contents: backup.contents(&index),
            options,
            lost: RefCell::default(),
        };
        let result = restore.run(settings, lock, state);
        damage::remember(&index);
        result.map_err(|why| {
            if !is_damage(&why) {
                return why;
            }
            damage::report(repository, backup, &why.root_cause().to_string());
            match options.keep_going {
                true => why,
                false => {
                    why.context("the backup is damaged (`restore --keep-going` saves the rest)")
                }
            }
        })
    })
}

fn pins<'a>(
    settings: &Settings,
    repository: &'a Repository,
    lock: Option<&'a Held<'a>>,
    rate: Option<u64>,
) -> Result<Pins<'a>> {
    let variables =
        (!variables::is_configured(repository)).then(|| settings.variables()).transpose()?;
    if variables.is_some() {
        let advice = variables::advice();
        errln!("only this machine can read the repository, until it restarts: {advice}");
    }
    if lock.is_none() {
        errln!("the backup is not pinned: do not let restic forget it while a disk needs it");
    }
    Ok(Pins { repository, lock, variables, rate })
}

/// The domain that `--register` adds. Fails if another VM has its name or its UUID.
fn new_domain(vm: Option<&Definition>) -> Result<NewVm> {
    let text = vm.map(|vm| vm.text(DEFINITION)).transpose()?.flatten();
    let (vm, text) = vm.zip(text).context("--register needs the backup of a domain of libvirt")?;
    let new = NewVm { name: vm.name.clone(), definition: text.into(), ..NewVm::default() };
    lunfs_vm::reserve(&new).map(|()| new)
}

fn ensure_free(new: &Disk) -> Result<()> {
    require!(
        !new.exists()?,
        Exists,
        "{} exists, and nothing is overwritten. Move it aside, or name another place with --to",
        new.shown()
    );
    Ok(())
}

/// A disk of the backup, and the disk that it becomes.
struct Destination<'m> {
    stored: &'m Stored,
    layout: Layout,
    new: Disk,
}

struct Restore<'a> {
    backup: &'a Backup,
    contents: Contents<'a>,
    options: &'a Options,
    lost: RefCell<Vec<Lost>>,
}

impl Restore<'_> {
    fn run(&self, settings: &Settings, lock: Option<&Held<'_>>, state: &SourceState) -> Result<()> {
        let options = self.options;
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
        if is_kept {
            self.warn_of_space(&targets)?;
        }
        let pairs = Vec::from_iter(targets.iter().map(|target| (target.stored, &target.new)));
        new_vm.iter().try_for_each(|new_vm| new_vm.reserve(&pairs))?;
        let define = || match (&vm, &new_vm) {
            (Some(vm), None) => self.define_beside(vm, &pairs),
            _ => Ok(None),
        };
        let beside = if options.instant {
            let pins = pins(settings, self.contents.index.repository, lock, options.rate.limit);
            pins.and_then(|pins| self.attach_all(&pins, &targets, state, define))
        } else {
            self.copy_all(&targets, define)
        };
        let beside = beside.inspect_err(|_| new_vm.iter().for_each(RestoredVm::say_unfinished))?;
        if let (Some(domain), Some(path)) = (&domain, &beside) {
            let definition = std::fs::read_to_string(decode(path))?;
            lunfs_vm::install(&NewVm { definition, ..domain.clone() }, Identity::New, None)
                .with_context(|| {
                    format!(
                        "its disks are complete; remove the cause, and run `{}`",
                        libvirt::define_command(path)
                    )
                })?;
        }
        let next = match (&new_vm, &beside, manifest.vmid) {
            _ if let Some(domain) = &domain => {
                format!("next: {}", power::start_command(&domain.name)?)
            }
            (Some(new_vm), ..) => format!("next: {}", proxmox::start_command(new_vm.vmid)),
            (_, Some(path), Some(_)) => format!("{path} is the configuration for Proxmox VE"),
            (_, Some(path), None) => format!("next: {}", libvirt::define_command(path)),
            (None, None, _) => String::new(),
        };
        let definition = new_vm.map(|new_vm| new_vm.release(&pairs)).transpose()?.or(beside);
        let disks: Vec<String> = targets.iter().map(|target| target.new.shown()).collect();
        let mut text: String = targets.iter().map(|target| self.line(target, is_kept)).collect();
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

    /// The selected disks, without those of which `--keep-going` can save nothing.
    fn destinations<'m>(&self, wanted: Vec<(&'m Stored, Disk)>) -> Result<Vec<Destination<'m>>> {
        let mut targets = Vec::new();
        for (stored, new) in wanted {
            let layout = self.tolerate(&stored.path, None, self.contents.layout(stored))?;
            let Some(layout) = layout else { continue };
            // A pin would not keep the chunks that restic has cut out.
            if self.options.instant || layout.proof != Proof::Cut {
                self.tolerate(&stored.path, None, layout.ensure_whole())?;
            }
            targets.push(Destination { stored, layout, new });
        }
        Ok(targets)
    }

    fn line(&self, Destination { stored, new, .. }: &Destination<'_>, is_kept: bool) -> String {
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

    /// With `--keep-going`, notes damage instead of failing.
    fn tolerate<T>(
        &self,
        path: &str,
        range: Option<[u64; 2]>,
        result: Result<T>,
    ) -> Result<Option<T>> {
        let why = match result {
            Err(why) if self.options.keep_going && is_damage(&why) => format!("{why:#}"),
            result => return result.map(Some).with_context(|| path.to_owned()),
        };
        let mut lost = self.lost.borrow_mut();
        let last =
            lost.last_mut().filter(|last| last.path == path).and_then(|last| last.range.as_mut());
        match last.zip(range) {
            Some((last, [at, end])) if last[1] == at => last[1] = end,
            _ => lost.push(Lost { path: path.into(), range, why }),
        }
        Ok(None)
    }

    fn is_exact(&self, stored: &Stored) -> bool {
        self.lost.borrow().iter().all(|lost| lost.path != stored.path)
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

    /// Only warns, since a chunk counts as a whole, however little data it has.
    fn warn_of_space(&self, targets: &[Destination<'_>]) -> Result<()> {
        let mut sums = BTreeMap::<_, u64>::new();
        for Destination { stored, layout, new } in targets {
            let is_thick = stored.traits.as_ref().is_some_and(|traits| traits.is_thick);
            let sum = sums.entry(new.mount.device).or_default();
            *sum += if is_thick {
                layout.node.size
            } else {
                layout.data().count() as u64 * layout.chunk
            };
            if let Err(why) = Room::for_warning(new, *sum)?.ensure(*sum) {
                errln!("it may not fit: at most, {why}");
            }
        }
        Ok(())
    }

    /// Copies the disks, and returns the result of `define`.
    fn copy_all<T>(
        &self,
        targets: &[Destination<'_>],
        define: impl Fn() -> Result<T>,
    ) -> Result<T> {
        let mut unnamed = Vec::new();
        for target @ Destination { stored, new, .. } in targets {
            // After an error, `ensure_free` refuses a disk that exists.
            if !self.is_complete(stored, new, false).unwrap_or(false) {
                ensure_free(new)?;
                unnamed.push(target);
            }
        }
        unnamed.iter().try_for_each(|target| self.copy(target))?;
        let defined = define()?;
        unnamed.iter().try_for_each(|target| target.new.partial().rename(&target.new))?;
        // Last: after a crash before this, the same command finds them by their roles.
        for Destination { stored, new, .. } in targets {
            let is_own =
                self.is_complete(stored, new, false)? || self.is_complete(stored, new, true)?;
            require!(is_own, Failed, "{} was replaced or promoted during its restore", new.shown());
            snapshots::discard(new, |_| true)?;
            let lineage = stored.lineage_for(&new.shown()).filter(|_| self.is_exact(stored));
            new.set_xattr(LINEAGE_XATTR, lineage.map(str::as_bytes))?;
            if lineage.is_some() {
                pairs::mark_restored(new)?;
            }
        }
        targets.iter().try_for_each(|target| target.new.set_role(None, None))?;
        targets
            .iter()
            .filter_map(|target| traits::allocate(&target.new, false))
            .for_each(|why| errln!("{why}"));
        Ok(defined)
    }

    /// Whether a restore of this backup has written all of a disk, which still has its role.
    fn is_complete(&self, stored: &Stored, disk: &Disk, may_skip: bool) -> Result<bool> {
        let peer = self.role(stored, may_skip).peer;
        Ok(disk.history()?.role.is_some_and(|role| role.is_complete && role.peer == peer))
    }

    /// Creates the disks with the backup as their source, and returns the result of `define`. An
    /// unchanged disk that an earlier run has made stays.
    fn attach_all<T>(
        &self,
        pins: &Pins<'_>,
        targets: &[Destination<'_>],
        state: &SourceState,
        define: impl Fn() -> Result<T>,
    ) -> Result<T> {
        let mut missing = Vec::new();
        for target @ Destination { stored, layout, new } in targets {
            // After an error, `ensure_free` refuses a disk that exists.
            let found = new
                .source()
                .unwrap_or_default()
                .filter(|needed| needed.is_unchanged && needed.state == *state);
            let tree = self.backup.snapshot.tree.to_string();
            let description = found.and_then(|needed| needed.description);
            let origin = description.map(|description| description.origin);
            let is_same = |source: &StoredDisk| source.tree == tree && source.path == stored.path;
            if !matches!(origin, Some(Origin::Backup(source)) if is_same(&source)) {
                ensure_free(new)?;
                // Otherwise its guest would hang much later.
                layout.ensure_present(self.contents.index).with_context(|| stored.path.clone())?;
                missing.push(target);
            }
        }
        let defined = define()?;
        for Destination { stored, layout, new } in missing {
            let (node, data) = (&layout.node, Some(layout.data().count() as u64 * layout.chunk));
            let source = Description { data, ..pins.add(self.backup, stored, new)? };
            let is_kept = *state == SourceState::Filling;
            let lineage = stored.lineage_for(&new.shown()).filter(|_| is_kept);
            let properties = Properties {
                state: state.clone(),
                access: Some((node.uid, node.gid, node.mode)),
                serial: Some(stored.serial.clone()),
                is_raw: stored.is_raw,
                boot_trace: stored.boot_trace.clone(),
                attributes: Vec::from_iter(
                    lineage.map(|lineage| (LINEAGE_XATTR.into(), lineage.into())),
                ),
            };
            instant::create(new, &source, properties, || pins.remove(&source))?;
            if lineage.is_some() {
                pairs::mark_restored(new)?;
            }
            if let Some(all) = stored.traits.as_ref().filter(|_| is_kept) {
                traits::apply(all, new, Scope::Other)?;
                new.call(lunfs_api::request::Sync)?;
            }
        }
        Ok(defined)
    }

    /// No restore may resume after ranges that another has skipped.
    fn role(&self, stored: &Stored, may_skip: bool) -> Role {
        let (id, path) =
            (self.backup.id, format!("{}{}", if may_skip { "?" } else { "" }, stored.path));
        let peer =
            Peer { id: digest(&format!("{id}{path}")), path: format!("the backup {}", id.short()) };
        Role { kind: RoleKind::Copying, peer: Some(peer), ..Role::default() }
    }

    fn copy(&self, Destination { stored, layout, new }: &Destination<'_>) -> Result<()> {
        let partial = &new.partial();
        let may_skip = self.options.keep_going;
        let (node, role) = (&layout.node, self.role(stored, may_skip));
        let earlier = if_disk(partial.history())?.and_then(|history| history.role?.peer);
        // A restore that may skip ranges neither is resumed nor resumes another.
        let was = |may_skip| earlier == self.role(stored, may_skip).peer;
        if was(true) || may_skip && was(false) {
            partial.delete()?;
        }
        let lineage = role.peer.clone().unwrap_or_default().id;
        target::create(partial, &lineage, &role)?;
        let job = Job::start(
            JobKind::Restore,
            &Disks::Writes(partial, None),
            &self.options.rate.options(),
        )?;
        let version =
            [Version { name: format!("{TEMPORARY}restore"), created: (0, 0), size: node.size }];
        let write = || {
            let mut target = Target::new(partial, &job, &lineage)?;
            for delta in plan(&lineage, &version, &version, &target.state()?) {
                self.write(&mut target, &delta, &stored.path, layout)?;
            }
            match &stored.traits {
                Some(all) => traits::apply(all, partial, Scope::Other)?,
                None => {
                    let known =
                        Traits { access: (node.uid, node.gid, node.mode), ..Traits::default() };
                    traits::set_access(&known, partial, Scope::Other)?;
                }
            }
            partial.set_identity(
                Some(stored.serial.clone()).filter(|serial| !serial.is_empty()),
                stored.is_raw,
            )?;
            partial.set_boot_trace(&stored.boot_trace)?;
            target.complete()
        };
        let shown = partial.shown();
        let written = write().with_context(|| {
            format!("{shown} is unfinished (the same command resumes it; or delete it)")
        });
        job.end(written, format!("{shown} is complete")).map(drop)
    }

    fn write(
        &self,
        target: &mut Target<'_>,
        delta: &Delta,
        path: &str,
        layout: &Layout,
    ) -> Result<()> {
        let (index, chunk, pace) = (self.contents.index, layout.chunk, &target.job.pace);
        let chunks = || layout.data().filter(|(at, _)| *at >= delta.offset);
        pace.begin(TransferStep::Copying, chunks().count() as u64 * chunk);
        target.apply(delta, |to, progress| {
            let write = |(at, id): (u64, _)| {
                let (read, len) =
                    (index.read(BlobKind::Data, id), chunk.min(delta.version.size - at));
                if let Ok(bytes) = &read {
                    require!(
                        bytes.len() as u64 == len,
                        Unsupported,
                        "a chunk has another size: use restic"
                    );
                    let write = || pipeline::write_sparse(&to.file, at, bytes);
                    to.room.spend(Piece { at, len, has_data: true }, write)?;
                }
                pace.advance(chunk, len);
                Ok(([at, at + len], read.map(drop)))
            };
            let admit = |_: &_| pace.admit(chunk);
            pipeline::run_paced(chunks().map(Ok), admit, write, |(range, read)| {
                self.tolerate(path, Some(range), read)?;
                progress.reach(range[1])
            })
        })
    }

    /// Reads what the VM of a backup has besides its disks.
    fn definition(&self, manifest: &Manifest) -> Result<Option<Definition>> {
        let name = manifest.domain.clone().or(manifest.vmid.map(|vmid| vmid.to_string()));
        let files = &self.options.file;
        let Some(name) = name else { return Ok(None) };
        if !files.is_empty()
            && placement::selected(&manifest.disks, files)?.len() < manifest.disks.len()
        {
            errln!("the definition of the VM is restored only with all of its disks");
            return Ok(None);
        }
        let mut files = BTreeMap::new();
        for path in manifest.small_files() {
            let read = self.contents.file(path, manifest.files.get(path));
            files.extend(self.tolerate(path, None, read)?.map(|bytes| (path.into(), bytes)));
        }
        Ok(Some(Definition { name, vmid: manifest.vmid, files }))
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
        let beside = Beside { definition, stem, disks, version, write: placement::write_new };
        let path = beside.write_all()?;
        let has_own_tpm = placement::install_tpm(definition, &beside.path("tpm"))?;
        require!(has_own_tpm || !self.options.register, Exists, "do that, and repeat the command");
        Ok(path)
    }
}
