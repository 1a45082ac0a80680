//! A disk that is being written. It has a role, so it admits nobody else, and a job locks it.
//!
//! ```text
//!  role: version V at 0 --> reset to its base --> write, sync, role: V at N ... --> snapshot V
//! ```
//!
//! Invariant: if the role says "V at N" with N above 0, the disk holds V before N, and beyond N
//! each block is that of V or of its base.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_api::transfer::{History, Pending, Role, RoleKind, TargetChange, Version};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_format::xattr::LINEAGE_XATTR;
use lunfs_rules::advice;
use rustix::fs::OFlags;

use crate::job::Job;
use crate::plan::{Delta, State, TEMPORARY, id_of};
use crate::room::Room;
use crate::snapshots;

/// The most work that a crash repeats.
const CHECKPOINT: Duration = Duration::from_secs(2);

/// Creates a disk with a role, unless an earlier attempt has.
pub fn create(disk: &Disk, lineage: &str, role: &Role) -> Result<()> {
    let (path, shown) = (disk.path(), disk.shown());
    if !disk.exists()? {
        disk.call(request::CreateDisk { path, size: 0 })?;
    }
    match disk.history()? {
        History { role: Some(found), .. } if found.kind == role.kind => {
            let id = |role: &Role| role.peer.as_ref().map(|peer| peer.id.clone());
            if id(&found) == id(role) && disk.lineage()?.as_deref() == Some(lineage) {
                return Ok(());
            }
        }
        history if is_blank(disk, &history)? => {
            disk.set_xattr(LINEAGE_XATTR, Some(lineage.as_bytes()))?;
            return disk.set_role(Some(role), None);
        }
        _ => {}
    }
    let peer = disk.history()?.role.and_then(|role| role.peer);
    let from = peer.map(|peer| format!(", from {}", peer.path)).unwrap_or_default();
    refuse!(
        Exists,
        "{shown} belongs to other work{from}: finish that, or {delete}",
        delete = advice!("lunfs disk delete {}", shown)
    )
}

/// Whether a disk is as `create` leaves it before it has set the role.
pub(crate) fn is_blank(disk: &Disk, history: &History) -> Result<bool> {
    Ok(history.role.is_none()
        && history.versions.is_empty()
        && disk.handle()?.metadata()?.len() == 0)
}

/// What a disk has of a lineage.
pub fn state_of(lineage: &str, history: &History) -> State {
    let Role { pending, inherited, .. } = history.role.clone().unwrap_or_default();
    let mut versions: Vec<_> =
        history.versions.iter().map(|version| id_of(lineage, version)).collect();
    let pending = pending.filter(|pending| !versions.contains(&pending.version));
    versions.retain(|id| !inherited.iter().any(|start| id.starts_with(start)));
    State { pending, versions, damaged: Vec::new() }
}

/// The version that a disk with a role has completed last.
pub fn current_of<'a>(lineage: &str, history: &'a History) -> Option<&'a Version> {
    let role = history.role.as_ref()?;
    let find = |id: &String| history.versions.iter().find(|version| id_of(lineage, version) == *id);
    role.pending
        .as_ref()
        .and_then(|pending| find(&pending.version))
        .or_else(|| find(role.current.as_ref()?))
}

/// A locked disk.
pub struct Target<'a> {
    /// The disk.
    pub disk: Disk,
    /// Its job.
    pub job: &'a Job,
    /// Its lineage.
    pub lineage: String,
    room: Room,
    /// The version that its current state is known to equal.
    equals: Option<Version>,
}

/// A version that is being written.
pub struct OpenTarget<'a> {
    /// The open disk.
    pub file: File,
    /// It read as zeroes before this version.
    pub is_zeroed: bool,
    /// Its name.
    pub disk: &'a Disk,
    /// Each write goes through it.
    pub room: &'a Room,
}

/// Records how far an [`OpenTarget`] has come.
pub struct Progress<'a> {
    of: &'a OpenTarget<'a>,
    target: &'a Target<'a>,
    role: Role,
    offset: u64,
    recorded: Instant,
}

