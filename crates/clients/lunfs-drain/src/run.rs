//! The loops of a drain, a balance and a periodic worker: plan, store the plan, make this machine's
//! moves, and wait for those of the other machines.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::record;
use lunfs_client::location::shown;
use lunfs_pool::{Member, Pool, membership};
use lunfs_sys::now_ms;
use lunfs_sys::text::decode;
use lunfs_terminal::out::errln;

use crate::checks::ensure_same_hosts;
use crate::plan::{MoveRow, Orders, Plan};
use crate::queue::{Limits, Move, Queue};
use crate::remains::Obstacle;
use crate::worker::{Pass, RETRY_MS, Worker, note_backlog, with_rescue};

/// The bounds of the time between two passes that find work only for other machines.
const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(5);
/// Plans of one drain. Each takes the files that did not fit into a queue, or are new.
const ROUNDS_MAX: u32 = 10_000;

record! {
    /// The result of a drain, a balance or a worker.
    pub struct Report {
        /// The moves that this command has made, or has waited for.
        pub moved: Vec<MoveRow>,
        /// Those that are still to be made; with --dry-run, the plan.
        pub pending: Vec<MoveRow>,
        /// What cannot move now.
        pub obstacles: Vec<Obstacle>,
        /// The originals of moved ISO images and cloud-init drives that VMs still read.
        #[each("an absolute path")]
        pub still_read: Vec<String>,
    }
}

/// How far a drain or a balance goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// It only plans.
    DryRun,
    /// It stores the plan for the workers of the machines.
    NoWait,
    /// It also works, and waits until no other machine has worked for this long.
    Wait(Duration),
}

/// A drain or a balance.
pub struct Run<'a> {
    pool: Pool,
    /// Its `since_ms` is the start of this run.
    worker: Worker<'a>,
    mode: Mode,
    report: Report,
}

