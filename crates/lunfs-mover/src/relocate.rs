//! Moves a disk to another volume, also under the clients of its exports (R31).
//!
//! ```text
//!  snapshot, copy --> again, until that is quick --> suspend the exports, snapshot, copy
//!     --> commit: the source is `moved` --> name the target, end its role, export it
//!     --> delete the source
//! ```
//!
//! Invariants:
//! - The source commits only if it equals the last snapshot, which the target has durably.
//! - Only a reader of that commit ends the role of the target. So never are both writable.

use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::reply::JobKind;
use lunfs_api::request::Protocol;
use lunfs_api::transfer::{Role, RoleKind, Step};
use lunfs_api::{ErrorKind, Request, request};
use lunfs_core::disk_state::Operation;
use lunfs_host::export::{FILE_EXPORTS, create_directories};
use lunfs_host::sys::text::decode;

use crate::disk::{Disk, is_reply};
use crate::job::{Disks, Job, Options, Summary};
use crate::mirror::{self, Mirror, has_role, role_for};
use crate::plan::{TEMPORARY, id_of};
use crate::target::{self, Target};
use crate::traits::{self, Scope};
use crate::{archived, overlay, reader};

/// A round that is this quick is followed by the last one.
const QUICK: Duration = Duration::from_millis(100);
const ROUNDS_MAX: u32 = 30;
/// Commits that find the source changed or open.
const COMMITS_MAX: u32 = 3;
/// How long the exports stay away beyond the longest pause, if the command dies.
const SUSPENSION: Duration = Duration::from_secs(5);

/// Held while guests wait for this process, which should not exit then.
pub static SWITCHING: Mutex<()> = Mutex::new(());

/// What to move.
pub struct Order<'a> {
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
}

impl Order<'_> {
    /// Ends the exports for this time. With zero, checks that they could move.
    fn suspend(&self, limit: Duration) -> Result<Vec<Request>> {
        let (path, limit_ms) = (self.source.path(), limit.as_millis().try_into()?);
        let assume_reconnect = self.assume_reconnect;
        self.source.call(request::SuspendExports { path, limit_ms, assume_reconnect })
    }
}

/// Moves the disk, or finishes that.
pub fn relocate(order: &Order<'_>, options: &Options) -> Result<Summary> {
    let Order { source, to, keeps_name, .. } = *order;
    let history = source.history()?;
    match &history.role {
        Some(role) if role.kind == RoleKind::Moved => {
            outlast_job(&to.partial(), &history.id)?;
            let warning = publish(source, to, role, keeps_name)?;
            let short = clean_up(source, to, false)?;
            return Ok(Summary { warning: warning.or(short), ..Summary::default() });
        }
        _ => to.ensure_free()?,
    }
    let volume_of = |disk: &Disk| disk.call(request::Info).map(|info| info.properties.volume);
    ensure!(
        volume_of(source)? != volume_of(to)?,
        "both are on one volume, within which `mv` moves a disk"
    );
    order.suspend(Duration::ZERO)?;
    source.check(Operation::Move)?;
    if history.role.is_some() || source.source()?.is_some() {
        to.ensure_new_daemon()?;
    }
    if !options.is_forced {
        overlay::ensure_no_overlay(source)?;
    }
    let (lineage, partial) = (source.ensure_lineage()?, to.partial());
    let role = role_for(RoleKind::Incoming, source, &history);
    archived::create_target(source, &partial, &lineage, &role)?;
    target::create(&partial, &lineage, &role)?;
    let job = Job::start(JobKind::Move, &Disks::Writes(&partial, Some(source)), options)?;
    let done = Target::new(&partial, &job, &lineage).and_then(|target| {
        let mut mirror = Mirror::new(source, target)?;
        mirror.is_thick = traits::of(source, Scope::Same)?.is_thick;
        reader::sweep(source);
        match history.role {
            Some(_) => move_replica(&mut mirror, to)?,
            None => converge(&mut mirror, order)?,
        }
        clean_up(source, to, mirror.was_allocated).map(|warning| job.warn(warning))
    });
    let ended = job.end(done, format!("{} has moved to {}", source.shown(), to.shown()));
    ended.map_err(|error| explain(error, order))
}

