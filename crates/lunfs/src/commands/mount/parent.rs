//! The parent of a daemon: starts it, reports the mount, and writes the exit record if it dies.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use lunfs_cli::name;
use lunfs_client::{control, location, runtime};
use lunfs_format::Heartbeat;
use lunfs_host::daemon::parent::{self, DaemonExit};
use lunfs_host::lun::{Access, FileKey, Source};
use lunfs_host::machine::preflight;
use lunfs_host::{Duplicate, find_duplicate};
use lunfs_sys::run::cause;
use lunfs_sys::text::{encode, printable};
use lunfs_sys::{Signals, ignore_sighup, sighup_unmounts};
use lunfs_terminal::out::{self, errln, outln};
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getrlimit, pidfd_open, pidfd_send_signal, setrlimit,
};

use super::{
    COPY_WARNING, NewHost, Options, Output, READY, detach_output, point, succession, utab,
};
use crate::commands::export;
use crate::logging::{self, Keep};
use crate::systemd::notify;

/// `oom_score_adj` of the daemon, from -1000 (never killed) to 1000 (killed first).
const OOM_SCORE: &str = "-900";

/// A signal has asked this parent to unmount.
static IS_TERMINATING: AtomicBool = AtomicBool::new(false);
/// The daemon has reported the mount.
static WAS_MOUNTED: AtomicBool = AtomicBool::new(false);

/// Whether this parent has ended without a mount, although no signal has asked it to.
pub fn has_failed_to_mount() -> bool {
    !WAS_MOUNTED.load(Ordering::SeqCst) && !IS_TERMINATING.load(Ordering::SeqCst)
}

/// Starts the daemon, reports when the mount is ready, and waits for the daemon to exit.
pub fn run(options: &Options) -> Result<ExitCode> {
    // Now, while the name still refers to this version.
    let program = succession::program_name()?;
    lunfs_client::long_waits::show();
    let Examined { source, opened, copied } = examine_source(&options.source, options.copy)?;
    let is_copy = options.copy || !copied.is_empty();
    let file = opened.file_key()?;
    let host = match &options.host {
        Some(name) => name.clone(),
        None => hostname()?,
    };
    let log = match &options.log {
        Some(log) => std::path::absolute(log).context("cannot resolve the log path")?,
        None => logging::default_path(&host)?,
    };
    // A dead mount cannot be examined. Its directory was checked when it was mounted.
    let point = match options.resume {
        true => options.dir().to_owned(),
        false => point::ensure_log_visible(options.dir(), &log)?,
    };
    logging::start(&log, Keep::Closed, options.foreground)?;
    succession::lift_seal(&point);
    raise_limits();
    let resolved = Resolved { source: &source, host: &host, log: &log, is_copy };
    let mut daemon = start_daemon(options, resolved, file)?;
    // The parent outlives the daemon, whose PID may then be reused.
    let process = pidfd_open(Pid::from_child(&daemon), PidfdFlags::empty())?;
    // Forward termination signals: the daemon unmounts, and then the parent exits.
    let pidfd = process.try_clone()?;
    runtime::on_signals(Signals::listen_for_mount, move || {
        IS_TERMINATING.store(true, Ordering::SeqCst);
        // The daemon may already have exited.
        let _ = pidfd_send_signal(&pidfd, Signal::TERM);
    })?;
    let pidfd = process.try_clone()?;
    runtime::on_reload(move || {
        let _ = pidfd_send_signal(&pidfd, Signal::HUP);
    })?;
    // The daemon detects the parent's death by EOF on this pipe (daemon.rs).
    let alive = daemon.stdin.take().context("stdin is piped")?;

    let mut output = BufReader::new(daemon.stdout.take().context("stdout is piped")?);
    let (mut slot, mut ready) = (String::new(), String::new());
    output.read_line(&mut slot)?;
    // The daemon now has the same file open, even if the name has been reused.
    drop(opened);
    output.read_line(&mut ready)?;
    let was_mounted = ready.trim() == READY;
    WAS_MOUNTED.store(was_mounted, Ordering::SeqCst);
    let mount = was_mounted.then(|| control::mount_at(&point).ok().flatten()).flatten();
    if was_mounted {
        let pipe = alive.as_fd().try_clone_to_owned()?;
        if let Err(error) = parent::abort_fuse_on_exit(pipe, &point) {
            tracing::warn!(event = "fuse", %error, "a dead daemon may leave processes blocked");
        }
        utab::register(&source, &point);
        if !options.resume {
            export::configured::start_on(&point);
        }
        let status_line = status_line(options, resolved);
        if options.foreground {
            notify::ready(&status_line);
        }
        if options.foreground && !options.resume {
            outln!("{}", status_line.trim_end());
        } else if !options.resume
            && let Err(error) = std::io::stdout().write_all(status_line.as_bytes())
        {
            tracing::warn!(event = "unmount", %error, "the mount command is gone; unmounting");
            pidfd_send_signal(&process, Signal::TERM)?;
        }
        if is_copy {
            warn_of_copy(&options.source, copied.first());
        }
        if options.detached {
            detach_output()?;
        }
    }
    let status = daemon.wait().context("cannot wait for the daemon")?;
    if let Some((mount, signal)) = mount.zip(status.signal()) {
        cause::store(&mount, format!("its daemon was killed by signal {signal}"));
    }
    if !status.success() {
        succession::lift_seal(&point);
    }
    if options.foreground {
        notify::daemon_ended();
    }
    if status.code() == Some(succession::RESTART.into()) {
        if IS_TERMINATING.load(Ordering::SeqCst) {
            return succession::remove_dead_mount(&point).map(|_| ExitCode::SUCCESS);
        }
        let (dir, host, log) = (Some(point), Some(host), Some(log));
        let again = Options { source, dir, host, log, gone: Vec::new(), ..options.clone() };
        return Ok(succession::execute_again(&program, &again));
    }
    if is_copy {
        // The slot exists only in memory, so no host waits for an exit record.
        return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let ended = parent::supervise(&mut daemon, &source, file, slot.as_bytes());
    drop(alive);
    let is_fenced = matches!(ended, Ok(DaemonExit::Fenced));
    if options.supervised && status.signal().is_some() && !is_fenced {
        tracing::warn!(event = "restart", ?ended, "the service manager starts another daemon");
        return Ok(ExitCode::from(succession::CRASHED));
    }
    report_exit(&ended?, status, was_mounted, &host)
}

/// What the options of a mount come to, with their defaults.
#[derive(Clone, Copy)]
struct Resolved<'a> {
    source: &'a Path,
    host: &'a str,
    log: &'a Path,
    is_copy: bool,
}

