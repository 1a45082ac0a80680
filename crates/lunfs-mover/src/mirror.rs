//! Brings versions from one disk to another, for a copy or a move.

use anyhow::{Result, ensure};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{History, Peer, Role, RoleKind, Step, Version};
use lunfs_core::OFFLOAD_MAX;

use crate::disk::Disk;
use crate::job::{Disks, Job, Options};
use crate::offload;
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::{Delta, TEMPORARY, digest, plan};
use crate::reader::Readers;
use crate::target::{Target, ensure_room};

/// A request costs more than this much data. Block by block, the mover could not catch up with a
/// guest.
const GAP: u64 = 64 << 10;

/// Bytes that one request allocates.
const ALLOCATION: u64 = 1 << 30;

/// A source and its target.
pub struct Mirror<'a> {
    pub source: &'a Disk,
    pub target: Target<'a>,
    /// Begins the names of its own snapshots.
    pub prefix: String,
    readers: Readers,
}

/// The role of a disk that is filled from `source`.
pub fn role_for(kind: RoleKind, source: &Disk, history: &History) -> Role {
    let peer = Some(Peer { id: history.id.clone(), path: source.shown() });
    Role { kind, peer, ..Role::default() }
}

/// Whether a disk has this kind of role, towards the disk with this ID.
pub fn has_role(history: &History, kind: &RoleKind, peer: &str) -> bool {
    let role = history.role.as_ref().filter(|role| role.kind == *kind);
    role.and_then(|role| role.peer.as_ref()).is_some_and(|it| it.id == peer)
}

/// Begins the names of the snapshots that are taken for this target.
pub fn prefix_for(target: &History) -> String {
    format!("{TEMPORARY}{}-", &digest(&target.id)[..8])
}

/// Deletes the target of an unfinished copy or move, and the snapshots that were taken for it.
pub fn abort(source: &Disk, to: &Disk, kind: &RoleKind) -> Result<()> {
    let (partial, from) = (to.partial(), source.shown());
    let (history, shown) = (partial.history()?, partial.shown());
    let is_filled = has_role(&history, kind, &source.history()?.id);
    ensure!(is_filled, "{shown} is not filled from {from} by this command");
    // With its locks, no move commits any more.
    let job = Job::start(JobKind::Copy, &Disks::Fills(&partial, None), &Options::default())?;
    let check = source.history().and_then(|own| {
        let has_committed = has_role(&own, &RoleKind::Moved, &history.id);
        ensure!(!has_committed, "the move of {from} has committed: repeat it without --abort");
        Ok(())
    });
    job.end(check, format!("{shown} is given up"))?;
    partial.delete()?;
    source.delete_snapshots(|version| version.name.starts_with(&prefix_for(&history)))
}

impl<'a> Mirror<'a> {
    pub fn new(source: &'a Disk, target: Target<'a>) -> Result<Mirror<'a>> {
        let prefix = prefix_for(&target.disk.history()?);
        Ok(Mirror { source, target, prefix, readers: Readers::default() })
    }

    /// Gives the target the contents of `last`, and the snapshots for which `is_wanted` holds.
    pub fn reach(
        &mut self,
        last: &Version,
        is_wanted: impl Fn(&Version) -> bool,
        step: Step,
    ) -> Result<()> {
        let (History { id, versions: mut all, .. }, own) =
            (self.source.history()?, self.target.disk.history()?);
        let peer = own.role.and_then(|role| role.peer).unwrap_or_default();
        ensure!(peer.id == id, "another disk has taken the name {}", self.source.shown());
        // The clocks of hosts may differ.
        all.retain(|version| version != last);
        let is_wanted = |it: &&Version| !it.name.starts_with(TEMPORARY) && is_wanted(it);
        let wanted: Vec<Version> = all.iter().filter(is_wanted).chain([last]).cloned().collect();
        all.push(last.clone());
        self.target.disk.delete_snapshots(|version| !all.contains(version))?;
        for delta in plan(&self.target.lineage, &all, &wanted, &self.target.state()?) {
            self.copy(&delta, step)?;
        }
        self.target.reset_to(last)
    }

    /// Deletes its own snapshots of the source, other than `kept`.
    pub fn prune(&self, kept: Option<&Version>) -> Result<()> {
        self.source.delete_snapshots(|it| it.name.starts_with(&self.prefix) && Some(it) != kept)
    }

    fn copy(&mut self, delta: &Delta, step: Step) -> Result<()> {
        let (mut difference, job) = (self.readers.open(self.source, delta)?, self.target.job);
        let (pace, unit) = (&job.pace, if job.options.offload { OFFLOAD_MAX } else { PIECE });
        if delta.base.is_some() && delta.version.name.starts_with(TEMPORARY) {
            difference.gap = GAP;
        }
        let total = difference.total()?;
        ensure_room(&self.target.disk, total)?;
        pace.begin(step, total);
        self.target.apply(delta, |to, progress| {
            if job.options.offload {
                offload::allocate(difference.pieces(ALLOCATION), &to.file)?;
            }
            let copy = |piece: Piece| {
                pace.admit(piece.data())?;
                match job.options.offload {
                    true => offload::copy(piece, (difference.new, to), job),
                    false => pipeline::copy(piece, (&difference.new.file, &to.file), to.is_zeroed),
                }?;
                pace.advance(piece.data(), piece.data());
                Ok(piece.end())
            };
            pipeline::run(difference.pieces(unit), copy, |end| progress.reach(end))
        })
    }
}
