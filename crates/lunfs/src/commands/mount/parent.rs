//! The parent of a daemon: starts it, reports the mount, and writes the exit record if it dies.

use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::fd::AsFd as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::name;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::{control, location, runtime};
use lunfs_format::{Feature, Heartbeat};
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::rejoin::Predecessor;
use lunfs_host::daemon::{earlier_boot, parent};
use lunfs_host::lun::{Access, FileKey, Source};
use lunfs_host::machine::preflight;
use lunfs_host::{Duplicate, find_duplicate};
use lunfs_rules::advice;
use lunfs_rules::rejoin::Condition;
use lunfs_sys::run::cause;
use lunfs_sys::text::{encode, printable};
use lunfs_sys::{Signals, ignore_sighup, locked, sighup_unmounts};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use super::ending::{self, Exited, Process};
use super::rejoin::Rejoining;
use super::{
    COPY_WARNING, MountOptions, NewHost, Options, Output, READY, check_requirements, detach_output,
    point, succession, utab,
};
use crate::commands::{export, upgrade};
use crate::logging::{self, Keep};
use crate::source::reader;
use crate::systemd::boot::{self, Patience};
use crate::systemd::notify;

/// `oom_score_adj` of the daemon, from -1000 (never killed) to 1000 (killed first).
const OOM_SCORE: &str = "-900";

/// How long a mount waits for the search of its pool.
const DUPLICATES_MAX: Duration = Duration::from_secs(10);

/// A signal has asked this parent to unmount.
static IS_TERMINATING: AtomicBool = AtomicBool::new(false);
/// The daemon has reported the mount.
static WAS_MOUNTED: AtomicBool = AtomicBool::new(false);

/// Whether this parent has ended without a mount, although no signal has asked it to.
pub fn has_failed_to_mount() -> bool {
    !WAS_MOUNTED.load(Ordering::SeqCst) && !IS_TERMINATING.load(Ordering::SeqCst)
}

/// The current daemon.
static DAEMON: Mutex<Option<Arc<Process>>> = Mutex::new(None);

/// Starts the daemon, reports when the mount is ready, and waits for the daemon to exit. Under a
/// service manager, it replaces a daemon that has mounted; if it `retries`, also one that has not.
pub fn run(options: &Options, retries: bool) -> Result<ExitCode> {
    // Now, while the name still refers to this version.
    let program = succession::program_name()?;
    lunfs_client::long_waits::show();
    let patience = options.unattended.then(|| Patience::new(options.patience.unwrap_or_default()));
    let examined =
        match (!options.unattended).then(|| examine_source(&options.source, options.copy)) {
            Some(Err(error)) if !retries => return Err(error),
            examined => examined,
        };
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
    listen_for_signals(options.supervised.then(|| point.clone()))?;
    let mut rejoining = Rejoining::new(&point, &MountOptions::parse(&options.options)?);
    if options.unattended && options.resume && !rejoining.find_dead_mount()? {
        return Ok(ExitCode::SUCCESS);
    }
    let is_first = !options.resume;
    let options = options.clone();
    let mut parent =
        Parent { options, program, host, log, point, rejoining, patience, retries, is_first };
    let mut next = examined.map_or(Ok(Continue(())), |examined| parent.attempt(examined))?;
    // `Rejoining` pauses between the attempts.
    loop {
        match next {
            Break(code) => return parent.end_history().map(|()| code),
            Continue(()) => next = parent.start_unattended()?,
        }
    }
}

/// Forwards termination signals: the daemon unmounts, and then the parent exits.
fn listen_for_signals(supervised: Option<PathBuf>) -> Result<()> {
    runtime::on_signals(Signals::listen_for_mount, move || {
        let is_first = !IS_TERMINATING.swap(true, Ordering::SeqCst);
        signal_daemon(Signal::TERM);
        if let Some(point) = supervised.clone().filter(|_| is_first) {
            std::thread::spawn(move || ending::exit_without_daemon(&point, has_daemon));
        }
    })?;
    runtime::on_reload(|| signal_daemon(Signal::HUP))
}

