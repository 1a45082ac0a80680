//! The descendants of this process, orphans included.

use anyhow::Result;
use lunfs_harness::{hang, process};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid};

/// Processes signalled at once. Each takes a descriptor.
const BATCH: usize = 256;

/// The processes that this one starts from now on, and theirs.
pub struct Family {
    /// Children from before the `exec`, such as the `tee` of `> >(tee log)`.
    inherited: Vec<Pid>,
}

impl Family {
    /// Makes this process the parent of its orphaned descendants.
    pub fn adopt() -> Result<Family> {
        rustix::process::set_child_subreaper(Some(getpid()))?;
        Ok(Family { inherited: process::descendants_of(getpid(), &[]) })
    }

    /// Reaps the children that have exited.
    pub fn reap(&self) -> Vec<(Pid, WaitStatus)> {
        std::iter::from_fn(|| rustix::process::wait(WaitOptions::NOHANG).ok().flatten()).collect()
    }

    /// Whether a member has one of these names.
    pub fn runs_one_of(&self, programs: &[&str]) -> bool {
        let mut running = self.members().into_iter().filter(|pid| process::is_running(*pid));
        running.any(|pid| programs.contains(&process::read(pid, "comm").trim_end()))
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
        hang::describe(&self.members())
    }

    fn members(&self) -> Vec<Pid> {
        process::descendants_of(getpid(), &self.inherited)
    }
}
