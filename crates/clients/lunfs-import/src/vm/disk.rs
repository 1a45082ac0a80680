//! One disk of an import. It has the role of a copy until it has its name, and then keeps the
//! identity of its source, by which a repeated command knows it.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context, Result, ensure};
use lunfs_api::reply::JobKind;
use lunfs_api::source::{Origin, Properties, SourceState, VmwareDisk};
use lunfs_api::transfer::{Peer, Role, RoleKind, TransferStep, Version};
use lunfs_client::disk::Disk;
use lunfs_format::xattr::{IMPORTED_XATTR, LINEAGE_XATTR};
use lunfs_image::survey::VmDisk;
use lunfs_mover::instant;
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::plan::{TEMPORARY, digest};
use lunfs_mover::room::Room;
use lunfs_mover::target::{self, Target};

use super::VmImport;
use super::inspect::{self, identity, whole_identity};
use super::stages::{Kept, Level, Stage, plan};
use crate::chains::Copy;
use crate::partial::temporary_file;

/// The import of one disk.
pub struct Transfer<'a> {
    import: &'a VmImport<'a>,
    from: &'a inspect::Disk,
    pub to: Disk,
    /// An earlier run has given it its name.
    pub is_named: bool,
    /// Stands for this disk of this VM, whatever its contents.
    peer: Peer,
    /// Stands for this disk in the present state of all disks of the VM, which belong together.
    identity: String,
}

