//! `lunfs@NAME.service`, where NAME is the escaped mount point: how `mount.lunfs` starts it, and
//! `lunfs service`, its command.
//!
//! Invariant: the service mounts only on a new request, in place of a dead mount, or for a mount
//! unit that has not had its first mount. So systemd's restart after a crash never undoes a forced
//! unmount.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::terminal::out::lines_to_stderr;
use lunfs_client::terminal::time;
use lunfs_client::wait::poll;
use lunfs_client::{control, force};
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::parent::{connection_of, disconnect};
use lunfs_rules::advice;
use lunfs_rules::rejoin::End;
use lunfs_sys::process::{is_dying, process_with};
use lunfs_sys::run::cause;
use lunfs_sys::run::rejoin::Rejoin;

use super::request::{MountRequest, REQUESTS, path};
use super::{boot, escape, generator, property, query, systemctl};

/// How long the service of the previous mount may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

const ADVICE: &str = "mount(8) starts this service: use `mount -t lunfs SOURCE DIR`, or /etc/fstab";

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Instance name of the service
    name: String,
}

fn unit_of(dir: &Path) -> String {
    format!("lunfs@{}.service", escape(dir))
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

/// Whether a service waits to make the first mount at `dir`.
fn is_waiting(dir: &Path) -> bool {
    matches!(Rejoin::at(dir), Some(Rejoin::Waiting(_)))
}

/// Ends the wait for the first mount at `dir`, and returns whether there was one.
pub fn end_wait(dir: &Path) -> Result<bool> {
    if control::containing_mount(dir)?.is_some() || !is_waiting(dir) {
        return Ok(false);
    }
    let unit = unit_of(&fs::canonicalize(dir)?);
    // systemd 252 knows only this spelling, and later ones still accept it.
    systemctl(&["kill", "--kill-who=main", &unit])?;
    poll(boot::JOIN_TIME, || (!is_waiting(dir)).then_some(())).with_context(|| {
        format!(
            "{unit} has not ended; {journalctl} shows why",
            journalctl = advice!("journalctl -u {}", unit)
        )
    })?;
    Ok(true)
}

/// Starts the service, and returns when the mount is ready.
pub fn start(request: &MountRequest) -> Result<()> {
    let (name, unit) = (escape(&request.dir), unit_of(&request.dir));
    let has_ended = || ["inactive", "failed"].contains(&property(&unit, "ActiveState").as_str());
    if let Some(state @ Rejoin::Waiting(_)) = Rejoin::at(&request.dir) {
        let dir = request.dir.display();
        require!(
            !request.is_by_hand,
            Busy,
            "{dir}: {}. Nothing was done; {unmount} ends that wait",
            state.without_mount(),
            unmount = advice!("lunfs unmount {}", dir)
        );
        let is_mounted = || matches!(control::mount_at(&request.dir), Ok(Some(_)));
        poll(boot::JOIN_TIME, || (is_mounted() || has_ended()).then_some(()));
        return ensure_mounted(&request.dir);
    }
    if poll(EXIT_TIMEOUT, || has_ended().then_some(())).is_none() {
        refuse!(
            Busy,
            "{unit} still serves the users of an earlier mount here, or has a request on lost \
             storage; nothing was done. {journalctl} shows what it waits for",
            journalctl = advice!("journalctl -u {}", unit)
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
    ensure_mounted(&request.dir)
}

/// The service of a mount unit also counts as started once it has let the boot go on.
fn ensure_mounted(dir: &Path) -> Result<()> {
    if control::mount_at(dir)?.is_some() {
        return Ok(());
    }
    match Rejoin::at(dir) {
        Some(state) => refuse!(Failed, "{}: {}", dir.display(), state.without_mount()),
        None => {
            refuse!(
                Failed,
                "nothing was mounted; {journalctl} has the log",
                journalctl = advice!("journalctl -u {}", unit_of(dir))
            )
        }
    }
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
    refusal!(
        Failed,
        "nothing was mounted; {journalctl} has the log",
        journalctl = advice!("journalctl -u {}", unit)
    )
}

/// Becomes the parent of the requested mount.
pub fn run(Options { name }: &Options) -> Result<ExitCode> {
    // Any error counts as no new request, which can only replace a dead mount.
    let is_new = fs::remove_file(path(name, "new")).is_ok();
    let request = match MountRequest::read(&path(name, "json")) {
        Some(request) => request,
        None => request_of_failed_unit(name)?,
    };
    let mut parent = Command::new(std::env::current_exe()?);
    parent.args(["mount", "--foreground", "--supervised", "--options", &request.options]);
    if is_new {
        History::remove(&request.dir)?;
        if !request.is_by_hand {
            parent.args(["--unattended", "--patience", &start_limit(name)]);
        }
    } else if has_dead_mount(&request.dir)? {
        parent.args(["--unattended", "--resume", "--patience", &start_limit(name)]);
    } else {
        let is_awaited = History::of(&request.dir)?.is_some_and(|history| !history.has_mounted);
        let dir = request.dir.display();
        require!(
            is_awaited && !request.is_by_hand,
            Invalid,
            "there is no dead mount at {dir}; {ADVICE}"
        );
        parent.arg("--unattended");
    }
    Err(parent.arg("--").args([request.source, request.dir]).exec().into())
}

/// Makes the request of a mount unit that has failed before it could run mount(8).
fn request_of_failed_unit(name: &str) -> Result<MountRequest> {
    let of_unit = |key| property(&format!("{name}.mount"), key);
    let is_ours = ["lunfs", "fuse.lunfs"].contains(&of_unit("Type").as_str())
        && of_unit("LoadState") == "loaded";
    // A failed unmount starts this service too.
    require!(is_ours && of_unit("ActiveEnterTimestampMonotonic") == "0", Invalid, "{ADVICE}");
    let point = of_unit("Where");
    fs::create_dir_all(&point).with_context(|| format!("cannot create {point}"))?;
    let request = MountRequest {
        source: of_unit("What").into(),
        dir: point.into(),
        options: of_unit("Options"),
        is_by_hand: false,
    };
    // First: a request without a history would be taken for one that has been unmounted.
    History::update(&request.dir, |history| *history = History::default())?;
    request.store(name).with_context(|| format!("cannot write to {REQUESTS}"))?;
    Ok(request)
}

/// What the mount unit of a mount point is to mount. `None`: systemd has not said.
pub fn settings_of_unit(dir: &Path) -> Option<String> {
    let unit = format!("{}.mount", escape(dir));
    let show = || query("systemctl", &["show", "--property=LoadState,Type,What,Options", &unit]);
    super::manages_mounts().then(show).filter(|settings| !settings.is_empty())
}

/// Lets the next start of the service take its request from the mount unit.
pub fn forget_request(dir: &Path) -> Result<()> {
    let request = path(&escape(dir), "json");
    fs::remove_file(&request).with_context(|| format!("cannot remove {}", request.display()))
}

/// How long the service may take to start. An administrator can change that in its unit.
fn start_limit(name: &str) -> String {
    let limit = property(&format!("lunfs@{name}.service"), "TimeoutStartUSec");
    time::parse(&limit).unwrap_or(boot::JOIN_TIME).as_secs().to_string()
}

/// Whether an earlier start of the service has left a mount that this one may replace.
fn has_dead_mount(dir: &Path) -> Result<bool> {
    let Some(mount) = control::mount_at(dir)? else { return Ok(false) };
    let daemon = History::of(dir)?.and_then(|history| history.predecessor);
    match &daemon {
        Some(daemon) if process_with(&daemon.process).is_some_and(is_dying) => {
            disconnect(&mount, &connection_of(&mount)?)?;
        }
        Some(_) => {}
        // No supervised daemon has made this mount.
        None => {
            if let Some(state @ Rejoin::StaysOut(_)) = Rejoin::of(&mount) {
                refuse!(Stopped, "{} was fenced, and {state}; unmount and mount", dir.display());
            }
            if cause::is_fenced(&mount) {
                History::update(dir, |history| history.end = End::Fence)?;
            }
        }
    }
    Ok(force::is_dead(&mount))
}
