//! `disk-speed`: first random writes to a fresh disk and a fresh clone, compared with qcow2 with
//! extended L2 entries. Both are exported over NBD to the same client in turn.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal};

use super::disk_sizes::median;
use super::world::{Host, World};
use super::{Measurement, Params, fio, wait_until};
use crate::shell;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 7;
/// Size of each disk. The base of the clones is fully written.
const SIZE: &str = "1G";
/// Bytes that are written in blocks of 4 KiB, none twice.
const WRITTEN: &str = "160M";

/// The initial state of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Initial {
    Empty,
    AsClone,
}

/// The result of one run: IOPS, and bytes written to the underlying storage.
struct Run {
    iops: f64,
    written: f64,
}

/// Writes to lunfs and to qcow2 in turn; the medians of lunfs must be at least as good.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut world = World::new("disk-speed", params.is_slice)?;
    world.format_image("24G")?;
    let host = world.mount("a")?;
    make_bases(&world, &host)?;
    let (mut summary, mut passed) = (Vec::new(), true);
    for initial in [Initial::Empty, Initial::AsClone] {
        let (mut iops, mut written) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            // Alternate the order to cancel drift in the machine's speed.
            let (ours, theirs) = if round % 2 == 0 {
                let ours = on_lunfs(&world, &host, initial, round)?;
                (ours, on_qcow2(&world, initial, round)?)
            } else {
                let theirs = on_qcow2(&world, initial, round)?;
                (on_lunfs(&world, &host, initial, round)?, theirs)
            };
            println!(
                "{initial:?} {round}: lunfs {:.0} IOPS, {:.0} MB; qcow2 {:.0} IOPS, {:.0} MB",
                ours.iops,
                ours.written / 1e6,
                theirs.iops,
                theirs.written / 1e6
            );
            iops.push(ours.iops / theirs.iops);
            written.push(ours.written / theirs.written);
        }
        let (iops, written) = (median(&mut iops), median(&mut written));
        summary
            .push(format!("{initial:?}: {iops:.2} times the IOPS, {written:.2} times the bytes"));
        passed &= iops >= 1.0 && written <= 1.0;
    }
    world.unmount(host)?;
    world.check()?;
    world.done();
    Ok(Measurement { measured: summary.join("; "), bound: "at least 1, at most 1".into(), passed })
}

/// Creates a fully written disk and qcow2 image.
fn make_bases(world: &World, host: &Host) -> Result<()> {
    let base = host.point.join("base");
    shell::run(world.lunfs(["disk", "create", "--size", SIZE]).arg(&base))?;
    let image = world.path("base.qcow2");
    create_qcow2(&image, None)?;
    let ours = Export::of_lunfs(world, &base)?;
    write(&ours, &["--rw=write", "--bs=1M", "--iodepth=4"])?;
    ours.end(world)?;
    let theirs = Export::of_qcow2(world, &image)?;
    write(&theirs, &["--rw=write", "--bs=1M", "--iodepth=4"])?;
    theirs.end(world)
}

fn on_lunfs(world: &World, host: &Host, initial: Initial, round: u32) -> Result<Run> {
    let disk = host.point.join("disk");
    match initial {
        Initial::Empty => {
            shell::output(world.lunfs(["disk", "create", "--size", SIZE]).arg(&disk))?;
        }
        Initial::AsClone => {
            shell::output(world.lunfs(["clone"]).args([&host.point.join("base"), &disk]))?;
        }
    }
    let export = Export::of_lunfs(world, &disk)?;
    let daemon = host.daemon().context("the host has no daemon")?;
    let run = measured(&export, daemon, round, || {
        // Include the maps and bitmaps that are not checkpointed yet.
        shell::run_quietly(shell::command("sync", ["--file-system"]).arg(&host.point))
    })?;
    export.end(world)?;
    shell::output(world.lunfs(["disk", "delete"]).arg(&disk))?;
    Ok(run)
}

