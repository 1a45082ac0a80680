//! Replicas: receiving versions from a stream, and turning a replica into a disk and back.
//!
//! Invariant: a replica's current state holds nothing that none of its snapshots has, other than
//! the first part of the next one. So it may be discarded.

mod eviction;
mod input;

use std::io::{BufReader, Read};

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Role, RoleKind, Traits, TransferStep, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, is_reply, refuse, require};
use lunfs_format::xattr::{
    LINEAGE_XATTR, ORIGINAL_XATTR, SHARED_XATTR, THICK_XATTR, TOGETHER_XATTR,
};
use lunfs_rules::disk_state::{Condition, Operation};

use self::eviction::Contender;
use crate::job::{Disks, Job, Options, Summary};
use crate::plan::{Delta, REPLICATED, State, TEMPORARY, id_of};
use crate::scrub::{self, Scrub, is_damage, patches};
use crate::stream::{Begin, Change, Reader, Trailer};
use crate::target::{self, Target, current_of, state_of};
use crate::traits::{self, Scope};
use crate::{pipeline, snapshots};

pub use self::input::Input;

/// Begins the name of the snapshot that keeps a demoted disk's last state.
const DEMOTED: &str = "demoted-";

/// What a replica has, or its unfinished first copy. Nothing, if neither exists.
pub fn state(to: &Disk) -> Result<State> {
    let disk = if to.exists()? { to.clone() } else { to.partial() };
    if !disk.exists()? {
        return Ok(State::default());
    }
    let history = disk.history()?;
    let state = disk.lineage()?.map(|lineage| state_of(&lineage, &history)).unwrap_or_default();
    Ok(State { damaged: patches::wanted(&disk)?, ..state })
}

/// Where a stream goes.
pub struct ReceiveRequest<'a> {
    /// The replica.
    pub to: &'a Disk,
    /// Promote it to the stream's last version.
    pub promotes: bool,
    /// Accept a full stream of another disk, whose replica it is from then on.
    pub has_new_source: bool,
}

/// Fails unless a disk takes streams. After a failover, the schedule of the first site sends to the
/// disk that is in production now.
pub fn ensure_replica(disk: &Disk) -> Result<()> {
    disk.check(Operation::Receive).map_err(|why| match is_refused_by(&why, Condition::Ordinary) {
        true => why.context("if this disk was promoted, it has the newer data: do not demote it"),
        false => why,
    })
}

/// Applies a stream to a replica, which a full stream creates.
pub fn receive(
    order: &ReceiveRequest<'_>,
    from: BufReader<Input>,
    options: &Options,
) -> Result<Summary> {
    let ReceiveRequest { to, promotes, has_new_source } = *order;
    let mut stream = Reader::new(from)?;
    let first = stream.begin()?;
    let is_new = !to.exists()?;
    let disk = if is_new { to.partial() } else { to.clone() };
    let first = first.context("the stream is empty")?;
    if !disk.exists()? && (first.base.is_some() || first.offset > 0) {
        refuse!(
            Invalid,
            "{} does not exist, and the stream only has changes: send all of it first",
            to.shown()
        );
    }
    if is_new {
        let role = Role { kind: RoleKind::Replica, ..Role::default() };
        target::create(&disk, &first.lineage, &role)?;
    }
    ensure_replica(&disk)?;
    let job = Contender::Stream.start(&disk, options)?;
    let mut last = String::new();
    let all = || {
        let is_stalled = stream.input().get_mut().follow(&job.pace);
        let _watch = eviction::watch(&disk, &job, is_stalled)?;
        let mut target = locked_replica(&disk, &job)?;
        if has_new_source
            && first.lineage != target.lineage
            && first.base.is_none()
            && first.offset == 0
        {
            change_lineage(&mut target, &first.lineage)?;
        }
        // The last stream may have been killed right after its snapshot.
        job.warn(scrub::adopt(&disk)?);
        let mut next = Some(first);
        while let Some(begin) = next.take() {
            last.clone_from(&begin.version.name);
            let trailer = apply(&mut target, begin.clone(), &mut stream)?;
            job.warn(scrub::adopt(&disk)?);
            take_traits(&target, begin)?;
            next = trailer.next;
        }
        drop(delete_earlier_states(&target));
        target.release().and_then(|()| if is_new { disk.rename(to) } else { Ok(()) })?;
        warn_of_damage(to, &job);
        Ok(())
    };
    let done = all();
    let done = job.end(done, format!("{} is received", to.shown())).with_context(|| {
        let left = match is_new {
            false => "its snapshots are intact".into(),
            true if delete_if_empty(&disk).unwrap_or(false) => "nothing was done".into(),
            true => format!("resume with `lunfs send --for`, or delete {}", disk.shown()),
        };
        format!("cannot receive {} ({left})", to.shown())
    });
    let summary = done?;
    if promotes && summary.snapshots == 0 && !last.starts_with(TEMPORARY) {
        ensure_newest(to, &last)?;
    }
    if !promotes {
        return Ok(summary);
    }
    promote(to, Some(&last), false)?;
    Ok(Summary { warning: traits::allocate(to, false).or(summary.warning), ..summary })
}

