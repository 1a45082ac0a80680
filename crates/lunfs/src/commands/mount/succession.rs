//! The parent's part in replacing a daemon, after `lunfs restart` or a crash.
//!
//! For a restart the parent executes the program file again, which may be a newer version. It keeps
//! its PID, so a service or terminal notices nothing. After a crash it exits with [`CRASHED`], and
//! the service manager starts it again. Both ways lead to `lunfs mount --resume`, whose arguments
//! every later version must therefore accept.
//!
//! If the new program cannot mount, its parent executes the old one in the same way. That file has
//! no name any more, so `lunfs restart` keeps it open and offers it.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_client::wait::poll;
use lunfs_client::{control, force};
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::seal;
use lunfs_sys::{ignore_sighup, sighup_unmounts};
use rustix::fs::{Mode, OFlags, open};
use rustix::mount::{MountFlags, UnmountFlags};

use super::Options;
use crate::logging;

/// Exit code of a daemon that has left for a restart.
pub const RESTART: u8 = 76;
/// Exit code of a supervised parent that the service manager is to start again. After a crash, the
/// installed program continues the mount's history, and may have the cure.
pub const CRASHED: u8 = 75;

/// Has a note for each parent whose daemon a command is restarting.
const OFFERS: &str = "/run/lunfs/restarting";
/// How long a program may take to print its help.
const HELP_TIMEOUT: Duration = Duration::from_secs(10);

/// The program of a daemon, offered to its parent until this is dropped.
pub struct Offer {
    program: File,
    note: PathBuf,
}

impl Offer {
    /// Offers the program of this process.
    pub fn of(daemon: u32) -> Result<Offer> {
        let parent = lunfs_sys::process::parent_of(daemon).context("it has no parent")?;
        let program = File::open(format!("/proc/{daemon}/exe"))?;
        let note = Path::new(OFFERS).join(parent.to_string());
        DirBuilder::new().recursive(true).mode(0o700).create(OFFERS)?;
        // A killed command may have left it.
        drop(fs::remove_file(&note));
        let own = format!("/proc/{}/fd/{}", std::process::id(), program.as_raw_fd());
        fs::write(&note, format!("{own}\n{}", identity(&program)?))?;
        Ok(Offer { program, note })
    }

    /// Whether a daemon runs this program.
    pub fn is_run_by(&self, daemon: u32) -> bool {
        let theirs = File::open(format!("/proc/{daemon}/exe")).and_then(|file| identity(&file));
        theirs.ok() == identity(&self.program).ok()
    }

    /// The program that is offered to this parent, unless that is its own.
    pub fn take() -> Option<File> {
        let note = Path::new(OFFERS).join(std::process::id().to_string());
        let text = fs::read_to_string(&note).ok()?;
        fs::remove_file(note).ok()?;
        let (path, offered) = text.split_once('\n')?;
        // Another process may have the command's ID by now.
        let program = File::from(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?);
        let own = File::open("/proc/self/exe").and_then(|file| identity(&file)).ok()?;
        (identity(&program).ok()? == offered && own != offered).then_some(program)
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.note));
    }
}

fn identity(file: &File) -> io::Result<String> {
    file.metadata().map(|stats| format!("{} {} {}", stats.dev(), stats.ino(), stats.uid()))
}

/// Whether a program runs at all. If not, it could not go back either.
fn starts(program: &Path) -> bool {
    let mut help = Command::new(program);
    help.args(["mount", "--resume", "--help"]).stdin(Stdio::null()).stdout(Stdio::piped());
    let Ok(mut help) = help.stderr(Stdio::null()).spawn() else { return false };
    poll(HELP_TIMEOUT, || help.try_wait().ok().flatten());
    drop(help.kill());
    let has_output = |pipe| rustix::io::ioctl_fionread(pipe).is_ok_and(|len| len > 0);
    help.wait().is_ok_and(|status| status.success()) && help.stdout.as_ref().is_some_and(has_output)
}

/// Replaces this process by `program`, or by the running version if that fails.
pub fn execute_again(program: &Path, options: &Options) -> ExitCode {
    match starts(program) {
        true => execute(program, program, options),
        false => tracing::error!(event = "restart", "cannot execute {}", program.display()),
    }
    execute(Path::new("/proc/self/exe"), program, options);
    ExitCode::FAILURE
}

/// Replaces this process by the program that it has replaced. Returns only after a failure.
pub fn go_back(old: &File, options: &Options) {
    tracing::error!(event = "restart", "the new program cannot mount: the old one takes over");
    // It is that of the failed daemon, and the one before has left cleanly.
    if let Err(error) = History::remove(options.dir()) {
        tracing::warn!(event = "restart", "{}", error.full_message());
    }
    let file = PathBuf::from(format!("/proc/self/fd/{}", old.as_raw_fd()));
    execute(&file, &program_name().unwrap_or_else(|_| file.clone()), options);
}

fn execute(file: &Path, program: &Path, options: &Options) {
    logging::finish();
    let mut parent = Command::new(file);
    parent.arg0(program).args(["mount", "--resume"]);
    parent.arg(if options.foreground { "--foreground" } else { "--detached" });
    parent.args(options.supervised.then_some("--supervised")).args(options.arguments());
    if !sighup_unmounts() {
        ignore_sighup(&mut parent);
    }
    let error = parent.exec();
    tracing::error!(event = "restart", %error, "cannot execute {}", file.display());
}

/// The path of the program file, even if another file has replaced it.
pub fn program_name() -> Result<PathBuf> {
    let name = std::env::current_exe().context("cannot find the lunfs executable")?;
    Ok(installed_path(&name).into())
}

/// The path in a link `/proc/PID/exe`, without the kernel's note that the file was replaced.
pub fn installed_path(link: &Path) -> &Path {
    let replaced = link.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    replaced.map_or(link, |name| OsStr::from_bytes(name).as_ref())
}

/// A command for this version of the program, even if its file has been replaced.
pub fn own_program() -> Result<Command> {
    let name = std::env::current_exe().context("cannot find the lunfs executable")?;
    let mut command = Command::new(if name.exists() { &name } else { Path::new("/proc/self/exe") });
    command.arg0(program_name()?);
    Ok(command)
}

/// Removes the previous daemon's mount and returns its flags, which a remount may have changed.
pub fn remove_dead_mount(dir: &Path) -> Result<Option<MountFlags>> {
    let Some(mount) = control::mount_at(dir)? else { return Ok(None) };
    require!(
        force::is_dead(&mount),
        Exists,
        "{} is mounted at {} already",
        mount.source,
        dir.display()
    );
    rustix::mount::unmount(&mount.point, UnmountFlags::DETACH)
        .with_context(|| format!("cannot remove the dead mount at {}", dir.display()))?;
    Ok(Some(mount.flags()))
}

/// Cleans up after a daemon that has died while it replaced a mount.
pub fn lift_seal(point: &Path) {
    if seal::lift(point) {
        let what = "an interrupted restart had left the directory below the mount immutable; it is \
                    writable again";
        tracing::warn!(event = "restart", dir = %point.display(), "{what}");
    }
}
