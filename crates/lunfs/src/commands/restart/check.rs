//! Has the new program run the checks of a mount while the old daemon still serves it.
//!
//! The program is the file that the parent will execute, which need not be this one. It gets the
//! arguments of the running daemon and `--check`, so every later version must accept those.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lunfs_client::failure::refuse;
use lunfs_client::force;
use lunfs_client::wait::poll;
use lunfs_sys::Mount;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::commands::mount::succession::installed_path;

/// How long the checks may take.
const TIMEOUT: Duration = Duration::from_secs(45);

/// Fails if the daemon that would follow a restart refuses the mount.
pub(super) fn ensure_successor_can_mount(mount: &Mount) -> Result<()> {
    let directory = force::daemon_directory(mount)
        .context("cannot examine the daemon; run this as root, in its PID namespace")?;
    let daemon =
        PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), directory.as_raw_fd()));
    let link = fs::read_link(daemon.join("exe")).context("cannot find the daemon's program")?;
    let program = installed_path(&link);
    // Not a pipe: a process that hangs on its storage would keep that open.
    let mut messages = File::from(memfd_create("messages", MemfdFlags::CLOEXEC)?);
    let mut check = command_beside(&daemon, program)?;
    check.args(arguments_of(&daemon)?).arg("--check");
    check.stdin(Stdio::null()).stdout(Stdio::null()).stderr(messages.try_clone()?);
    let program = program.display();
    let mut check = check.spawn().with_context(|| format!("cannot execute {program}"))?;
    let Some(status) = poll(TIMEOUT, || check.try_wait().transpose()).transpose()? else {
        check.kill()?;
        refuse!(Io, "the storage does not respond to the checks of {program}");
    };
    if !status.success() {
        let mut why = String::new();
        messages.rewind().and_then(|()| messages.read_to_string(&mut why))?;
        let why = why.trim().trim_start_matches("lunfs: ");
        refuse!(Failed, "{program} could not mount ({status}): {why}");
    }
    Ok(())
}

/// A command that sees the same files as the daemon.
fn command_beside(daemon: &Path, program: &Path) -> Result<Command> {
    let namespace = daemon.join("ns/mnt");
    if fs::read_link(&namespace)? == fs::read_link("/proc/self/ns/mnt")? {
        return Ok(Command::new(program));
    }
    let mut command = Command::new("nsenter");
    command.arg(format!("--mount={}", namespace.display())).arg(program);
    Ok(command)
}

fn arguments_of(daemon: &Path) -> Result<Vec<OsString>> {
    let line = fs::read(daemon.join("cmdline")).context("cannot read the daemon's arguments")?;
    let words = line.strip_suffix(b"\0").context("the daemon has exited")?.split(|byte| *byte == 0);
    Ok(words.skip(1).map(|word| OsStr::from_bytes(word).into()).collect())
}
