//! `lunfs mount`: starts what a host consists of, and returns when files can be used.
//!
//! ```text
//!  lunfs mount             lunfs mount --detached         lunfs daemon
//!  (what you typed) ----->  the parent ----------------->  the daemon: serves files
//!      |            starts      |              starts         |
//!      |                        | <-- slot, then "ready" -----+
//!      | <---- "mounted" -------+
//!    exit 0                     | waits; when the daemon has died: its exit record
//! ```
//!
//! With `--foreground` what you typed is the parent. Parent and daemon are then one process group,
//! led by the parent: killing the group is the death of a machine.

mod options;
mod point;

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_format::{Heartbeat, Holder};
use lunfs_host::disk::{Access, FileKey, Source};
use lunfs_host::parent::{self, Ended};
use lunfs_host::text::printable;
use lunfs_host::{
    Elsewhere, Signals, control, format_guard, hang_up_ends_mount, hosts_elsewhere,
    survives_hang_up,
};
pub use options::MountOptions;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getpid, getrlimit, pidfd_open, pidfd_send_signal,
    setrlimit,
};

use crate::CouldNotRun;
use crate::logging::Keep;
use crate::out::{say, say_err};
use crate::{logging, name, place, runtime};

/// What the daemon says once files can be used.
pub const READY: &str = "ready";
/// Of -1000 (never) to 1000 (first): how soon the kernel ends the daemon for want of memory.
const OOM_SCORE: &str = "-900";

/// Which copies of a volume in use have each file as it was.
pub const ONE_MOMENT: &str = "If it was copied while the volume was mounted, and neither by a \
    snapshot of the storage nor by `cp --reflink=always`, its files may be damaged or hold data of \
    other files: use none of them";

/// What to mount, where, and as whom.
#[derive(Args)]
pub struct Options {
    /// Image file or block device with a volume; may be left out to remount
    source: PathBuf,
    /// Empty directory (see --nonempty), outside of other mounts of this volume
    dir: Option<PathBuf>,
    /// Options as of mount(8): nosuid, nodev, noexec, ro, ...; `remount` changes those of a mount
    #[arg(short, long, value_name = "LIST")]
    options: Vec<String>,
    /// Name of this host on the volume, one line [default: the machine's]
    #[arg(long, value_parser = name::host)]
    host: Option<String>,
    /// Stay here; parent and daemon are one process group
    #[arg(long)]
    foreground: bool,
    /// Refuse what would change files. The storage must be writable all the same: a host writes its
    /// heartbeat, its locks and its journal
    #[arg(long)]
    read_only: bool,
    /// SOURCE is a copy of a volume, such as a snapshot of the storage: mount it read-only, as it
    /// was then, and write nothing to it. A volume that a host uses is refused
    #[arg(long)]
    copy: bool,
    /// On a block device: this host of another machine can write nothing more, since that was
    /// switched off or started anew. The refusal of a mount names it
    #[arg(long, value_name = "SLOT/LIFE", value_parser = name::life)]
    gone: Vec<Holder>,
    /// Mount also where the directory holds something, which is hidden until the unmount
    #[arg(long)]
    nonempty: bool,
    /// Log to this file, in a directory that exists [default: /run/lunfs/log/HOST-PID.jsonl]
    #[arg(long)]
    log: Option<PathBuf>,
    /// We are the parent in the background
    #[arg(long, hide = true, conflicts_with = "foreground")]
    detached: bool,
}

/// Mounts, and waits for the end of the mount where it stays in the foreground.
pub fn run(options: &Options) -> Result<ExitCode> {
    let wanted = MountOptions::parse(&options.options)?;
    if wanted.is_remount {
        return remount(options, &wanted);
    }
    if options.dir.is_none() {
        let why = "where is it to be mounted? Give a directory behind the source";
        return Err(CouldNotRun(why.into()).into());
    }
    needs()?;
    point::must_be_free(options.dir(), &place::source(&options.source)?, options.nonempty)?;
    if options.foreground {
        lead_group()?;
        return be_parent(options);
    }
    if options.detached {
        rustix::process::setsid().context("cannot leave the terminal")?;
        return be_parent(options);
    }
    start_detached(options)
}

/// Changes the options of a mount, named by its directory alone or behind its source.
fn remount(options: &Options, wanted: &MountOptions) -> Result<ExitCode> {
    let dir = options.dir.as_ref().unwrap_or(&options.source);
    let mount = control::mount_at(dir)?
        .with_context(|| format!("no lunfs volume is mounted at {}", dir.display()))?;
    options::remount(&mount, wanted)?;
    Ok(ExitCode::SUCCESS)
}

