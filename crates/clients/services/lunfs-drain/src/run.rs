//! The command of a drain or a balance: it plans, stores the plan, makes this machine's moves, and
//! waits for those of the other machines.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::record;
use lunfs_client::failure::require;
use lunfs_client::location::shown;
use lunfs_client::terminal::out::errln;
use lunfs_paths::pool::{Pool, membership};
use lunfs_sys::now_ms;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::direct_files;

use crate::checks::ensure_same_hosts;
use crate::domains;
use crate::plan::{MoveRow, Orders, Plan};
use crate::queue::{Limits, Move, Queue};
use crate::remains::Obstacle;
use crate::worker::{Pass, Worker, note_backlog};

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
        if !orders.limits.is_forced {
            self.ensure_common_target(points)?;
        }
        // Before the members drain: a worker of another machine may then move any other file.
        if self.mode != Mode::DryRun {
            let direct = direct_files();
            for member in self.pool.members.iter().filter(|member| points.contains(&member.point)) {
                domains::publish(member, &direct)?;
            }
        }
        // Before the plan: after a crash in between, a worker makes that.
        let volumes = self.set_draining(points, true)?;
        for round in 0..ROUNDS_MAX {
            self.ensure_draining(&volumes)?;
            if !self.drain_round(orders, round == 0)? {
                break;
            }
        }
        self.end()
    }

    fn ensure_draining(&self, volumes: &[String]) -> Result<()> {
        let mut members = volumes.iter().filter_map(|volume| self.pool.member(volume));
        require!(
            members.all(|member| member.is_draining),
            Failed,
            "another command has called the drain off"
        );
        Ok(())
    }

    /// Makes one plan of a drain, and follows it. Returns whether a further plan may move more:
    /// only a plan without moves proves that the members are empty.
    fn drain_round(&mut self, orders: &Orders, is_first: bool) -> Result<bool> {
        let pool = self.pool.clone();
        let plan = Plan::drain(&pool, self.worker.tenants, Some(orders))?;
        let moved_before = self.report.moved.len();
        self.execute(&plan)?;
        if !self.report.pending.is_empty() {
            return Ok(false);
        }
        if is_first || self.report.moved.len() > moved_before {
            return Ok(!plan.rows().is_empty());
        }
        // Nothing has moved. Unless failures explain that, the report says what is still to move.
        let has_failures = self.report.obstacles.len() > plan.obstacles().len();
        if !has_failures {
            self.report.pending = Plan::drain(&pool, self.worker.tenants, Some(orders))?.rows();
        }
        Ok(false)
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
        // All that is queued has failed, and the new plan chooses other files.
        let path_of = |entry: &Move, row: &MoveRow| decode(&format!("{}/{}", row.from, entry.name));
        let spared = queued.iter().map(|(entry, row)| path_of(entry, row).into()).collect();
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
        let Mode::Wait(timeout) = self.mode else { return Ok(()) };
        let mut last_progress = Instant::now();
        let mut named_hosts = BTreeSet::new();
        let mut awaited = Vec::from_iter(queued(&self.pool)?.into_iter().map(|(_, row)| row));
        loop {
            self.pool = self.pool.reload()?;
            self.pool.ensure_complete()?;
            let pass = self.worker.pass(&self.pool)?;
            let by_others = moved_by_others(awaited, &pass);
            by_others.iter().for_each(self.worker.report);
            if pass.is_busy || !pass.done.is_empty() || !by_others.is_empty() {
                last_progress = Instant::now();
            }
            self.report.moved.extend(pass.done.into_iter().chain(by_others));
            self.report.still_read = pass.lingering;
            name_awaited_hosts(&pass.pending, &mut named_hosts);
            let has_timed_out = !pass.is_busy && last_progress.elapsed() >= timeout;
            if pass.pending.is_empty() || has_timed_out {
                self.report.pending = pass.pending;
                self.report.obstacles.extend(pass.failed);
                return Ok(());
            }
            awaited = pass.pending;
            self.sleep();
        }
    }

    /// Waits for a tenth of the time that this run has taken so far.
    fn sleep(&self) {
        let age = Duration::from_millis(now_ms().abs_diff(self.worker.since_ms));
        std::thread::sleep((age / 10).clamp(POLL_MIN, POLL_MAX));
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
    let Ok(Some(named)) = lunfs_paths::pool::named(decode(&row.name).as_ref()) else {
        return false;
    };
    named.find().is_ok_and(|(located, _)| Some(shown(located.point)) == row.to)
}

/// The awaited moves that have left the queue without this machine's pass, and have arrived.
fn moved_by_others(mut awaited: Vec<MoveRow>, pass: &Pass) -> Vec<MoveRow> {
    let is_in_pass =
        |row: &MoveRow| pass.done.iter().chain(&pass.pending).any(|other| other.name == row.name);
    awaited.retain(|row| !is_in_pass(row) && has_arrived(row));
    awaited
}

/// Says once for each host that a move waits for its worker.
fn name_awaited_hosts(pending: &[MoveRow], named: &mut BTreeSet<String>) {
    for MoveRow { host, name, .. } in pending {
        if let Some(host) = host
            && named.insert(host.clone())
        {
            errln!("waiting for `lunfs pool work` on host {host}, which has {name}");
        }
    }
}
