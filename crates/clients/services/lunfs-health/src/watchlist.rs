//! The problems of a volume's failed jobs and watched disks.

use lunfs_api::reply::JobKind;
use lunfs_api::watchlist::{DiskCondition, Expectation, FailedJob, Routine, Watchlist};
use lunfs_rules::advice;

use crate::facts::Facts;
use crate::problem::{Level, Problem};

/// Examines the watchlist of the mount at `point`, except its expectations.
pub fn examine(point: &str, facts: &Facts) -> Vec<Problem> {
    let Some(list) = &facts.watchlist else { return Vec::new() };
    let is_stalled_here =
        facts.watch.sources.iter().any(|source| source.fault.is_some() || source.is_paused);
    let is_reported = |job: &FailedJob| match job.kind {
        JobKind::Fill => is_stalled_here && job.host == facts.watch.name,
        _ => list.expected.iter().any(|expected| is_part_of(job, expected)),
    };
    let jobs = list.failed.iter().filter(|job| !is_reported(job)).map(|job| of_job(point, job));
    let disks = list.disks.iter().flat_map(|disk| of_disk(point, disk));
    jobs.chain(disks).chain(of_invalid(point, list)).collect()
}

/// Whether a job was a step of a routine's last attempt, whose failure is a problem already.
fn is_part_of(job: &FailedJob, expected: &Expectation) -> bool {
    let is_of_kind = matches!(
        (&job.kind, &expected.subject.kind),
        (JobKind::Backup, Routine::Backup)
            | (JobKind::Scrub, Routine::Scrub)
            | (JobKind::Send, Routine::Replication)
            | (JobKind::Receive, Routine::Replica)
    );
    is_of_kind
        && expected.error.is_some()
        && expected.host == job.host
        && expected.last_attempt_ms <= job.started_ms
}

fn shown(point: &str, path: Option<&String>) -> Option<String> {
    path.map(|path| format!("{}/{path}", point.trim_end_matches('/')))
}

fn of_job(point: &str, FailedJob { id, kind, path, host, result, .. }: &FailedJob) -> Problem {
    let disk = shown(point, path.as_ref());
    let why = result.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let problem = if *kind == JobKind::Fill {
        let disk = disk.unwrap_or_else(|| "a disk".into());
        let what = format!("the data of {disk} does not arrive on host {host}{why}");
        let advice = format!(
            "see `lunfs status` there, or run `lunfs disk fill`; if the disk is gone, run \
             {dismiss}",
            dismiss = advice!("lunfs job dismiss {}", id)
        );
        Level::Warning.problem("fill_stalled", what, advice)
    } else {
        let disk = disk.map(|disk| format!(" {disk}")).unwrap_or_default();
        let what = format!("job {id} ({kind}{disk}) has failed on host {host}{why}");
        Level::Warning.problem(
            "job_failed",
            what,
            format!("repeat it, or run {dismiss}", dismiss = advice!("lunfs job dismiss {}", id)),
        )
    };
    problem.about(id)
}

fn of_disk(point: &str, disk: &DiskCondition) -> impl Iterator<Item = Problem> {
    let path = shown(point, disk.path.as_ref());
    let (name, word) = match &path {
        Some(path) => (&**path, &**path),
        None => ("a disk whose name only root sees", "DISK"),
    };
    let long = disk.long_chain.map(|layers| {
        let what =
            format!("{name} builds on {layers} snapshots and clones, and takes none beyond 1024");
        let advice = format!(
            "delete some with {prune}, or its backups will fail",
            prune = advice!("lunfs snapshot prune {}", word)
        );
        Level::Warning.problem("chain_long", what, advice).about(name)
    });
    let short = disk.is_short.then(|| {
        let what = format!(
            "{name} is thick, but short: a snapshot or clone has its space, so writes fail on a \
             full volume"
        );
        let advice = format!(
            "free space and run {provision} on the host of its VM, which takes its size again; or \
             delete its snapshots, or make it `thin`",
            provision = advice!("lunfs disk provision {} thick", word)
        );
        Level::Warning.problem("disk_short", what, advice).about(name)
    });
    long.into_iter().chain(short)
}

fn of_invalid(point: &str, list: &Watchlist) -> Option<Problem> {
    (list.invalid > 0).then(|| {
        let what = format!("{} entries of the volume's watchlist cannot be read", list.invalid);
        let advice = format!(
            "upgrade this machine; {getfattr} shows them",
            getfattr = advice!("getfattr -dm- {}/.lunfs/watchlist", point)
        );
        Level::Unknown.problem("query_failed", what, advice)
    })
}
