//! The parent's part in replacing a daemon, after `lunfs restart` or a crash.
//!
//! For a restart the parent executes the program file again, which may be a newer version. It keeps
//! its PID, so a service or terminal notices nothing. After a crash it exits with [`CRASHED`], and
//! the service manager starts it again. Both ways lead to `lunfs mount --resume`, whose arguments
//! every later version must therefore accept.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use lunfs_host::daemon::{force, seal};
use lunfs_host::{control, ignore_sighup, sighup_unmounts};
use rustix::mount::{MountFlags, UnmountFlags};

use super::Options;
use crate::logging;

/// Exit code of a daemon that has left for a restart.
pub const RESTART: u8 = 76;
/// Exit code of a supervised parent whose daemon was killed by a signal. A self-fence is no crash:
/// the administrator or another host may have fenced this one on purpose.
pub const CRASHED: u8 = 75;

/// Replaces this process by `program`, or by the running version if that fails.
pub fn execute_again(program: &Path, options: &Options) -> Result<ExitCode> {
    for file in [program, Path::new("/proc/self/exe")] {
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
    Ok(ExitCode::FAILURE)
}

/// The path of the program file, even if another file has replaced it.
pub fn program_name() -> Result<PathBuf> {
    let name = std::env::current_exe().context("cannot find the lunfs executable")?;
    let replaced = name.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(replaced.map_or_else(|| name.clone(), |name| OsStr::from_bytes(name).into()))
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
    ensure!(force::is_dead(&mount), "{} is mounted at {} already", mount.source, dir.display());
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