/// The line that reports a new mount.
fn status_line(options: &Options, Resolved { source, host, log, is_copy }: Resolved<'_>) -> String {
    let dir = options.dir();
    let line = match options.json {
        true => out::json_line(Output {
            source: encode(source),
            mountpoint: encode(std::path::absolute(dir).unwrap_or_else(|_| dir.into())),
            host: Some(NewHost { name: host.into(), log: encode(log), copy: is_copy }),
        }),
        false => {
            let source = location::source_shown(&encode(source));
            format!("mounted {source} on {} as {host}, log {}", dir.display(), log.display())
        }
    };
    printable(&line) + "\n"
}

/// A source that a daemon may open.
pub struct Examined {
    /// Its canonical path.
    source: PathBuf,
    opened: Arc<Source>,
    /// The local hosts of the volume that it is a copy of.
    copied: Vec<Heartbeat>,
}

/// The parent's checks of a source. `lunfs restart` runs them beside the old daemon.
pub fn examine_source(source: &Path, copy: bool) -> Result<Examined> {
    let source = location::source(source)?;
    let opened = Arc::new(Source::open(&source, Access::ReadOnly)?);
    Ok(Examined { copied: original_in_use(&opened, copy)?, source, opened })
}

/// Refuses a source that other local mounts use in a way that liveness locks do not reveal. If the
/// source is a copy of their volume, returns their heartbeats.
fn original_in_use(source: &Arc<Source>, copy: bool) -> Result<Vec<Heartbeat>> {
    let shown = source.path().display();
    if let Some(user) = preflight::foreign_user_of(source)? {
        bail!("{shown} is {user}; nothing was mounted");
    }
    match find_duplicate(source)? {
        Some(Duplicate::Copied(hosts)) => Ok(hosts),
        Some(Duplicate::SameLun(user)) if !copy => bail!(
            "{shown} is {user}; nothing was mounted: use that name, or --copy if this is a copy of \
             it"
        ),
        Some(Duplicate::SameIdentity(twin)) if !copy => bail!(
            "{shown} has the same volume identity as {twin}: one is a copy of the other. Nothing \
             was mounted. To read files of {shown}, add --copy. To write to both, run `lunfs \
             resignature` on the one that is the copy, while it is not mounted"
        ),
        // With --copy nothing is written, and the daemon refuses a source that a host uses.
        _ => Ok(Vec::new()),
    }
}

