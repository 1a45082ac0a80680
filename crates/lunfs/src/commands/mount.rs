//! `lunfs mount`: starts the processes of a host and returns when the mount is ready.
//!
//! ```text
//!  lunfs mount             lunfs mount --detached         lunfs daemon
//!  (the command) -------->  the parent ----------------->  the daemon: serves files
//!      |            starts      |              starts         |
//!      |                        | <-- slot, then "ready" -----+
//!      | <---- "mounted" -------+
//!    exit 0                     | waits; writes the exit record if the daemon dies
//! ```
//!
//! With `--foreground` the command itself is the parent and leads a process group that includes the
//! daemon. Killing that group is equivalent to a server crash.

pub mod external;
mod options;
mod point;
pub mod succession;
mod utab;

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::name;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::{control, location, runtime};
use lunfs_format::{Heartbeat, Holder};
use lunfs_host::daemon::parent::{self, DaemonExit};
use lunfs_host::lun::{Access, FileKey, Source};
use lunfs_host::machine::preflight;
use lunfs_host::{Duplicate, find_duplicate};
use lunfs_sys::run::cause;
use lunfs_sys::text::{encode, printable};
use lunfs_sys::{Signals, ignore_sighup, sighup_unmounts};
use lunfs_terminal::out::{self, errln, outln};
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getpid, getrlimit, pidfd_open, pidfd_send_signal,
    setrlimit,
};

use crate::commands::export;
use crate::logging::{self, Keep};
use crate::source::locking;
use crate::systemd::notify;

pub use options::MountOptions;

/// The line that the daemon prints when the mount is ready.
pub const READY: &str = "ready";
/// `oom_score_adj` of the daemon, from -1000 (never killed) to 1000 (killed first).
const OOM_SCORE: &str = "-900";

/// Warning about copies of a mounted volume that are not point-in-time.
pub const COPY_WARNING: &str = "If it was copied while the volume was mounted, other than by a \
     storage snapshot or `cp --reflink=always`, its files may be damaged or hold data of other \
     files: do not use them";

/// Command-line arguments.
#[derive(Args, Clone, Default)]
pub struct Options {
    /// Image file or block device with a volume; may be left out to remount
    source: PathBuf,
    /// Empty directory (see --nonempty), outside of other mounts of this volume
    dir: Option<PathBuf>,
    /// Options as in mount(8): nosuid, nodev, noexec, ro, ...; `remount` changes an existing mount.
    /// Also host=NAME, log=FILE, gone=SLOT/INCARNATION, nonempty, copy and allow-unsafe-locking,
    /// for the flags below; nodiscard, with which only `lunfs trim` gives space back;
    /// map-cache=SIZE, the memory for the maps of disks (256M); and offload, with which the storage
    /// zeroes ahead of guests that fill their disks
    #[arg(short, long, value_name = "LIST")]
    options: Vec<String>,
    /// Name of this host on the volume [default: the hostname]
    #[arg(long, value_parser = name::host)]
    host: Option<String>,
    /// Stay in the foreground; parent and daemon form one process group
    #[arg(long)]
    foreground: bool,
    /// Refuse changes to files. The storage must still be writable for heartbeats, locks and the
    /// journal
    #[arg(long)]
    read_only: bool,
    /// SOURCE is a copy of a volume, such as an array snapshot: mount it read-only without writing
    /// to it. A volume in use is refused
    #[arg(long)]
    copy: bool,
    /// On a block device that cannot fence it: confirm that this host's server was powered off or
    /// rebooted and can no longer write. The refused mount prints the value
    #[arg(long, value_name = "SLOT/INCARNATION", value_parser = name::holder)]
    gone: Vec<Holder>,
    #[command(flatten)]
    flag: locking::Override,
    /// Allow a non-empty directory; its contents are hidden until the unmount
    #[arg(long)]
    nonempty: bool,
    /// Log to this file, in a directory that exists [default: /run/lunfs/log/HOST-PID.jsonl]
    #[arg(long)]
    log: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Run as the parent in the background
    #[arg(long, hide = true, conflicts_with = "foreground")]
    detached: bool,
    /// Replace the dead mount at DIR, and restore its exports
    #[arg(long, hide = true)]
    resume: bool,
    /// A service manager runs this again with --resume if the daemon crashes
    #[arg(long, hide = true, requires = "foreground")]
    supervised: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Canonical path of the image or device.
        pub source: String,
        /// Absolute path of the mount point.
        pub mountpoint: String,
        /// The host, unless this is a remount.
        #[key(flatten)]
        pub host: Option<NewHost>,
    }

    /// The host that a mount has started.
    pub struct NewHost {
        /// Name of this host; absent after a remount, like the following keys.
        pub name: String,
        /// Path of the log.
        pub log: String,
        /// The source is a copy of a volume, and mounted read-only.
        pub copy: bool,
    }
}

