//! Signal setup for child processes.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};

/// Makes the kernel kill the child when the spawning thread exits for any reason.
pub fn kill_on_parent_exit(command: &mut Command) -> &mut Command {
    let pre_exec = || Ok(set_parent_process_death_signal(Some(Signal::KILL))?);
    // SAFETY: between fork and exec this makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(pre_exec) }
}

/// Makes this process and its children ignore SIGHUP.
pub fn ignore_own_sighup() -> std::io::Result<()> {
    // SAFETY: ignoring a signal changes no memory of this process.
    match unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) } {
        libc::SIG_ERR => Err(std::io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Makes the child ignore SIGHUP until it installs a handler: `logrotate` may send one at any time.
pub fn ignore_sighup(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec this makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(ignore_own_sighup) }
}
