//! The calls of the guard that need `unsafe`.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::Pid;

/// `_IOWR('W', 6, int)`.
const WDIOC_SETTIMEOUT: libc::Ioctl = 0xc004_5706_u32 as libc::Ioctl;

/// Makes a child enter the cgroup with this `cgroup.procs` before it executes its program.
pub fn start_in_cgroup(command: &mut Command, processes: File) -> &mut Command {
    let pre_exec = move || (&processes).write_all(b"0");
    // SAFETY: between fork and exec this makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(pre_exec) }
}

/// Sends SIGSTOP to one thread of a process, if that still exists.
pub fn stop_thread(process: Pid, thread: i32) {
    // SAFETY: the call takes only numbers.
    unsafe { libc::syscall(libc::SYS_tgkill, process.as_raw_pid(), thread, libc::SIGSTOP) };
}

/// Asks a watchdog for a timeout. Returns the one that it has chosen.
pub fn set_watchdog_timeout(device: &File, seconds: u32) -> io::Result<u32> {
    let mut seconds = seconds;
    // SAFETY: the request reads and writes one int, which lives for the call.
    match unsafe { libc::ioctl(device.as_raw_fd(), WDIOC_SETTIMEOUT, &raw mut seconds) } {
        0 => Ok(seconds),
        _ => Err(io::Error::last_os_error()),
    }
}