/// The stream is applied, so a failure to ask is no reason to fail.
fn warn_of_damage(replica: &Disk, job: &Job) {
    if replica.check_data(Operation::Promote, None).is_err_and(|why| is_damage(&why)) {
        job.warn(scrub::publish_damage(&replica.mount));
        job.warn(Some(format!(
            "{} has known damage (`lunfs status`). `send --for` brings those ranges again, as far \
             as the original has them. After a repair, then run `lunfs scrub --accept`",
            replica.shown()
        )));
    }
}

/// Deletes an unfinished first copy, unless it has data from which a stream could resume.
fn delete_if_empty(partial: &Disk) -> Result<bool> {
    // Not the state of its final name, which another disk may have taken.
    let is_empty = state(partial)?.is_empty();
    if is_empty {
        partial.delete()?;
    }
    Ok(is_empty)
}

/// A move or a promotion may have come before the job's locks.
fn locked_replica<'a>(disk: &Disk, job: &'a Job) -> Result<Target<'a>> {
    disk.check(Operation::Receive)?;
    Target::new(disk, job, &disk.lineage()?.unwrap_or_default())
}

fn change_lineage(target: &mut Target<'_>, lineage: &str) -> Result<()> {
    target.disk.ensure_new_daemon()?;
    let history = target.disk.history()?;
    let current = current_of(&target.lineage, &history).map(|version| id_of(lineage, version));
    // `disk fill --give-up` changes the contents of snapshots, and with them only the lineage.
    let inherited =
        history.versions.iter().map(|version| id_of(lineage, version)[..10].into()).collect();
    // First, so that a part of the old source's version is never resumed. After a crash in
    // between, a promotion must name its snapshot.
    target.set_role(&Role {
        current,
        pending: None,
        inherited,
        ..history.role.unwrap_or_default()
    })?;
    target.lineage = lineage.into();
    target.disk.set_xattr(LINEAGE_XATTR, Some(lineage.as_bytes()))
}

/// Deletes the snapshots that earlier streams of a current state have left.
fn delete_earlier_states(target: &Target<'_>) -> Result<()> {
    let history = target.disk.history()?;
    let current = current_of(&target.lineage, &history).context("it has no snapshot")?;
    snapshots::discard(&target.disk, |version| {
        version.name.starts_with(TEMPORARY) && version.created < current.created
    })
}

/// The snapshot that stands for a replica, unless that is in doubt.
pub fn latest(disk: &Disk) -> Result<Version> {
    let version = last_received(disk)?;
    if !version.name.starts_with(DEMOTED) {
        ensure_newest(disk, &version.name)?;
    }
    Ok(version)
}

/// The snapshot that stands for the replicas of one VM, or the wanted one if all have that. They
/// arrive one by one, so it is the last of one of them, and the others may have a newer one.
pub fn common_snapshot(replicas: &[Disk], wanted: Option<&str>) -> Result<String> {
    let (mut histories, mut candidates) = (Vec::new(), Vec::from_iter(wanted.map(String::from)));
    for replica in replicas {
        ensure_replica(replica)?;
        histories.push(replica.history()?.versions);
        if wanted.is_none() {
            candidates.push(latest(replica)?.name);
        }
    }
    let is_common =
        |name: &String| histories.iter().all(|all| all.iter().any(|version| version.name == *name));
    let common = candidates.iter().find(|name| is_common(name)).cloned().with_context(|| {
        format!(
            "not all of these replicas have {}; nothing was done: promote those that were not \
             replicated together one by one",
            candidates.join(" or ")
        )
    })?;
    // A user who names a snapshot may go back.
    for (replica, last) in replicas.iter().zip(&candidates).filter(|_| wanted.is_none()) {
        let behind = candidates.iter().position(|name| *name == common).expect("it is one of them");
        require!(
            !has_concluded_since(replica, last, &common)?,
            Invalid,
            "{} was no longer replicated with {}, which would go back to {common}; nothing was \
             done: leave out a disk that the VM has lost",
            replicas[behind].shown(),
            replica.shown()
        );
    }
    Ok(common)
}

/// Whether all disks that its VM had then have received a later snapshot than `earlier`.
fn has_concluded_since(replica: &Disk, last: &str, earlier: &str) -> Result<bool> {
    // The only disk of a VM has no attribute that names the snapshot.
    let is_alone = replica.xattr(ORIGINAL_XATTR)?.is_some() && last.starts_with(REPLICATED);
    let concluded = replica.xattr(TOGETHER_XATTR)?.or(is_alone.then(|| last.into()));
    let versions = replica.history()?.versions;
    let mut later = versions.iter().skip_while(|version| version.name != earlier).skip(1);
    Ok(later.any(|version| Some(version.name.as_bytes()) == concluded.as_deref()))
}

