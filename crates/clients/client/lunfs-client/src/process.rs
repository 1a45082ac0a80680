//! A process that no cgroup of ours contains: a QEMU, or one that has left its command's cgroup.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// A process, also after its ID has been reused.
pub struct Process {
    pid: Pid,
    handle: OwnedFd,
}

/// The children of all processes. It reads no file that may block.
pub struct Families(BTreeMap<u32, Vec<u32>>);

/// The text of a file; empty if the file or its process is gone.
fn read_unless_gone(path: &Path) -> io::Result<String> {
    match fs::read(path) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => {
            Ok(String::new())
        }
        bytes => Ok(String::from_utf8_lossy(&bytes?).into()),
    }
}

impl Families {
    /// Reads the parent of each process.
    pub fn scan() -> Families {
        let mut children: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pid in lunfs_sys::process::processes() {
            children.entry(lunfs_sys::process::parent_of(pid).unwrap_or(0)).or_default().push(pid);
        }
        Families(children)
    }

    /// The descendants of `members` that are none themselves, parents first.
    pub fn strays(&self, members: &[u32]) -> Vec<Process> {
        let (mut all, mut next) = (members.to_vec(), 0);
        while let Some(parent) = all.get(next) {
            let children = self.0.get(parent).into_iter().flatten();
            all.extend(Vec::from_iter(children.filter(|child| !all.contains(child))));
            next += 1;
        }
        // Its ID may have been reused since the scan.
        let is_descendant = |pid: &&u32| {
            lunfs_sys::process::parent_of(**pid).is_some_and(|parent| all.contains(&parent))
        };
        let strays = all[members.len()..].iter().filter(is_descendant);
        strays.filter_map(|pid| Process::open(*pid).ok().flatten()).collect()
    }
}

impl Process {
    /// The process with this ID, unless it has exited.
    pub fn open(pid: u32) -> io::Result<Option<Process>> {
        let Some(pid) = pid.try_into().ok().and_then(Pid::from_raw) else { return Ok(None) };
        let process = match pidfd_open(pid, PidfdFlags::empty()) {
            // The ID is free, or a thread has it now.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            handle => Process { pid, handle: handle? },
        };
        Ok((!process.has_exited()).then_some(process))
    }

    /// The process of a PID file. It must have an argument that starts with `argument`, since the
    /// file may be stale.
    pub fn of_file(file: &Path, argument: &str) -> io::Result<Option<Process>> {
        let Ok(pid) = read_unless_gone(file)?.trim().parse() else { return Ok(None) };
        Process::with_argument(pid, argument)
    }

    /// The process with this ID, if it has an argument that starts with `argument`.
    pub fn with_argument(pid: u32, argument: &str) -> io::Result<Option<Process>> {
        let Some(process) = Process::open(pid)? else { return Ok(None) };
        let is_meant = process.arguments()?.iter().any(|word| word.starts_with(argument));
        Ok((is_meant && !process.has_exited()).then_some(process))
    }

    fn arguments(&self) -> io::Result<Vec<String>> {
        let line = read_unless_gone(format!("/proc/{}/cmdline", self.pid).as_ref())?;
        Ok(line.split('\0').map(Into::into).collect())
    }

    /// The value of an option on its command line.
    pub fn argument_after(&self, option: &str) -> io::Result<Option<String>> {
        Ok(self.arguments()?.into_iter().skip_while(|word| word != option).nth(1))
    }

    /// Its ID.
    pub fn id(&self) -> Pid {
        self.pid
    }

    /// Whether a signal has stopped it.
    pub fn is_stopped(&self) -> bool {
        lunfs_sys::process::status_field(self.pid, "State:")
            .is_some_and(|state| state.starts_with('T'))
    }

    /// Its descriptors in `/proc`, each with the path of its file. No file is accessed.
    pub fn open_files(&self) -> impl Iterator<Item = (PathBuf, PathBuf)> {
        let open = fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten();
        open.filter_map(|entry| Some((entry.path(), fs::read_link(entry.path()).ok()?)))
    }

    /// Whether all its threads have ended.
    pub fn has_exited(&self) -> bool {
        let mut polled = [PollFd::new(&self.handle, PollFlags::IN)];
        poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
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
            threads.into_iter().for_each(|thread| lunfs_sys::stop_thread(self.pid, thread));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// A QEMU that could not be looked up counted as ended, and so could lose its lock.
    #[test]
    fn a_missing_or_stale_pid_file_names_no_process_and_an_unreadable_one_is_an_error() {
        let dir = Scratch::dir("pid-file");
        let file = dir.path().join("vm.pid");
        assert!(Process::of_file(&file, "").unwrap().is_none());
        let own = std::process::id().to_string();
        for (text, argument, is_found) in [
            (&*own, "", true),
            (&own, "guest=vm,", false),
            ("2147483647", "", false),
            ("", "", false),
        ] {
            fs::write(&file, text).unwrap();
            assert_eq!(Process::of_file(&file, argument).unwrap().is_some(), is_found, "{text}");
        }
        assert!(Process::of_file(dir.path(), "").is_err());
    }
}
