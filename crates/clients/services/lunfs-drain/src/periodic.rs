//! The periodic worker of a machine: it makes its share of all queued moves, and renews the plans
//! of drains whose command has ended.

use anyhow::{Context, Result};
use lunfs_client::location::shown;
use lunfs_client::terminal::out::errln;
use lunfs_paths::pool::{Member, Pool};
use lunfs_sys::now_ms;

use crate::plan::Plan;
use crate::queue::Queue;
use crate::run::Report;
use crate::worker::{Pass, RETRY_MS, Worker, with_rescue};

/// Makes this machine's share of the queued moves of all volumes, and renews the plans of drains.
/// Returns whether it could go through all queues; each that it could not is named on stderr.
pub fn work(worker: &Worker<'_>, report: &mut Report) -> Result<bool> {
    let pools = lunfs_paths::pool::all()?;
    let mut others = lunfs_paths::pool::writable_volumes()?;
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
    for name in lunfs_paths::pool::duplicates::examine_again(pool)? {
        errln!("several members have {}", shown(pool.path(&name)));
    }
    let has_emptied_queues = !pass.done.is_empty() && pass.pending.is_empty();
    report.moved.append(&mut pass.done);
    if pool.members.iter().all(is_writable) {
        pool.complete_change()?;
        if pool.members.iter().any(|member| needs_plan(member, has_emptied_queues)) {
            Plan::drain(pool, worker.tenants, None)?.store(worker.since_ms)?;
            pass = worker.pass(pool)?;
        }
    }
    report.moved.extend(pass.done);
    report.pending.extend(pass.pending);
    report.obstacles.extend(pass.failed);
    report.still_read.extend(pass.lingering);
    Ok(())
}

fn is_writable(member: &Member) -> bool {
    member.mount().is_ok_and(|mount| !mount.is_read_only())
}

/// Whether a member drains, and its plan is done or old. Each pass reports a queue that it cannot
/// read.
fn needs_plan(member: &Member, has_emptied_queues: bool) -> bool {
    let is_due =
        |queue: Queue| has_emptied_queues || queue.planned_ms.abs_diff(now_ms()) > RETRY_MS;
    member.is_draining && Queue::of(member).is_ok_and(is_due)
}
