//! Moves a disk to another volume, also under the clients of its exports (R31).
//!
//! `lunfs_rules::relocation` decides the order of the steps. `rounds` executes those up to the
//! commit, and `finish` the others. `space` watches the source meanwhile.
//!
//! Invariants:
//! - The source commits only if it equals the last snapshot, which the target has durably.
//! - Only a reader of that commit ends the role of the target. So never are both writable.

mod finish;
mod link;
mod rounds;
mod space;

use std::fs;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{self, History, Role, RoleKind};
use lunfs_api::{ErrorKind, Request, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{
    failure_of, is_refused_by, is_reply, refuse, refused, require, with_advice,
};
use lunfs_format::xattr::PREDECESSOR_XATTR;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_rules::relocation::{MoveStep, Outcome};
use lunfs_sys::locked;
use lunfs_sys::text::decode;

use self::finish::Finish;
use self::rounds::Rounds;
use self::space::{Retreat, SourceWatch};
use crate::job::{Disks, Job, Options, Summary};
use crate::mirror::{self, Mirror, has_role, role_for};
use crate::plan::{TEMPORARY, id_of};
use crate::target::{self, Target};
use crate::traits::{self, Scope};
use crate::{archived, pairs, points, reader, scrub, snapshots};

pub use self::link::note_linked;
pub use self::space::{estimate, interrupt, is_source_low};

/// Follows the prefix in the names of the snapshots that a move takes, unlike those of a copy.
const OF_MOVE: &str = "move-";

/// Held while guests wait for this process, which should not exit then.
pub static SWITCHING: Mutex<()> = Mutex::new(());

/// What to move.
pub struct MoveRequest<'a> {
    /// The disk.
    pub source: &'a Disk,
    /// Its new name.
    pub to: &'a Disk,
    /// The longest last round that its guests accept.
    pub pause_max: Duration,
    /// Treat all clients as able to reconnect.
    pub assume_reconnect: bool,
    /// The old name still finds the disk, as in a pool. Its exports keep their paths.
    pub keeps_name: bool,
    /// Runs after the checks and before the first change, unless the move has committed.
    pub begin: &'a dyn Fn() -> Result<()>,
}

impl MoveRequest<'_> {
    /// Ends or parks the exports for this time. With zero, checks that they could move.
    fn suspend(&self, limit: Duration, parks: bool) -> Result<Vec<Request>> {
        suspend(self.source, limit, self.assume_reconnect, parks)
    }
}

fn suspend(
    disk: &Disk,
    limit: Duration,
    assume_reconnect: bool,
    parks: bool,
) -> Result<Vec<Request>> {
    let (path, limit_ms) = (disk.path(), limit.as_millis().try_into()?);
    disk.call(request::SuspendExports { path, limit_ms, assume_reconnect, parks })
}

/// Fails if the users of a disk, or the space of its volume, refuse its move now. Returns whether
/// it has exports.
fn check(source: &Disk, assume_reconnect: bool) -> Result<bool> {
    let exports = suspend(source, Duration::ZERO, assume_reconnect, true).map_err(advise)?;
    source.check(Operation::Move)?;
    SourceWatch::new(source).ensure_spare().map(|()| !exports.is_empty())
}

/// Fails if a move would be refused now, or at its commit unless a writer ends before that.
pub fn foresee(source: &Disk, assume_reconnect: bool) -> Result<()> {
    if check(source, assume_reconnect)? {
        return Ok(());
    }
    source.check(Operation::Start).context("a program uses it without an export")
}

