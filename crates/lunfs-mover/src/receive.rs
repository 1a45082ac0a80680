//! Replicas: receiving versions from a stream, and turning a replica into a disk and back.
//!
//! Invariant: a replica's current state holds nothing that none of its snapshots has, other than
//! the first part of the next one. So it may be discarded.

use std::io::Read;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::ErrorKind;
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Role, RoleKind, Step, Version};

use crate::disk::{Disk, is_reply};
use crate::job::{Disks, Job, Options, Summary};
use crate::pipeline;
use crate::plan::{Delta, State, TEMPORARY, id_of};
use crate::stream::{Begin, Change, Reader};
use crate::target::{self, Target, current_of, state_of};

/// Begins the name of the snapshot that keeps a demoted disk's last state.
const DEMOTED: &str = "demoted-";

/// What a replica has, or its unfinished first copy. Nothing, if neither exists.
pub fn state(to: &Disk) -> Result<State> {
    let disk = if to.exists()? { to.clone() } else { to.partial() };
    if !disk.exists()? {
        return Ok(State::default());
    }
    let history = disk.history()?;
    Ok(disk.lineage()?.map(|lineage| state_of(&lineage, &history)).unwrap_or_default())
}

/// Applies a stream to a replica, which a full stream creates. Then it may be promoted to the
/// stream's last version.
pub fn receive(to: &Disk, from: impl Read, promotes: bool, options: &Options) -> Result<Summary> {
    let mut stream = Reader::new(from)?;
    let (first, is_new) = (stream.begin()?, !to.exists()?);
    let disk = if is_new { to.partial() } else { to.clone() };
    let first = first.context("the stream is empty")?;
    if !disk.exists()? && (first.base.is_some() || first.offset > 0) {
        bail!(
            "{} does not exist, and the stream only has changes: send all of it first",
            to.shown()
        );
    }
    if is_new {
        let role = Role { kind: RoleKind::Replica, ..Role::default() };
        target::create(&disk, &first.lineage, &role)?;
    }
    ensure_replica(&disk)?;
    let lineage = disk.lineage()?.unwrap_or_default();
    let job = Job::start(JobKind::Receive, &Disks::Fills(&disk, None), options)?;
    let mut target = Target::new(&disk, &job, &lineage);
    let (mut last, mut next) = (String::new(), Some(first));
    let mut all = || {
        while let Some(begin) = next.take() {
            last.clone_from(&begin.version.name);
            apply(&mut target, begin, &mut stream)?;
            next = stream.begin()?;
        }
        target.release().and_then(|()| if is_new { disk.rename(to) } else { Ok(()) })
    };
    let done =
        all().with_context(|| format!("cannot receive {} (its snapshots are intact)", to.shown()));
    let done = job.end(done, format!("{} is received", to.shown()));
    let is_empty = |it: State| it.versions.is_empty() && it.pending.is_none_or(|it| it.offset == 0);
    if done.is_err() && is_new && state(to).is_ok_and(is_empty) {
        drop(disk.delete());
    }
    let summary = done?;
    if promotes && summary.snapshots == 0 && !last.starts_with(TEMPORARY) {
        ensure_newest(to, &last)?;
    }
    promotes.then(|| promote(to, Some(&last), false)).transpose().map(|_| summary)
}

/// A name that was meant for a new snapshot may lead to an old one, which both sides have.
fn ensure_newest(disk: &Disk, name: &str) -> Result<()> {
    let is_users = |it: &&Version| !it.name.starts_with(DEMOTED) && !it.name.starts_with(TEMPORARY);
    let (versions, shown) = (disk.history()?.versions, disk.shown());
    match versions.iter().skip_while(|it| it.name != name).skip(1).find(is_users) {
        Some(Version { name: newer, .. }) => bail!(
            "{shown} had {name} already, and also the newer {newer}, so it is not promoted: \
             `lunfs disk promote {shown}@NAME` chooses"
        ),
        None => Ok(()),
    }
}

