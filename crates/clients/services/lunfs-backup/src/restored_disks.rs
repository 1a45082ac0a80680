//! Writes the disks of a backup.
//!
//! Each new disk is written as `NAME.partial`, with a role that keeps users away. All get their
//! names only when all are complete. An instant or mounted disk has the backup as its source.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::request;
use lunfs_api::source::{Description, Origin, Properties, SourceState, StoredDisk};
use lunfs_api::transfer::{Peer, Role, RoleKind, Traits, TransferStep, Version};
use lunfs_cli::backup::Restore as Options;
use lunfs_cli::backup::output::Lost;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::job;
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::LINEAGE_XATTR;
use lunfs_mover::import::data_from;
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::pipeline::{self, Piece};
use lunfs_mover::plan::{Delta, TEMPORARY, digest, plan};
use lunfs_mover::room::Room;
use lunfs_mover::target::{self, Target};
use lunfs_mover::traits::{self, Scope};
use lunfs_mover::{instant, pairs, snapshots};
use lunfs_operations::paths::if_disk;
use lunfs_operations::placement;
use lunfs_operations::stored::{Definition, Stored};
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::{Repository, is_damage};
use rustix::fs::OFlags;

use crate::catalogue::{Backup, Catalogue};
use crate::manifest::{Contents, Layout, Manifest, Proof, zeroes};
use crate::pin::Pins;
use crate::settings::Settings;
use crate::{damage, variables};

/// The attributes that each new disk has when it gets its name.
pub type Attributes<'a> = &'a [(&'a [u8], &'a str)];