/// Moves the disk, or finishes that.
pub fn relocate(order: &MoveRequest<'_>, options: &Options) -> Result<Summary> {
    let MoveRequest { source, to, .. } = *order;
    let history = source.history()?;
    if let Some(old) = predecessor_of(source, &history)? {
        // A disk that moves back has taken the place of the link that the command names.
        let (from, shown) = (old.shown(), source.shown());
        require!(shown == to.shown(), Busy, "{shown} is moving from {from}: finish that first");
        return relocate(&MoveRequest { source: &old, ..*order }, options);
    }
    match &history.role {
        Some(role) if role.kind == RoleKind::Moved => {
            outlast_job(&to.partial(), &history.id)?;
            return Ok(Summary { warning: finish(order, false)?, ..Summary::default() });
        }
        _ if source.shown() == to.shown() => {
            refuse!(Exists, "{} exists, and is that disk already", to.shown())
        }
        _ => link::ensure_free(to, source)?,
    }
    let volume_of = |disk: &Disk| disk.call(request::Info).map(|info| info.properties.volume);
    require!(
        volume_of(source)? != volume_of(to)?,
        Invalid,
        "both are on one volume, within which `mv` moves a disk"
    );
    match check(source, order.assume_reconnect) {
        Err(error) if failure_of(&error).kind == ErrorKind::NoSpace => {
            return Err(retreat(error, order));
        }
        checked => checked?,
    };
    (order.begin)()?;
    let lineage = source.ensure_lineage()?;
    let partial = to.partial();
    let role = role_for(RoleKind::Incoming, source, &history);
    archived::create_target(source, &partial, &lineage, &role)?;
    target::create(&partial, &lineage, &role)?;
    let job = Job::start(JobKind::Move, &Disks::Writes(&partial, Some(source)), options)?;
    let _retreat = Retreat::possible();
    let (done, shortage) = SourceWatch::new(source).during(&job.pace, || {
        let mut mirror = Mirror::new(source, Target::new(&partial, &job, &lineage)?)?;
        mirror.is_thick = traits::of(source, Scope::Same)?.is_thick;
        reader::sweep(source);
        match history.role {
            Some(_) => {
                commit_replica(&mut mirror, to)?;
                finish(order, mirror.was_allocated).map(|warning| job.warn(warning))
            }
            None => move_live(&mut mirror, order),
        }
    });
    for disk in [source, to].into_iter().filter(|_| options.accepts_damage) {
        job.warn(scrub::publish_damage(&disk.mount));
    }
    let ended = job.end(done, format!("{} has moved to {}", source.shown(), to.shown()));
    ended.map_err(|error| match shortage {
        Some(why) => retreat(refused(ErrorKind::NoSpace, why), order),
        None => explain(error, order),
    })
}

/// Gives a move up for lack of space on its source, and frees its snapshots there.
fn retreat(error: anyhow::Error, order: &MoveRequest<'_>) -> anyhow::Error {
    let MoveRequest { source, to, .. } = *order;
    let is_ordinary =
        |history: History| history.role.is_none_or(|role| role.kind != RoleKind::Moved);
    if !source.history().is_ok_and(is_ordinary) {
        return explain(error, order);
    }
    if to.partial().exists().is_ok_and(|exists| !exists) {
        return error.context("nothing was done");
    }
    match abort(source, to).and_then(|()| snapshots::merge(source)) {
        Ok(()) => error.context("the move is given up, and its snapshots are freed"),
        Err(why) => explain(why.context(error), order),
    }
}

/// Deletes the snapshots of all moves of a disk, none of which may be running.
pub fn free_snapshots(disk: &Disk) -> Result<()> {
    let is_of_move = |version: &transfer::Version| {
        let rest = version.name.strip_prefix(TEMPORARY).and_then(|rest| rest.split_once('-'));
        rest.is_some_and(|(_, rest)| rest.starts_with(OF_MOVE))
    };
    let history = disk.history()?;
    // A disk with a role may be the only copy of what such a snapshot has.
    if history.role.is_some() || !history.versions.iter().any(is_of_move) {
        return Ok(());
    }
    snapshots::discard(disk, is_of_move).and_then(|()| snapshots::merge(disk))
}

/// The source of the move that has brought a disk, if that is unfinished.
fn predecessor_of(disk: &Disk, history: &History) -> Result<Option<Disk>> {
    let Some(path) = disk.xattr(PREDECESSOR_XATTR)? else { return Ok(None) };
    let path = String::from_utf8_lossy(&path);
    let unknown = || format!("cannot tell whether {} is still moving from {path}", disk.shown());
    let Some(old) = Disk::named_if_mounted(decode(&path).as_ref()).with_context(unknown)? else {
        return Ok(None);
    };
    let found = old.find_history().with_context(unknown)?;
    Ok(found.is_some_and(|found| has_role(&found, &RoleKind::Moved, &history.id)).then_some(old))
}

/// The source and the target of the committed move after which this name is usable again, if any.
pub fn unfinished(disk: Disk) -> Result<Option<[Disk; 2]>> {
    let history = disk.history()?;
    Ok(match &history.role {
        Some(Role { kind: RoleKind::Moved, peer: Some(peer), parked, .. })
            if !parked.is_empty() || link::is_linked(&disk)? =>
        {
            Some([disk, Disk::named(decode(&peer.path).as_ref())?])
        }
        Some(Role { kind: RoleKind::Incoming, .. }) => {
            predecessor_of(&disk, &history)?.map(|old| [old, disk])
        }
        _ => None,
    })
}

/// The usual remedy of these refusals is to stop the VM.
fn advise(error: anyhow::Error) -> anyhow::Error {
    let of_vms = [Condition::VmWrites, Condition::VmOpen, Condition::ExportedElsewhere];
    if !of_vms.into_iter().any(|condition| is_refused_by(&error, condition)) {
        return error;
    }
    let advice = "To move the disk while its VM runs, give the VM an export, and run this command \
                  on the VM's machine";
    with_advice(&error, advice)
}