/// A signal has asked this parent to unmount.
static IS_TERMINATING: AtomicBool = AtomicBool::new(false);
/// Its daemon has reported the mount.
static WAS_MOUNTED: AtomicBool = AtomicBool::new(false);

/// Mounts the volume. In the foreground, also waits until the mount ends.
pub fn run(options: &Options) -> Result<ExitCode> {
    let old = options.resume.then(succession::Offer::take).flatten();
    let ended = mount(options);
    let is_over = WAS_MOUNTED.load(Ordering::SeqCst) || IS_TERMINATING.load(Ordering::SeqCst);
    if let Some(old) = old.filter(|_| !is_over) {
        ended.as_ref().err().inspect(|why| tracing::error!(event = "restart", "{why:#}"));
        succession::go_back(&old, options);
    }
    ended
}

fn mount(options: &Options) -> Result<ExitCode> {
    let wanted = MountOptions::parse(&options.options)?;
    if wanted.is_remount {
        return remount(options, &wanted);
    }
    if options.dir.is_none() {
        let why = "missing mount point: give a directory after the source";
        return Err(CouldNotRun(why.into()).into());
    }
    let options = &options.with(wanted);
    if options.resume {
        return run_parent(options);
    }
    check_requirements()?;
    point::ensure_free(options.dir(), &location::source(&options.source)?, options.nonempty)?;
    if options.foreground {
        lead_group()?;
        return run_parent(options);
    }
    if options.detached {
        rustix::process::setsid().context("cannot start a new session")?;
        return run_parent(options);
    }
    Ok(start_detached(options)?.map_or_else(
        |code| code,
        |status_line| {
            outln!("{status_line}");
            ExitCode::SUCCESS
        },
    ))
}

/// Changes the options of a mount, given as `DIR` or `SOURCE DIR`.
fn remount(options: &Options, wanted: &MountOptions) -> Result<ExitCode> {
    let dir = options.dir.as_ref().unwrap_or(&options.source);
    let mount = control::mount_at(dir)?
        .with_context(|| format!("no lunfs volume is mounted at {}", dir.display()))?;
    options::remount(&mount, wanted)?;
    if options.json {
        out::json(Output { source: mount.source, mountpoint: encode(&mount.point), host: None });
    }
    Ok(ExitCode::SUCCESS)
}

fn check_requirements() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("mounting needs root; nothing was done");
    }
    // Without pidfds, fencing could kill an unrelated process that reuses the PID. All other kernel
    // features are older or optional.
    pidfd_open(getpid(), PidfdFlags::empty()).context(
        "pidfd_open (since Linux 5.3) is needed to fence hosts safely, but this kernel or \
         container does not provide it; nothing was done",
    )?;
    let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    fuse.map(drop).context("/dev/fuse cannot be used; load the module with `modprobe fuse`")
}

/// Makes this process the leader of a group, if it is not one.
fn lead_group() -> Result<()> {
    if rustix::process::getpgrp() == rustix::process::getpid() {
        return Ok(());
    }
    rustix::process::setpgid(None, None).context("cannot create a process group")
}

