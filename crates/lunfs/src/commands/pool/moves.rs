//! `lunfs pool drain`, `lunfs pool balance` and `lunfs pool work`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::transfer::Rate;
use lunfs_client::location::shown;
use lunfs_ha::pools::{TENANTS, direct_files};
use lunfs_mover::job::Options;
use lunfs_pool::moves::plan::{MoveRow, Plan};
use lunfs_pool::moves::queue::{Limits, Move, Queue};
use lunfs_pool::moves::remains::Obstacle;
use lunfs_pool::moves::worker::{Pass, Worker, note_backlog, with_rescue};
use lunfs_pool::{Pool, membership};
use lunfs_sys::now_ms;
use lunfs_sys::text::decode;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_terminal::size::Size;
use lunfs_terminal::time;

use crate::commands::transfer;

const LEFT: &str = "the workers go on, unless the command is repeated with --undo";
/// The shortest and the longest time between two passes that find work only for other machines.
const POLL: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(5)];
/// The age at which a worker plans a drain again, and retries a failed move.
const RETRY_MS: u64 = 600_000;
/// Plans of one drain. Each takes the files that did not fit into a queue, or are new.
const ROUNDS_MAX: u32 = 10_000;

/// The arguments of `pool drain`.
#[derive(Args)]
pub struct Drain {
    /// Mount points of the members
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Even if a domain names a file there without an export
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: How,
}

/// The arguments of `pool balance`.
#[derive(Args)]
pub struct Balance {
    /// Name of the pool
    pool: String,
    #[command(flatten)]
    how: How,
}

#[derive(Args)]
struct How {
    /// Only print the plan
    #[arg(long, conflicts_with_all = ["undo", "no_wait"])]
    dry_run: bool,
    /// Call it off. Moves that are running go on, and moved files stay where they are
    #[arg(long)]
    undo: bool,
    /// Leave all moves to the workers of the machines
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting when no other machine has worked for this long
    #[arg(long, value_name = "TIME", default_value = "5min")]
    #[arg(value_parser = time::within(0..=86400))]
    timeout: Duration,
    #[command(flatten)]
    rate: Rate,
    /// Give up on a disk whose guest writes so fast that it would have to wait for longer
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time::within(1..=240))]
    max_pause: Duration,
    /// Treat all clients of exports as able to reconnect
    #[arg(long)]
    assume_reconnect: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `pool work`.
#[derive(Args)]
pub struct Work {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The moves that this command has made, or has waited for.
        pub moved: Vec<MoveRow>,
        /// Those that are still to be made; with --dry-run, the plan.
        pub pending: Vec<MoveRow>,
        /// What cannot move now.
        pub obstacles: Vec<Obstacle>,
    }
}

impl Output {
    /// Prints what is left, or else `done`. Returns whether nothing is.
    fn print(&self, json: bool, done: &str) -> bool {
        let is_done = self.pending.is_empty() && self.obstacles.is_empty();
        let sum = |of: fn(&MoveRow) -> u64| Size(self.pending.iter().map(of).sum());
        if json {
            out::json(self);
            return is_done;
        }
        self.pending.iter().for_each(|it| outln!("to move: {}", it.text()));
        if !self.pending.is_empty() {
            outln!(
                "in all: {}, and clones grow by up to {}",
                sum(|it| it.size),
                sum(|it| it.growth)
            );
        }
        self.obstacles.iter().for_each(|it| outln!("cannot move: {}: {}", it.path, it.why));
        if is_done && !done.is_empty() {
            outln!("{done}");
        }
        is_done
    }
}

fn report(row: &MoveRow, json: bool) {
    if !json {
        outln!("moved {}", row.text());
    }
}

/// The entries of all queues.
fn queued(pool: &Pool) -> Result<Vec<(Move, MoveRow)>> {
    let mut all = Vec::new();
    for from in &pool.members {
        let describe = |it: Move| (it.clone(), MoveRow::of(pool, from, &it, it.host.clone()));
        all.extend(Queue::of(from)?.moves.into_iter().map(describe));
    }
    Ok(all)
}

/// A running drain or balance.
struct Run<'a> {
    how: &'a How,
    pool: Pool,
    options: Options,
    began_ms: u64,
    output: Output,
}