fn explain(
    error: anyhow::Error,
    MoveRequest { source, to, .. }: &MoveRequest<'_>,
) -> anyhow::Error {
    let may_have_committed = match (source.history(), to.partial().history()) {
        (Ok(old), Ok(new)) => has_role(&old, &RoleKind::Moved, &new.id),
        (Ok(old), Err(_)) => old.role.is_some_and(|role| role.kind == RoleKind::Moved),
        (Err(e), _) => !is_reply(&e, &ErrorKind::NotFound),
    };
    match may_have_committed {
        true => error.context(
            "the move is unfinished, and its guest may wait (the same command finishes it)",
        ),
        false => mirror::failed(error, source, to, &RoleKind::Incoming),
    }
}

/// A replica takes no snapshots. The locks of a second job keep it from changing instead.
fn commit_replica(mirror: &mut Mirror<'_>, to: &Disk) -> Result<()> {
    let (source, lineage) = (mirror.source, mirror.target.lineage.clone());
    let job = Job::start(JobKind::Move, &Disks::Writes(source, None), &Options::default())?;
    let mut commit = || {
        source.check(Operation::Receive)?;
        let history = source.history()?;
        let current = target::current_of(&lineage, &history);
        let last = current.or(history.versions.last()).context("the replica has no snapshot")?;
        mirror.reach(last, |_| true, transfer::TransferStep::Copying)?;
        let role = prepare_commit(mirror, to)?;
        let current = current.map(|version| id_of(&lineage, version));
        let before =
            history.role.clone().map(|role| Box::new(Role { current, pending: None, ..role }));
        let role = Role { before, ..role };
        archived::disown_source(source, &mirror.target.disk)?;
        // The snapshots of the target are durable: after a crash from here on, it has everything.
        Target::new(source, &job, &lineage)?.set_role(&role)?;
        mirror.target.release()
    };
    let committed = commit();
    job.end(committed, format!("{} has moved to {}", source.shown(), to.shown())).map(drop)
}

/// Gives the target all but the last data. Returns the role that commits the move.
fn prepare_commit(mirror: &Mirror<'_>, to: &Disk) -> Result<Role> {
    let (source, partial) = (mirror.source, &mirror.target.disk);
    traits::apply(&traits::of(source, Scope::Same)?, partial, Scope::Same)?;
    partial.set_xattr(PREDECESSOR_XATTR, Some(source.shown().as_bytes()))?;
    pairs::carry(source, partial)?;
    points::carry(source, partial)?;
    partial.set_boot_trace(&source.boot_trace()?)?;
    partial.set_identity(Some(source.serial()?), source.is_raw()?)?;
    link::ensure_free(to, source)?;
    Ok(role_for(RoleKind::Moved, to, &partial.history()?))
}

/// Waits for the locks of a killed command, which its daemon keeps for a moment.
fn outlast_job(partial: &Disk, source: &str) -> Result<()> {
    if partial.find_history()?.is_some_and(|found| has_role(&found, &RoleKind::Incoming, source)) {
        let job = Job::start(JobKind::Move, &Disks::Writes(partial, None), &Options::default())?;
        job.end(Ok(()), format!("{} has all its data", partial.shown()))?;
    }
    Ok(())
}

/// Executes the steps. Returns the longest time that guests have waited.
fn run(first: MoveStep, mut execute: impl FnMut(MoveStep) -> Result<Outcome>) -> Result<Duration> {
    let mut next = Some(first);
    let mut pause = None;
    let mut longest = Duration::ZERO;
    while let Some(step) = next {
        if step.is_in_pause() {
            pause.get_or_insert_with(|| (locked(&SWITCHING), Instant::now()));
        } else if let Some((_switching, began)) = pause.take() {
            longest = longest.max(began.elapsed());
        }
        next = step.after(execute(step)?);
    }
    Ok(longest)
}

fn move_live(mirror: &mut Mirror<'_>, order: &MoveRequest<'_>) -> Result<()> {
    let job = mirror.target.job;
    let mut finish = Finish::new(order, mirror.was_allocated);
    let mut rounds = Rounds::new(mirror, order);
    let execute = |step| rounds.execute(step).unwrap_or_else(|| finish.execute(step));
    let pause = run(MoveStep::first(false), execute)?;
    job.pace.summarise(|summary| summary.pause = finish.had_exports().then_some(pause));
    job.warn(finish.warning());
    Ok(())
}

/// Finishes a move that has committed. Returns a warning.
fn finish(order: &MoveRequest<'_>, was_allocated: bool) -> Result<Option<String>> {
    let mut finish = Finish::new(order, was_allocated);
    run(MoveStep::first(true), |step| finish.execute(step))?;
    Ok(finish.warning())
}

fn boot() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().into())
}

/// Removes what an unfinished move has left, unless it has committed.
pub fn abort(source: &Disk, to: &Disk) -> Result<()> {
    mirror::abort(source, to, &RoleKind::Incoming)
}
