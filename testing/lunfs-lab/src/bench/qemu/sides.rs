//! The disks of the four sides, and their guests.
//!
//! | side | stands for |
//! |---|---|
//! | raw | thick logical volumes, without snapshots |
//! | qcow2 | chains of such volumes, made with the options of Proxmox VE 9 |
//! | file | lunfs disks with the same snapshots, as file exports |
//! | vhost | such disks as vhost-user-blk exports; the only side without QEMU's block layer |
//!
//! The disks of a side share their devices, as logical volumes share a LUN.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xtask::shell;

use super::Options;
use super::export::{Export, Protocol};
use super::guest::{Completed, Guest};
use super::slow_lun::Commands;
use super::storage::Storage;
use super::workload::{LARGE_WRITE, State, Stream, WRITE, Workload};
use crate::bench::cpu;
use crate::prove::TIMEOUT;
use crate::prove::world::{Host, World};

/// The size of all disks of a side together.
const SIZE: u64 = 1 << 30;
/// For the snapshots, the present clones, and the last ones while they are freed.
pub const VOLUME_SIZE: u64 = 6 * SIZE;
/// The room for the tables of a qcow2 image.
const TABLES: u64 = 16 << 20;
const SNAPSHOTS: usize = 3;
/// Each snapshot after the first has scattered changes in this share of the disk.
const CHANGED_SHARE: u64 = 50;
const WARM_UP: Duration = Duration::from_millis(300);

const RAW: usize = 0;
const QCOW2: usize = 1;
const FILE: usize = 2;
const VHOST: usize = 3;
pub const SIDES: usize = 4;

/// One run on one side.
#[derive(Clone, Copy)]
pub struct Sample {
    pub per_second: f64,
    pub p99_micros: f64,
    /// For each request, also of the streams that do not count.
    pub commands: f64,
    /// Likewise, of QEMU and the daemon.
    pub cpu_micros: f64,
}

pub struct Sides<'a> {
    world: &'a World,
    host: &'a Host,
    options: &'a Options,
    disks: u64,
    raw: PathBuf,
    /// The devices of the qcow2 images, from the oldest snapshot to the current state.
    layers: Vec<PathBuf>,
    commands: [Commands; SIDES],
    guests: [Vec<Guest>; SIDES],
    /// Declared after the guests, which must close them first.
    exports: Vec<Export>,
    clones: Vec<PathBuf>,
    is_warm: bool,
}

