//! Tells hooks of the problems that have begun or ended since the last check.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_health::{Diagnosis, Level, Problem};
use lunfs_host::observe::hooks::{Directories, Notice, Origin};
use lunfs_sys::replace::{Outlives, replace};

use crate::commands::status;

/// In the directory of the queues, where no hook can have this name.
const REPORTED: &str = ".problems";

/// The last notice of each present problem, by what identifies that.
pub type Reported = BTreeMap<String, Notice>;

fn notice(diagnosis: &Diagnosis, point: &str, problem: &Problem) -> Notice {
    let report = diagnosis.reports.iter().find(|report| report.point == point);
    let facts = report.and_then(|report| report.facts());
    let machine =
        || fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into();
    let origin = Origin {
        host: facts.map_or_else(machine, |facts| facts.watch.name.clone()),
        mountpoint: point.into(),
        source: facts.map(|facts| facts.source.clone()).unwrap_or_default(),
    };
    let fields = lunfs_api::record::Record::to_object(&problem.to_row());
    let message = format!("{}; to do: {}", problem.what, problem.advice);
    Notice { message, origin, fields, ..Notice::new("problem", problem.level.name(), problem.code) }
}

/// Returns the notices for hooks, and what they know afterwards.
pub fn changes(diagnosis: &Diagnosis, before: &Reported) -> (Vec<Notice>, Reported) {
    let (mut now, mut counts) = (Reported::new(), BTreeMap::new());
    for (point, problem) in diagnosis.problems() {
        let key = format!("{point} {} {}", problem.code, problem.subject);
        let count = counts.entry(key.clone()).and_modify(|count| *count += 1).or_insert(0);
        now.insert(format!("{key} {count}"), notice(diagnosis, point, problem));
    }
    let is_new =
        |(key, new): &(&String, &Notice)| before.get(*key).is_none_or(|old| old.state != new.state);
    let mut notices = Vec::from_iter(now.iter().filter(is_new).map(|(_, new)| new.clone()));
    for (key, old) in before {
        // What cannot be examined has not ended.
        let is_hidden = |(point, problem): (&str, &Problem)| {
            let is_blind = problem.level == Level::Unknown
                || diagnosis.reports.iter().any(|report| {
                    report.point == point
                        && report.facts().is_none_or(|facts| !facts.has_checked_exports())
                });
            is_blind
                && !old.origin.mountpoint.is_empty()
                && ["", &old.origin.mountpoint].contains(&point)
        };
        if now.contains_key(key) {
            continue;
        }
        if diagnosis.problems().any(is_hidden) {
            now.insert(key.clone(), old.clone());
            continue;
        }
        let Notice { id, time_ms, state, .. } = Notice::new("", "gone", "");
        let what = old.fields.get("what").and_then(|what| what.as_str()).unwrap_or_default();
        notices.push(Notice {
            id,
            time_ms,
            state,
            message: format!("no longer: {what}"),
            ..old.clone()
        });
    }
    (notices, now)
}

/// Queues the changes for the hooks that are run.
pub fn queue(directories: &Directories) -> Result<()> {
    let hooks = directories.enabled();
    if hooks.is_empty() {
        return Ok(());
    }
    let check = |file: &Path| {
        lunfs_sys::state::open()?;
        fs::create_dir_all(&directories.queues)?;
        let lock = File::open(&directories.queues)?;
        lock.lock()?;
        // Without it, all present problems are reported again.
        let before = fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let diagnosis = status::diagnose_argument(None, status::TIMEOUT);
        let (notices, reported) = changes(&diagnosis, &before.unwrap_or_default());
        for notice in &notices {
            hooks.iter().try_for_each(|hook| hook.queue.put(notice).map(drop))?;
        }
        if !notices.is_empty() {
            // After the queues: a crash in between only repeats the events.
            let file = replace(file, &serde_json::to_vec(&reported)?, Outlives::Boot)?;
            file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        }
        anyhow::Ok(())
    };
    let file = directories.queues.join(REPORTED);
    check(&file).with_context(|| format!("cannot use {}", directories.queues.display()))
}
