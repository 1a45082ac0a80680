//! `stop`: a host that is frozen but not dead (SIGSTOP, a hung machine).
//!
//! On an image file the survivor kills the stopped process, so none of its pending writes can land
//! later. After SIGCONT the host must be dead, its mount must return ENOTCONN, and its files must
//! be unchanged since the takeover.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::Signal;

use super::kill_group::touch_everywhere;
use super::ledger::{self, Content};
use super::world::{Host, World};
use super::{Measurement, Params, TIMEOUT, format_duration, wait_until};

/// From the stop until the survivor has written everywhere.
const TAKEOVER_PLANNED: Duration = Duration::from_secs(15);
const STOPPED_FOR: Duration = Duration::from_secs(20);
/// How long the files are watched after SIGCONT.
const WATCHED_FOR: Duration = Duration::from_secs(5);

/// Stops a host for 20 s while it writes.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("stop", params.is_slice)?;
    world.format_image("1G")?;
    let mut a = world.mount("a")?;
    let b = world.mount("b")?;
    fs::create_dir(a.point.join("writing"))?;
    let log = world.path("logs/writing.ledger");
    let mut writer = world.writer(&a.point.join("writing"), &log, params.seed, "")?;
    wait_until("the first durable files", || Ok(log.exists() && ledger::count_done(&log)? >= 20))?;

    println!("stopping a in the middle of writing");
    let stopped = Instant::now();
    a.signal(Signal::STOP);
    let takeover = touch_everywhere(&b.point, 1, stopped)?.took;
    println!("b wrote everywhere after {:.2} s", takeover.as_secs_f64());
    let then = contents(&b.point.join("writing"))?;

    std::thread::sleep(STOPPED_FOR.saturating_sub(stopped.elapsed()));
    a.signal(Signal::CONT);
    println!("a may run again");
    wait_for_exit(&mut a)?;
    ensure_disconnected(&a.point)?;
    std::thread::sleep(WATCHED_FOR);
    let _ = writer.kill();
    writer.wait()?;

    let differences = differences(&then, &contents(&b.point.join("writing"))?);
    ledger::verify(&b.point.join("writing"), &log).context("seen by b")?;
    world.clear_mount(&a)?;
    let fresh = world.mount("c")?;
    let seen_fresh = contents(&fresh.point.join("writing"))?;
    let differences = differences + self::differences(&then, &seen_fresh);
    world.unmount(fresh)?;
    world.unmount(b)?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "takeover after {}, {} files watched, {differences} changed afterwards",
            format_duration(takeover, TAKEOVER_PLANNED),
            then.len()
        ),
        bound: "taken over, 0 changed".into(),
        passed: takeover < TIMEOUT && differences == 0,
    })
}

fn wait_for_exit(a: &mut Host) -> Result<()> {
    wait_until("the death of every process of a", || {
        a.reap();
        Ok(a.running().is_empty())
    })
    .map(drop)
}

fn ensure_disconnected(dir: &Path) -> Result<()> {
    match fs::read_dir(dir) {
        Ok(_) => bail!("the mount of the dead host still responds"),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NOTCONN.raw_os_error()) => {
            println!("a's mount returns ENOTCONN");
            Ok(())
        }
        Err(error) => Err(error).context("the mount of the dead host must return ENOTCONN"),
    }
}

fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Content>> {
    let mut all = BTreeMap::new();
    let mut waiting = vec![dir.to_path_buf()];
    while let Some(current) = waiting.pop() {
        for entry in fs::read_dir(&current)? {
            let path = entry?.path();
            if path.is_dir() {
                waiting.push(path);
            } else {
                let content = Content::of_file(&path, None)?;
                all.insert(path.strip_prefix(dir)?.to_path_buf(), content);
            }
        }
    }
    Ok(all)
}

fn differences(then: &BTreeMap<PathBuf, Content>, now: &BTreeMap<PathBuf, Content>) -> usize {
    let changed: Vec<&PathBuf> = then
        .iter()
        .filter(|(path, content)| now.get(*path) != Some(content))
        .map(|(path, _)| path)
        .chain(now.keys().filter(|path| !then.contains_key(*path)))
        .collect();
    for path in &changed {
        println!("  changed after the takeover: {}", path.display());
    }
    changed.len()
}
