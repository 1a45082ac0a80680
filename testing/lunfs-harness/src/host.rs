//! A host: a mount, and the process group that `lunfs mount --foreground` leads.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Instant;
use std::{fs, io};

use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::{mounts, process, wait_until};

/// A variable with options for each mount, of the command or of this process.
const OPTIONS: &str = "LUNFS_MOUNT_OPTIONS";

/// A host. It is killed and its mount removed on drop.
pub struct Host {
    /// Its name on the volume.
    pub name: String,
    pub point: PathBuf,
    /// Its log, one JSON object a line.
    pub log: PathBuf,
    pub leader: Child,
    ends_on_drop: bool,
}

impl Host {
    /// Starts to mount `source` with the command `lunfs`, and does not wait for it. A relative
    /// path starts at the command's directory.
    pub fn begin(
        mut lunfs: Command,
        name: &str,
        [source, point, log]: [&Path; 3],
    ) -> io::Result<Host> {
        lunfs.args(["mount", "--foreground", "--host", name, "--log"]).args([log, source, point]);
        let own = lunfs.get_envs().find(|(name, _)| *name == OPTIONS).and_then(|(_, value)| value);
        if let Some(options) = own.map(Into::into).or_else(|| std::env::var_os(OPTIONS)) {
            lunfs.arg("-o").arg(options);
        }
        let dir = lunfs.get_current_dir().unwrap_or(Path::new(""));
        let (point, log) = (dir.join(point), dir.join(log));
        fs::create_dir_all(&point)?;
        let leader = process::start_announcing(&mut lunfs)?;
        Ok(Host { name: name.into(), point, log, leader, ends_on_drop: true })
    }

    /// A host that the caller has started in another way. Its name and log are unknown.
    pub fn of(point: PathBuf, leader: Child) -> Host {
        Host { name: String::new(), point, log: PathBuf::new(), leader, ends_on_drop: true }
    }

    /// Leaves the clean-up to the caller, so that a successor may use the mount point first.
    pub fn without_clean_up(mut self) -> Host {
        self.ends_on_drop = false;
        self
    }

    /// Waits until the mount works. An error has the line that it printed instead.
    pub fn wait_for_mount(&mut self) -> io::Result<()> {
        let line = process::first_line(&mut self.leader)?;
        if line.starts_with("mounted") { Ok(()) } else { Err(io::Error::other(line)) }
    }

    /// A path below the mount point.
    pub fn path(&self, name: &str) -> PathBuf {
        self.point.join(name)
    }

    /// Sends a signal to each of its processes.
    pub fn signal(&self, signal: Signal) {
        process::signal_group(&self.leader, signal);
    }

    /// Kills all its processes at once. Returns the time just before.
    pub fn kill(&mut self) -> Instant {
        let at = Instant::now();
        process::kill_group(&mut self.leader);
        at
    }

    /// Makes `command` start in its process group, and so die with it.
    pub fn add_to_group(&self, command: &mut Command) {
        command.process_group(self.parent().as_raw_nonzero().get());
    }

    /// Its processes that have not exited.
    pub fn running(&self) -> Vec<u32> {
        process::members(self.leader.id())
    }

    /// The daemon: the first of its processes that is not the leader.
    pub fn daemon(&self) -> Option<Pid> {
        let pid = self.running().into_iter().find(|pid| *pid != self.leader.id())?;
        Pid::from_raw(i32::try_from(pid).ok()?)
    }

    /// The daemon's parent: the `lunfs mount` process.
    pub fn parent(&self) -> Pid {
        Pid::from_child(&self.leader)
    }

    /// Whether its mount point has a mount, of a live host or a dead one.
    pub fn is_mounted(&self) -> bool {
        mounts::is_mounted(&self.point)
    }

    /// Reaps the leader if it has ended.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        self.leader.try_wait().expect("it is our child")
    }

    /// Waits for the parent, which also exits after its daemon was killed.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the parent exits", || self.reap().is_some());
        self.reap().expect("it has exited")
    }

    /// The parsed lines of its log.
    pub fn log_lines(&self) -> io::Result<Vec<Value>> {
        let text = fs::read_to_string(&self.log)?;
        Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if self.ends_on_drop {
            self.kill();
            mounts::detach(&self.point);
        }
    }
}