impl<'a> Transfer<'a> {
    /// Finds the place of the disk at `index` in the VM.
    pub fn new(import: &'a VmImport<'a>, index: usize) -> Result<Transfer<'a>> {
        let (found, from) = (import.vm.found, &import.vm.disks[index]);
        let to = import.layout.place(&import.layout.disks[index], from.data)?;
        let id = digest(&format!("{}/{index}", found.vm.uuid.as_ref().unwrap_or(&found.vm.name)));
        let peer = Peer { id, path: import.vm.origins.sources.shown(&found.at) };
        let all =
            String::from_iter(import.vm.disks.iter().map(|disk| whole_identity(&disk.opened)));
        let identity = digest(&(all + &peer.id));
        Ok(Transfer { import, from, is_named: to.exists()?, to, peer, identity })
    }

    /// Why a file of an earlier run cannot stay. `is_whole`: that run has left all disks.
    pub fn conflict(&self, is_whole: bool) -> Result<Option<String>> {
        let (to, shown) = (&self.to, self.to.shown());
        if !self.is_named {
            let why = format!("{shown}.partial has a part already: omit --instant, or delete that");
            return Ok((!self.is_copied() && to.partial().exists()?).then_some(why));
        }
        let is_same = self.has_identity()? && self.import.vm.sign_of_life.is_none();
        let source = if is_same { to.source()? } else { None };
        let why = if !is_same {
            "is no import of the VM as it is now"
        } else if !is_whole && !source.as_ref().is_some_and(|source| source.is_unchanged) {
            "may have been written, while another disk of the VM is gone"
        } else if self.import.with_snapshots && self.lacks_snapshots()? {
            "lacks the snapshots"
        } else {
            let why = format!("{shown} still needs its source: `lunfs disk fill {shown}` waits");
            return Ok((source.is_some() && !self.import.is_instant).then_some(why));
        };
        Ok(Some(format!(
            "{shown} exists, and {why}. Give another --name or --vmid, or delete all disks of \
             that VM if you do not need what it has written"
        )))
    }

    fn lacks_snapshots(&self) -> Result<bool> {
        let versions = self.to.history()?.versions;
        let lacks = |kept: &Kept| versions.iter().all(|version| version.name != kept.name);
        Ok(self.from.snapshots.iter().any(lacks))
    }

    fn has_identity(&self) -> Result<bool> {
        Ok(self.to.xattr(IMPORTED_XATTR)?.as_deref() == Some(self.identity.as_bytes()))
    }

    /// Whether this run copies its data.
    pub fn is_copied(&self) -> bool {
        !self.is_named && (!self.import.is_instant || self.from.opened.top.is_empty())
    }

    /// An estimate of the space that it still needs.
    pub fn space(&self) -> u64 {
        let has = self.to.partial().handle().and_then(|file| Ok(file.metadata()?.blocks() * 512));
        let max = if self.import.with_snapshots { u64::MAX } else { self.from.opened.size };
        self.from.data.min(max).saturating_sub(has.unwrap_or(0))
    }

    /// Brings the partial disk to the last readable link, and returns the bytes that were read.
    pub fn copy(&self) -> Result<u64> {
        assert!(self.is_copied(), "only an unnamed disk is reset, and loses snapshots");
        let (partial, lineage) = (self.to.partial(), &self.peer.id);
        let role =
            Role { kind: RoleKind::Copying, peer: Some(self.peer.clone()), ..Role::default() };
        target::create(&partial, lineage, &role)?;
        let job =
            Job::start(JobKind::Import, &Disks::Writes(&partial, None), &self.import.options)?;
        let done = Target::new(&partial, &job, lineage).and_then(|target| self.fill(target));
        let part =
            if self.import.vm.sign_of_life.is_some() { "the frozen links" } else { "all data" };
        let shown = partial.shown();
        let ended = job.end(done, format!("{shown} has {part} of a disk of {}", self.peer.path));
        let unfinished = || format!("{shown} is unfinished; the same command resumes it");
        Ok(ended.with_context(unfinished)?.bytes)
    }

    fn fill(&self, mut target: Target<'_>) -> Result<()> {
        let mut from = self.from.opened.clone();
        let pace = &*target.job.pace;
        if from.packed.is_some() {
            let (room, sources) = (Room::of(&self.to)?, &self.import.vm.origins.sources);
            let admit = &mut |len| room.ensure(len).and_then(|_| pace.admit(len));
            from.unpack(sources, temporary_file(&self.to)?, admit)?;
        }
        let plan = plan(&target.lineage, &self.levels(&from), &target.state()?);
        // Before any stage: after a crash, an old snapshot would count with a new milestone.
        target.disk.delete_snapshots(|version| !plan.valid.contains(version))?;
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
        if self.import.vm.sign_of_life.is_none() {
            target.reset_to(&plan.last.expect("a disk has a level"))?;
            target.disk.set_identity(None, true)?;
            // Before it is complete: a crash in between would leave the identity of an older state.
            target.disk.set_xattr(IMPORTED_XATTR, Some(self.identity.as_bytes()))?;
            target.complete()?;
        }
        target.release()
    }

    /// The level of each prefix of the chain. A disk without links has one level, of zeroes.
    fn levels(&self, from: &VmDisk) -> Vec<Level> {
        let level = |depth| {
            let version = |name, created| Version { name, created, size: from.size };
            let is_kept = |kept: &&Kept| kept.depth == depth && self.import.with_snapshots;
            let kept = self.from.snapshots.iter().filter(is_kept);
            let written = from.packed.as_ref().map(|file| file.modified());
            let created = (written.unwrap_or_else(|| from.chain.prefix(depth).modified()), 0);
            Level {
                depth,
                milestone: version(format!("{TEMPORARY}{}", identity(from, depth)), created),
                snapshots: kept.map(|kept| version(kept.name.clone(), kept.created)).collect(),
            }
        };
        (from.chain.depth().min(1)..=from.chain.depth()).map(level).collect()
    }

    /// Makes it a usable disk with its name.
    pub fn publish(&self) -> Result<()> {
        let to = &self.to;
        if self.is_copied() {
            to.partial().rename(to)?;
        } else if !self.is_named {
            return self.create_instant();
        }
        let is_own = |role: &Role| role.peer.as_ref().is_some_and(|peer| peer.id == self.peer.id);
        let Some(role) = to.history()?.role.filter(is_own) else { return Ok(()) };
        ensure!(
            role.is_complete && self.has_identity()?,
            "another import has written {}: delete it",
            to.shown()
        );
        to.delete_snapshots(|version| version.name.starts_with(TEMPORARY))?;
        to.set_xattr(LINEAGE_XATTR, None)?;
        // Last: after a crash before, the role makes the next run repeat these steps.
        to.set_role(None, None)
    }

    fn create_instant(&self) -> Result<()> {
        let (origins, from) = (self.import.vm.origins, &self.from.opened);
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
        let source = instant::describe(&self.to, origin, name, self.import.options.rate)?;
        let attributes = vec![(IMPORTED_XATTR.into(), self.identity.clone().into())];
        let properties = Properties {
            state: SourceState::Filling,
            is_raw: true,
            attributes,
            ..Properties::default()
        };
        self.to.ensure_new_daemon()?;
        instant::create(&self.to, &source, properties, || Ok(())).map(drop)
    }
}
