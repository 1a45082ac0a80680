//! Chooses the snapshot that stands for a replica, and turns a replica into a disk and back.

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Role, RoleKind, Traits, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, is_reply, refuse, require};
use lunfs_format::xattr::{ORIGINAL_XATTR, THICK_XATTR};
use lunfs_rules::advice;
use lunfs_rules::disk_state::{Condition, Operation};

use crate::eviction::Contender;
use crate::job::{Disks, Job, Options};
use crate::plan::{DEMOTED, REPLICATED, TEMPORARY, id_of};
use crate::target::{Target, current_of};
use crate::traits::{self, Scope};
use crate::{pairs, points, scrub, snapshots};

/// Fails unless a disk takes streams. After a failover, the schedule of the first site sends to the
/// disk that is in production now.
pub fn ensure_replica(disk: &Disk) -> Result<()> {
    disk.check(Operation::Receive).map_err(|why| match is_refused_by(&why, Condition::Ordinary) {
        true => why.context("if this disk was promoted, it has the newer data: do not demote it"),
        false => why,
    })
}

/// A move or a promotion may have come before the job's locks.
pub(crate) fn locked_replica<'a>(disk: &Disk, job: &'a Job) -> Result<Target<'a>> {
    disk.check(Operation::Receive)?;
    Target::new(disk, job, &disk.lineage()?.unwrap_or_default())
}

/// The snapshot that stands for a replica, unless that is in doubt. `None`: it awaits its first
/// recovery point.
pub fn standing(disk: &Disk) -> Result<Option<Version>> {
    let last = last_received(disk)?;
    match points::head(disk)?.filter(|_| last.name.starts_with(REPLICATED)) {
        Some(head) if head.is_empty() => Ok(None),
        Some(head) => disk.version(&head).map(Some).context("its recovery point is gone"),
        None if last.name.starts_with(DEMOTED) => Ok(Some(last)),
        None => ensure_newest(disk, &last.name).map(|()| Some(last)),
    }
}

/// Like [`standing`], for a replica that must have one.
pub fn latest(disk: &Disk) -> Result<Version> {
    standing(disk)?.with_context(|| {
        let shown = disk.shown();
        format!(
            "{shown} is part of no recovery point, since the other disks of its VM may not have \
             arrived; nothing was done: leave it out, or name its snapshot as {shown}@NAME"
        )
    })
}

/// The snapshot that stands for the replicas of one VM, or the wanted one if all have that. They
/// arrive one by one, so it stands for one of them, and the others may have a newer one.
pub fn common_snapshot(replicas: &[Disk], wanted: Option<&str>) -> Result<String> {
    let mut histories = Vec::new();
    let mut candidates = Vec::from_iter(wanted.map(String::from));
    for replica in replicas {
        ensure_replica(replica)?;
        histories.push(replica.history()?.versions);
        if wanted.is_none() {
            candidates.push(latest(replica)?.name);
        }
    }
    let is_common =
        |name: &String| histories.iter().all(|all| all.iter().any(|version| version.name == *name));
    let mut outdated = None;
    for (behind, common) in replicas.iter().zip(&candidates).filter(|(_, name)| is_common(name)) {
        // A user who names a snapshot may go back.
        let mut others = replicas.iter().zip(&candidates).filter(|_| wanted.is_none());
        let is_ahead = |(replica, own): (&Disk, &String)| {
            has_concluded_since(replica, own, common).map(|has| has.then(|| replica.shown()))
        };
        match others.find_map(|other| is_ahead(other).transpose()).transpose()? {
            None => return Ok(common.clone()),
            Some(ahead) => outdated = Some((behind.shown(), ahead, common)),
        }
    }
    match outdated {
        Some((behind, ahead, common)) => refuse!(
            Invalid,
            "{behind} was no longer replicated with {ahead}, which would go back to {common}; \
             nothing was done: leave out a disk that the VM has lost"
        ),
        None => refuse!(
            Failed,
            "not all of these replicas have {}; nothing was done: promote those that were not \
             replicated together one by one",
            candidates.join(" or ")
        ),
    }
}