fn needs() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("mounting needs root; nothing was done");
    }
    // Without it nobody can tell a silent host from another process that got its number. All else
    // that lunfs needs is older, or can be done without.
    pidfd_open(getpid(), PidfdFlags::empty()).context(
        "this kernel, or the filter of this container, gives no handle of a process (pidfd_open, \
         since Linux 5.3), without which no silent host is stopped safely; nothing was done",
    )?;
    let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    fuse.map(drop).context("/dev/fuse cannot be used; load the module with `modprobe fuse`")
}

/// Makes this process the leader of a group, if it is not one.
fn lead_group() -> Result<()> {
    if rustix::process::getpgrp() == rustix::process::getpid() {
        return Ok(());
    }
    rustix::process::setpgid(None, None).context("cannot make a process group")
}

/// Starts the parent in the background and passes on what it says.
fn start_detached(options: &Options) -> Result<ExitCode> {
    let mut parent = Command::new(std::env::current_exe().context("where is lunfs?")?);
    parent.arg("mount").arg("--detached").args(options.arguments());
    parent.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut parent = survives_hang_up(&mut parent).spawn().context("cannot start the parent")?;
    let mut line = String::new();
    BufReader::new(parent.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
    if line.is_empty() {
        // It has said why on our stderr.
        let status = parent.wait()?;
        return Ok(ExitCode::from(status.code().and_then(|c| u8::try_from(c).ok()).unwrap_or(1)));
    }
    say!("{}", line.trim_end());
    Ok(ExitCode::SUCCESS)
}

/// Starts the daemon, says when files can be used, and outlives it.
fn be_parent(options: &Options) -> Result<ExitCode> {
    let source = place::source(&options.source)?;
    let opened = Arc::new(Source::open(&source, Access::ReadOnly)?);
    let copied = original_in_use(&opened, options.copy)?;
    let is_copy = options.copy || !copied.is_empty();
    let file = opened.file_key()?;
    let host = match &options.host {
        Some(name) => name.clone(),
        None => machine_name()?,
    };
    let log = match &options.log {
        Some(log) => std::path::absolute(log).context("cannot tell where the log is")?,
        None => logging::default_path(&host)?,
    };
    point::must_not_hide(options.dir(), &log)?;
    logging::start(&log, Keep::Closed, options.foreground)?;
    claim_resources();
    let mut daemon = start_daemon(options, (&source, file), (&host, &log), is_copy)?;
    // Its number may be another one's when it has ended, and we still speak for it.
    let process = pidfd_open(Pid::from_child(&daemon), PidfdFlags::empty())?;
    // A signal to end is for the daemon, which unmounts; we end when it has.
    let told = process.try_clone()?;
    runtime::at_signals(Signals::listen_for_mount, move || {
        // It may have ended; then there is nothing to unmount.
        let _ = pidfd_send_signal(&told, Signal::TERM);
    })?;
    let told = process.try_clone()?;
    runtime::at_reload(move || {
        let _ = pidfd_send_signal(&told, Signal::HUP);
    })?;
    // It closes when we die, whatever we die of: then the daemon knows (daemon.rs).
    let alive = daemon.stdin.take().context("stdin is piped")?;

    let mut said = BufReader::new(daemon.stdout.take().context("stdout is piped")?);
    let (mut slot, mut ready) = (String::new(), String::new());
    said.read_line(&mut slot)?;
    // The daemon has the same file open, whatever the name leads to by now.
    drop(opened);
    said.read_line(&mut ready)?;
    let was_mounted = ready.trim() == READY;
    if was_mounted {
        let pipe = alive.as_fd().try_clone_to_owned()?;
        if let Err(error) = parent::abort_after(pipe, &std::fs::canonicalize(options.dir())?) {
            tracing::warn!(event = "fuse", %error, "a dead daemon may leave programs waiting");
        }
        let (source, dir) = (source.display(), options.dir().display());
        let told = format!("mounted {source} on {dir} as {host}, log {}", log.display());
        let told = printable(&told) + "\n";
        if let Err(error) = std::io::stdout().write_all(told.as_bytes()) {
            tracing::warn!(event = "unmount", %error, "who typed the mount has given it up");
            pidfd_send_signal(&process, Signal::TERM)?;
        }
        if is_copy {
            tell_copy(&options.source, copied.first());
        }
        if options.detached {
            leave_terminal()?;
        }
    }
    if is_copy {
        // Its slot is in memory only: nobody else waits for an exit record.
        let status = daemon.wait()?;
        return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let ended = parent::watch(&mut daemon, (&source, file), slot.as_bytes())?;
    drop(alive);
    tell(&ended, was_mounted, &host)
}

/// Refuses a source that other mounts of this machine use in a way that liveness locks do not show.
/// Returns their hosts if it is a copy of what they use.
fn original_in_use(source: &Arc<Source>, copy: bool) -> Result<Vec<Heartbeat>> {
    let shown = source.path().display();
    if let Some(user) = format_guard::foreign_user_of(source)? {
        bail!("{shown} is {user}; nothing was mounted");
    }
    match hosts_elsewhere(source)? {
        Some(Elsewhere::Copied(hosts)) => Ok(hosts),
        Some(Elsewhere::SameDisk(user)) if !copy => bail!(
            "{shown} is {user}; nothing was mounted: use that name, or --copy if this is a copy of \
             it"
        ),
        Some(Elsewhere::Twin(twin)) if !copy => bail!(
            "{shown} has the same volume identity as {twin}: one is a copy of the other. Nothing \
             was mounted. To read files of {shown}, add --copy. To write to both, run `lunfs \
             resignature` on the one that is the copy, while it is not mounted"
        ),
        // With --copy nothing is written, and the daemon refuses a source that a host uses.
        _ => Ok(Vec::new()),
    }
}

fn tell_copy(source: &Path, host: Option<&Heartbeat>) {
    let source = source.display();
    let of = host.map(|host| format!(" of the volume that {:?} has mounted here", host.name));
    say_err!(
        "{source} is a copy{}: it is mounted read-only, and nothing is written to it. For \
         one that can be written, unmount it and run `lunfs resignature {source}`, which makes it \
         a volume of its own. {ONE_MOMENT}",
        of.unwrap_or_default()
    );
}

/// What the daemon inherits. All machines of this host live from it, so it is not to be ended first
/// when memory runs out, though all their memory counts as its own; and each of their connections
/// takes some descriptors. Without the right to do so it goes without.
fn claim_resources() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(event = "limits", %error, "the number of open files stays as it was");
    }
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        tracing::warn!(event = "limits", %error, "want of memory may end the daemon first");
    }
}

