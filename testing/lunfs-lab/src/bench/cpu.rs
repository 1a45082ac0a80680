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

/// Of the children that this process has waited for.
pub fn of_children() -> Duration {
    // SAFETY: the structure consists of numbers, and the call writes nothing else.
    let usage = unsafe {
        let mut usage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let micros = |it: libc::timeval| (it.tv_sec * 1_000_000 + it.tv_usec).cast_unsigned();
    Duration::from_micros(micros(usage.ru_utime) + micros(usage.ru_stime))
}