/// Whether `own`, which stands for a replica, is a recovery point, and a later one than `earlier`.
fn has_concluded_since(replica: &Disk, own: &str, earlier: &str) -> Result<bool> {
    let is_point = own.starts_with(REPLICATED) && replica.xattr(ORIGINAL_XATTR)?.is_some();
    // A receiver of 0.6.0 stores no record, but its head is the newest all the same.
    let is_last = points::of(replica, own)?.is_none();
    let all = points::in_order(replica)?;
    let mut later = all.iter().skip_while(|(version, _)| version.name != earlier);
    Ok(is_point && own != earlier && (is_last || later.any(|(version, _)| version.name == own)))
}

/// The snapshot of a replica that is promoted by itself. Fails if the other disks of its VM may
/// get another.
fn latest_alone(disk: &Disk) -> Result<Version> {
    let latest = latest(disk)?;
    let is_only_disk = points::of(disk, &latest.name)?.is_some_and(|point| point.disks.len() == 1);
    let shown = disk.shown();
    require!(
        is_only_disk || latest == last_received(disk)?,
        Invalid,
        "the other disks of its VM may lack the last snapshot of {shown}; nothing was done: use \
         `lunfs vm failover`, name all of them in one `lunfs disk promote`, or promote {shown}@{}",
        latest.name
    );
    Ok(latest)
}

/// The snapshot that has arrived last, whether or not it is part of a recovery point.
pub fn last_received(disk: &Disk) -> Result<Version> {
    let (history, lineage, shown) = (disk.history()?, disk.lineage()?, disk.shown());
    let advice = if history.versions.is_empty() {
        "`lunfs disk promote --force` uses what it holds"
    } else {
        "name another"
    };
    let found = current_of(&lineage.unwrap_or_default(), &history).cloned();
    found.with_context(|| format!("the snapshot that {shown} has received last is gone: {advice}"))
}

/// An old snapshot may have been sent late, or by a name that was meant for a new one.
pub(crate) fn ensure_newest(disk: &Disk, name: &str) -> Result<()> {
    let is_users = |version: &&Version| {
        !version.name.starts_with(DEMOTED) && !version.name.starts_with(TEMPORARY)
    };
    let (versions, shown) = (disk.history()?.versions, disk.shown());
    match versions.iter().skip_while(|version| version.name != name).skip(1).find(is_users) {
        Some(Version { name: newer, .. }) => refuse!(
            Invalid,
            "{shown} has received {name} last, but also has the newer {newer}: send a new one, or \
             choose with {promote}",
            promote = advice!("lunfs disk promote {}@NAME", shown)
        ),
        None => Ok(()),
    }
}