/// A member of a pool may have gone back to a time at which it had files that have moved since.
/// Another member may hang, so the mount waits for the search only for a while.
fn find_duplicates(point: &Path) {
    let point = point.to_owned();
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        if let Err(error) = lunfs_paths::pool::duplicates::examine_pool_of(&point) {
            let why = format!("{error:#}");
            tracing::warn!(event = "pool", why, "the pool was not searched for duplicates");
        }
        done.send(())
    });
    let _ = is_done.recv_timeout(DUPLICATES_MAX);
}

fn has_daemon() -> bool {
    locked(&DAEMON).as_ref().is_some_and(|daemon| !daemon.has_died_within(Duration::ZERO))
}

fn signal_daemon(signal: Signal) {
    if let Some(daemon) = &*locked(&DAEMON) {
        daemon.signal(signal);
    }
}

/// What stays the same from one daemon to the next.
struct Parent {
    options: Options,
    program: PathBuf,
    host: String,
    log: PathBuf,
    point: PathBuf,
    rejoining: Rejoining,
    /// Of the service manager, until the first mount of an unattended parent.
    patience: Option<Patience>,
    /// No command waits for the result, so a daemon that fails is followed by another.
    retries: bool,
    /// No daemon has reported this mount yet, under this parent or an earlier one.
    is_first: bool,
}

impl Parent {
    /// Waits until a daemon may start, and runs it to its end. `Continue`: another is to follow.
    fn start_unattended(&mut self) -> Result<ControlFlow<ExitCode>> {
        let lun = match self.rejoining.wait(&self.options.source, &IS_TERMINATING)? {
            Continue(lun) => lun,
            Break(code) => return Ok(Break(code)),
        };
        self.patience.iter().for_each(|patience| patience.set(boot::join_time(lun.late_writes)));
        self.options.unattended = true;
        self.attempt(self.examine_again())
    }

    /// The checks that a command makes before it starts a parent, and those of the parent.
    fn examine_again(&self) -> Result<Examined> {
        let Options { source, copy, resume, nonempty, .. } = &self.options;
        let examined = examine_source(source, *copy)?;
        if *resume {
            let why = "the source is a copy of a volume that is mounted here";
            require!(examined.copied.is_empty(), Invalid, "{why}");
        } else {
            check_requirements()?;
            point::ensure_free(&self.point, &examined.source, *nonempty)?;
        }
        Ok(examined)
    }

    fn attempt(&mut self, examined: Result<Examined>) -> Result<ControlFlow<ExitCode>> {
        let next = match examined {
            Ok(examined) => self.run_daemon(examined)?,
            Err(error) => {
                let why = format!("{error:#}");
                tracing::error!(event = "rejoin", why, "cannot start a daemon");
                History::update(&self.point, |history| history.note_failure(&why))?;
                Continue(())
            }
        };
        // The other units of a boot wait for one attempt only.
        self.patience.iter().for_each(|patience| patience.set(Duration::ZERO));
        if next.is_continue() {
            // A first daemon that dies just before it is ready leaves a dead mount too.
            match self.rejoining.find_dead_mount()? {
                true => self.options = self.next_options(),
                false if self.is_first && !self.options.resume => {}
                false => return Ok(Break(ExitCode::FAILURE)),
            }
        }
        Ok(next)
    }

    /// Removes the history unless a dead mount awaits the next start of the service.
    fn end_history(&self) -> Result<()> {
        if self.options.supervised && control::mount_at(&self.point)?.is_none() {
            History::remove(&self.point)?;
        }
        Ok(())
    }

