//! A disk under test: its server, the client that is connected to it, and one measurement.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal};
use xtask::shell;

use super::client::{BlkioClient, Client};
use super::nbd::NbdClient;
use super::workload::{Load, Operation, Point};
use crate::bench::cpu;
use crate::prove::wait_until;
use crate::prove::world::{Host, World};

const QEMU: &str = "qemu-storage-daemon";

/// How the client reaches a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    VhostUserBlk,
    Nbd,
    /// `O_DIRECT` on a file of a FUSE mount.
    File,
    /// The same on a FUSE mount of one file.
    FileExport,
}

impl Protocol {
    pub const ALL: [Protocol; 4] =
        [Protocol::VhostUserBlk, Protocol::Nbd, Protocol::File, Protocol::FileExport];

    pub fn name(self) -> &'static str {
        match self {
            Protocol::VhostUserBlk => "vhost-user-blk",
            Protocol::Nbd => "nbd",
            Protocol::File => "file",
            Protocol::FileExport => "file-export",
        }
    }

    pub fn is_fuse(self) -> bool {
        matches!(self, Protocol::File | Protocol::FileExport)
    }

    /// A client for the socket or file at `path`.
    pub fn connect(self, path: &Path) -> Result<Load> {
        let client: Box<dyn Client> = match self {
            Protocol::VhostUserBlk => Box::new(BlkioClient::connect(path)?),
            Protocol::Nbd => Box::new(NbdClient::connect(path)?),
            Protocol::File | Protocol::FileExport => Box::new(BlkioClient::open(path)?),
        };
        Ok(Load::new(client))
    }
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// A raw file without a server.
    Bare,
    /// A raw file behind qemu-storage-daemon.
    Qemu,
    /// A lunfs disk without snapshots.
    Lunfs,
    /// A large one.
    Large,
    /// A large one whose data is spread over its snapshots.
    LargeWithSnapshots,
}

impl Side {
    pub fn is_large(self) -> bool {
        matches!(self, Side::Large | Side::LargeWithSnapshots)
    }

    pub fn is_raw_file(self) -> bool {
        matches!(self, Side::Bare | Side::Qemu)
    }
}

/// The result of one measurement.
#[derive(Clone, Copy)]
pub struct Sample {
    pub iops: f64,
    /// The server's processor time per I/O, in microseconds.
    pub cpu_micros: f64,
    /// The 99th percentile of the latencies.
    pub p99_micros: f64,
}

/// A connected disk.
pub struct Target {
    pub side: Side,
    pub load: Load,
    /// The process that serves the disk.
    process: Option<Pid>,
    /// Declared after the client, which must disconnect first.
    _export: Option<Export>,
}

impl Target {
    /// Opens a file without a server.
    pub fn bare(file: &Path) -> Result<Target> {
        let load = Protocol::File.connect(file)?;
        Ok(Target { side: Side::Bare, load, process: None, _export: None })
    }

    /// Exports a raw file with a new qemu-storage-daemon.
    pub fn of_qemu(file: &Path, protocol: Protocol, has_iothread: bool) -> Result<Target> {
        let address = file.with_extension(protocol.name());
        if protocol.is_fuse() {
            fs::File::create(&address)?;
        }
        let node = "driver=file,node-name=disk,cache.direct=on,aio=io_uring,filename=";
        let node = format!("{node}{}", file.display());
        let (process, export) = Export::of_qemu(&node, protocol, &address, has_iothread)?;
        let load = protocol.connect(&address)?;
        Ok(Target { side: Side::Qemu, load, process: Some(process), _export: Some(export) })
    }

    /// Exports a disk of `host`, or opens it on the mount.
    pub fn of_lunfs(
        world: &World,
        host: &Host,
        side: Side,
        disk: &Path,
        protocol: Protocol,
    ) -> Result<Target> {
        let process = Some(host.daemon().context("the host has no daemon")?);
        let (path, export) = Export::start(world, disk, protocol)?;
        let load = protocol.connect(&path)?;
        Ok(Target {
            side,
            load: if side.is_large() { load.spread() } else { load },
            process,
            _export: export,
        })
    }

