//! One disk of an import. It has the role of a copy until it has its name, and then keeps the
//! identity of its source, by which a repeated command knows it.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::request;
use lunfs_api::source::{Description, Origin, Properties, SourceState, VmwareDisk};
use lunfs_api::transfer::{Peer, Pending, Role, RoleKind, TransferStep, Version};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::job;
use lunfs_client::terminal::out::errln;
use lunfs_format::Feature;
use lunfs_format::xattr::{IMPORTED_VM_XATTR, IMPORTED_XATTR, LINEAGE_XATTR};
use lunfs_image::survey::VmDisk;
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::plan::{TEMPORARY, digest, id_of};
use lunfs_mover::room::Room;
use lunfs_mover::target::{self, Target};
use lunfs_mover::{instant, snapshots};
use lunfs_rules::advice;

use super::inspect::{self, BASE_SNAPSHOT, milestone_name, whole_identity};
use super::layout::base_path;
use super::order::Mode;
use super::stages::{Kept, Level, Stage, plan};
use super::{VmImport, ids, places};
use crate::chains::{self, Copy};
use crate::partial::temporary_file;

/// The import of one disk: of the VM, or a base of its linked clones.
pub struct Transfer<'a> {
    import: &'a VmImport<'a>,
    from: &'a inspect::Disk,
    pub to: Disk,
    /// An earlier run has given it its name.
    pub is_named: bool,
    /// Stands for this disk, whatever its contents.
    peer: Peer,
    /// Stands for this disk in the present state of all disks of the VM, which belong together.
    identity: String,
    is_base: bool,
    /// The disk of which it begins as a clone.
    base: Option<Box<Transfer<'a>>>,
}