fn explain(error: anyhow::Error, Order { source, to, .. }: &Order<'_>) -> anyhow::Error {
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
fn move_replica(mirror: &mut Mirror<'_>, to: &Disk) -> Result<()> {
    let (source, lineage) = (mirror.source, mirror.target.lineage.clone());
    let job = Job::start(JobKind::Move, &Disks::Writes(source, None), &Options::default())?;
    let mut commit = || {
        source.check(Operation::Receive)?;
        let history = source.history()?;
        let current = target::current_of(&lineage, &history);
        let last = current.or(history.versions.last()).context("the replica has no snapshot")?;
        mirror.reach(last, |_| true, Step::Copying)?;
        let role = prepare_commit(mirror, to)?;
        let current = current.map(|it| id_of(&lineage, it));
        let before = history.role.clone().map(|it| Box::new(Role { current, pending: None, ..it }));
        let role = Role { before, ..role };
        archived::disown_source(source, &mirror.target.disk)?;
        // The snapshots of the target are durable: after a crash from here on, it has everything.
        Target::new(source, &job, &lineage)?.set_role(&role)?;
        mirror.target.release()?;
        publish(source, to, &role, true)
    };
    let committed = commit();
    job.end(committed, format!("{} has moved to {}", source.shown(), to.shown())).map(drop)
}

/// Gives the target all but the last data. Returns the role that commits the move.
fn prepare_commit(mirror: &Mirror<'_>, to: &Disk) -> Result<Role> {
    let (source, partial) = (mirror.source, &mirror.target.disk);
    traits::apply(&traits::of(source, Scope::Same)?, partial, Scope::Same)?;
    partial.set_boot_trace(&source.boot_trace()?)?;
    partial.set_identity(Some(source.serial()?), source.is_raw()?)?;
    to.ensure_free()?;
    Ok(role_for(RoleKind::Moved, to, &partial.history()?))
}

/// Waits for the locks of a killed command, which its daemon keeps for a moment.
fn outlast_job(partial: &Disk, source: &str) -> Result<()> {
    if partial.history().is_ok_and(|it| has_role(&it, &RoleKind::Incoming, source)) {
        let job = Job::start(JobKind::Move, &Disks::Writes(partial, None), &Options::default())?;
        job.end(Ok(()), format!("{} has all its data", partial.shown()))?;
    }
    Ok(())
}

/// Copies in rounds, until the switch has succeeded.
fn converge(mirror: &mut Mirror<'_>, order: &Order<'_>) -> Result<()> {
    let (source, mut before, mut commits) = (order.source, Duration::MAX, 0);
    for round in 0..ROUNDS_MAX {
        let (began, last) = (Instant::now(), source.snapshot(&mirror.prefix)?);
        if round == 0 {
            archived::seed(source, &mirror.target, &last)?;
        }
        mirror.reach(&last, |_| true, if round == 0 { Step::Copying } else { Step::CatchingUp })?;
        let took = began.elapsed();
        mirror.prune(Some(&last))?;
        let is_idle = order.suspend(Duration::ZERO)?.is_empty();
        let has_settled = took > before.saturating_sub(before / 4) && took <= order.pause_max;
        // A throttled mover may never catch up with the guest that throttles it.
        mirror.target.job.pace.ignore_guests();
        before = took;
        if !(is_idle || took <= QUICK || has_settled) {
            continue;
        }
        commits += 1;
        mirror.target.disk.delete_snapshots(|it| it.name.starts_with(TEMPORARY) && *it != last)?;
        match switch(mirror, order)? {
            Some(refusal) if commits == COMMITS_MAX => return Err(refusal),
            Some(_) => {}
            None => return Ok(()),
        }
    }
    bail!(
        "its guest writes faster than the disk is copied, so the last round would take {:.1} s: \
         raise --rate or --max-pause, or wait for a quieter time",
        before.as_secs_f64()
    )
}

/// The last round. Returns the refusal if the source is in use or has changed.
fn switch(mirror: &mut Mirror<'_>, order: &Order<'_>) -> Result<Option<anyhow::Error>> {
    let (source, to, pace) = (order.source, order.to, &mirror.target.job.pace);
    let role = prepare_commit(mirror, to)?;
    let _switching = SWITCHING.lock().unwrap_or_else(PoisonError::into_inner);
    let began = Instant::now();
    let mut commit = || {
        let exports = order.suspend(order.pause_max + SUSPENSION)?;
        pace.set_urgent(!exports.is_empty());
        let last = source.snapshot(&mirror.prefix)?;
        // The snapshot of the target is durable: after a crash from here on, it has everything.
        mirror.reach(&last, |_| true, Step::CatchingUp)?;
        traits::set_modified(&mirror.target.disk, traits::modified(source)?)?;
        archived::disown_source(source, &mirror.target.disk)?;
        let role = Role { exports, boot: boot(), ..role.clone() };
        source.set_role(Some(&role), Some(&last.name)).map(|()| role)
    };
    let committed = commit();
    pace.set_urgent(false);
    let role = match committed {
        Ok(role) => role,
        Err(error) => {
            drop(order.suspend(Duration::ZERO));
            return if is_reply(&error, &ErrorKind::Busy) { Ok(Some(error)) } else { Err(error) };
        }
    };
    mirror.target.release()?;
    publish(source, to, &role, order.keeps_name)?;
    pace.summarise(|it| it.pause = (!role.exports.is_empty()).then(|| began.elapsed()));
    Ok(None)
}

/// Makes the target of a committed move usable. Each step may be done already. Returns a
/// warning about exports that another machine or boot had.
fn publish(source: &Disk, to: &Disk, role: &Role, keeps_name: bool) -> Result<Option<String>> {
    let (peer, partial) = (role.peer.clone().unwrap_or_default(), to.partial());
    if partial.history().is_ok_and(|it| it.id == peer.id) {
        partial.rename(to)?;
    }
    let Some(history) = to.history().ok().filter(|it| it.id == peer.id) else {
        let (from, path, here) = (source.shown(), &peer.path, to.shown());
        bail!(
            "{from} has moved to {path}, and {here} is not that disk. If it is lost, `lunfs disk \
             promote --force {from}` goes back to the state at the move"
        );
    };
    if has_role(&history, &RoleKind::Incoming, &source.history()?.id) {
        to.set_role(role.before.as_deref(), None)?;
    }
    let is_here = role.boot.is_some() && role.boot == boot();
    let mut left = Vec::new();
    for mut export in role.exports.iter().cloned() {
        let Request::Export { path, socket, protocol, .. } = &mut export else { continue };
        *path = to.path();
        let is_named = *protocol == Protocol::File && Path::new(socket).starts_with(FILE_EXPORTS);
        if is_here && is_named && !keeps_name {
            // That path names its disk, and has no client.
            *socket = format!("{FILE_EXPORTS}{}", to.shown());
            create_directories(decode(socket).as_ref())?;
        }
        if !is_here {
            left.push(socket.clone());
        } else if to.call(request::FindExports { key: socket.clone() })?.is_empty() {
            to.call(&export)?;
        }
    }
    let warn =
        || format!("if its VM waits on another machine, export it there at {}", left.join(", "));
    Ok((!left.is_empty()).then(warn))
}

/// Returns a warning if a thick disk is short of space.
fn clean_up(source: &Disk, to: &Disk, was_allocated: bool) -> Result<Option<String>> {
    let new = to.history()?;
    let is_published = new.role.as_ref().is_none_or(|role| role.kind == RoleKind::Replica);
    let has_moved = is_published && has_role(&source.history()?, &RoleKind::Moved, &new.id);
    ensure!(has_moved, "{} is not the old disk of {}", source.shown(), to.shown());
    let prefix = mirror::prefix_for(&new);
    to.delete_snapshots(|version| version.name.starts_with(&prefix))?;
    let warning = new.role.is_none().then(|| traits::allocate(to, was_allocated)).flatten();
    archived::adopt_source(source, to)?;
    // Last, since only the source tells that the move is unfinished.
    source.delete().map(|()| warning)
}

fn boot() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().into())
}

/// Removes what an unfinished move has left, unless it has committed.
pub fn abort(source: &Disk, to: &Disk) -> Result<()> {
    mirror::abort(source, to, &RoleKind::Incoming)
}
