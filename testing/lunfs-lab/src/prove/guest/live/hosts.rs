//! The two hosts between which guests migrate, and their exports.
//!
//! An export stays when its guest leaves, and serves it again on its return. Only one over NBD
//! expects a single migration, so it ends with its QEMU.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use xtask::shell;

use super::super::vm;
use super::qemu::{Attachment, Guest, Qemu};
use crate::prove::world::{Host, World};
use crate::prove::{kill_daemon, wait_until, world};
use crate::vm::Boot;

/// Two mounts of one volume.
pub struct Hosts {
    world: World,
    boot: Boot,
    mounts: [Host; 2],
    /// The sockets of each host's exports.
    sockets: [BTreeSet<PathBuf>; 2],
}

impl Hosts {
    /// Mounts the volume of `world` twice.
    pub fn mount(world: World) -> Result<Hosts> {
        Hosts::on([world.mount("a")?, world.mount("b")?], world)
    }

    /// Uses two mounts of that volume.
    pub fn on(mounts: [Host; 2], world: World) -> Result<Hosts> {
        let boot = vm::boot_images(&world, &[])?;
        Ok(Hosts { world, boot, mounts, sockets: Default::default() })
    }

    /// Unmounts and checks the volume.
    pub fn end(mut self) -> Result<()> {
        self.unexport_all()?;
        self.mounts.into_iter().try_for_each(|host| self.world.unmount(host))?;
        self.world.check()?;
        self.world.done();
        Ok(())
    }

    /// Ends the exports of both hosts.
    pub fn unexport_all(&mut self) -> Result<()> {
        std::mem::take(&mut self.sockets).iter().flatten().try_for_each(|it| self.unexport(it))
    }

    /// The mount point of the first host.
    pub fn point(&self) -> &Path {
        &self.mounts[0].point
    }

    /// A `lunfs` command in that directory.
    pub fn lunfs(&self) -> Command {
        let mut lunfs = self.world.lunfs([]);
        lunfs.current_dir(self.point());
        lunfs
    }

    /// Creates the disks of `guest`. Those outside the volume are sparse files.
    pub fn create_disks(&self, guest: &Guest, mb: u64) -> Result<()> {
        guest.disks.iter().try_for_each(|disk| {
            if disk.is_absolute() {
                return Ok(File::create(disk)?.set_len(mb << 20)?);
            }
            let mut create = self.world.lunfs(["disk", "create", "--size", &format!("{mb}M")]);
            shell::output(create.arg(self.mounts[0].point.join(disk))).map(drop)
        })
    }

    /// The first disk of `qemu`, on its host.
    pub fn disk_of(&self, qemu: &Qemu) -> PathBuf {
        self.mounts[qemu.host].point.join(&qemu.guest.disks[0])
    }

    /// Runs `lunfs` on the host of `qemu`. The last argument is its first disk with `suffix`.
    pub fn run_on_disk<const N: usize>(
        &self,
        qemu: &Qemu,
        command: [&str; N],
        suffix: &str,
    ) -> Result<()> {
        let disk = self.disk_of(qemu);
        shell::output(self.world.lunfs(command).arg(format!("{}{suffix}", disk.display())))
            .map(drop)
    }

    /// Starts `guest` on the first host.
    pub fn boot(&mut self, guest: &Guest) -> Result<Qemu> {
        self.start(guest, 0, false)
    }

    /// Starts a paused QEMU on the other host, which waits for the guest of `source`.
    pub fn start_destination(&mut self, source: &Qemu) -> Result<Qemu> {
        let mut destination = self.start(&source.guest, 1 - source.host, true)?;
        destination.listen()?;
        Ok(destination)
    }

    /// Ends a QEMU, unless it has exited.
    pub fn quit(&mut self, mut qemu: Qemu) -> Result<()> {
        // QEMU may exit before it replies.
        let _ = qemu.execute("quit");
        qemu.vm.wait_for_exit()?;
        if qemu.guest.attachment == Attachment::Nbd {
            for disk in &qemu.guest.disks {
                let socket = self.socket(qemu.host, disk);
                self.unexport(&socket)?;
                self.sockets[qemu.host].remove(&socket);
            }
        }
        Ok(())
    }

