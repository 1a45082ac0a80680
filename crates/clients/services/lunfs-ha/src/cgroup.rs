//! The cgroup of a guarded command, through which all its processes are frozen and killed.
//!
//! A process may move to another cgroup, as `su` does through pam_systemd. It stays a descendant of
//! the command's reaper, and so is found and reached by signals.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result};
use lunfs_client::failure::refusal;
use lunfs_client::process::{Families, Process};
use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

/// Where cgroup2 is mounted: alone, or beside the hierarchies of version 1.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
/// Holds the guard and the commands of HA, which outlive the service that starts them.
const DETACHED: &str = "lunfs";

/// A directory of cgroup2, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup(PathBuf);

fn root() -> Result<&'static Path> {
    let root = ROOTS.iter().map(Path::new).find(|root| root.join("cgroup.controllers").exists());
    root.ok_or_else(|| {
        refusal!(Unsupported, "the guard needs cgroup2, which is not mounted in /sys/fs/cgroup")
    })
}

impl Cgroup {
    /// A cgroup below that of this process, so that it ends with the caller's service.
    pub fn below_own(id: u64) -> Result<Cgroup> {
        let all = fs::read_to_string("/proc/self/cgroup")?;
        let own = all.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        Ok(Cgroup(root()?.join(own).join(format!("lunfs-{id:016x}"))))
    }

    /// A cgroup outside all services.
    pub fn detached(name: &str) -> Result<Cgroup> {
        Ok(Cgroup(root()?.join(DETACHED).join(name)))
    }

    /// Creates it, frozen: only the guard lets its processes run.
    pub(crate) fn create_frozen(&self) -> Result<()> {
        let created = fs::create_dir_all(&self.0).and_then(|()| self.freeze(true));
        created.with_context(|| format!("cannot create the cgroup {}", self.0.display()))
    }

    /// Moves this process into it.
    pub(crate) fn enter(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::write(self.0.join("cgroup.procs"), "0")
    }

    /// Starts a command in it.
    pub(crate) fn spawn(&self, mut command: Command) -> io::Result<Child> {
        let processes = File::options().write(true).open(self.0.join("cgroup.procs"))?;
        lunfs_sys::start_in_cgroup(&mut command, processes).spawn()
    }

    /// On return, no process runs in user space for long. One that waits in the kernel stays there.
    pub(crate) fn freeze(&self, is_frozen: bool) -> io::Result<()> {
        match fs::write(self.0.join("cgroup.freeze"), if is_frozen { "1" } else { "0" }) {
            Err(error) if error.kind() == ErrorKind::NotFound && !self.0.exists() => Ok(()),
            result => result,
        }
    }

    /// Whether it has no process. An error counts as a process.
    pub(crate) fn is_empty(&self) -> bool {
        match fs::read_to_string(self.0.join("cgroup.events")) {
            Ok(events) => events.lines().any(|line| line == "populated 0"),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Its processes, and those of the cgroups below it.
    fn members(&self) -> Vec<u32> {
        let listed = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        let own = listed.lines().filter_map(|line| line.parse().ok());
        own.chain(self.children().flat_map(|child| child.members())).collect()
    }

    /// The descendants of its processes in other cgroups, parents first. `families` is scanned if
    /// it is needed.
    pub(crate) fn strays(&self, families: &mut Option<Families>) -> Vec<Process> {
        match self.members() {
            members if members.is_empty() => Vec::new(),
            members => families.get_or_insert_with(Families::scan).strays(&members),
        }
    }

    /// Signals all its processes. A kill must be repeated until it is empty: it spares the members
    /// while there are strays, which only they lead to.
    pub(crate) fn signal(&self, signal: Signal, families: &mut Option<Families>) {
        let strays = self.strays(families);
        strays.iter().for_each(|stray| drop(stray.signal(signal)));
        if signal != Signal::KILL || strays.is_empty() {
            for pid in self.members().into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed()))
            {
                // It may have exited.
                let _ = rustix::process::kill_process(pid, signal);
            }
        }
    }

    /// Removes it, if it is empty.
    pub(crate) fn remove(&self) {
        self.children().for_each(|child| child.remove());
        drop(fs::remove_dir(&self.0));
    }

    fn children(&self) -> impl Iterator<Item = Cgroup> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        dirs.map(|entry| Cgroup(entry.path()))
    }
}