    /// Runs one daemon to its end. `Continue`: another is to follow.
    fn run_daemon(
        &mut self,
        Examined { source, opened, copied }: Examined,
    ) -> Result<ControlFlow<ExitCode>> {
        let (is_copy, file) = (self.options.copy || !copied.is_empty(), opened.file_key()?);
        let (host, log) = (self.host.clone(), self.log.clone());
        let resolved = Resolved { source: &source, host: &host, log: &log, is_copy };
        // The daemon reports a superblock that cannot be read.
        let was_old = self.is_first
            && reader::superblock(&opened).is_ok_and(|sb| !sb.upgrade().has(Feature::REQUIRED));
        let mut daemon = start_daemon(&self.options, resolved, file, self.predecessor()?)?;
        let process = Arc::new(Process::of(&daemon)?);
        *locked(&DAEMON) = Some(Arc::clone(&process));
        if IS_TERMINATING.load(Ordering::SeqCst) {
            signal_daemon(Signal::TERM);
        }
        // The daemon detects the parent's death by EOF on this pipe (daemon.rs).
        let alive = daemon.stdin.take().context("stdin is piped")?;

        let mut output = BufReader::new(daemon.stdout.take().context("stdout is piped")?);
        let (mut slot, mut ready) = (String::new(), String::new());
        output.read_line(&mut slot)?;
        // The daemon now has the same file open, even if the name has been reused.
        drop(opened);
        output.read_line(&mut ready)?;
        let was_mounted = ready.trim() == READY;
        WAS_MOUNTED.fetch_or(was_mounted, Ordering::SeqCst);
        let mount = was_mounted.then(|| control::mount_at(&self.point).ok().flatten()).flatten();
        // If it cannot be opened, the call below says so.
        let kernel = mount.as_ref().and_then(|mount| parent::connection_of(mount).ok());
        if was_mounted {
            let pipe = alive.as_fd().try_clone_to_owned()?;
            if let Err(error) = parent::abort_fuse_on_exit(pipe, &self.point) {
                tracing::warn!(event = "fuse", %error, "a dead daemon may leave processes blocked");
            }
            self.rejoining.note_mounted(mount.as_ref());
            if !self.options.unattended
                && mount.as_ref().is_some_and(|mount| !mount.is_read_only())
                && let Err(error) = earlier_boot::forget(&self.point)
            {
                tracing::error!(event = "rejoin", %error, "the next boot may not mount the volume");
            }
            let is_late = self.patience.take().is_some_and(|patience| patience.end(&self.point));
            if was_old && mount.as_ref().is_some_and(|mount| !mount.is_read_only()) {
                errln!("{}", upgrade::MIGRATED);
            }
            self.report_mount(resolved, copied.first())?;
            if self.options.supervised {
                boot::note_mounted(&self.point, is_late && self.is_first);
            }
            self.is_first = false;
            self.retries = self.options.supervised;
        }
        let died_at = process.wait_for_death();
        if self.options.foreground {
            notify::no_daemon();
        }
        let show_drain = || {
            let disconnect = |(mount, kernel)| parent::disconnect(mount, kernel);
            if let Some(Err(error)) = mount.as_ref().zip(kernel.as_ref()).map(disconnect) {
                tracing::warn!(event = "fuse", error = error.full_message(), "users may hang");
            }
            self.show_waiting(Condition::Drain);
        };
        let status = ending::run_or_tell(|| daemon.wait(), show_drain);
        let status = status.context("cannot wait for the daemon")?;
        let unexplained = mount.as_ref().filter(|mount| !cause::is_fenced(mount));
        if let Some((mount, signal)) = unexplained.zip(status.signal()) {
            cause::store(mount, format!("its daemon was killed by signal {signal}"));
        }
        let exited =
            Exited { daemon, status, died_at, source, file, slot, mount, was_mounted, is_copy };
        self.after_exit(exited)
    }

    /// The daemon that an unattended one follows.
    fn predecessor(&self) -> Result<Option<Predecessor>> {
        match self.options.unattended {
            true => Ok(History::of(&self.point)?.and_then(|history| history.predecessor)),
            false => Ok(None),
        }
    }

    /// Shows what the next daemon waits for, if there will be one.
    fn show_waiting(&mut self, condition: Condition) {
        let is_refused = |history: History| history.refusal.is_some();
        let will_follow = self.retries
            && History::of(&self.point).is_ok_and(|history| !history.is_some_and(is_refused))
            && self.rejoining.find_dead_mount().unwrap_or(false);
        if will_follow {
            self.rejoining.show_waiting(condition, None);
        }
    }

    fn report_mount(&self, resolved: Resolved<'_>, original: Option<&Heartbeat>) -> Result<()> {
        let options = &self.options;
        utab::register(resolved.source, &self.point);
        if self.is_first {
            find_duplicates(&self.point);
            export::configured::start_on(&self.point);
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
            signal_daemon(Signal::TERM);
        }
        if resolved.is_copy {
            warn_of_copy(&options.source, original);
        }
        if options.detached {
            detach_output()?;
        }
        Ok(())
    }