impl<'a> Sides<'a> {
    /// Fills the disks, and takes their snapshots. `of_volume` counts the commands of `host`.
    pub fn create(
        world: &'a World,
        host: &'a Host,
        storage: &mut Storage,
        of_volume: Commands,
        disks: u64,
        options: &'a Options,
    ) -> Result<Sides<'a>> {
        let commands = [Commands::default(), Commands::default(), of_volume.clone(), of_volume];
        let raw = storage.add(SIZE, true, &commands[RAW])?;
        let layer =
            |number| storage.add(SIZE + disks * TABLES, number == SNAPSHOTS, &commands[QCOW2]);
        let layers = (0..=SNAPSHOTS).map(layer).collect::<Result<_>>()?;
        let (guests, exports, clones, is_warm) = Default::default();
        let mut sides = Sides {
            world,
            host,
            options,
            disks,
            raw,
            layers,
            commands,
            guests,
            exports,
            clones,
            is_warm,
        };
        let (size, originals) =
            (sides.size(), Vec::from_iter((0..disks).map(|n| sides.original(n))));
        for disk in &originals {
            shell::output(world.lunfs(["disk", "create", &format!("--size={size}")]).arg(disk))?;
        }
        for number in 0..SNAPSHOTS {
            sides.start_guests(number, &originals)?;
            match number {
                0 => sides.write_all(LARGE_WRITE, size)?,
                _ => sides.write_all(Stream { depth: 32, ..WRITE }, size / CHANGED_SHARE)?,
            }
            sides.stop_guests()?;
            let snapshots = originals.iter().map(|disk| format!("{}@s{number}", disk.display()));
            shell::output(world.lunfs(["snapshot", "create"]).args(snapshots))?;
        }
        Ok(sides)
    }

    fn size(&self) -> u64 {
        SIZE / self.disks
    }

    fn original(&self, disk: u64) -> PathBuf {
        self.host.point.join(format!("disk-{disk}"))
    }

    /// Starts guests on new qcow2 images in layer `top`, and on these disks of lunfs.
    fn start_guests(&mut self, top: usize, disks: &[PathBuf]) -> Result<()> {
        let (size, image_size) = (self.size(), self.size() + TABLES);
        for (number, disk) in (0..).zip(disks) {
            create_qcow2(&self.layers[top], number * image_size, size, top > 0)?;
            let chain = self.layers[..=top].iter().fold(Value::Null, |backing, device| {
                let file = part_of(device, number, image_size);
                direct(json!({"driver": "qcow2", "file": file, "backing": backing}))
            });
            let (path, export) = Export::start(self.world, disk, self.options.protocol)?;
            self.exports.extend(export);
            let file = direct(match self.options.protocol {
                Protocol::FileExport | Protocol::File => {
                    json!({"driver": "file", "filename": path, "aio": self.options.aio})
                }
                Protocol::Nbd => json!({"driver": "nbd", "server": {"type": "unix", "path": path}}),
            });
            let lunfs = direct(json!({"driver": "raw", "file": file}));
            for (side, node) in
                [part_of(&self.raw, number, size), chain, lunfs].into_iter().enumerate()
            {
                let socket = self.world.path(&format!("guest-{side}-{number}.sock"));
                self.guests[side].push(Guest::start(node, size, &socket)?);
            }
        }
        Ok(())
    }

    /// Ends the guests, and deletes their clones.
    pub fn stop_guests(&mut self) -> Result<()> {
        (self.guests, self.is_warm) = Default::default();
        self.exports.clear();
        for clone in self.clones.drain(..) {
            shell::output(self.world.lunfs(["disk", "delete"]).arg(clone))?;
        }
        Ok(())
    }

    fn write_all(&mut self, stream: Stream, bytes: u64) -> Result<()> {
        for guest in self.guests.iter_mut().flatten() {
            guest.run(&[stream], TIMEOUT, bytes)?;
            guest.flush()?;
        }
        Ok(())
    }

    /// Puts empty layers on the last snapshots, unless the disks are as warm as they should be.
    pub fn prepare(&mut self, state: State) -> Result<()> {
        if self.is_warm && state == State::Warm {
            return Ok(());
        }
        self.stop_guests()?;
        let clones = self.clone_all("file")?;
        self.start_guests(SNAPSHOTS, &clones)?;
        for clone in self.clone_all("vhost")? {
            let (socket, export) = Export::vhost(self.world, &clone)?;
            self.guests[VHOST].push(Guest::connect(export, self.size(), &socket)?);
        }
        self.is_warm = state == State::Warm;
        if self.is_warm { self.write_all(LARGE_WRITE, self.size()) } else { Ok(()) }
    }

    /// Clones the last snapshot of each disk for a side.
    fn clone_all(&mut self, side: &str) -> Result<Vec<PathBuf>> {
        let first = self.clones.len();
        for disk in 0..self.disks {
            let original = self.original(disk);
            let clone = original.with_file_name(format!("{side}-{disk}"));
            let snapshot = format!("{}@s{}", original.display(), SNAPSHOTS - 1);
            shell::output(self.world.lunfs(["clone", &snapshot]).arg(&clone))?;
            self.clones.push(clone);
        }
        Ok(self.clones[first..].into())
    }

    pub fn measure(&mut self, side: usize, workload: Workload, time: Duration) -> Result<Sample> {
        if self.is_warm {
            // Scattered reads load the maps, as the guests' earlier work would have.
            self.run(side, &[Stream { depth: 8, reads: 100, ..WRITE }], WARM_UP)?;
            self.run(side, workload.streams, WARM_UP)?;
        }
        let commands = |sides: &Sides<'_>| sides.commands[side].load(Ordering::Relaxed);
        let (commands_before, cpu_before, began) =
            (commands(self), self.cpu(side)?, Instant::now());
        let Completed { mut latencies, requests } = self.run(side, workload.streams, time)?;
        let busy = if workload.is_paced() { latencies.iter().sum() } else { began.elapsed() };
        let (commands, cpu) = (commands(self) - commands_before, self.cpu(side)? - cpu_before);
        // So that the next side does not share the processors with this one's write-back.
        self.guests[side].iter_mut().try_for_each(Guest::flush)?;
        latencies.sort();
        let p99 = latencies.get(latencies.len() * 99 / 100).context("no request has completed")?;
        Ok(Sample {
            per_second: latencies.len() as f64 / busy.as_secs_f64(),
            p99_micros: p99.as_secs_f64() * 1e6,
            commands: commands as f64 / requests as f64,
            cpu_micros: cpu.as_secs_f64() * 1e6 / requests as f64,
        })
    }

    /// Runs the streams on all guests of a side at once. Fresh disks are covered at most once.
    fn run(&mut self, side: usize, streams: &[Stream], time: Duration) -> Result<Completed> {
        let bytes_max = if self.is_warm { u64::MAX } else { self.size() };
        std::thread::scope(|scope| {
            let guests = self.guests[side].iter_mut();
            let threads =
                guests.map(|guest| scope.spawn(move || guest.run(streams, time, bytes_max)));
            let mut all = Completed::default();
            for thread in Vec::from_iter(threads) {
                let Completed { latencies, requests } = thread.join().expect("a guest panicked")?;
                all.latencies.extend(latencies);
                all.requests += requests;
            }
            Ok(all)
        })
    }

    fn cpu(&self, side: usize) -> Result<Duration> {
        let guests = self.guests[side].iter().map(Guest::qemu);
        let daemon = self.host.daemon().filter(|_| matches!(side, FILE | VHOST));
        guests.chain([daemon]).map(cpu::of_process).sum()
    }
}

/// A block node with `cache=none` that passes trims on.
fn direct(mut node: Value) -> Value {
    (node["cache"], node["discard"]) = (json!({"direct": true}), "unmap".into());
    node
}

/// The node for a logical volume on a device, with `aio=native`, as Proxmox VE has it on LVM.
fn part_of(device: &Path, number: u64, size: u64) -> Value {
    let file =
        json!({"driver": "host_device", "filename": device, "aio": "native", "locking": "off"});
    direct(json!({"driver": "raw", "offset": number * size, "size": size, "file": direct(file)}))
}

fn create_qcow2(device: &Path, offset: u64, size: u64, has_backing: bool) -> Result<()> {
    let limits = [format!("--offset={offset}"), format!("--sizelimit={}", size + TABLES)];
    let mut attach = shell::command("losetup", ["--find", "--show", "--direct-io=on"]);
    let part = shell::output(attach.args(limits).arg(device))?;
    let mut create = shell::command("qemu-img", ["create", "-f", "qcow2"]);
    create.args(["-o", "preallocation=metadata"]);
    if has_backing {
        // Its subclusters stay unallocated. The block node names the backing image.
        create.args(["-o", "extended_l2=on,cluster_size=128k"]);
    }
    let created = shell::output(create.arg(part.trim()).arg(size.to_string()));
    shell::output(&mut shell::command("losetup", ["--detach", part.trim()])).and(created).map(drop)
}
