//! The descendants of this process, orphans included.

use std::fs;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Result;
use lunfs_harness::process;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, WaitStatus};

/// Processes signalled at once. Each takes a descriptor.
const BATCH: usize = 256;
/// Reading a command line blocks while its process is stuck in a page fault.
const READ_LIMIT: Duration = Duration::from_millis(500);
const COMMAND_CHARACTERS_MAX: usize = 400;

/// The processes that this one starts from now on, and theirs.
pub struct Family {
    /// Children from before the `exec`, such as the `tee` of `> >(tee log)`.
    inherited: Vec<Pid>,
}

impl Family {
    /// Makes this process the parent of its orphaned descendants.
    pub fn adopt() -> Result<Family> {
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        Ok(Family { inherited: process::descendants(&[]) })
    }

    /// Reaps the children that have exited.
    pub fn reap(&self) -> Vec<(Pid, WaitStatus)> {
        std::iter::from_fn(|| rustix::process::wait(WaitOptions::NOHANG).ok().flatten()).collect()
    }

    /// Whether a member has one of these names.
    pub fn runs_one_of(&self, programs: &[&str]) -> bool {
        let mut running = self.members().into_iter().filter(|pid| process::is_running(*pid));
        running.any(|pid| programs.contains(&read(pid, "comm").trim_end()))
    }

    /// Signals up to [`BATCH`] members. Returns the number of all, zombies included.
    pub fn signal(&self, signal: Signal) -> usize {
        let open = |pid| Some((pid, rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok()?));
        let opened: Vec<_> =
            self.members().into_iter().rev().take(BATCH).filter_map(open).collect();
        // Listed again, because a pid may have been reused before it was opened.
        let members = self.members();
        for (_, process) in opened.iter().filter(|(pid, _)| members.contains(pid)) {
            let _ = rustix::process::pidfd_send_signal(process, signal);
        }
        members.len()
    }

    /// A line for each member: pid, kernel function in which it sleeps, and command line.
    pub fn describe(&self) -> Vec<String> {
        let running = self.members().into_iter().filter(|pid| process::is_running(*pid));
        running.map(|pid| format!("{pid} [{}] {}", read(pid, "wchan"), command_line(pid))).collect()
    }

    fn members(&self) -> Vec<Pid> {
        process::descendants(&self.inherited)
    }
}

fn command_line(pid: Pid) -> String {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(read(pid, "cmdline")));
    let line = receiver.recv_timeout(READ_LIMIT).unwrap_or_else(|_| read(pid, "comm"));
    line.replace(['\0', '\n'], " ").trim_end().chars().take(COMMAND_CHARACTERS_MAX).collect()
}

fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into()
}