    fn after_exit(&mut self, mut exited: Exited) -> Result<ControlFlow<ExitCode>> {
        let Exited { status, was_mounted, is_copy, .. } = exited;
        if !status.success() && (was_mounted || self.options.resume) {
            succession::lift_seal(&self.point);
        }
        if status.code() == Some(succession::RESTART.into()) {
            return self.restart(exited.source).map(Break);
        }
        if is_copy {
            // The slot exists only in memory, so no host waits for an exit record.
            return Ok(Break(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE }));
        }
        if status.success() || !self.retries {
            return exited.report(&self.host).map(Break);
        }
        let (point, source) = (self.point.clone(), self.options.source.clone());
        let judge = || exited.judge(&point, &source);
        ending::run_or_tell(judge, || self.show_waiting(Condition::Storage))?;
        let has_crashed = was_mounted && status.signal().is_some();
        if has_crashed && !IS_TERMINATING.load(Ordering::SeqCst) {
            tracing::warn!(event = "restart", "the service manager starts another daemon");
            return Ok(Break(ExitCode::from(succession::CRASHED)));
        }
        Ok(Continue(()))
    }

    fn restart(&self, source: PathBuf) -> Result<ExitCode> {
        if IS_TERMINATING.load(Ordering::SeqCst) {
            return succession::remove_dead_mount(&self.point).map(|_| ExitCode::SUCCESS);
        }
        // A link under /dev finds a device again that returns under another number.
        let given = &self.options.source;
        let is_link =
            given.starts_with("/dev") && given.canonicalize().is_ok_and(|now| now == source);
        let source = if is_link { given.clone() } else { source };
        Ok(succession::execute_again(&self.program, &Options { source, ..self.next_options() }))
    }

    /// The options of a daemon that replaces the last one.
    fn next_options(&self) -> Options {
        let (dir, host, log) =
            (Some(self.point.clone()), Some(self.host.clone()), Some(self.log.clone()));
        Options { dir, host, log, gone: Vec::new(), resume: true, ..self.options.clone() }
    }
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
        refuse!(Busy, "{shown} is {user}; nothing was mounted");
    }
    match find_duplicate(source)? {
        Some(Duplicate::Copied(hosts)) => Ok(hosts),
        Some(Duplicate::SameLun(user)) if !copy => refuse!(
            Busy,
            "{shown} is {user}; nothing was mounted: use that name, or --copy if this is a copy of \
             it"
        ),
        Some(Duplicate::SameIdentity(twin)) if !copy => refuse!(
            Invalid,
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
    let resignature = format!(
        "{resignature}, which gives it a new identity",
        resignature = advice!("lunfs resignature {}", source)
    );
    match host {
        Some(Heartbeat { name, .. }) => errln!(
            "{source} is a copy of the volume that {name:?} has mounted here: it is mounted \
             read-only, and nothing is written to it. To make it writable, unmount it and run \
             {resignature}. {COPY_WARNING}"
        ),
        // `--copy` also serves to look at an original, as after a repair.
        None => errln!(
            "{source} is mounted read-only, and nothing is written to it. To write to the original \
             volume, mount it without --copy. To write to a copy, first run {resignature}. \
             {COPY_WARNING}"
        ),
    }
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
    predecessor: Option<Predecessor>,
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
    daemon.args(options.unattended.then_some("--unattended"));
    daemon.args(predecessor.map(|before| format!("--rejoin={}", before.announced.fingerprint)));
    if options.detached {
        daemon.arg("--detached");
    }
    if !sighup_unmounts() {
        ignore_sighup(&mut daemon);
    }
    daemon.stdin(Stdio::piped()).stdout(Stdio::piped());
    daemon.spawn().context("cannot start the daemon")
}

fn hostname() -> Result<String> {
    let path = "/proc/sys/kernel/hostname";
    let name = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}; give a name with --host"))?;
    let name = name.trim();
    name::host(name).with_context(|| format!("give a name with --host: invalid hostname {name:?}"))
}