fn on_qcow2(world: &World, initial: Initial, round: u32) -> Result<Run> {
    let image = world.path("disk.qcow2");
    let base = world.path("base.qcow2");
    create_qcow2(&image, (initial == Initial::AsClone).then_some(&base))?;
    let export = Export::of_qcow2(world, &image)?;
    let daemon = export.daemon.as_ref().map(Pid::from_child).context("no daemon")?;
    let run = measured(&export, daemon, round, || Ok(()))?;
    export.end(world)?;
    fs::remove_file(&image)?;
    Ok(run)
}

fn create_qcow2(image: &Path, base: Option<&PathBuf>) -> Result<()> {
    let mut create = shell::command("qemu-img", ["create", "-q", "-f", "qcow2"]);
    create.args(["-o", "extended_l2=on"]);
    if let Some(base) = base {
        create.args(["-F", "qcow2", "-b"]).arg(base);
    }
    shell::run_quietly(create.arg(image).arg(SIZE))
}

/// Writes random 4 KiB blocks, each once, and measures the daemon's output until all is durable.
fn measured(
    export: &Export,
    daemon: Pid,
    round: u32,
    settle: impl Fn() -> Result<()>,
) -> Result<Run> {
    let before = written_by(daemon)?;
    let (seed, io) = (format!("--randseed={round}"), format!("--io_size={WRITTEN}"));
    let iops = write(export, &["--rw=randwrite", "--bs=4k", "--iodepth=32", &seed, &io])?;
    settle()?;
    Ok(Run { iops, written: written_by(daemon)? - before })
}

/// Bytes that a process has written to storage.
fn written_by(process: Pid) -> Result<f64> {
    let counts = fs::read_to_string(format!("/proc/{process}/io"))?;
    let line = counts.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(line.context("the kernel counts no bytes")?.trim().parse()?)
}

/// Writes to an export with fio, flushes, and returns the IOPS.
fn write(export: &Export, options: &[&str]) -> Result<f64> {
    let mut fio = fio::command();
    fio.args(["--name=w", "--ioengine=nbd", "--end_fsync=1"]);
    fio.arg(format!("--uri={}", export.uri)).arg(format!("--size={SIZE}"));
    let jobs = fio::run(fio.args(options))?;
    let iops = jobs.first().and_then(|job| job["write"]["iops"].as_f64());
    iops.filter(|iops| *iops > 0.0).context("fio wrote nothing")
}

/// An NBD export.
struct Export {
    uri: String,
    socket: PathBuf,
    /// The qemu-storage-daemon of a qcow2 export.
    daemon: Option<Child>,
}

impl Export {
    fn of_lunfs(world: &World, disk: &Path) -> Result<Export> {
        let socket = world.path("ours.sock");
        let export = &mut world.lunfs(["export", "nbd"]);
        shell::run_quietly(export.arg(disk).arg("--socket").arg(&socket))?;
        let uri = format!("nbd+unix:///?socket={}", socket.display());
        Ok(Export { uri, socket, daemon: None })
    }

    fn of_qcow2(world: &World, image: &Path) -> Result<Export> {
        let socket = world.path("theirs.sock");
        let file = format!(
            "driver=file,node-name=file,cache.direct=on,aio=io_uring,filename={}",
            image.display()
        );
        let address = format!("addr.type=unix,addr.path={}", socket.display());
        let daemon = shell::command("qemu-storage-daemon", ["--blockdev", &file])
            .args(["--blockdev", "driver=qcow2,node-name=disk,file=file,discard=unmap"])
            .args(["--nbd-server", &address])
            .args(["--export", "type=nbd,id=export,node-name=disk,name=disk,writable=on"])
            .stdin(Stdio::null())
            .spawn()
            .context("cannot start qemu-storage-daemon")?;
        let daemon = Some(daemon);
        wait_until("qemu-storage-daemon", || Ok(socket.exists()))?;
        let uri = format!("nbd+unix:///disk?socket={}", socket.display());
        Ok(Export { uri, socket, daemon })
    }

    fn end(mut self, world: &World) -> Result<()> {
        let Some(mut daemon) = self.daemon.take() else {
            return shell::run_quietly(world.lunfs(["unexport"]).arg(&self.socket));
        };
        rustix::process::kill_process(Pid::from_child(&daemon), Signal::TERM)?;
        daemon.wait()?;
        let _ = fs::remove_file(&self.socket);
        Ok(())
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