fn warn_of_copy(source: &Path, host: Option<&Heartbeat>) {
    let source = source.display();
    let of = host.map(|host| format!(" of the volume that {:?} has mounted here", host.name));
    errln!(
        "{source} is a copy{}: it is mounted read-only, and nothing is written to it. To make it \
         writable, unmount it and run `lunfs resignature {source}`, which gives it a new identity. \
         {COPY_WARNING}",
        of.unwrap_or_default()
    );
}

/// Sets limits for the daemon to inherit, if permitted. All VMs of the host depend on it, so the
/// OOM killer should spare it although their shared memory counts as its own. Each connection also
/// needs several file descriptors.
fn raise_limits() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(event = "limits", %error, "cannot raise the open file limit");
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        tracing::warn!(event = "limits", %error, "cannot lower the daemon's OOM score");
    }
}

/// Executes this binary again, so that the daemon shares no memory or file descriptors.
fn start_daemon(
    options: &Options,
    Resolved { source, host, log, is_copy }: Resolved<'_>,
    file: FileKey,
) -> Result<Child> {
    let mut daemon = succession::own_program()?;
    daemon.arg("daemon").arg(source).arg(options.dir()).args(["--host", host]);
    daemon.arg("--log").arg(log).arg(format!("--file={file}"));
    if options.read_only {
        daemon.arg("--read-only");
    }
    for list in &options.options {
        daemon.arg("--options").arg(list);
    }
    if is_copy {
        daemon.arg("--copy");
    }
    daemon.args(options.gone());
    daemon.args(options.flag.allow_unsafe_locking.then_some("--allow-unsafe-locking"));
    daemon.args(options.resume.then_some("--resume"));
    daemon.args(options.supervised.then_some("--supervised"));
    if options.detached {
        daemon.arg("--detached");
    }
    if !sighup_unmounts() {
        ignore_sighup(&mut daemon);
    }
    daemon.stdin(Stdio::piped()).stdout(Stdio::piped());
    daemon.spawn().context("cannot start the daemon")
}

fn report_exit(
    ended: &DaemonExit,
    status: ExitStatus,
    was_mounted: bool,
    host: &str,
) -> Result<ExitCode> {
    let how = if status.signal().is_some() { "died" } else { "stopped, and its log says why" };
    match ended {
        DaemonExit::Clean if was_mounted => Ok(ExitCode::SUCCESS),
        // The daemon has already printed the error.
        DaemonExit::Clean | DaemonExit::NeverJoined(_) => Ok(ExitCode::FAILURE),
        DaemonExit::SlotLost(_) | DaemonExit::Fenced | DaemonExit::NoExitRecords
            if !was_mounted =>
        {
            Ok(ExitCode::FAILURE)
        }
        DaemonExit::Fenced => bail!(
            "the daemon of {host} exited, and the array refuses the writes of this machine. Synced \
             data is safe; unmount the dead mount and mount again"
        ),
        DaemonExit::NoExitRecords => bail!(
            "the daemon of {host} exited; other hosts take over after the silence timeout. Synced \
             data is safe; unmount the dead mount and mount again"
        ),
        DaemonExit::ExitRecord => bail!(
            "the daemon of {host} {how}; its exit record lets other hosts take over. Synced \
             data is safe; unmount the dead mount and mount again"
        ),
        DaemonExit::SlotLost(why) => bail!(
            "the daemon of {host} exited, and no exit record was written: {why}. Synced data is \
             safe; unmount the dead mount and mount again"
        ),
    }
}

fn hostname() -> Result<String> {
    let path = "/proc/sys/kernel/hostname";
    let name = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}; give a name with --host"))?;
    let name = name.trim();
    name::host(name).with_context(|| format!("give a name with --host: invalid hostname {name:?}"))
}
