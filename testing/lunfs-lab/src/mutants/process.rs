//! Runs a check under resource limits. Limits are CPU time, so load does not affect a verdict.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, prlimit, waitid};

use super::work_dir;

/// Checks run in virtual time and never block, so exceeding this is an error, not a verdict.
const WALL_TIME_MAX: Duration = Duration::from_secs(3600);
/// Keeps a runaway allocation from exhausting the host's memory.
const ADDRESS_SPACE_MAX: u64 = 6 << 30;

pub enum Exit {
    Passed,
    /// With the first line of the failure message.
    Failed(String),
    TimedOut,
}

/// Returns how the process exited, and its CPU time.
pub fn run(mut command: Command, worker: usize, cpu_seconds: u64) -> Result<(Exit, Duration)> {
    let path = work_dir().join(format!("output-{worker}"));
    let output = fs::File::create(&path)?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let mut child = command.spawn().context("cannot start a check")?;
    let pid = Pid::from_child(&child);
    for (resource, limit) in
        [(Resource::As, ADDRESS_SPACE_MAX), (Resource::Cpu, cpu_seconds), (Resource::Core, 0)]
    {
        // Fails if the process has already exited.
        let _ =
            prlimit(Some(pid), resource, Rlimit { current: Some(limit), maximum: Some(limit * 2) });
    }
    let started = Instant::now();
    let exited = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    while waitid(WaitId::Pid(pid), exited)?.is_none() {
        if started.elapsed() > WALL_TIME_MAX {
            child.kill()?;
        }
        let pause = started.elapsed() / 16;
        std::thread::sleep(pause.clamp(Duration::from_millis(1), Duration::from_millis(20)));
    }
    let cost = cpu_time(pid)?;
    let status = child.wait()?;
    let exit = match status.signal().and_then(Signal::from_named_raw) {
        _ if status.success() => Exit::Passed,
        Some(Signal::XCPU) => Exit::TimedOut,
        Some(Signal::KILL | Signal::TERM | Signal::INT | Signal::HUP) => {
            bail!("{command:?} was killed ({status}); run again to resume")
        }
        _ => Exit::Failed(failure_message(&String::from_utf8_lossy(&fs::read(path)?))),
    };
    Ok((exit, cost))
}

/// CPU time of a process that has exited but is not yet reaped.
fn cpu_time(pid: Pid) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))?;
    let (_, fields) = stat.rsplit_once(')').context("malformed /proc/PID/stat")?;
    // utime and stime, each rounded down to 10 ms.
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    Ok(Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()? + 8))
}

/// The line after the location of a panic or after the failing seed; otherwise the last line.
fn failure_message(output: &str) -> String {
    let mut lines = output.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_heading = |line: &str| line.starts_with("seed ") || line.contains("panicked at");
    let message = lines.clone().skip_while(|line| !is_heading(line)).nth(1);
    message.or_else(|| lines.next_back()).unwrap_or("no output").chars().take(120).collect()
}