/// Makes a replica an ordinary disk, with the contents of this snapshot or of the one that it has
/// received last. `force` does so with either disk of an unfinished move, and with a replica that
/// has lost its snapshots or is damaged.
pub fn promote(disk: &Disk, snapshot: Option<&str>, force: bool) -> Result<Option<Version>> {
    let (history, shown) = (disk.history()?, disk.shown());
    let role = history.role.clone().unwrap_or_default();
    match role.kind {
        RoleKind::Incoming if force => {}
        RoleKind::Moved if force && role.before.is_some() => {
            disk.set_role(role.before.as_deref(), None)?;
        }
        RoleKind::Moved if force && snapshot.is_none() => {
            disk.set_role(None, None)?;
            return snapshots::discard(disk, |version| version.name.starts_with(TEMPORARY))
                .map(|()| None);
        }
        _ => disk.check(Operation::Receive)?,
    }
    let options = &Options::default();
    let job = match role.kind {
        RoleKind::Incoming => Job::start(JobKind::Receive, &Disks::Writes(disk, None), options)?,
        _ => {
            // A promotion that is refused anyway must not end a stream.
            let version = version_to_promote(disk, &role, snapshot, force)?;
            if !force {
                disk.check_data(Operation::Promote, version.as_ref().map(|it| &*it.name))?;
            }
            Contender::Promotion.start(disk, options)?
        }
    };
    let mut promoted = None;
    let mut promote = || {
        let mut target = match role.kind {
            RoleKind::Incoming => Target::new(disk, &job, &disk.lineage()?.unwrap_or_default())?,
            _ => locked_replica(disk, &job)?,
        };
        promoted = version_to_promote(disk, &role, snapshot, force)?;
        let promotes = promoted.as_ref().map(|version| version.name.clone());
        let taken = scrub::adopt(disk);
        if !force {
            job.warn(taken?);
            // So that a refusal changes nothing.
            disk.check_data(Operation::Promote, promotes.as_deref())?;
        }
        if let Some(version) = &promoted {
            // Before the role ends: after a crash in between it is still a replica.
            take_version(&mut target, version)?;
            if points::head(disk)?.is_some() {
                // By this, a failover that was killed gives the other disks the same point.
                points::set_heads(std::slice::from_ref(disk), &version.name)?;
            }
        }
        if role.kind == RoleKind::Replica {
            // Before the role ends: after a crash in between, it could pass for an outdated disk.
            pairs::prepare_promotion(disk)?;
        }
        let (path, role, unchanged_since, accepts_damage) = (disk.path(), None, None, force);
        disk.call(request::SetRole { path, role, unchanged_since, promotes, accepts_damage })?;
        snapshots::discard(disk, |version| version.name.starts_with(TEMPORARY))
    };
    let done = promote();
    job.end(done, format!("{shown} is promoted")).map(|_| promoted)
}

/// `None`: the replica has no snapshot, and is promoted with what it holds.
fn version_to_promote(
    disk: &Disk,
    role: &Role,
    snapshot: Option<&str>,
    force: bool,
) -> Result<Option<Version>> {
    let is_replica = role.kind == RoleKind::Replica;
    Ok(Some(match snapshot {
        Some(name) => disk.version(name)?,
        None if force && is_replica && disk.history()?.versions.is_empty() => return Ok(None),
        None if force => last_received(disk)?,
        None => latest_alone(disk)?,
    }))
}

fn take_version(target: &mut Target<'_>, version: &Version) -> Result<()> {
    let Traits { modified, is_thick, .. } = traits::of(&target.disk, Scope::Other)?;
    target.reset_to(version)?;
    traits::set_flag(&target.disk, THICK_XATTR, is_thick)?;
    traits::set_modified(&target.disk, modified.min(version.created))
}

/// Makes an unused disk a replica. Returns the snapshot that has its last state.
pub fn demote(disk: &Disk) -> Result<Version> {
    disk.check(Operation::Demote)?;
    let history = disk.history()?;
    disk.ensure_lineage()?;
    let demote = |version: &Version| demote_at(disk, version).map(|()| version.clone());
    // Any other snapshot may soon be pruned.
    let last = history.versions.last().filter(|last| last.name.starts_with(DEMOTED));
    if let Some(Ok(version)) = last.map(demote) {
        return Ok(version);
    }
    let version = disk.snapshot(DEMOTED)?;
    demote(&version).inspect_err(|error| {
        if is_reply(error, &ErrorKind::Busy) {
            drop(snapshots::discard(disk, |other| *other == version));
        }
    })
}

/// Makes an unused disk a replica, unless it has changed since this snapshot.
fn demote_at(disk: &Disk, version: &Version) -> Result<()> {
    let current = Some(id_of(&disk.ensure_lineage()?, version));
    let role = Role { kind: RoleKind::Replica, current, ..Role::default() };
    disk.set_role(Some(&role), Some(&version.name))
}

/// Makes the disks of a recovery point replicas, unless one is in use or has changed since.
pub fn demote_unchanged(disks: &[Disk], snapshot: &str) -> Result<()> {
    // First: after a crash in between, a failover at this site finds the point by them.
    points::set_heads(disks, snapshot)?;
    for (index, disk) in disks.iter().enumerate() {
        if let Err(why) = disk.version(snapshot).and_then(|version| demote_at(disk, &version)) {
            disks[..index].iter().try_for_each(|demoted| demoted.set_role(None, None))?;
            return Err(why);
        }
    }
    Ok(())
}