fn ensure_replica(disk: &Disk) -> Result<()> {
    let shown = disk.shown();
    match disk.history()?.role {
        Some(role) if role.kind == RoleKind::Replica => Ok(()),
        Some(role) => Err(target::refusal(disk, &role)),
        None => bail!("{shown} is no replica: give another name, or `lunfs disk demote {shown}`"),
    }
}

fn apply(target: &mut Target<'_>, begin: Begin, stream: &mut Reader<impl Read>) -> Result<()> {
    let (Begin { lineage, version, base, offset, serial, is_raw }, pace) =
        (begin, &target.job.pace);
    ensure!(lineage == target.lineage, "the stream is of another disk");
    let mut changes = std::iter::from_fn(|| stream.change().transpose());
    if target.disk.history()?.versions.contains(&version) {
        return changes.try_for_each(|change| change?.checked().map(drop));
    }
    if target.disk.serial()? != serial || target.disk.is_raw()? != is_raw {
        target.disk.set_identity(Some(serial), is_raw)?;
    }
    pace.begin(Step::Copying, version.size);
    let mut reached = 0;
    target.apply(&Delta { version, base, offset }, |to, progress| {
        let write = |change: Change| {
            pace.admit(change.piece.data())?;
            pipeline::write(&to.file, change.piece, change.checked()?, to.is_zeroed)?;
            Ok(change.piece)
        };
        pipeline::run(changes, write, |piece| {
            pace.advance(piece.end() - std::mem::replace(&mut reached, piece.end()), piece.data());
            progress.reach(piece.end())
        })
    })
}

/// Makes a replica an ordinary disk, with the contents of this snapshot or of the one that it has
/// received last. `force` does so with either disk of an unfinished move.
pub fn promote(disk: &Disk, snapshot: Option<&str>, force: bool) -> Result<Option<Version>> {
    let (history, shown) = (disk.history()?, disk.shown());
    match &history.role {
        Some(role) if role.kind == RoleKind::Replica => {}
        Some(role) if role.kind == RoleKind::Incoming && force => {}
        Some(role) if role.kind == RoleKind::Moved && force && snapshot.is_none() => {
            disk.set_role(None, None)?;
            return disk.delete_snapshots(|it| it.name.starts_with(TEMPORARY)).map(|()| None);
        }
        Some(role) => return Err(target::refusal(disk, role)),
        None => bail!("{shown} is no replica"),
    }
    let lineage = disk.lineage()?.unwrap_or_default();
    let job = Job::start(JobKind::Receive, &Disks::Fills(disk, None), &Options::default())?;
    let promote = || {
        let version = match snapshot {
            Some(name) => disk.version(name)?,
            None => current_of(&lineage, &disk.history()?).cloned().with_context(|| {
                format!("the snapshot that {shown} has received last is gone: name another")
            })?,
        };
        // Before the role ends: after a crash in between it is still a replica.
        Target::new(disk, &job, &lineage).reset_to(&version)?;
        disk.set_role(None, None)?;
        disk.delete_snapshots(|it| it.name.starts_with(TEMPORARY))?;
        Ok(version)
    };
    let mut promoted = None;
    let done = promote().map(|version| promoted = Some(version));
    job.end(done, format!("{shown} is promoted")).map(|_| promoted)
}

/// Makes an unused disk a replica. Returns the snapshot that has its last state.
pub fn demote(disk: &Disk) -> Result<Version> {
    let (history, lineage) = (disk.history()?, disk.ensure_lineage()?);
    ensure!(history.role.is_none(), "{} is a replica already, or part of a transfer", disk.shown());
    let demote = |version: &Version| {
        let current = Some(id_of(&lineage, version));
        let role = Role { kind: RoleKind::Replica, current, ..Role::default() };
        disk.set_role(Some(&role), Some(&version.name)).map(|()| version.clone())
    };
    // Any other snapshot may soon be pruned.
    let last = history.versions.last().filter(|it| it.name.starts_with(DEMOTED));
    if let Some(Ok(version)) = last.map(demote) {
        return Ok(version);
    }
    let version = disk.snapshot(DEMOTED)?;
    demote(&version).inspect_err(|error| {
        if is_reply(error, &ErrorKind::Busy) {
            drop(disk.delete_snapshots(|it| *it == version));
        }
    })
}