/// Starts the parent in the background and returns its status line, or its exit code.
fn start_detached(options: &Options) -> Result<Result<String, ExitCode>> {
    let mut parent =
        Command::new(std::env::current_exe().context("cannot find the lunfs executable")?);
    parent.arg("mount").arg("--detached").args(options.arguments());
    parent.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut parent = ignore_sighup(&mut parent).spawn().context("cannot start the parent")?;
    let mut line = String::new();
    BufReader::new(parent.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
    if line.is_empty() {
        // The parent has printed the error to the shared stderr.
        let status = parent.wait()?;
        return Ok(Err(ExitCode::from(
            status.code().and_then(|c| u8::try_from(c).ok()).unwrap_or(1),
        )));
    }
    Ok(Ok(line.trim_end().to_owned()))
}

/// Starts the daemon, reports when the mount is ready, and waits for the daemon to exit.
fn run_parent(options: &Options) -> Result<ExitCode> {
    // Now, while the name still refers to this version.
    let program = succession::program_name()?;
    lunfs_client::waits::show();
    let source = location::source(&options.source)?;
    let opened = Arc::new(Source::open(&source, Access::ReadOnly)?);
    let copied = original_in_use(&opened, options.copy)?;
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

/// Redirects stdout and stderr to /dev/null, so that a reader of the command's output gets EOF.
pub fn detach_output() -> Result<()> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
}

fn hostname() -> Result<String> {
    let path = "/proc/sys/kernel/hostname";
    let name = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}; give a name with --host"))?;
    let name = name.trim();
    name::host(name).with_context(|| format!("give a name with --host: invalid hostname {name:?}"))
}

impl Options {
    /// The arguments that `mount.lunfs` stands for.
    fn of_helper(source: &Path, dir: &Path, lists: &[String]) -> Options {
        let (source, dir, options) = (source.to_owned(), Some(dir.to_owned()), lists.to_vec());
        Options { source, dir, options, ..Options::default() }
    }

    /// Adds the flags that were given as mount options.
    fn with(&self, listed: MountOptions) -> Options {
        let own = self.clone();
        let allow_unsafe_locking = own.flag.allow_unsafe_locking || listed.allow_unsafe_locking;
        Options {
            host: own.host.or(listed.host),
            log: own.log.or(listed.log),
            gone: [own.gone, listed.gone].concat(),
            nonempty: own.nonempty || listed.nonempty,
            copy: own.copy || listed.copy,
            flag: locking::Override { allow_unsafe_locking },
            ..own
        }
    }

    /// The mount point.
    fn dir(&self) -> &Path {
        self.dir.as_deref().expect("`run` refuses a mount without one")
    }

    fn gone(&self) -> impl Iterator<Item = String> {
        self.gone.iter().map(|holder| format!("--gone={holder}"))
    }

    /// The arguments that reproduce these options in a child process.
    fn arguments(&self) -> Vec<std::ffi::OsString> {
        let mut arguments = Vec::new();
        if let Some(host) = &self.host {
            arguments.extend(["--host".into(), host.into()]);
        }
        if let Some(log) = &self.log {
            arguments.extend(["--log".into(), log.into()]);
        }
        if self.read_only {
            arguments.push("--read-only".into());
        }
        if self.copy {
            arguments.push("--copy".into());
        }
        if self.json {
            arguments.push("--json".into());
        }
        if self.nonempty {
            arguments.push("--nonempty".into());
        }
        arguments.extend(self.flag.allow_unsafe_locking.then(|| "--allow-unsafe-locking".into()));
        for list in &self.options {
            arguments.extend(["--options".into(), list.into()]);
        }
        arguments.extend(self.gone().map(Into::into));
        // Names may begin with a dash.
        arguments.extend(["--".into(), self.source.clone().into(), self.dir().to_owned().into()]);
        arguments
    }
}
