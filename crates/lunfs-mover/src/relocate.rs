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
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::reply::{JobKind, JobState};
use lunfs_api::transfer::{Role, RoleKind, Step};
use lunfs_api::{ErrorKind, Request, request};
use lunfs_core::SHARED_XATTR;

use crate::copy::unfinished;
use crate::disk::{Disk, is_reply};
use crate::job::{Disks, Job, Options, Summary};
use crate::mirror::{self, Mirror, has_role, role_for};
use crate::plan::TEMPORARY;
use crate::reader;
use crate::target::{self, Target};

/// A round that is this quick is followed by the last one.
const QUICK: Duration = Duration::from_millis(100);
const ROUNDS_MAX: u32 = 30;
/// Commits that find the source changed or open.
const COMMITS_MAX: u32 = 3;
/// How long the exports stay away beyond the longest pause, if the command dies.
const SUSPENSION: Duration = Duration::from_secs(5);
const JOB_POLL: Duration = Duration::from_millis(50);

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
    let Order { source, to, .. } = *order;
    let history = source.history()?;
    match &history.role {
        Some(role) if role.kind == RoleKind::Moved => {
            outlast_job(&to.partial(), &history.id)?;
            let warning = publish(source, to, role)?;
            return clean_up(source, to).map(|()| Summary { warning, ..Summary::default() });
        }
        Some(role) => return Err(target::refusal(source, role)),
        None => to.ensure_free()?,
    }
    let volume_of = |disk: &Disk| disk.call(request::Info).map(|info| info.properties.volume);
    ensure!(
        volume_of(source)? != volume_of(to)?,
        "both are on one volume, within which `mv` moves a disk"
    );
    ensure!(source.pin()?.metadata()?.nlink() == 1, "{} has hard links", source.shown());
    order.suspend(Duration::ZERO)?;
    source.ensure_arrived()?;
    let (lineage, partial) = (source.ensure_lineage()?, to.partial());
    target::create(&partial, &lineage, &role_for(RoleKind::Incoming, source, &history))?;
    let job = Job::start(JobKind::Move, &Disks::Fills(&partial, Some(source)), options)?;
    let done = Mirror::new(source, Target::new(&partial, &job, &lineage))
        .and_then(|it| converge(it, order));
    let done = done.and_then(|()| clean_up(source, to)).with_context(|| match source.history() {
        Ok(history) if history.role.is_none() => unfinished(&partial),
        _ => "the move is unfinished, and its guest may wait (the same command finishes it)".into(),
    });
    job.end(done, format!("{} has moved to {}", source.shown(), to.shown()))
}

/// Waits for the locks of a killed command, which its daemon keeps for a moment.
fn outlast_job(partial: &Disk, source: &str) -> Result<()> {
    if partial.history().is_ok_and(|it| has_role(&it, &RoleKind::Incoming, source)) {
        let job = Job::start(JobKind::Move, &Disks::Fills(partial, None), &Options::default())?;
        job.end(Ok(()), format!("{} has all its data", partial.shown()))?;
    }
    Ok(())
}

/// Copies in rounds, until the switch has succeeded.
fn converge(mut mirror: Mirror<'_>, order: &Order<'_>) -> Result<()> {
    let (source, mut before, mut commits) = (order.source, Duration::MAX, 0);
    reader::sweep(source);
    for round in 0..ROUNDS_MAX {
        let (began, last) = (Instant::now(), source.snapshot(&mirror.prefix)?);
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
        match switch(&mut mirror, order)? {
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
    copy_attributes(source, &mirror.target.disk)?;
    to.ensure_free()?;
    let role = role_for(RoleKind::Moved, to, &mirror.target.disk.history()?);
    let _switching = SWITCHING.lock().unwrap_or_else(PoisonError::into_inner);
    let began = Instant::now();
    let mut commit = || {
        let exports = order.suspend(order.pause_max + SUSPENSION)?;
        pace.set_urgent(!exports.is_empty());
        let last = source.snapshot(&mirror.prefix)?;
        // The snapshot of the target is durable: after a crash from here on, it has everything.
        mirror.reach(&last, |_| true, Step::CatchingUp)?;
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
    publish(source, to, &role)?;
    pace.summarise(|it| it.pause = (!role.exports.is_empty()).then(|| began.elapsed()));
    Ok(None)
}

fn copy_attributes(source: &Disk, to: &Disk) -> Result<()> {
    let (metadata, file) = (source.pin()?.metadata()?, to.pin()?);
    std::os::unix::fs::chown(&file, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(&file, metadata.permissions())?;
    // The new directory may have passed an ACL on.
    let names = [source.xattr_names()?, to.xattr_names()?, vec![SHARED_XATTR.into()]].concat();
    names.iter().try_for_each(|name| to.set_xattr(name, source.xattr(name)?.as_deref()))?;
    to.set_boot_trace(&source.boot_trace()?)?;
    to.set_identity(Some(source.serial()?), source.is_raw()?)
}

/// Makes the target of a committed move usable. Each step may be done already. Returns a
/// warning about exports that another machine or boot had.
fn publish(source: &Disk, to: &Disk, role: &Role) -> Result<Option<String>> {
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
        to.set_role(None, None)?;
    }
    let is_here = role.boot.is_some() && role.boot == boot();
    let mut left = Vec::new();
    for mut export in role.exports.iter().cloned() {
        let Request::Export { path, socket, .. } = &mut export else { continue };
        *path = to.path();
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

fn clean_up(source: &Disk, to: &Disk) -> Result<()> {
    let new = to.history()?;
    let has_moved = new.role.is_none() && has_role(&source.history()?, &RoleKind::Moved, &new.id);
    ensure!(has_moved, "{} is not the old disk of {}", source.shown(), to.shown());
    let prefix = mirror::prefix_for(&new);
    to.delete_snapshots(|version| version.name.starts_with(&prefix))?;
    if source.call(request::Disk { path: source.path(), space: false })?.thick == Some(true) {
        make_thick(to).context("it cannot be made thick: free space, or make the old disk thin")?;
    }
    // Last, since only the source tells that the move is unfinished.
    source.delete()
}

fn make_thick(disk: &Disk) -> Result<()> {
    let mut job = disk.call(request::StartProvision { path: disk.path(), thick: true })?;
    while !job.has_ended() {
        std::thread::sleep(JOB_POLL);
        job = disk.call(request::Job { id: job.id })?;
    }
    ensure!(job.state == JobState::Done, "{}", job.result.unwrap_or_default());
    Ok(())
}

fn boot() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().into())
}

/// Removes what an unfinished move has left, unless it has committed.
pub fn abort(source: &Disk, to: &Disk) -> Result<()> {
    mirror::abort(source, to, &RoleKind::Incoming)
}