/// The daemon is another start of this program: no memory and no descriptor is shared with it.
fn start_daemon(
    options: &Options,
    (source, file): (&Path, FileKey),
    (host, log): (&str, &Path),
    is_copy: bool,
) -> Result<Child> {
    let mut daemon = Command::new(std::env::current_exe().context("where is lunfs?")?);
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
    if options.detached {
        daemon.arg("--detached");
    }
    if !hang_up_ends_mount() {
        survives_hang_up(&mut daemon);
    }
    daemon.stdin(Stdio::piped()).stdout(Stdio::piped());
    daemon.spawn().context("cannot start the daemon")
}

fn tell(ended: &Ended, was_mounted: bool, host: &str) -> Result<ExitCode> {
    match ended {
        Ended::Clean if was_mounted => Ok(ExitCode::SUCCESS),
        // The daemon itself has said why.
        Ended::Clean | Ended::NeverJoined(_) => Ok(ExitCode::FAILURE),
        Ended::NothingToSay(_) if !was_mounted => Ok(ExitCode::FAILURE),
        Ended::ExitRecord => bail!(
            "the daemon of {host} died; other hosts know, and go on. All that was made durable is \
             safe; unmount the dead mount and mount again"
        ),
        Ended::NothingToSay(why) => bail!(
            "the daemon of {host} ended, and there is nothing to tell the other hosts: {why}. All \
             that was made durable is safe; unmount the dead mount and mount again"
        ),
    }
}

/// Gives up the terminal that the first command may still be read from.
pub fn leave_terminal() -> Result<()> {
    let nowhere = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&nowhere)?;
    rustix::stdio::dup2_stderr(&nowhere)?;
    Ok(())
}

fn machine_name() -> Result<String> {
    let path = "/proc/sys/kernel/hostname";
    let name = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}; give a name with --host"))?;
    let name = name.trim();
    name::host(name).with_context(|| format!("give a name with --host: this machine's, {name:?}"))
}

impl Options {
    /// Where it is mounted.
    fn dir(&self) -> &Path {
        self.dir.as_deref().expect("`run` refuses a mount without one")
    }

    fn gone(&self) -> impl Iterator<Item = String> {
        self.gone.iter().map(|life| format!("--gone={life}"))
    }

    /// The arguments that make another start of this program do the same.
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
        if self.nonempty {
            arguments.push("--nonempty".into());
        }
        for list in &self.options {
            arguments.extend(["--options".into(), list.into()]);
        }
        arguments.extend(self.gone().map(Into::into));
        // Names may begin with a dash.
        arguments.extend(["--".into(), self.source.clone().into(), self.dir().to_owned().into()]);
        arguments
    }
}