/// Opens the backup that `find` chooses, and tells `status` of the damage that `work` meets.
pub fn with_backup(
    settings: &Settings,
    options: &Options,
    find: impl FnOnce(&Catalogue) -> Result<Backup>,
    work: impl FnOnce(&Restore<'_>) -> Result<()>,
) -> Result<()> {
    let repository = &settings.open()?;
    settings.reading(repository, options.no_lock, |lock| {
        let catalogue = Catalogue::load(repository)?;
        let backup = &find(&catalogue)?;
        let mut index = Index::load(repository)?;
        index.elsewhere = variables::elsewhere;
        let restore = Restore {
            backup,
            contents: backup.contents(&index),
            options,
            settings,
            lock,
            lost: RefCell::default(),
        };
        let result = work(&restore);
        damage::remember(&index);
        result.map_err(|why| {
            if !is_damage(&why) {
                return why;
            }
            damage::report(repository, backup, &why.root_cause().to_string());
            match options.keep_going {
                true => why,
                false => why.context(
                    "the backup is damaged (`lunfs backup restore --keep-going` saves the rest)",
                ),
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

/// Whether a range of a disk has this hash. One that cannot be read has not.
fn has_chunk(file: &File, range: Range<u64>, id: Id, zero: Id) -> Result<bool> {
    if id == zero && data_from(file, range.start, range.end)? == range.end {
        return Ok(true);
    }
    let mut bytes = vec![0; usize::try_from(range.end - range.start)?];
    Ok(pipeline::read(file, range.start, &mut bytes).is_ok() && Id::of(&bytes) == id)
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
pub struct Destination<'m> {
    pub stored: &'m Stored,
    pub layout: Layout,
    pub new: Disk,
}

/// A backup that is being restored.
pub struct Restore<'a> {
    pub backup: &'a Backup,
    pub contents: Contents<'a>,
    pub options: &'a Options,
    pub settings: &'a Settings,
    lock: Option<&'a Held<'a>>,
    /// What `--keep-going` has skipped.
    pub lost: RefCell<Vec<Lost>>,
}

impl Restore<'_> {
    /// The selected disks, without those of which `--keep-going` can save nothing.
    pub fn destinations<'m>(
        &self,
        wanted: Vec<(&'m Stored, Disk)>,
    ) -> Result<Vec<Destination<'m>>> {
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

    /// With `--keep-going`, notes damage instead of failing.
    pub fn tolerate<T>(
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

    /// Whether nothing of a disk is lost.
    pub fn is_exact(&self, stored: &Stored) -> bool {
        self.lost.borrow().iter().all(|lost| lost.path != stored.path)
    }

    /// Creates disks. `define` runs before any has its name.
    pub fn create(
        &self,
        targets: Vec<Destination<'_>>,
        state: &SourceState,
        attributes: Attributes<'_>,
        define: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let is_kept = *state == SourceState::Filling;
        if is_kept {
            self.warn_of_space(&targets)?;
        }
        // An anchor needs all data.
        let (copied, attached): (Vec<_>, Vec<_>) = targets
            .into_iter()
            .partition(|it| !self.options.instant || it.stored.is_anchored && is_kept);
        if attached.is_empty() {
            return self.copy_all(&copied, attributes, define);
        }
        self.copy_all(&copied, attributes, || Ok(()))?;
        let repository = self.contents.index.repository;
        let pins = pins(self.settings, repository, self.lock, self.options.rate.limit)?;
        self.attach_all(&pins, &attached, state, attributes, define)
    }

    /// Fails unless the chunks that these disks lack fit on their volumes. It compares them only if
    /// all chunks would not.
    pub fn ensure_room(&self, disks: &[(&Stored, &Disk)]) -> Result<()> {
        let fits = |compares: bool| {
            let mut sums = BTreeMap::<_, u64>::new();
            for (stored, disk) in disks {
                let layout = self.contents.layout(stored)?;
                let mut present = None;
                if compares && disk.exists()? {
                    present = Some(disk.open(OFlags::RDONLY | OFlags::DIRECT)?);
                }
                let sum = sums.entry(disk.mount.device).or_default();
                for (at, id) in layout.data() {
                    let range = at..layout.node.size.min(at + layout.chunk);
                    match &present {
                        Some(file) if has_chunk(file, range, id, Id::default())? => {}
                        _ => *sum += layout.chunk,
                    }
                }
                Room::for_warning(disk, *sum)?.ensure(*sum)?;
            }
            anyhow::Ok(())
        };
        fits(false).or_else(|_| fits(true))
    }

    /// Makes a disk equal to one of the backup. It fetches and writes only the chunks that differ.
    pub fn overwrite(&self, stored: &Stored, disk: &Disk) -> Result<()> {
        let layout = self.contents.layout(stored)?;
        let (size, chunk) = (layout.node.size, layout.chunk);
        let from = disk.handle()?.metadata()?.len();
        if from != size {
            let resized = disk.call(request::ResizeDiskFrom { path: disk.path(), from, size })?;
            resized.context("another command resizes it")?;
        }
        let job = Job::start(JobKind::Restore, &Disks::Reads(disk), &self.options.rate.options())?;
        let file = disk.open(OFlags::RDWR | OFlags::DIRECT)?;
        let room = Room::of(disk)?;
        let zero = zeroes(chunk);
        let correct = |(number, id): (u64, &Id)| {
            let at = number * chunk;
            let len = chunk.min(size - at);
            job.pace.advance(len, 0);
            if has_chunk(&file, at..at + len, *id, zero)? {
                return Ok(());
            }
            job.pace.admit(len)?;
            let piece = Piece { at, len, has_data: *id != zero };
            let mut bytes = Vec::new();
            if piece.has_data {
                bytes = self.contents.index.read(BlobKind::Data, *id)?;
                require!(bytes.len() as u64 == len, Unsupported, "a chunk has another size");
            }
            job.pace.advance(0, len);
            room.spend(piece, || pipeline::write(&file, piece, &bytes, false))
        };
        job.pace.begin(TransferStep::Copying, size);
        let written = pipeline::run((0..).zip(&layout.ids).map(Ok), correct, Ok);
        let synced = written.and_then(|()| Ok(file.sync_all()?));
        let shown = disk.shown();
        job.end(
            synced.with_context(|| format!("cannot restore {shown}")),
            format!("{shown} is restored"),
        )
        .map(drop)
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

    fn copy_all(
        &self,
        targets: &[Destination<'_>],
        attributes: Attributes<'_>,
        define: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut unnamed = Vec::new();
        for target @ Destination { stored, new, .. } in targets {
            // After an error, `ensure_free` refuses a disk that exists.
            if !self.is_complete(stored, new, false).unwrap_or(false) {
                ensure_free(new)?;
                unnamed.push(target);
            }
        }
        unnamed.iter().try_for_each(|target| self.copy(target))?;
        define()?;
        for Destination { new, .. } in unnamed {
            for (name, value) in attributes {
                new.partial().set_xattr(name, Some(value.as_bytes()))?;
            }
            new.partial().rename(new)?;
        }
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
        for Destination { new, .. } in targets.iter().filter(|target| target.stored.is_anchored) {
            // The deleted snapshot of the copy holds its data until the merge.
            job::run(&new.mount, request::StartMerge { path: new.path() })?;
            job::run(&new.mount, request::StartAnchor { path: new.path() })?;
        }
        Ok(())
    }

    /// Whether a restore of this backup has written all of a disk, which still has its role.
    fn is_complete(&self, stored: &Stored, disk: &Disk, may_skip: bool) -> Result<bool> {
        let peer = self.role(stored, may_skip).peer;
        Ok(disk.history()?.role.is_some_and(|role| role.is_complete && role.peer == peer))
    }

    /// Creates the disks with the backup as their source. An unchanged disk that an earlier run has
    /// made stays.
    fn attach_all(
        &self,
        pins: &Pins<'_>,
        targets: &[Destination<'_>],
        state: &SourceState,
        attributes: Attributes<'_>,
        define: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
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
        define()?;
        for Destination { stored, layout, new } in missing {
            let (node, data) = (&layout.node, Some(layout.data().count() as u64 * layout.chunk));
            let source = Description { data, ..pins.add(self.backup, stored, new)? };
            let is_kept = *state == SourceState::Filling;
            let lineage = stored.lineage_for(&new.shown()).filter(|_| is_kept);
            let all = attributes.iter().copied().chain(lineage.map(|it| (LINEAGE_XATTR, it)));
            let properties = Properties {
                state: state.clone(),
                access: Some((node.uid, node.gid, node.mode)),
                serial: Some(stored.serial.clone()),
                is_raw: stored.is_raw,
                boot_trace: stored.boot_trace.clone(),
                attributes: all.map(|(name, value)| (name.into(), value.into())).collect(),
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
        Ok(())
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
    pub fn definition(&self, manifest: &Manifest) -> Result<Option<Definition>> {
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
}
