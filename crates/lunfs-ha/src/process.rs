//! A QEMU that another manager has started, and whose cgroup belongs to that manager.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// A process, also after its ID has been reused.
pub struct Process {
    pid: Pid,
    handle: OwnedFd,
}

impl Process {
    /// The process of a PID file. It must have an argument that starts with `argument`, since the
    /// file may be stale.
    pub fn of_file(file: &Path, argument: &str) -> Option<Process> {
        let pid = Pid::from_raw(fs::read_to_string(file).ok()?.trim().parse().ok()?)?;
        let process = Process { pid, handle: pidfd_open(pid, PidfdFlags::empty()).ok()? };
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let is_meant = line.split(|byte| *byte == 0).any(|it| it.starts_with(argument.as_bytes()));
        (is_meant && !process.has_exited()).then_some(process)
    }

    /// Whether all its threads have ended.
    pub fn has_exited(&self) -> bool {
        let mut polled = [PollFd::new(&self.handle, PollFlags::IN)];
        poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Whether it has a file open below one of these directories. No file is accessed.
    pub fn uses(&self, dirs: &[&Path]) -> bool {
        let open = fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten();
        let mut targets = open.filter_map(|entry| fs::read_link(entry.path()).ok());
        targets.any(|target| dirs.iter().any(|dir| target.starts_with(dir)))
    }

    /// Sends a signal, unless it has exited.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.handle, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Stops all threads. A signal to the process may go to one that waits for the storage, and
    /// would then leave the guest's processors running.
    pub fn stop(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten();
        let threads = threads.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let threads: Vec<i32> = threads.collect();
        if !self.has_exited() {
            threads.into_iter().for_each(|thread| lunfs_host::stop_thread(self.pid, thread));
        }
        Ok(())
    }
}