impl<'a> Target<'a> {
    /// The disk that this job writes.
    pub fn new(disk: &Disk, job: &'a Job, lineage: &str) -> Result<Target<'a>> {
        let room = Room::of(disk)?;
        Ok(Target { disk: disk.clone(), job, lineage: lineage.into(), room, equals: None })
    }

    /// Refuses work that may not fit. `space` estimates it for the volume's unit of allocation.
    pub fn ensure_room(&self, space: impl FnOnce(u64) -> Result<u64>) -> Result<()> {
        if self.job.options.is_forced {
            return Ok(());
        }
        let advice = "it may not fit (if much of it is zeroes, try --force)";
        self.room.ensure(space(self.room.unit)?).map(drop).context(advice)
    }

    /// What it has.
    pub fn state(&self) -> Result<State> {
        Ok(state_of(&self.lineage, &self.disk.history()?))
    }

    /// Lets `write` bring the disk from the base of a delta to its version, and snapshots that.
    pub fn apply(
        &mut self,
        delta: &Delta,
        write: impl FnOnce(&OpenTarget<'_>, &mut Progress<'_>) -> Result<()>,
    ) -> Result<()> {
        let (role, inode) = self.prepare(delta)?;
        self.change(TargetChange::Admit)?;
        let file = self.disk.open(OFlags::WRONLY | OFlags::DIRECT)?;
        require!(file.metadata()?.ino() == inode, Failed, "{} was replaced", self.disk.shown());
        let opened = OpenTarget {
            file,
            is_zeroed: delta.base.is_none() && delta.offset == 0,
            disk: &self.disk,
            room: &self.room,
        };
        let mut progress =
            Progress { of: &opened, target: self, role, offset: 0, recorded: Instant::now() };
        write(&opened, &mut progress).inspect_err(|_| drop(progress.record()))?;
        // Reports a write that has failed in the background.
        opened.file.sync_all().with_context(|| format!("cannot sync {}", self.disk.shown()))?;
        drop(opened);
        self.change(TargetChange::Snapshot(delta.version.clone()))?;
        self.equals = Some(delta.version.clone());
        let is_own = delta.version.name.starts_with(TEMPORARY);
        self.job.pace.summarise(|summary| summary.snapshots += usize::from(!is_own));
        Ok(())
    }

    /// Returns the role, and the inode number.
    fn prepare(&mut self, Delta { version, base, offset }: &Delta) -> Result<(Role, u64)> {
        let history = self.disk.history()?;
        let shown = self.disk.shown();
        let equals = self.equals.take();
        let mut role =
            history.role.clone().with_context(|| format!("{shown} has been promoted"))?;
        let own = state_of(&self.lineage, &history).versions;
        if let Some(Version { name, .. }) =
            base.as_ref().filter(|base| !own.contains(&id_of(&self.lineage, base)))
        {
            refuse!(Invalid, "{shown} lacks the snapshot {name:?}, on which this one builds");
        }
        let name = &version.name;
        require!(
            history.versions.iter().all(|other| other.name != *name),
            Exists,
            "{shown} has another snapshot {name:?}: delete that first, if need be with --force"
        );
        let id = |version| id_of(&self.lineage, version);
        let begun = Pending { version: id(version), base: base.as_ref().map(id), offset: 0 };
        if *offset > 0 {
            let has = role.pending.clone().filter(|pending| pending.offset >= *offset);
            let fits = has.is_some_and(|pending| Pending { offset: 0, ..pending } == begun);
            require!(fits, Invalid, "{shown} lacks the first part of the snapshot {name:?}");
            return Ok((role, history.inode));
        }
        (role.current, role.pending) = (current_of(&self.lineage, &history).map(id), Some(begun));
        role.is_complete = false;
        role.inherited.retain(|start| !id(version).starts_with(start));
        // Before the reset: after a crash in between, no part of another version counts as there.
        self.set_role(&role)?;
        if equals
            .is_none_or(|current| Some(&current) != base.as_ref() || current.size != version.size)
        {
            self.change(TargetChange::Reset {
                base: base.clone().map(|base| base.name),
                size: version.size,
            })?;
        }
        Ok((role, history.inode))
    }

    /// Gives the disk the contents of one of its versions.
    pub fn reset_to(&mut self, version: &Version) -> Result<()> {
        if self.equals.as_ref() == Some(version) {
            return Ok(());
        }
        let role = self.disk.history()?.role.context("the disk has been promoted")?;
        let role = Role {
            current: Some(id_of(&self.lineage, version)),
            pending: None,
            is_complete: false,
            ..role
        };
        // Before the reset: after a crash in between, no part of another version counts as there.
        self.set_role(&role)?;
        self.change(TargetChange::Reset { base: Some(version.name.clone()), size: version.size })?;
        self.equals = Some(version.clone());
        Ok(())
    }

    /// Discards all that an unfinished copy or move has written.
    pub(crate) fn start_over(&mut self) -> Result<()> {
        let role = self.disk.history()?.role.context("the disk has been promoted")?;
        let is_unfinished = matches!(role.kind, RoleKind::Copying | RoleKind::Incoming);
        require!(is_unfinished, Invalid, "{} is no unfinished copy", self.disk.shown());
        self.equals = None;
        self.set_role(&Role { current: None, pending: None, is_complete: false, ..role })?;
        snapshots::discard(&self.disk, |_| true)
    }

    /// Notes that the disk lacks only its name, whichever it has later.
    pub fn complete(&self) -> Result<()> {
        let role = self.disk.history()?.role.context("the disk has been promoted")?;
        self.set_role(&Role { is_complete: true, ..role })
    }

    /// Replaces its role, durably, unless the job has lost its locks.
    pub(crate) fn set_role(&self, role: &Role) -> Result<()> {
        self.change(TargetChange::Role(Box::new(role.clone())))
    }

    /// Unlocks the disk.
    pub fn release(&self) -> Result<()> {
        self.change(TargetChange::Release)
    }

    pub(crate) fn change(&self, change: TargetChange) -> Result<()> {
        let changed = self.disk.call(request::FillDisk { id: self.job.id.clone(), change });
        changed.map(drop).with_context(|| format!("cannot change {}", self.disk.shown()))
    }
}

impl Progress<'_> {
    /// Notes that all before `offset` is written.
    pub fn reach(&mut self, offset: u64) -> Result<()> {
        self.offset = offset;
        if self.recorded.elapsed() > CHECKPOINT { self.record() } else { Ok(()) }
    }

    fn record(&mut self) -> Result<()> {
        // Taken, since a failed sync may report its error only once.
        let offset = std::mem::take(&mut self.offset);
        if let Some(pending) = self.role.pending.as_mut().filter(|pending| pending.offset < offset)
        {
            // Before the role: after a crash in between, this part is written again.
            self.of
                .file
                .sync_all()
                .with_context(|| format!("cannot sync {}", self.of.disk.shown()))?;
            pending.offset = offset;
            self.target.set_role(&self.role)?;
        }
        self.recorded = Instant::now();
        Ok(())
    }
}
