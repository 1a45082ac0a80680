//! `kill-daemon`: when only the daemon dies, its parent writes an exit record and the takeover is
//! fast.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal};
use serde_json::Value;

use super::kill_group::touch_everywhere;
use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, TIMEOUT, format_duration, ledger, wait_until};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 20;
const WAIT_PLANNED: Duration = Duration::from_secs(2);

/// Repeatedly kills the daemon of one host, leaving its parent alive.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("kill-daemon", params.is_slice)?;
    world.format_image("1G")?;
    let b = world.mount("b")?;
    let mut rng = Rng(params.seed | 1);
    let mut slowest = Duration::ZERO;
    let count = params.rounds.unwrap_or(ROUNDS);
    for round in 1..=count {
        let waited =
            run_round(&world, &b, round, &mut rng).with_context(|| format!("round {round}"))?;
        println!("round {round:2}: exit record written, b waited {} ms", waited.as_millis());
        slowest = slowest.max(waited);
    }
    world.unmount(b)?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "{count} daemons killed, {count} exit records, longest wait {}",
            format_duration(slowest, WAIT_PLANNED)
        ),
        bound: "each parent writes the exit record".into(),
        passed: slowest < TIMEOUT,
    })
}

fn run_round(world: &World, b: &Host, round: u32, rng: &mut Rng) -> Result<Duration> {
    let a = world.mount("a")?;
    let name = format!("round{round}");
    fs::create_dir(a.point.join(&name))?;
    let log = world.path(&format!("logs/{name}.ledger"));
    let mut writer = world.writer(&a.point.join(&name), &log, rng.below(u64::MAX), "")?;
    wait_until("the first durable files", || Ok(log.exists() && ledger::count_done(&log)? >= 5))?;
    std::thread::sleep(Duration::from_millis(rng.below(400)));

    let daemon = daemon_of(world, &a)?;
    let killed = Instant::now();
    rustix::process::kill_process(daemon, Signal::KILL)?;
    let waited = touch_everywhere(&b.point, round, killed)?.took;

    let _ = writer.kill();
    writer.wait()?;
    ledger::verify(&b.point.join(&name), &log).context("seen by b")?;
    wait_until("the parent's exit record", || Ok(has_exit_record(&a.log_lines()?)))?;
    world.clear_mount(&a)?;
    wait_for_parent(a)?;
    fs::remove_dir_all(b.point.join(&name))?;
    Ok(waited)
}

/// Kills only the daemon and removes its mount. Other processes of the host keep running.
pub fn kill_and_clear(world: &World, host: &mut Host) -> Result<()> {
    rustix::process::kill_process(daemon_of(world, host)?, Signal::KILL)?;
    let parent = host.parent().as_raw_nonzero().get().unsigned_abs();
    wait_until("the parent's end", || {
        host.reap();
        Ok(!host.running().contains(&parent))
    })?;
    world.clear_mount(host)
}

/// The process that serves a mount.
pub fn daemon_of(world: &World, host: &Host) -> Result<Pid> {
    let info = world.json(["info"], &host.point)?;
    let pid = info["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok());
    pid.and_then(Pid::from_raw).context("info without pid")
}

fn has_exit_record(lines: &[Value]) -> bool {
    lines.iter().any(|line| line["fields"]["event"] == "last_word")
}

/// Waits for the parent, which must exit by itself.
fn wait_for_parent(mut host: Host) -> Result<()> {
    let ended = wait_until("the parent's end", || {
        host.reap();
        Ok(host.running().is_empty())
    });
    if ended.is_err() {
        host.kill();
        bail!("the parent did not end after its daemon was killed");
    }
    Ok(())
}
