//! Brings versions from one disk to another, for a copy or a move.

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{History, Peer, Role, RoleKind, TransferStep, Version};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_format::Altered;
use lunfs_rules::disk_state::Operation;
use lunfs_rules::limits::OFFLOAD_MAX;

use crate::job::{Disks, Job, Options};
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::{Delta, TEMPORARY, digest, plan};
use crate::reader::{self, Damage, Difference, Reader, Readers};
use crate::room::with_provisioning;
use crate::scrub::Verified;
use crate::target::{Target, is_blank, state_of};
use crate::{offload, overlay, scrub, snapshots, traits};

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
    /// The target will be thick.
    pub is_thick: bool,
    /// The source was thick and had all its space, before this took a snapshot.
    pub was_allocated: bool,
    /// The source's record of its mends, as the target has it.
    altered: Option<Vec<u8>>,
}

fn is_temporary(version: &Version) -> bool {
    version.name.starts_with(TEMPORARY)
}

/// The role of a disk that is filled from `source`.
pub fn role_for(kind: RoleKind, source: &Disk, history: &History) -> Role {
    let peer = Some(Peer { id: history.id.clone(), path: source.shown() });
    Role { kind, peer, ..Role::default() }
}

/// Whether a disk has this kind of role, towards the disk with this ID.
pub fn has_role(history: &History, kind: &RoleKind, peer: &str) -> bool {
    let role = history.role.as_ref().filter(|role| role.kind == *kind);
    role.and_then(|role| role.peer.as_ref()).is_some_and(|other| other.id == peer)
}

/// Begins the names of the snapshots that are taken for this target.
pub fn prefix_for(target: &History) -> String {
    format!("{TEMPORARY}{}-", &digest(&target.id)[..8])
}

/// Deletes the target of an unfinished copy or move, and the snapshots that were taken for it.
pub fn abort(source: &Disk, to: &Disk, kind: &RoleKind) -> Result<()> {
    let (partial, from) = (to.partial(), source.shown());
    reader::sweep(source);
    if !partial.exists()? && is_named_but_unfinished(source, to, kind)? {
        refuse!(Invalid, "{} is complete: repeat the command without --abort", to.shown());
    }
    let (history, shown) = (partial.history()?, partial.shown());
    let role = history.role.clone().filter(|role| role.kind == *kind);
    let peer = role.and_then(|role| role.peer).unwrap_or_default();
    // The source may be gone, as after another move.
    let original = || -> Result<Option<History>> {
        let found = source.exists()?.then(|| source.history()).transpose()?;
        Ok(found.filter(|history| history.id == peer.id))
    };
    let is_ours = peer.path == from || original()?.is_some() || is_blank(&partial, &history)?;
    require!(is_ours, Invalid, "{shown} is not filled from {from} by this command");
    // With its locks, no move commits any more.
    let job = Job::start(JobKind::Copy, &Disks::Writes(&partial, None), &Options::default())?;
    let prepared = original().and_then(|own| {
        let Some(own) = own else {
            require!(
                *kind != RoleKind::Incoming || history.versions.is_empty(),
                Failed,
                "{from} is gone, so {shown} may be the only copy: `lunfs disk promote --force` \
                 makes that usable, and `lunfs disk delete` removes it"
            );
            return Ok(());
        };
        let has_committed = has_role(&own, &RoleKind::Moved, &history.id);
        require!(
            !has_committed,
            Invalid,
            "the move of {from} has committed: repeat it without --abort"
        );
        // First: after a crash in between, only the target would tell their names.
        snapshots::discard(source, |version| version.name.starts_with(&prefix_for(&history)))
    });
    job.end(prepared, format!("{shown} is given up"))?;
    partial.delete().map(|()| scrub::forget(&partial.mount, &history))
}

/// Whether a copy or move has given its target the final name, and has steps left.
fn is_named_but_unfinished(source: &Disk, to: &Disk, kind: &RoleKind) -> Result<bool> {
    let Some(new) = to.find_history()? else { return Ok(false) };
    Ok(new.role.is_some_and(|role| role.kind == *kind)
        || source.find_history()?.is_some_and(|old| has_role(&old, &RoleKind::Moved, &new.id)))
}

/// Explains a failure. A transfer that has nothing to resume is aborted.
pub fn failed(error: anyhow::Error, source: &Disk, to: &Disk, kind: &RoleKind) -> anyhow::Error {
    let is_empty = to.partial().history().is_ok_and(|history| state_of("", &history).is_empty());
    if is_empty && abort(source, to, kind).is_ok() {
        return error.context("nothing was done");
    }
    let shown = to.partial().shown();
    error.context(format!(
        "{shown} is unfinished (the same command resumes it, and with --abort removes it)"
    ))
}