impl<'a> Run<'a> {
    /// Fails unless this machine reaches all members. `worker.since_ms` must be the present time.
    pub fn new(pool: Pool, worker: Worker<'a>, mode: Mode) -> Result<Run<'a>> {
        pool.ensure_complete()?;
        Ok(Run { pool, worker, mode, report: Report::default() })
    }

    /// Moves the files off the members at these mount points.
    pub fn drain(mut self, points: &[PathBuf], orders: &Orders) -> Result<Report> {
        let tenants = self.worker.tenants;
        if !orders.limits.is_forced {
            self.ensure_no_direct_files(points)?;
            self.ensure_common_target(points)?;
        }
        // Before the plan: after a crash in between, a worker makes that.
        let volumes = self.set_draining(points, true)?;
        for round in 0..ROUNDS_MAX {
            let pool = self.pool.clone();
            let is_draining =
                |volume: &String| pool.member(volume).is_none_or(|member| member.is_draining);
            ensure!(volumes.iter().all(is_draining), "another command has called the drain off");
            let moved_before = self.report.moved.len();
            let plan = Plan::drain(&pool, tenants, Some(orders))?;
            self.execute(&plan)?;
            // Only a plan without moves proves that the members are empty.
            let is_stuck = round > 0 && self.report.moved.len() == moved_before;
            let has_failures = self.report.obstacles.len() > plan.obstacles().len();
            if is_stuck && !has_failures && self.report.pending.is_empty() {
                self.report.pending = Plan::drain(&pool, tenants, Some(orders))?.rows();
            }
            if plan.rows().is_empty() || is_stuck || !self.report.pending.is_empty() {
                break;
            }
        }
        self.end()
    }

    /// Lets the members at these mount points take files again. Moves that are running go on.
    pub fn undo_drain(mut self, points: &[PathBuf]) -> Result<Report> {
        self.set_draining(points, false)?;
        self.follow()?;
        self.end()
    }

    /// Evens out the used space, or resumes the moves that are queued.
    pub fn balance(mut self, limits: Limits) -> Result<Report> {
        let pool = self.pool.clone();
        let queued = queued(&pool)?;
        if queued.iter().any(|(entry, _)| entry.failure.is_none()) {
            return self.resume(queued);
        }
        let failed = queued
            .iter()
            .map(|(entry, row)| decode(&format!("{}/{}", row.from, entry.name)).into());
        let spared = failed.chain((self.worker.tenants.direct_files)().into_keys()).collect();
        self.execute(&Plan::balance(&pool, &spared, limits)?)?;
        self.end()
    }

    /// Drops the moves of a balance that have not begun.
    pub fn undo_balance(self) -> Result<Report> {
        assert!(self.mode != Mode::DryRun, "a dry run changes no queue");
        for member in self.pool.members.iter().filter(|member| !member.is_draining) {
            Queue::change(member, |queue| queue.replace(Vec::new(), u64::MAX))?;
        }
        let queued = queued(&self.pool)?;
        self.resume(queued)
    }

    fn resume(mut self, queued: Vec<(Move, MoveRow)>) -> Result<Report> {
        let pending = queued.into_iter().filter(|(entry, _)| entry.failure.is_none());
        self.report.pending = pending.map(|(_, row)| row).collect();
        self.follow()?;
        self.end()
    }

    fn ensure_no_direct_files(&self, points: &[PathBuf]) -> Result<()> {
        let mut direct = (self.worker.tenants.direct_files)();
        direct.retain(|path, _| points.iter().any(|point| path.starts_with(point)));
        let Some(first) = direct.keys().next().map(shown) else { return Ok(()) };
        let names = Vec::from_iter(BTreeSet::from_iter(direct.into_values())).join(", ");
        bail!(
            "these domains would not find their files, such as {first}, after a move: {names}; \
             nothing was done. Switch them with `lunfs libvirt-xml`, on every machine, or add \
             --force"
        )
    }

    /// Fails if no member that could take the files is mounted by all hosts of those that drain.
    fn ensure_common_target(&self, points: &[PathBuf]) -> Result<()> {
        let (sources, others): (Vec<_>, Vec<_>) =
            self.pool.members.iter().partition(|member| points.contains(&member.point));
        let mut last = Ok(());
        for to in others.into_iter().filter(|member| !member.is_draining) {
            last = sources.iter().try_for_each(|from| ensure_same_hosts(from, to));
            if last.is_ok() {
                break;
            }
        }
        last.context("nothing was done")
    }

    /// Returns the identities of the members. A dry run changes them only in memory.
    fn set_draining(&mut self, points: &[PathBuf], is_draining: bool) -> Result<Vec<String>> {
        let mut volumes = Vec::new();
        for member in self.pool.members.iter_mut().filter(|member| points.contains(&member.point)) {
            member.is_draining = is_draining;
            volumes.push(member.volume.clone());
        }
        if self.mode != Mode::DryRun {
            membership::set_draining(&self.pool, &volumes, is_draining)?;
        }
        Ok(volumes)
    }

    /// Stores a plan, and follows it.
    fn execute(&mut self, plan: &Plan<'_>) -> Result<()> {
        self.report.pending = plan.rows();
        self.report.obstacles = plan.obstacles();
        if self.mode != Mode::DryRun {
            plan.store(self.worker.since_ms)?;
        }
        self.follow()
    }

    /// Makes this machine's moves, and waits for those of the others.
    fn follow(&mut self) -> Result<()> {
        let mut last_progress = Instant::now();
        let mut named_hosts = BTreeSet::new();
        let mut awaited = Vec::from_iter(queued(&self.pool)?.into_iter().map(|(_, row)| row));
        let Mode::Wait(timeout) = self.mode else { return Ok(()) };
        loop {
            self.pool = self.pool.reload()?;
            self.pool.ensure_complete()?;
            let Pass { mut done, pending, is_busy, failed, lingering } =
                self.worker.pass(&self.pool)?;
            self.report.still_read = lingering;
            awaited.retain(|row| done.iter().chain(&pending).all(|other| other.name != row.name));
            done.extend(awaited.into_iter().filter(has_arrived).inspect(self.worker.report));
            if is_busy || !done.is_empty() {
                last_progress = Instant::now();
            }
            self.report.moved.extend(done);
            for MoveRow { host, name, .. } in &pending {
                if let Some(host) = host
                    && named_hosts.insert(host.clone())
                {
                    errln!("waiting for `lunfs pool work` on host {host}, which has {name}");
                }
            }
            if pending.is_empty() || (!is_busy && last_progress.elapsed() >= timeout) {
                self.report.pending = pending;
                self.report.obstacles.extend(failed);
                return Ok(());
            }
            awaited = pending;
            let age = Duration::from_millis(now_ms().abs_diff(self.worker.since_ms));
            std::thread::sleep((age / 10).clamp(POLL_MIN, POLL_MAX));
        }
    }

    fn end(self) -> Result<Report> {
        note_backlog(&self.pool.reload()?);
        Ok(self.report)
    }
}

/// The planned entries of all queues.
fn queued(pool: &Pool) -> Result<Vec<(Move, MoveRow)>> {
    let mut all = Vec::new();
    for from in &pool.members {
        for entry in Queue::of(from)?.moves.into_iter().filter(Move::is_planned) {
            let row = MoveRow::of(Some(pool), from, &entry, entry.host.clone());
            all.push((entry, row));
        }
    }
    Ok(all)
}

/// Whether another machine has made a move. After an error, the move is only not reported.
fn has_arrived(row: &MoveRow) -> bool {
    let Ok(Some(named)) = lunfs_pool::named(decode(&row.name).as_ref()) else { return false };
    named.find().is_ok_and(|(located, _)| Some(shown(located.point)) == row.to)
}

/// Makes this machine's share of the queued moves of all volumes, and renews the plans of drains.
/// Returns whether it could go through all queues; each that it could not is named on stderr.
pub fn work(worker: &Worker<'_>, report: &mut Report) -> Result<bool> {
    let pools = lunfs_pool::all()?;
    let mut others = lunfs_pool::writable_volumes()?;
    others.retain(|volume| pools.iter().all(|pool| pool.member(&volume.volume).is_none()));
    let mut failures = Vec::new();
    with_rescue(worker, || {
        for volume in &others {
            let mut pass = Pass::default();
            let result = worker.go_through(None, volume, &mut pass);
            failures.extend(result.with_context(|| shown(&volume.point)).err());
            report.moved.extend(pass.done);
            report.obstacles.extend(pass.failed);
        }
        for pool in &pools {
            let result = pass_and_plan(pool, worker, report);
            failures.extend(result.with_context(|| format!("the pool {}", pool.record.name)).err());
        }
    });
    failures.iter().for_each(|why| errln!("{why:#}"));
    Ok(failures.is_empty())
}

/// `report` also gets the moves before a failure.
fn pass_and_plan(pool: &Pool, worker: &Worker<'_>, report: &mut Report) -> Result<()> {
    // Before a new plan, which takes time: a guest may wait for the end of a move.
    let mut pass = worker.pass(pool)?;
    let pool = &pool.reload()?;
    let is_drained = !pass.done.is_empty() && pass.pending.is_empty();
    let is_due = |queue: Queue| is_drained || queue.planned_ms.abs_diff(now_ms()) > RETRY_MS;
    // Each pass reports a queue that it cannot read.
    let needs_plan = |member: &Member| member.is_draining && Queue::of(member).is_ok_and(is_due);
    let is_writable = |member: &Member| member.mount().is_ok_and(|mount| !mount.is_read_only());
    let may_plan = pool.members.iter().all(is_writable);
    report.moved.append(&mut pass.done);
    if may_plan {
        pool.complete_change()?;
    }
    if may_plan && pool.members.iter().any(needs_plan) {
        Plan::drain(pool, worker.tenants, None)?.store(worker.since_ms)?;
        pass = worker.pass(pool)?;
    }
    report.moved.extend(pass.done);
    report.pending.extend(pass.pending);
    report.obstacles.extend(pass.failed);
    report.still_read.extend(pass.lingering);
    Ok(())
}
