//! `lunfs@NAME.service`, where NAME is the escaped mount point: how `mount.lunfs` starts it, and
//! `lunfs service`, its command.
//!
//! Invariant: the service mounts only on a new request, or in place of a dead mount. So systemd's
//! restart after a crash never undoes a forced unmount.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_client::wait::poll;
use lunfs_client::{control, force};
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_terminal::out::lines_to_stderr;

use super::request::{MountRequest, REQUESTS, path};
use super::{escape, generator, query, systemctl};

/// How long the service of the previous mount may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Instance name of the service
    name: String,
}

fn unit_of(dir: &Path) -> String {
    format!("lunfs@{}.service", escape(dir))
}

fn property(unit: &str, name: &str) -> String {
    query("systemctl", &["show", "--value", "--property", name, unit])
}

/// Whether the service can serve this mount point: it is installed, and the name is not too long.
pub fn is_available(dir: &Path) -> bool {
    super::manages_mounts() && property(&unit_of(dir), "LoadState") == "loaded"
}

/// Whether a mount unit runs this process.
pub fn is_in_mount_unit() -> bool {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    groups.lines().any(|group| group.ends_with(".mount"))
}

/// Starts the service, and returns when the mount is ready.
pub fn start(request: &MountRequest) -> Result<()> {
    let (name, unit) = (escape(&request.dir), unit_of(&request.dir));
    let has_ended = || ["inactive", "failed"].contains(&property(&unit, "ActiveState").as_str());
    if poll(EXIT_TIMEOUT, || has_ended().then_some(())).is_none() {
        bail!(
            "{unit} still serves the users of an earlier mount here; nothing was done. \
             `journalctl -u '{unit}'` shows what it waits for"
        );
    }
    request.write(&name).with_context(|| format!("cannot write to {REQUESTS}"))?;
    // Earlier crashes must not count against the limit of starts. Fails if there were none.
    drop(systemctl(&["reset-failed", &unit]));
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    if let Err(error) = systemctl(&["start", &unit]) {
        return Err(explain(&unit, since, error));
    }
    if !generator::is_current(&name) {
        systemctl(&["daemon-reload"]).context(
            "it is mounted, but not ordered for shutdown: run `systemctl daemon-reload`",
        )?;
    }
    Ok(())
}

/// Prints the messages of a service that has failed to start.
fn explain(unit: &str, since: Duration, error: anyhow::Error) -> anyhow::Error {
    query("journalctl", &["--sync"]);
    let since = format!("--since=@{}.{:06}", since.as_secs(), since.subsec_micros());
    let log = query("journalctl", &["--quiet", "--output=cat", "--unit", unit, &since]);
    let messages: Vec<_> = log.lines().filter(|line| line.starts_with("lunfs: ")).collect();
    if messages.is_empty() {
        return error;
    }
    lines_to_stderr(&messages.join("\n"));
    anyhow::anyhow!("nothing was mounted; `journalctl -u '{unit}'` has the log")
}

/// Becomes the parent of the requested mount.
pub fn run(options: &Options) -> Result<ExitCode> {
    let advice = "mount(8) starts this service: use `mount -t lunfs SOURCE DIR`, or /etc/fstab";
    let request = MountRequest::read(&path(&options.name, "json")).context(advice)?;
    let mut parent = Command::new(std::env::current_exe()?);
    parent.args(["mount", "--foreground", "--supervised", "--options", &request.options]);
    // Any error counts as no new request, which can only replace a dead mount.
    if fs::remove_file(path(&options.name, "new")).is_err() {
        let Some(dead) = control::mount_at(&request.dir)?.filter(force::is_dead) else {
            bail!("there is no dead mount to replace at {}; {advice}", request.dir.display());
        };
        // A parent that was killed while it waited to rejoin has taken its evidence with it.
        if let Some(state @ (Rejoin::Waiting(_) | Rejoin::StaysOut(_))) = Rejoin::of(&dead) {
            bail!("{} was fenced, and {state}; unmount and mount", request.dir.display());
        }
        parent.args(["--resume", "--unattended"]);
    }
    Err(parent.arg("--").args([request.source, request.dir]).exec().into())
}
