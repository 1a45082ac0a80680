//! Copies a disk or a snapshot, within a volume or to another.
//!
//! The copy is called `NAME.partial` until it is complete. It loses its role last, so a repeated
//! command finds it under either name.

use anyhow::Result;
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{History, RoleKind, TransferStep, Version};
use lunfs_client::disk::Disk;
use lunfs_format::xattr::LINEAGE_XATTR;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;

use crate::job::{Disks, Job, Options, Summary};
use crate::mirror::{self, Mirror, has_role, prefix_for, role_for};
use crate::plan::{TEMPORARY, is_of_routine};
use crate::target::{self, Target};
use crate::traits::{self, Scope};
use crate::{reader, scrub, snapshots};

/// What to copy.
pub struct CopyRequest<'a> {
    /// The disk.
    pub source: &'a Disk,
    /// Its snapshot, instead of its current state.
    pub snapshot: Option<&'a str>,
    /// The name of the copy.
    pub to: &'a Disk,
    /// Its earlier snapshots too.
    pub with_snapshots: bool,
    /// Its owner, time, provisioning and sharing too. Otherwise the copy is like a new disk.
    pub with_traits: bool,
}

/// Makes the copy, or finishes it.
pub fn copy(order: &CopyRequest<'_>, options: &Options) -> Result<Summary> {
    let CopyRequest { source, snapshot, to, .. } = *order;
    let history = source.history()?;
    if let Some(existing) = to.find_history()?
        && has_role(&existing, &RoleKind::Copying, &history.id)
        && existing.role.is_some_and(|role| role.is_complete)
    {
        return finish(source, to)
            .map(|()| Summary { warning: traits::allocate(to, false), ..Summary::default() });
    }
    to.ensure_free()?;
    let last = snapshot.map(|name| source.version(name)).transpose()?;
    if last.is_none() {
        source.check(Operation::Snapshot)?;
    }
    let lineage = source.ensure_lineage()?;
    let partial = to.partial();
    target::create(&partial, &lineage, &role_for(RoleKind::Copying, source, &history))?;
    let job = Job::start(JobKind::Copy, &Disks::Writes(&partial, Some(source)), options)?;
    let done = Target::new(&partial, &job, &lineage)
        .and_then(|target| copy_contents(Mirror::new(source, target)?, order, last));
    job.end(done, format!("{} is a copy of {}", to.shown(), source.shown()))
        .map_err(|error| mirror::failed(error, source, to, &RoleKind::Copying))
}

fn copy_contents(
    mut mirror: Mirror<'_>,
    order: &CopyRequest<'_>,
    last: Option<Version>,
) -> Result<()> {
    let CopyRequest { source, to, with_snapshots, snapshot, with_traits } = *order;
    reader::sweep(source);
    let last = last.map_or_else(|| source.snapshot(&mirror.prefix), Ok)?;
    let mut traits = traits::of(source, Scope::Other)?;
    traits.modified = traits.modified.min(last.created);
    mirror.is_thick = with_traits && traits.is_thick;
    let is_wanted = |version: &Version| {
        with_snapshots
            && !is_of_routine(&version.name)
            && (snapshot.is_none() || version.created <= last.created)
    };
    mirror.reach(&last, is_wanted, TransferStep::Copying)?;
    let partial = &mirror.target.disk;
    if with_traits {
        traits::apply(&traits, partial, Scope::Other)?;
    }
    snapshots::discard(partial, |version| {
        version.name.starts_with(TEMPORARY) || !is_wanted(version)
    })?;
    partial.set_identity(None, source.is_raw()?)?;
    partial.set_boot_trace(&source.boot_trace()?)?;
    mirror.target.complete()?;
    mirror.target.release()?;
    partial.rename(to)?;
    finish(source, to)?;
    if mirror.target.job.options.accepts_damage {
        mirror.target.job.warn(scrub::publish_damage(&to.mount));
    }
    mirror.target.job.warn(traits::allocate(to, mirror.was_allocated));
    Ok(())
}

fn finish(source: &Disk, to: &Disk) -> Result<()> {
    let prefix = prefix_for(&to.history()?);
    snapshots::discard(source, |version| version.name.starts_with(&prefix))?;
    // It is a disk of its own, whose next snapshots are not those of the source.
    to.set_xattr(LINEAGE_XATTR, None)?;
    to.set_role(None, None)
}

/// Removes what an unfinished copy has left.
pub fn abort(source: &Disk, to: &Disk) -> Result<()> {
    mirror::abort(source, to, &RoleKind::Copying)
}

/// Deletes the snapshots that were taken for an unfinished disk, after that was deleted.
pub fn forget(deleted: &History) -> Result<()> {
    let role = deleted
        .role
        .clone()
        .filter(|role| matches!(role.kind, RoleKind::Copying | RoleKind::Incoming));
    let Some(peer) = role.and_then(|role| role.peer) else { return Ok(()) };
    let source = Disk::find(decode(&peer.path).as_ref())?;
    snapshots::discard(&source, |version| version.name.starts_with(&prefix_for(deleted)))
}
