//! Processor time, in user space and in the kernel.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Pid;

/// Of all threads that a process has had, including io_uring workers.
pub fn of_process(process: Option<Pid>) -> Result<Duration> {
    let Some(process) = process else { return Ok(Duration::ZERO) };
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: each call writes only the value that its pointer refers to.
    let is_read = unsafe {
        libc::clock_getcpuclockid(process.as_raw_pid(), &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    ensure!(is_read, "process {process} has ended");
    Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
}