impl<'a> Run<'a> {
    fn new(how: &'a How, pool: Pool) -> Result<Run<'a>> {
        pool.ensure_complete()?;
        let options = transfer::options(how.rate, LEFT)?;
        Ok(Run { how, pool, options, began_ms: now_ms(), output: Output::default() })
    }

    fn waits(&self) -> bool {
        !self.how.dry_run && !self.how.no_wait
    }

    /// Stores a plan, and follows it.
    fn execute(&mut self, plan: &Plan<'_>, is_forced: bool) -> Result<()> {
        let How { rate, max_pause, assume_reconnect, dry_run, .. } = *self.how;
        let limits = Limits {
            rate: rate.limit,
            pause_max_ms: time::ms(max_pause),
            assume_reconnect,
            is_forced,
        };
        (self.output.pending, self.output.obstacles) = (plan.rows(), plan.obstacles());
        if !dry_run {
            plan.store(Some(limits), self.began_ms)?;
        }
        self.follow()
    }

    /// Makes this machine's moves, and waits for those of the others.
    fn follow(&mut self) -> Result<()> {
        let (how, mut last, mut named) = (self.how, Instant::now(), BTreeSet::new());
        let report = &|row: &MoveRow| report(row, how.json);
        let worker =
            Worker { options: &self.options, tenants: &TENANTS, since_ms: self.began_ms, report };
        let mut awaited = Vec::from_iter(queued(&self.pool)?.into_iter().map(|it| it.1));
        while self.waits() {
            self.pool = self.pool.reload()?;
            self.pool.ensure_complete()?;
            let Pass { mut done, pending, is_busy, failed } = worker.pass(&self.pool)?;
            awaited.retain(|it| done.iter().chain(&pending).all(|other| other.name != it.name));
            done.extend(awaited.into_iter().filter(has_arrived).inspect(report));
            if is_busy || !done.is_empty() {
                last = Instant::now();
            }
            self.output.moved.extend(done);
            for (host, name) in pending.iter().filter_map(|it| Some((it.host.clone()?, &it.name))) {
                if named.insert(host.clone()) {
                    errln!("waiting for `lunfs pool work` on host {host}, which has {name}");
                }
            }
            if pending.is_empty() || (!is_busy && last.elapsed() >= how.timeout) {
                self.output.pending = pending;
                self.output.obstacles.extend(failed);
                break;
            }
            awaited = pending;
            let age = Duration::from_millis(now_ms().abs_diff(self.began_ms));
            std::thread::sleep((age / 10).clamp(POLL[0], POLL[1]));
        }
        Ok(())
    }

    fn end(self, done: &str) -> Result<ExitCode> {
        note_backlog(&self.pool.reload()?);
        let is_done = self.output.print(self.how.json, done);
        let is_good = is_done || (!self.waits() && self.output.obstacles.is_empty());
        Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn has_arrived(row: &MoveRow) -> bool {
    let named = lunfs_pool::named(decode(&row.name).as_ref()).ok().flatten();
    named.and_then(|it| it.find().ok()).is_some_and(|(it, _)| Some(shown(it.point)) == row.to)
}

fn ensure_switched(points: &[PathBuf]) -> Result<()> {
    let mut direct = direct_files();
    direct.retain(|path, _| points.iter().any(|it| path.starts_with(it)));
    let Some(first) = direct.keys().next().map(shown) else { return Ok(()) };
    let names = Vec::from_iter(BTreeSet::from_iter(direct.into_values())).join(", ");
    bail!(
        "these domains would not find their files, such as {first}, after a move: {names}; nothing \
         was done. Switch them with `lunfs libvirt-xml`, on every machine, or add --force"
    )
}

/// Moves all files off members.
pub fn drain(Drain { dirs, force, how }: &Drain) -> Result<ExitCode> {
    let points = super::points(dirs)?;
    let has_all =
        |it: &Pool| points.iter().all(|point| it.members.iter().any(|it| it.point == *point));
    let listed = Vec::from_iter(points.iter().map(shown)).join(" ");
    let pool = lunfs_pool::all()?.into_iter().find(has_all);
    let mut run = Run::new(how, pool.with_context(|| format!("no pool has members at {listed}"))?)?;
    if !force && !how.undo {
        ensure_switched(&points)?;
    }
    let mut volumes = Vec::new();
    for member in run.pool.members.iter_mut().filter(|it| points.contains(&it.point)) {
        member.is_draining = !how.undo;
        volumes.push(member.volume.clone());
    }
    if !how.dry_run {
        // Before the plan: after a crash in between, a worker makes that.
        membership::set_draining(&run.pool, &volumes, !how.undo)?;
    }
    if how.undo {
        run.follow()?;
        return run.end(&format!("no longer draining: {listed}"));
    }
    for round in 0..ROUNDS_MAX {
        let (pool, before) = (run.pool.clone(), run.output.moved.len());
        let is_wanted = volumes.iter().all(|it| pool.member(it).is_none_or(|it| it.is_draining));
        ensure!(is_wanted, "another command has called the drain off");
        let plan = Plan::drain(&pool, &TENANTS)?;
        run.execute(&plan, *force)?;
        // Only a plan without moves proves that the members are empty.
        let is_stuck = round > 0 && run.output.moved.len() == before;
        let has_failures = run.output.obstacles.len() > plan.obstacles().len();
        if is_stuck && !has_failures && run.output.pending.is_empty() {
            run.output.pending = Plan::drain(&pool, &TENANTS)?.rows();
        }
        if plan.rows().is_empty() || is_stuck || !run.output.pending.is_empty() {
            break;
        }
    }
    run.end(&format!("no file is left; next: lunfs pool remove {listed}"))
}

/// Evens out the used space, or resumes the moves that are queued.
pub fn balance(Balance { pool, how }: &Balance) -> Result<ExitCode> {
    let pool = membership::called(lunfs_pool::all()?, pool)?;
    let mut run = Run::new(how, pool.clone())?;
    for member in pool.members.iter().filter(|it| how.undo && !it.is_draining) {
        Queue::change(member, |it| it.replace(Vec::new(), u64::MAX))?;
    }
    let (failed, pending): (Vec<_>, Vec<_>) =
        queued(&pool)?.into_iter().partition(|it| it.0.failure.is_some());
    if pending.is_empty() && !how.undo {
        let failed =
            failed.iter().map(|(it, row)| decode(&format!("{}/{}", row.from, it.name)).into());
        let spared = failed.chain(direct_files().into_keys()).collect();
        run.execute(&Plan::balance(&pool, &spared)?, false)?;
    } else {
        run.output.pending = pending.into_iter().map(|it| it.1).collect();
        run.follow()?;
    }
    run.end("nothing is left to move")
}

/// Makes this machine's share of the planned moves of all pools.
pub fn work(Work { json }: &Work) -> Result<ExitCode> {
    let options = &transfer::options(Rate::default(), "the next pass resumes")?;
    let (since_ms, report) =
        (now_ms().saturating_sub(RETRY_MS), &|row: &MoveRow| report(row, *json));
    let (worker, mut output, mut code) = (
        Worker { options, tenants: &TENANTS, since_ms, report },
        Output::default(),
        ExitCode::SUCCESS,
    );
    for pool in lunfs_pool::all()? {
        if let Err(why) = with_rescue(&pool, &TENANTS, || work_on(&pool, &worker, &mut output)) {
            errln!("the pool {}: {why:#}", pool.record.name);
            code = ExitCode::FAILURE;
        }
    }
    output.print(*json, "");
    Ok(code)
}

fn work_on(pool: &Pool, worker: &Worker<'_>, output: &mut Output) -> Result<()> {
    // Before a new plan, which takes time: a guest may wait for the end of a move.
    let (mut pass, pool) = (worker.pass(pool)?, &pool.reload()?);
    let is_drained = !pass.done.is_empty() && pass.pending.is_empty();
    let is_due = |it: Queue| is_drained || it.planned_ms.abs_diff(now_ms()) > RETRY_MS;
    let may_plan = pool.members.iter().all(|it| it.mount().is_ok_and(|it| !it.is_read_only()));
    output.moved.append(&mut pass.done);
    if may_plan {
        pool.complete_change()?;
    }
    if may_plan && pool.members.iter().any(|it| it.is_draining && Queue::of(it).is_ok_and(is_due)) {
        Plan::drain(pool, &TENANTS)?.store(None, worker.since_ms)?;
        pass = worker.pass(pool)?;
    }
    output.moved.extend(pass.done);
    output.pending.extend(pass.pending);
    output.obstacles.extend(pass.failed);
    Ok(())
}