    /// Kills a QEMU together with its host's daemon. Returns the index of that host.
    pub fn kill_host_of(&mut self, qemu: Qemu) -> usize {
        self.mounts[qemu.host].kill();
        self.sockets[qemu.host].clear();
        qemu.host
    }

    /// Mounts a killed host again.
    pub fn remount(&mut self, host: usize) -> Result<()> {
        self.world.clear_mount(&self.mounts[host])?;
        self.mounts[host] = self.world.mount(&self.mounts[host].name)?;
        Ok(())
    }

    /// Kills the daemon of `qemu`, which keeps running.
    pub fn kill_daemon_of(&mut self, qemu: &Qemu) -> Result<()> {
        self.sockets[qemu.host].clear();
        kill_daemon::kill_and_clear(&self.world, &mut self.mounts[qemu.host])
    }

    /// Mounts and exports again after [`Hosts::kill_daemon_of`]. `qemu` is no longer in the
    /// process group of its host.
    pub fn restart_daemon_of(&mut self, qemu: &Qemu) -> Result<()> {
        let (host, Guest { attachment, disks, .. }) = (qemu.host, &qemu.guest);
        self.mounts[host] = self.world.mount(&self.mounts[host].name)?;
        disks.iter().try_for_each(|disk| self.export(host, disk, *attachment, false).map(drop))
    }

    /// Waits until `lunfs status` on the host of `qemu` reports the problem `code`.
    pub fn wait_for_problem(&self, qemu: &Qemu, code: &str) -> Result<()> {
        let mut status = self.world.lunfs(["status", "--json"]);
        status.arg(&self.mounts[qemu.host].point);
        // A problem is also an exit code.
        wait_until(code, || Ok(String::from_utf8(status.output()?.stdout)?.contains(code)))
            .map(drop)
    }

    fn start(&mut self, guest: &Guest, host: usize, is_incoming: bool) -> Result<Qemu> {
        let mut command = guest.command(&self.boot);
        for (index, disk) in guest.disks.iter().enumerate() {
            if guest.attachment == Attachment::Announced {
                let occasion = if is_incoming { "incoming" } else { "start" };
                let mut attach = self.world.lunfs(["attach", "--no-export", "--vm", occasion]);
                shell::output(attach.arg(self.mounts[host].point.join(disk)))?;
            }
            let mut path = match guest.attachment.is_export() {
                true => self.export(host, disk, guest.attachment, is_incoming)?,
                false => self.mounts[host].point.join(disk),
            };
            if let Some(model) = guest.system.as_ref().and_then(|it| it.model.as_ref()) {
                path = format!("blkverify:{}:{}", model.display(), path.display()).into();
            }
            command.args(guest.attachment.arguments(index, &path));
        }
        if is_incoming {
            command.args(["-S", "-incoming", "defer"]);
        }
        let mount = &self.mounts[host];
        let log = self.world.path(&format!("logs/{}-{}.console", world::unique(), mount.name));
        Qemu::spawn(command, guest, host, Some(mount), log)
    }

    /// Returns the socket.
    fn export(
        &mut self,
        host: usize,
        disk: &Path,
        attachment: Attachment,
        is_incoming: bool,
    ) -> Result<PathBuf> {
        let socket = self.socket(host, disk);
        if self.sockets[host].insert(socket.clone()) {
            let [protocol, at] = attachment.export_words();
            let mut export = self.world.lunfs(["export", protocol]);
            export.arg(self.mounts[host].point.join(disk)).arg(at).arg(&socket);
            export.args((is_incoming && attachment == Attachment::Nbd).then_some("--incoming"));
            shell::output(&mut export)?;
        }
        Ok(socket)
    }

    fn unexport(&self, socket: &Path) -> Result<()> {
        shell::output(self.world.lunfs(["unexport"]).arg(socket)).map(drop)
    }

    fn socket(&self, host: usize, disk: &Path) -> PathBuf {
        self.world.path(&format!("{}-{}.sock", self.mounts[host].name, disk.display()))
    }
}