    /// Runs a point. A flush follows writes, outside of the measurement, so that the next one does
    /// not pay for them.
    pub fn measure(&mut self, point: Point, duration: Duration) -> Result<Sample> {
        let (before, started) = (cpu::of_process(self.process)?, Instant::now());
        let count = self.load.run_for(point, duration)? as f64;
        let iops = count / started.elapsed().as_secs_f64();
        let used = cpu::of_process(self.process)? - before;
        if point.operation != Operation::Read {
            self.load.flush()?;
        }
        Ok(Sample {
            iops,
            p99_micros: self.load.p99().as_secs_f64() * 1e6,
            cpu_micros: used.as_secs_f64() * 1e6 / count,
        })
    }
}

/// Whether the installed qemu-storage-daemon was built with the FUSE export.
pub fn qemu_has_fuse() -> Result<bool> {
    Ok(shell::output(&mut shell::command(QEMU, ["--help"]))?.contains("[type=]fuse"))
}

fn socket_of(world: &World, disk: &Path) -> PathBuf {
    world.path(&disk.file_name().unwrap_or_default().to_string_lossy()).with_extension("sock")
}

fn qemu_command(node: &str, protocol: Protocol, address: &Path, has_iothread: bool) -> Command {
    let address = address.display();
    let socket = format!("addr.type=unix,addr.path={address}");
    let mut command = shell::command(QEMU, ["--blockdev", node]);
    let mut export = match protocol {
        Protocol::VhostUserBlk => format!("type=vhost-user-blk,{socket}"),
        Protocol::Nbd => {
            command.args(["--nbd-server", &socket]);
            "type=nbd,name=".into()
        }
        Protocol::File | Protocol::FileExport => {
            format!("type=fuse,allow-other=off,mountpoint={address}")
        }
    };
    if has_iothread {
        command.args(["--object", "iothread,id=io"]);
        export += ",iothread=io";
    }
    command.arg("--export").arg(format!("{export},id=export,node-name=disk,writable=on"));
    command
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
        let (name, option) = match protocol {
            Protocol::File => return Ok((disk.into(), None)),
            Protocol::FileExport => ("file", "--at"),
            Protocol::VhostUserBlk | Protocol::Nbd => (protocol.name(), "--socket"),
        };
        let socket = socket_of(world, disk);
        shell::output(world.lunfs(["export", name]).arg(disk).arg(option).arg(&socket))?;
        let mut unexport = world.lunfs(["unexport"]);
        unexport.arg(&socket);
        Ok((socket, Some(Export::Lunfs(Box::new(unexport)))))
    }

    /// Starts a qemu-storage-daemon for a block node with the name `disk`.
    pub fn of_qemu(
        node: &str,
        protocol: Protocol,
        address: &Path,
        has_iothread: bool,
    ) -> Result<(Pid, Export)> {
        let (mut command, pid_file) =
            (qemu_command(node, protocol, address, has_iothread), address.with_extension("pid"));
        let daemon = command.arg("--pidfile").arg(&pid_file).stdin(Stdio::null()).spawn();
        let daemon = daemon.with_context(|| format!("cannot start {QEMU}"))?;
        let (process, mut export) = (Pid::from_child(&daemon), Export::Qemu(daemon));
        wait_until(QEMU, || export.ensure_running().map(|()| pid_file.exists()))?;
        Ok((process, export))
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

/// On SIGTERM, the daemon removes its socket, mount and pid file.
fn terminate(daemon: &mut Child) -> Result<()> {
    if daemon.try_wait()?.is_none() {
        rustix::process::kill_process(Pid::from_child(daemon), Signal::TERM)?;
    }
    let exited = wait_until(QEMU, || Ok(daemon.try_wait()?.is_some()));
    exited.map(drop).inspect_err(|_| drop(daemon.kill()))
}
