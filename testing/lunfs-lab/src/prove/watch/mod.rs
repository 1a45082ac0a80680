//! The scenarios for `lunfs metrics` and `lunfs ui`, and the volume that both look at.

mod browser;
pub mod page;
pub mod prometheus;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::shell;

use super::world::{Host, World};
use super::writer::Rng;

const MIB: u64 = 1 << 20;

/// A process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Starts `lunfs metrics` or `lunfs ui` on a free port, and returns its URL.
fn serve(world: &World, command: &str, hosts: &[&Host]) -> Result<(Process, String)> {
    let mut command = world.lunfs([command, "--listen", "0", "--json"]);
    command.args(hosts.iter().map(|host| &host.point)).stdout(Stdio::piped());
    let (mut server, mut line) = (Process(command.spawn()?), String::new());
    BufReader::new(server.0.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
    let url = serde_json::from_str::<Value>(&line)?["url"].as_str().context("no URL")?.to_owned();
    Ok((server, url))
}

/// Runs a `lunfs` command in a host's mount point.
fn lunfs_in(world: &World, host: &Host, line: &str) -> Result<()> {
    let mut command: Command = world.lunfs([]);
    shell::output(command.args(line.split(' ')).current_dir(&host.point)).map(drop)
}

/// Creates a template with two clones, and a disk with snapshots and a clone that `host` exports.
fn create_disks(world: &World, host: &Host) -> Result<()> {
    let lunfs = |line: &str| lunfs_in(world, host, line);
    let fill = |name: &str, mib: u64| {
        let disk = File::options().write(true).open(host.point.join(name))?;
        (0..mib).try_for_each(|at| disk.write_all_at(&vec![1; MIB as usize], at * MIB))
    };
    ["templates", "vms"].iter().try_for_each(|dir| fs::create_dir(host.point.join(dir)))?;
    lunfs("disk create templates/debian.raw --size 4G")?;
    fill("templates/debian.raw", 48)?;
    lunfs("snapshot create templates/debian.raw@base")?;
    lunfs("clone templates/debian.raw@base vms/web1.raw")?;
    lunfs("clone templates/debian.raw@base vms/web2.raw")?;
    lunfs("disk create vms/db.raw --size 6G --format thin")?;
    fill("vms/db.raw", 32)?;
    lunfs("snapshot create vms/db.raw@monday")?;
    fill("vms/db.raw", 5)?;
    lunfs("snapshot create vms/db.raw@tuesday")?;
    lunfs("clone vms/db.raw@tuesday vms/db-test.raw")?;
    lunfs("disk create vms/archive.raw --size 3G --provision thick")?;
    let socket = world.path("export.sock");
    let mut export = world.lunfs(["export", "vhost-user-blk", "--socket"]);
    shell::output(export.arg(socket).arg(host.point.join("vms/db-test.raw"))).map(drop)
}

/// Light I/O on a disk, as of a virtual machine, until it is dropped or its host dies.
struct Load(Arc<AtomicBool>, Option<std::thread::JoinHandle<std::io::Result<()>>>);

impl Load {
    fn start(host: &Host, disk: &str, seed: u64) -> Result<Load> {
        let disk = File::options().read(true).write(true).open(host.point.join(disk))?;
        let is_over = Arc::new(AtomicBool::new(false));
        let (shared, mut rng) = (Arc::clone(&is_over), Rng(seed | 1));
        let thread = std::thread::spawn(move || {
            let mut block = [2; 16 << 10];
            while !shared.load(Ordering::Relaxed) {
                disk.read_exact_at(&mut block, rng.below(2048) << 14)?;
                disk.write_all_at(&block, rng.below(512) << 14)?;
                if rng.below(8) == 0 {
                    disk.sync_data()?;
                }
                std::thread::sleep(Duration::from_millis(25));
            }
            Ok(())
        });
        Ok(Load(is_over, Some(thread)))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        drop(self.1.take().map(std::thread::JoinHandle::join));
    }
}