impl<'a> Transfer<'a> {
    /// The disk at `index` in the VM, if `to` is that.
    pub fn of_vm(import: &'a VmImport<'a>, index: usize, to: Disk) -> Result<Transfer<'a>> {
        let (from, is_named) = (&import.vm.disks[index], to.exists()?);
        let (peer, state) = match from.opened.top.first().filter(|_| from.is_shared) {
            // By its whole path, so that a copy of a cluster never gets the disk of its original.
            Some(top) => {
                let path = import.vm.sources().shown(top);
                (Peer { id: digest(&path), path }, whole_identity(&from.opened))
            }
            None => (ids::peer(import.vm.inventory, &import.vm.found, index), import.state()),
        };
        let identity = digest(&(state + &peer.id));
        Ok(Transfer { import, from, to, is_named, peer, identity, is_base: false, base: None })
    }

    /// The disk at `index` in the VM, if an earlier run has left any of it.
    pub fn begun(import: &'a VmImport<'a>, index: usize) -> Result<Option<Transfer<'a>>> {
        let to = places::begun(&import.layout.disks[index])?;
        to.map(|to| Transfer::of_vm(import, index, to)).transpose()
    }

    /// Finds a place for the disk at `index` in the VM.
    pub fn placed(import: &'a VmImport<'a>, index: usize) -> Result<Transfer<'a>> {
        let (to, base) =
            Transfer::place(import, &import.layout.disks[index], &import.vm.disks[index])?;
        Ok(Transfer { base, ..Transfer::of_vm(import, index, to)? })
    }

    fn of_base(import: &'a VmImport<'a>, from: &'a inspect::Disk) -> Result<Box<Transfer<'a>>> {
        let (to, base) = Transfer::place(import, &base_path(&import.order.to, from), from)?;
        let (identity, is_named) = (whole_identity(&from.opened), to.exists()?);
        let path = import.vm.sources().shown(from.opened.links.last().expect("a base has links"));
        let peer = Peer { id: identity.clone(), path };
        Ok(Transfer { import, from, to, is_named, peer, identity, is_base: true, base }.into())
    }

    /// Returns the place of a disk, and its base if it is new and has one on that volume.
    fn place(
        import: &'a VmImport<'a>,
        path: &Path,
        from: &'a inspect::Disk,
    ) -> Result<(Disk, Option<Box<Transfer<'a>>>)> {
        if let Some(begun) = places::begun(path)? {
            return Ok((begun, None));
        }
        let base = from.base.as_ref().filter(|_| import.order.mode != Mode::Instant);
        let base = base.map(|base| Transfer::of_base(import, base)).transpose()?;
        let to =
            places::place(&import.order.to, path, from.data, base.as_ref().map(|base| &base.to))?;
        let base = base.filter(|base| base.to.mount.device == to.mount.device);
        Ok((to, base))
    }

    fn keeps_snapshots(&self) -> bool {
        self.is_base || self.import.order.adjustments.with_snapshots
    }

    /// Whether all its links can be read.
    fn is_final(&self) -> bool {
        self.is_base || self.import.vm.sign_of_life.is_none()
    }

    /// Why a file of an earlier run cannot stay. `is_whole`: that run has left all disks.
    pub fn conflict(&self, is_whole: bool) -> Result<Option<String>> {
        let (to, shown) = (&self.to, self.to.shown());
        if !self.is_named {
            let why = format!("{shown}.partial has a part already: omit --instant, or delete that");
            return Ok((!self.is_copied() && to.partial().exists()?).then_some(why));
        }
        let is_same = self.has_identity()? && self.is_final();
        if self.from.is_shared {
            let why = format!(
                "{shown} exists, and is no import of the shared disk {} as it is now. Give the \
                 source as before, or another --to",
                self.peer.path
            );
            return Ok((!is_same).then_some(why));
        }
        let owner = to.xattr(IMPORTED_VM_XATTR)?;
        if !is_same && owner.is_some_and(|owner| owner != self.key().as_bytes()) {
            return Ok(Some(format!(
                "{shown} belongs to another VM: give another --name or --vmid"
            )));
        }
        let source = if is_same { to.source()? } else { None };
        let why = if !is_same {
            "is no import of the VM as it is now"
        } else if !is_whole && !source.as_ref().is_some_and(|source| source.is_unchanged) {
            "may have been written, while another disk of the VM is gone"
        } else if self.keeps_snapshots() && self.lacks_snapshots()? {
            "lacks the snapshots"
        } else {
            let why = format!(
                "{shown} still needs its source: {fill} waits",
                fill = advice!("lunfs disk fill {}", shown)
            );
            let is_instant = self.import.order.mode == Mode::Instant;
            return Ok((source.is_some() && !is_instant).then_some(why));
        };
        Ok(Some(format!("{shown} exists, and {why}. Give another --name or --vmid")))
    }

    fn lacks_snapshots(&self) -> Result<bool> {
        let versions = self.to.history()?.versions;
        let lacks = |kept: &Kept| versions.iter().all(|version| version.name != kept.name);
        Ok(self.from.snapshots.iter().any(lacks))
    }

    /// Whether it was imported from this disk, as the VM is now.
    pub fn has_identity(&self) -> Result<bool> {
        Ok(self.to.xattr(IMPORTED_XATTR)?.as_deref() == Some(self.identity.as_bytes()))
    }

    /// Whether this run copies its data.
    pub fn is_copied(&self) -> bool {
        let may_be_instant = !self.from.opened.top.is_empty() && !self.from.is_shared;
        !self.is_named && (self.import.order.mode != Mode::Instant || !may_be_instant)
    }

    /// The disk and the snapshot with all that is copied.
    pub fn latest(&self) -> (Disk, Option<String>) {
        let from = &self.from.opened;
        match self.is_named {
            true => (self.to.clone(), None),
            false => (self.to.partial(), Some(milestone_name(from, from.chain.depth()))),
        }
    }

    /// Makes the partial disk a clone of its base, and returns the bytes that were read for that.
    fn begin_as_clone(&self, base: &Transfer<'_>, role: &Role) -> Result<u64> {
        let (shown, depth) = (base.to.shown(), base.from.opened.chain.depth());
        // Another disk of this VM may have brought it meanwhile.
        let is_there = base.to.exists()?;
        let bytes = if is_there { 0 } else { base.copy()? };
        require!(
            !is_there || base.has_identity()? && !base.lacks_snapshots()?,
            Invalid,
            "{shown} is no longer the base that was imported: delete it, which its clones outlive"
        );
        base.name(is_there)?;
        // The role says that the milestone lacks only its snapshot.
        let version = id_of(&self.peer.id, &self.levels(&self.from.opened)[depth - 1].milestone);
        let pending = Some(Pending { version, base: None, offset: self.from.opened.size });
        places::clone(&base.to, Some(BASE_SNAPSHOT), &base.identity, &self.to.partial(), |new| {
            new.set_xattr(LINEAGE_XATTR, Some(self.peer.id.as_bytes()))?;
            new.set_role(Some(&Role { pending, ..role.clone() }), None)
        })?;
        Ok(bytes)
    }

    /// Brings the partial disk to the last readable link, and returns the bytes that were read.
    pub fn copy(&self) -> Result<u64> {
        assert!(self.is_copied(), "only an unnamed disk is reset, and loses snapshots");
        let (partial, lineage) = (self.to.partial(), &self.peer.id);
        let role =
            Role { kind: RoleKind::Copying, peer: Some(self.peer.clone()), ..Role::default() };
        let of_base =
            self.base.as_ref().map(|base| self.begin_as_clone(base, &role)).transpose()?;
        target::create(&partial, lineage, &role)?;
        let job = Job::start(
            JobKind::Import,
            &Disks::Writes(&partial, None),
            &self.import.order.options,
        )?;
        let done = Target::new(&partial, &job, lineage).and_then(|target| self.fill(target));
        let part = if self.is_final() { "all data" } else { "the frozen links" };
        let shown = partial.shown();
        let ended = job.end(done, format!("{shown} has {part} of a disk of {}", self.peer.path));
        let unfinished = || format!("{shown} is unfinished; the same command resumes it");
        let summary = ended.with_context(unfinished)?;
        summary.warning.iter().for_each(|warning| errln!("{warning}"));
        Ok(summary.bytes + of_base.unwrap_or(0))
    }

    fn fill(&self, mut target: Target<'_>) -> Result<()> {
        let mut from = self.from.opened.clone();
        let pace = &*target.job.pace;
        if from.packed.is_some() {
            let (room, sources) = (Room::of(&self.to)?, self.import.vm.sources());
            let admit = &mut |len| room.ensure(len).and_then(|_| pace.admit(len));
            from.unpack(sources, temporary_file(&self.to)?, admit)?;
            // The configuration was made without them.
            pace.warn(chains::unkept(&from.chain));
        }
        let plan = plan(&target.lineage, &self.levels(&from), &target.state()?);
        // Before any stage: after a crash, an old snapshot would count with a new milestone.
        snapshots::discard(&target.disk, |version| !plan.valid.contains(version))?;
        for Stage { links, delta } in &plan.stages {
            let chain = &from.chain.prefix(links.end);
            pace.begin(TransferStep::Copying, chain.size());
            target.apply(delta, |open, progress| {
                let copy =
                    Copy { chain, since: links.start, to: &open.file, room: Some(open.room), pace };
                let copied = copy.run(delta.offset, |offset| progress.reach(offset));
                // A link that grows looks damaged.
                chain.ensure_unchanged().and(copied)
            })?;
        }
        if self.is_final() {
            target.reset_to(&plan.last.expect("a disk has a level"))?;
            target.disk.set_identity(None, true)?;
            // Before it is complete: a crash in between would leave the identity of an older state.
            for (name, value) in self.attributes() {
                target.disk.set_xattr(&name, Some(&value))?;
            }
            target.complete()?;
        }
        target.release()
    }

    fn key(&self) -> String {
        self.import.layout.key.clone()
    }

    fn attributes(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let key = (!self.is_base && !self.from.is_shared)
            .then(|| (IMPORTED_VM_XATTR.into(), self.key().into()));
        key.into_iter().chain([(IMPORTED_XATTR.into(), self.identity.clone().into())]).collect()
    }

    /// The level of each prefix of the chain. A disk without links has one level, of zeroes.
    fn levels(&self, from: &VmDisk) -> Vec<Level> {
        let level = |depth| {
            let version = |name, created| Version { name, created, size: from.size };
            let is_kept = |kept: &&Kept| kept.depth == depth && self.keeps_snapshots();
            let kept = self.from.snapshots.iter().filter(is_kept);
            let written = from.packed.as_ref().map(|file| file.modified());
            let created = (written.unwrap_or_else(|| from.chain.prefix(depth).modified()), 0);
            Level {
                depth,
                milestone: version(milestone_name(from, depth), created),
                snapshots: kept.map(|kept| version(kept.name.clone(), kept.created)).collect(),
            }
        };
        (from.chain.depth().min(1)..=from.chain.depth()).map(level).collect()
    }

    /// Makes it a usable disk with its name.
    pub fn publish(&self) -> Result<()> {
        if self.is_named || self.is_copied() {
            self.name(self.is_named)
        } else {
            self.create_instant()
        }
    }

    /// Anchors a shared disk that has its name, unless an earlier run has.
    pub fn anchor_if_shared(&self) -> Result<()> {
        let to = &self.to;
        if !self.from.is_shared || to.is_anchored()? {
            return Ok(());
        }
        // The deleted snapshots of the copy hold its data until then.
        job::run(&to.mount, request::StartMerge { path: to.path() })?;
        job::run(&to.mount, request::StartAnchor { path: to.path() }).map(drop)
    }

    /// Fails if it is shared, and its volume cannot anchor it.
    pub fn ensure_anchors(&self) -> Result<()> {
        if !self.from.is_shared {
            return Ok(());
        }
        let features = self.to.call(request::Info)?.properties.features;
        let has_them = features.iter().any(|name| name == Feature::Anchors.name());
        require!(
            has_them,
            Unsupported,
            "{} is a shared disk: run `lunfs upgrade` first",
            self.to.shown()
        );
        Ok(())
    }

    fn name(&self, has_name: bool) -> Result<()> {
        let to = &self.to;
        if !has_name {
            to.partial().rename(to)?;
        }
        let is_own = |role: &Role| role.peer.as_ref().is_some_and(|peer| peer.id == self.peer.id);
        let Some(role) = to.history()?.role.filter(is_own) else { return Ok(()) };
        require!(
            role.is_complete && self.has_identity()?,
            Exists,
            "another import has written {}: delete it",
            to.shown()
        );
        snapshots::discard(to, |version| version.name.starts_with(TEMPORARY))?;
        to.set_xattr(LINEAGE_XATTR, None)?;
        // Last: after a crash before, the role makes the next run repeat these steps.
        to.set_role(None, None)
    }

    fn create_instant(&self) -> Result<()> {
        let (origins, from) = (self.import.vm.inventory.origins, &self.from.opened);
        let needed = origins.sources.needed_by(&[&from.top[..], &from.others].concat());
        let is_on_luns = needed.iter().all(|index| origins.given[*index].device.is_some());
        let origin = Origin::Vmware(VmwareDisk {
            identity: is_on_luns.then(|| instant::identity_of(&from.chain.version())),
            sources: needed.iter().map(|index| origins.given[*index].clone()).collect(),
            source: needed.partition_point(|index| *index < from.top[0].source),
            files: from.top.iter().map(|file| file.path.clone()).collect(),
            size: from.size,
        });
        let name = origins.sources.shown(&from.top[0]);
        let source = Description {
            contents: Some(chains::contents(&from.chain)),
            data: Some(self.from.data.min(from.size)),
            ..instant::describe(&self.to, origin, name, self.import.order.options.rate)?
        };
        let properties = Properties {
            state: SourceState::Filling,
            is_raw: true,
            attributes: self.attributes(),
            ..Properties::default()
        };
        instant::create(&self.to, &source, properties, || Ok(())).map(drop)
    }
}
