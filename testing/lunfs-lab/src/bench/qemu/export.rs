//! The servers of a guest's disk: an export of lunfs, and qemu-storage-daemon.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal};
use xtask::shell;

use crate::prove::wait_until;
use crate::prove::world::World;

const QEMU: &str = "qemu-storage-daemon";

/// How QEMU reaches a disk of lunfs.
#[derive(Clone, Copy, ValueEnum)]
pub enum Protocol {
    /// A file export, which Proxmox VE gets
    FileExport,
    /// The file on the mount
    File,
    /// An NBD export
    Nbd,
}

/// An export, which ends when it is dropped.
pub enum Export {
    /// The command that ends it.
    Lunfs(Box<Command>),
    Qemu(Child),
}

impl Export {
    /// Returns the path for a client of a lunfs disk, and the export if it needs one.
    pub fn start(
        world: &World,
        disk: &Path,
        protocol: Protocol,
    ) -> Result<(PathBuf, Option<Export>)> {
        let [kind, option] = match protocol {
            Protocol::File => return Ok((disk.into(), None)),
            Protocol::FileExport => ["file", "--at"],
            Protocol::Nbd => ["nbd", "--socket"],
        };
        let (path, export) = Export::of_lunfs(world, disk, kind, option)?;
        Ok((path, Some(export)))
    }

    /// Returns the socket of a disk's vhost-user-blk export, and that export.
    pub fn vhost(world: &World, disk: &Path) -> Result<(PathBuf, Export)> {
        Export::of_lunfs(world, disk, "vhost-user-blk", "--socket")
    }

    fn of_lunfs(world: &World, disk: &Path, kind: &str, option: &str) -> Result<(PathBuf, Export)> {
        let name = disk.file_name().context("a disk has a name")?;
        let socket = world.path(&name.to_string_lossy()).with_extension("sock");
        shell::output(world.lunfs(["export", kind]).arg(disk).arg(option).arg(&socket))?;
        let mut unexport = world.lunfs(["unexport"]);
        unexport.arg(&socket);
        Ok((socket, Export::Lunfs(Box::new(unexport))))
    }

    /// Starts a qemu-storage-daemon that serves a block node named `disk` by vhost-user-blk.
    pub fn of_qemu(node: &str, socket: &Path) -> Result<Export> {
        let export = "type=vhost-user-blk,id=export,node-name=disk,writable=on,addr.type=unix";
        let export = format!("{export},addr.path={}", socket.display());
        let mut command = shell::command(QEMU, ["--blockdev", node, "--export", &export]);
        let pid_file = socket.with_extension("pid");
        let daemon = command.arg("--pidfile").arg(&pid_file).stdin(Stdio::null()).spawn();
        let daemon = daemon.with_context(|| format!("cannot start {QEMU}"))?;
        let mut export = Export::Qemu(daemon);
        wait_until(QEMU, || export.ensure_running().map(|()| pid_file.exists()))?;
        Ok(export)
    }

    fn ensure_running(&mut self) -> Result<()> {
        if let Export::Qemu(daemon) = self {
            ensure!(daemon.try_wait()?.is_none(), "{QEMU} has exited");
        }
        Ok(())
    }

    fn end(&mut self) -> Result<()> {
        match self {
            // The daemon may not have seen the disconnect yet.
            Export::Lunfs(unexport) => {
                wait_until("unexport", || Ok(shell::output(unexport).is_ok())).map(drop)
            }
            Export::Qemu(daemon) => terminate(daemon),
        }
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            eprintln!("cannot end an export: {error:#}");
        }
    }
}

/// On SIGTERM, the daemon removes its socket and pid file.
fn terminate(daemon: &mut Child) -> Result<()> {
    if daemon.try_wait()?.is_none() {
        rustix::process::kill_process(Pid::from_child(daemon), Signal::TERM)?;
    }
    let exited = wait_until(QEMU, || Ok(daemon.try_wait()?.is_some()));
    exited.map(drop).inspect_err(|_| drop(daemon.kill()))
}
