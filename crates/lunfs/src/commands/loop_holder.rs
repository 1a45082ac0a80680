//! `lunfs loop-holder`: the process behind a loop device on a file export.
//!
//! An export outlives its daemon only for a client that still runs, and the client of a loop device
//! is the process that has opened its file. `losetup` exits at once; this process stays.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_terminal::out::outln;

use crate::commands::mount::succession;
use crate::systemd;

/// A device that is not mounted within this time ends with its last user all the same.
const UNMOUNTED_MAX: Duration = Duration::from_secs(120);
/// How often the device is examined before its mount, and afterwards.
const POLL_FOR_MOUNT: Duration = Duration::from_millis(50);
const POLL_FOR_END: Duration = Duration::from_secs(1);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    export: String,
    #[arg(long)]
    read_only: bool,
}

/// Prints the device, and returns when that is detached.
pub fn run(Options { export, read_only }: &Options) -> Result<ExitCode> {
    let attach =
        || AttachedLoop::attach(&File::options().read(true).write(!read_only).open(export)?);
    let device = attach().with_context(|| format!("cannot attach a loop device to {export}"))?;
    outln!("{}", device.node().display());
    // An error must not end this process while the device may be in use.
    let is_attached = || device.is_attached().unwrap_or(true);
    let began = Instant::now();
    // Until then, tools open and close the device, and must find it again.
    while is_attached() && !device.is_mounted() && began.elapsed() < UNMOUNTED_MAX {
        std::thread::sleep(POLL_FOR_MOUNT);
    }
    // After a failure, it stays until `losetup --detach`.
    drop(device.detach_when_unused());
    while is_attached() {
        std::thread::sleep(POLL_FOR_END);
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts a holder for an export of the daemon with this PID, and returns its device.
pub fn start(export: &str, is_read_only: bool, daemon: u32) -> Result<String> {
    let start_with = |wrappers: &[String]| {
        let mut command = Command::new("env");
        command.args(wrappers).arg(succession::program_name()?).arg("loop-holder");
        command.args(is_read_only.then_some("--read-only")).arg("--").arg(export);
        device_of(&mut command)
    };
    // The caller may be confined, and its container should start nevertheless.
    start_with(&wrappers(daemon)).or_else(|_| start_with(&[]))
}

/// The commands that take the holder out of its caller's service, with which it would end, and out
/// of its caller's mount namespace, whose mount of the device it would keep for ever.
fn wrappers(daemon: u32) -> Vec<String> {
    let namespace = |pid: u32| PathBuf::from(format!("/proc/{pid}/ns/mnt"));
    let mut words = Vec::new();
    if !systemd::shares_mounts_with(daemon.into()) {
        words.extend(["nsenter".into(), format!("--mount={}", namespace(daemon).display())]);
    }
    let [first, own] = [1, daemon].map(|pid| fs::read_link(namespace(pid)).ok());
    if Path::new("/run/systemd/system").is_dir() && first == own {
        words.push("systemd-run".into());
        words.extend(systemd::scope_options("lunfs loop-holder").map(String::from));
    }
    words
}

fn device_of(holder: &mut Command) -> Result<String> {
    holder.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    lunfs_sys::ignore_sighup(holder).current_dir("/").process_group(0);
    let (mut child, mut line) = (holder.spawn().context("cannot start a holder")?, String::new());
    BufReader::new(child.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
    if line.is_empty() {
        let said = child.wait_with_output()?.stderr;
        bail!("{}", String::from_utf8_lossy(&said).trim().trim_start_matches("lunfs: "));
    }
    Ok(line.trim_end().into())
}