impl<'a> Mirror<'a> {
    pub fn new(source: &'a Disk, mut target: Target<'a>) -> Result<Mirror<'a>> {
        let altered = source.xattr(Altered::NAME)?;
        if altered != target.disk.xattr(Altered::NAME)? {
            let role = source.history()?.role;
            require!(
                role.is_none_or(|role| role.kind != RoleKind::Moved),
                Failed,
                "it has just moved"
            );
            // A mend or a repair has changed what may have been copied. After a crash before the
            // attribute is set, the next attempt starts over too.
            if !target.state()?.is_empty() {
                source.check_data(Operation::ReadSnapshot, None).with_context(|| {
                    let shown = target.disk.shown();
                    format!("the snapshots of {shown} may be sound: clone them before you abort")
                })?;
                target.start_over()?;
            }
            // The replicas and backups of a moved disk go on from its old snapshots.
            target.disk.set_xattr(Altered::NAME, altered.as_deref())?;
        }
        let prefix = prefix_for(&target.disk.history()?);
        Ok(Mirror {
            source,
            target,
            prefix,
            is_thick: false,
            altered,
            was_allocated: traits::is_allocated(source)?,
        })
    }

    /// Gives the target the contents of `last`, and the snapshots for which `is_wanted` holds.
    pub fn reach(
        &mut self,
        last: &Version,
        is_wanted: impl Fn(&Version) -> bool,
        step: TransferStep,
    ) -> Result<()> {
        let History { id, versions: mut all, .. } = self.source.history()?;
        let own = self.target.disk.history()?;
        let peer = own.role.and_then(|role| role.peer).unwrap_or_default();
        require!(peer.id == id, Exists, "another disk has taken the name {}", self.source.shown());
        // The clocks of hosts may differ.
        all.retain(|version| version != last);
        let is_wanted =
            |version: &&Version| !version.name.starts_with(TEMPORARY) && is_wanted(version);
        let wanted: Vec<Version> = all.iter().filter(is_wanted).chain([last]).cloned().collect();
        all.push(last.clone());
        snapshots::discard(&self.target.disk, |version| !all.contains(version))?;
        let state = self.target.state()?;
        let mut readers = Readers::new(self.target.job.options.accepts_damage);
        let deltas = plan(&self.target.lineage, &all, &wanted, &state);
        if step == TransferStep::Copying {
            self.ensure_same_files(last)?;
            self.target.ensure_room(|unit| {
                let data = readers.space(self.source, &deltas, unit)?;
                Ok(match self.is_thick && state.is_empty() {
                    true => with_provisioning(data, last.size, wanted.len(), self.was_allocated),
                    false => data,
                })
            })?;
        }
        let carry = |to: &Disk, versions: &[Version]| {
            scrub::carry(self.source, to, &Vec::from_iter(versions.iter().filter(is_wanted)))
        };
        if step == TransferStep::Copying && !state.is_empty() {
            // An earlier attempt may have ended between a snapshot and its checksums.
            carry(&self.target.disk, &wanted)?;
        }
        for delta in &deltas {
            self.copy(readers.open(self.source, delta)?, delta, step)?;
            carry(&self.target.disk, std::slice::from_ref(&delta.version))?;
        }
        let is_unaltered = self.source.xattr(Altered::NAME)? == self.altered;
        require!(is_unaltered, Failed, "{} was mended meanwhile", self.source.shown());
        self.target.reset_to(last)
    }

    /// Deletes its own snapshots of the source, other than `kept`.
    pub fn prune(&self, kept: Option<&Version>) -> Result<()> {
        assert!(self.prefix.starts_with(TEMPORARY), "a transfer deletes no snapshot of a user");
        snapshots::discard(self.source, |version| {
            version.name.starts_with(&self.prefix) && Some(version) != kept
        })
    }

    fn ensure_same_files(&self, version: &Version) -> Result<()> {
        if self.target.job.options.is_forced || self.source.is_raw()? {
            return Ok(());
        }
        let needed = Reader::open(self.source, version, Damage::Accepted)?.needed_files()?;
        overlay::ensure_same_files(&needed, self.source, &self.target.disk)
    }

    fn copy(
        &mut self,
        mut difference: Difference<'_>,
        delta: &Delta,
        step: TransferStep,
    ) -> Result<()> {
        let job = self.target.job;
        let pace = &job.pace;
        let unit = if job.options.offload { OFFLOAD_MAX } else { PIECE };
        let follows_guest = step == TransferStep::CatchingUp
            && [&delta.version].into_iter().chain(&delta.base).all(is_temporary);
        let mut from = match follows_guest && delta.base.is_some() {
            true => Verified::without_sums(difference.new),
            false => Verified::open(difference.new)?,
        };
        from.reads_all = delta.base.is_none();
        if step == TransferStep::CatchingUp && is_temporary(&delta.version) {
            difference.gap = GAP;
        }
        pace.begin(step, difference.total()?);
        self.target.apply(delta, |to, progress| {
            if job.options.offload {
                offload::allocate(difference.pieces(ALLOCATION), to)?;
            }
            let admit = |piece: &Piece| pace.admit(piece.data());
            let copy = |piece: Piece| {
                let read = |at, bytes: &mut [u8]| from.read(at, bytes);
                to.room.spend(piece, || match job.options.offload {
                    true => offload::copy(piece, &from, to, job),
                    false => pipeline::copy(piece, read, &to.file, to.is_zeroed),
                })?;
                pace.advance(piece.data(), piece.data());
                Ok(piece.end())
            };
            let pieces = difference.pieces(unit);
            let copied = pipeline::run_paced(pieces, admit, copy, |end| progress.reach(end));
            from.conclude(copied).map(|((), warning)| job.warn(warning))
        })
    }
}
