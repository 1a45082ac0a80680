//! A machine: a mount namespace with its own `/run`, and so with its own guard and libvirt.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};
use lunfs_harness::process;
use rustix::process::{Pid, Signal, kill_process};
use xtask::shell;

use crate::prove::wait_until;
use crate::prove::world::World;

/// The mount point on every machine.
pub const DIR: &str = "/run/ds1";

/// A running machine, killed on drop.
pub struct Machine {
    /// The name of its host.
    pub name: &'static str,
    init: Child,
    /// The scenario's directory, in which its commands run.
    dir: PathBuf,
}

impl Machine {
    /// Boots it, with `setup` as a further script, and mounts the volume.
    pub fn boot(world: &World, name: &'static str, setup: &str) -> Result<Machine> {
        let script = format!(
            "for dir in /run /var/lib/lunfs; do mount -t tmpfs -o mode=755 tmpfs $dir; done
            hostname {name}; mkdir /run/bin {DIR}; ln -s \"$0\" /run/bin/lunfs
            {setup}
            echo up; exec sleep infinity"
        );
        let (program, dir) = (world.lunfs([]).get_program().to_owned(), world.path(""));
        let mut unshare = shell::command("unshare", ["--mount", "--uts", "sh", "-ec", &script]);
        let mut init = process::start_announcing(unshare.arg(program).current_dir(&dir))?;
        anyhow::ensure!(process::first_line(&mut init)? == "up", "{name} does not boot");
        let machine = Machine { name, init, dir };
        machine.mount().map(|()| machine)
    }

    /// The process whose namespaces are the machine.
    pub fn pid(&self) -> u32 {
        self.init.id()
    }

    /// Runs a script that must succeed.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut sh = shell::command("nsenter", ["--mount", "--uts", "--target"]);
        let script = format!("cd \"$0\"; PATH=/run/bin:/usr/sbin:/usr/bin\n{script}");
        sh.arg(self.init.id().to_string()).args(["sh", "-ec", &script]).arg(&self.dir);
        shell::output(sh.stdin(Stdio::null())).with_context(|| format!("on {}", self.name))
    }

    /// The same command on this machine.
    pub fn enter(&self, command: &Command) -> Command {
        let mut inside = shell::command("nsenter", ["--mount", "--uts", "--target"]);
        inside.arg(self.init.id().to_string()).arg(command.get_program()).args(command.get_args());
        inside.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        inside
    }

    /// Mounts the volume, in place of a dead mount.
    pub fn mount(&self) -> Result<()> {
        let name = self.name;
        self.run(&format!(
            "! grep -q ' {DIR} ' /proc/mounts || lunfs unmount --force {DIR}
            lunfs mount volume.img {DIR} --host {name} --log logs/{name}.jsonl"
        ))
        .map(drop)
    }

    /// Mounts `ds2.img` and `ds3.img` too.
    pub fn with_further_volumes(self) -> Result<Machine> {
        let name = self.name;
        self.run(&format!(
            "for n in 2 3; do mkdir /run/ds$n
            lunfs mount ds$n.img /run/ds$n --host {name} --log logs/{name}-$n.jsonl; done"
        ))?;
        Ok(self)
    }

    /// Other machines reach its libvirt through this namespace's root.
    pub fn uri(&self) -> String {
        format!("qemu+unix:///system?socket=/proc/{}/root/run/libvirt/libvirt-sock", self.init.id())
    }

    /// Starts its agent.
    pub fn start_agent(&self) -> Result<()> {
        let (uri, name) = (self.uri(), self.name);
        self.run(&format!("lunfs ha agent --uri '{uri}' >>logs/{name}.agent 2>&1 &")).map(drop)
    }

    /// Signals its processes whose command line contains `words`. Returns their number.
    pub fn signal(&self, words: &str, signal: Signal) -> usize {
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
        let (own, words) = (namespace(&self.init.id().to_string()), words.replace(' ', "\0"));
        let is_meant = |pid: &String| {
            let line = || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            own.is_some()
                && namespace(pid) == own
                && String::from_utf8_lossy(&line()).contains(&words)
        };
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = all.filter_map(|entry| entry.file_name().into_string().ok()).filter(is_meant);
        let pids: Vec<Pid> = pids.filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect();
        let others = pids.iter().filter(|pid| **pid != Pid::from_child(&self.init));
        others.filter(|pid| kill_process(**pid, signal).is_ok()).count()
    }

    /// Turns it off. Returns the time just before.
    pub fn kill(&mut self) -> Result<Instant> {
        let at = Instant::now();
        self.signal("", Signal::STOP);
        wait_until("the end of a machine", || Ok(self.signal("", Signal::KILL) == 0))?;
        process::kill_group(&mut self.init);
        Ok(at)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.init.try_wait().is_ok_and(|status| status.is_none()) {
            drop(self.kill());
        }
    }
}