/// Fails if the other disks of a replica's VM may lack its last snapshot.
fn ensure_whole_vm(disk: &Disk, last: Version) -> Result<Version> {
    let Some(whole) = disk.xattr(TOGETHER_XATTR)? else { return Ok(last) };
    let (whole, shown) = (String::from_utf8_lossy(&whole), disk.shown());
    require!(
        last.name == whole || !last.name.starts_with(REPLICATED),
        Invalid,
        "the other disks of its VM may lack the last snapshot of {shown}; nothing was done: name \
         all of them in one `lunfs disk promote`, or promote {shown}@{whole}"
    );
    Ok(last)
}

/// Whether a snapshot is that of a demotion.
pub fn is_of_demotion(name: &str) -> bool {
    name.starts_with(DEMOTED)
}

fn last_received(disk: &Disk) -> Result<Version> {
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
fn ensure_newest(disk: &Disk, name: &str) -> Result<()> {
    let is_users = |version: &&Version| {
        !version.name.starts_with(DEMOTED) && !version.name.starts_with(TEMPORARY)
    };
    let (versions, shown) = (disk.history()?.versions, disk.shown());
    match versions.iter().skip_while(|version| version.name != name).skip(1).find(is_users) {
        Some(Version { name: newer, .. }) => refuse!(
            Invalid,
            "{shown} has received {name} last, but also has the newer {newer}: send a new one, or \
             choose with `lunfs disk promote {shown}@NAME`"
        ),
        None => Ok(()),
    }
}

fn apply(target: &mut Target<'_>, begin: Begin, stream: &mut Reader<impl Read>) -> Result<Trailer> {
    let is_patch = begin.is_supplement();
    let Begin { lineage, version, base, offset, space, .. } = begin;
    let (job, pace) = (target.job, &target.job.pace);
    require!(
        lineage == target.lineage,
        Invalid,
        "the stream is of another disk. If that is a second disk of this name, give it another \
         replica. Only if it has replaced the original, send all of it with --new-source"
    );
    if target.state()?.versions.contains(&id_of(&lineage, &version)) {
        match is_patch.then(|| Scrub::open(&target.disk.mount)) {
            Some(Ok(scrub)) => {
                patches::apply(scrub, &target.disk, &version, stream.changes(), target.job)?;
                return stream.trailer(&version);
            }
            Some(Err(why)) => target.job.warn(Some(format!("it was not mended: {why:#}"))),
            None => {}
        }
        stream.changes().try_for_each(|change| change?.checked().map(drop))?;
        return stream.trailer(&version);
    }
    target.ensure_room(|_| Ok(space))?;
    pace.begin(TransferStep::Copying, version.size);
    let (mut reached, mut trailer) = (0, Trailer::default());
    target.apply(&Delta { version: version.clone(), base, offset }, |to, progress| {
        let write = |change: Change| {
            pace.admit(change.piece.data())?;
            let write = || pipeline::write(&to.file, change.piece, change.checked()?, to.is_zeroed);
            to.room.spend(change.piece, write)?;
            Ok(change.piece)
        };
        pipeline::run(stream.changes(), write, |piece| {
            pace.advance(piece.end() - std::mem::replace(&mut reached, piece.end()), piece.data());
            progress.reach(piece.end())
        })?;
        // Before the snapshot: if the stream broke or this process were killed in between, no later
        // stream would bring its checksums and findings.
        trailer = stream.trailer(&version)?;
        let checksums = std::mem::take(&mut trailer.checksums);
        job.warn(scrub::stage(to.disk, &version, checksums)?);
        Ok(())
    })?;
    Ok(trailer)
}

/// Gives a replica what came with its last version. It stays thin until its promotion.
fn take_traits(
    target: &Target<'_>,
    Begin { version, serial, is_raw, traits, .. }: Begin,
) -> Result<()> {
    let (disk, history) = (&target.disk, target.disk.history()?);
    if current_of(&target.lineage, &history) != Some(&version) {
        return Ok(());
    }
    if disk.serial()? != serial || disk.is_raw()? != is_raw {
        disk.set_identity(Some(serial), is_raw)?;
    }
    let Some((new, role)) = traits.zip(history.role) else { return Ok(()) };
    // Users have other numbers on some sites, so an owner that was set here stays.
    let now = traits::of(disk, Scope::Other)?.access;
    let is_untouched =
        role.traits.as_ref().map_or(matches!(now, (0, _, 0o600)), |last| last.access == now);
    if is_untouched || now == new.access {
        traits::set_access(&new, disk, Scope::Other)?;
    }
    traits::set_flag(disk, SHARED_XATTR, new.is_shared)?;
    target.set_role(&Role { traits: Some(Traits { attributes: Vec::new(), ..new }), ..role })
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
        None => ensure_whole_vm(disk, latest(disk)?)?,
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
    let lineage = disk.ensure_lineage()?;
    let demote = |version: &Version| {
        let current = Some(id_of(&lineage, version));
        let role = Role { kind: RoleKind::Replica, current, ..Role::default() };
        disk.set_role(Some(&role), Some(&version.name)).map(|()| version.clone())
    };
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
