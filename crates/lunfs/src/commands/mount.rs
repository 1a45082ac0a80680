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

mod ending;
pub mod external;
mod options;
mod parent;
mod point;
mod rejoin;
pub mod succession;
mod utab;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::name;
use lunfs_client::failure::{CouldNotRun, refusal, refuse};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::time;
use lunfs_client::{control, location};
use lunfs_format::Holder;
use lunfs_sys::ignore_sighup;
use lunfs_sys::text::encode;
use rustix::process::{PidfdFlags, getpid, pidfd_open};

use crate::source::locking;

pub use options::MountOptions;
pub use parent::examine_source;

/// The line that the daemon prints when the mount is ready.
pub const READY: &str = "ready";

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
    /// Options as in mount(8): noexec, ro, ...; `remount` changes an existing mount. It is nosuid
    /// and nodev, unless it has `allow-suid` and `allow-dev`.
    /// Also host=NAME, log=FILE, gone=SLOT/INCARNATION, nonempty, copy and allow-unsafe-locking,
    /// for the flags below; nodiscard, with which only `lunfs trim` gives space back;
    /// no-flush-logs, with which no disk gets a flush log; map-cache=SIZE, the memory for the maps
    /// of disks (256M); and rejoin=N, how often a fenced host tries to mount again under systemd
    /// (5)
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
    /// A service manager runs this again if it exits after a crash, or is killed
    #[arg(long, hide = true, requires = "foreground")]
    supervised: bool,
    /// No administrator has asked for this mount, so it waits for its storage without a limit
    #[arg(long, hide = true, requires = "supervised")]
    unattended: bool,
    /// How long the service manager is to wait for the storage too
    #[arg(long, hide = true, value_name = "TIME", value_parser = time::parse)]
    patience: Option<Duration>,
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

/// Mounts the volume. In the foreground, also waits until the mount ends.
pub fn run(options: &Options) -> Result<ExitCode> {
    let old = options.resume.then(succession::Offer::take).flatten();
    let ended = mount(options, old.is_some());
    if let Some(old) = old.filter(|_| parent::has_failed_to_mount()) {
        ended.as_ref().err().inspect(|why| tracing::error!(event = "restart", "{why:#}"));
        succession::go_back(&old, options);
    }
    ended
}

/// `can_go_back`: if the daemon fails, an older program takes over.
fn mount(options: &Options, can_go_back: bool) -> Result<ExitCode> {
    let wanted = MountOptions::parse(&options.options)?;
    if wanted.is_remount {
        return remount(options, &wanted);
    }
    if options.dir.is_none() {
        let why = "missing mount point: give a directory after the source";
        return Err(CouldNotRun(why.into()).into());
    }
    let options = &options.with(wanted);
    if options.resume || options.unattended {
        return parent::run(options, options.supervised && !can_go_back);
    }
    check_requirements()?;
    point::ensure_free(options.dir(), &location::source(&options.source)?, options.nonempty)?;
    if options.foreground {
        lead_group()?;
        return parent::run(options, false);
    }
    if options.detached {
        rustix::process::setsid().context("cannot start a new session")?;
        return parent::run(options, false);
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
        .ok_or_else(|| refusal!(Invalid, "no lunfs volume is mounted at {}", dir.display()))?;
    options::remount(&mount, wanted)?;
    if options.json {
        out::json(Output { source: mount.source, mountpoint: encode(&mount.point), host: None });
    }
    Ok(ExitCode::SUCCESS)
}

fn check_requirements() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        refuse!(Denied, "mounting needs root; nothing was done");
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

/// Redirects stdout and stderr to /dev/null, so that a reader of the command's output gets EOF.
pub fn detach_output() -> Result<()> {
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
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
