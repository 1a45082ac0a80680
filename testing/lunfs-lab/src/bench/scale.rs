//! A sparse volume of ten times the usual size, which lazy disks half fill: the time and memory of
//! the commands that might grow with it.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_harness::wait_within;
use xtask::shell;

use super::Binary;
use crate::prove::world::{Host, World, in_memory};

const LIMIT: Duration = Duration::from_secs(600);
/// Disks of one VM's directory.
const PER_DIRECTORY: u64 = 4;

/// Options of `cargo xtask bench scale`.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    binary: Binary,
    /// Size of the volume in GiB. It lies in memory, and takes 1 MiB for 8 GiB
    #[arg(long, default_value_t = 64 << 10)]
    gib: u64,
    /// Disks that share half of it
    #[arg(long, default_value_t = 2000)]
    disks: u64,
    /// Instead, measure a site of that many small clones, and one of a tenth of them
    #[arg(long, conflicts_with = "gib")]
    site: bool,
}

/// Prints the table.
pub fn run(Options { binary, gib, disks, site }: &Options) -> Result<()> {
    if *site {
        return super::many_disks::run(binary, *disks);
    }
    let world = binary.world("bench-scale")?;
    // Files of ext4 end at 16 TiB.
    format_in_memory(&world, &format!("{gib}G"))?;
    let mut scale = Scale { world, rows: Vec::new() };
    let (a, b) = (scale.world.mount("a")?, scale.world.mount("b")?);
    scale.populate(&a, gib * 512 / disks, *disks)?;
    scale.agree(&a, &b, "the other host's `df` and alarm after that")?;
    scale.query(&b)?;
    scale.take_over(a, &b)?;
    scale.world.unmount(b)?;
    let began = Instant::now();
    let c = scale.world.mount("c")?;
    scale.note("`mount`", began, Some(&c));
    scale.time("the first `df`", &c, "stat -f $m")?;
    scale.time(
        "a new disk of 1 GiB",
        &c,
        "lunfs disk create $m/new --size 1G --provision thick",
    )?;
    scale.world.unmount(c)?;
    scale.check()?;
    println!("\n| {gib} GiB, {disks} disks | seconds | peak MiB |\n|---|--:|--:|");
    println!("{}", scale.rows.join("\n"));
    scale.world.done();
    Ok(())
}

/// Makes the volume of a world in its directory `memory`, a tmpfs.
pub(super) fn format_in_memory(world: &World, size: &str) -> Result<()> {
    let image = world.path("memory/volume.img");
    in_memory(&[&world.path("memory").to_string_lossy()])?;
    std::os::unix::fs::symlink("memory/volume.img", world.path("volume.img"))?;
    shell::output(world.lunfs(["format", "--size", size]).arg(image)).map(drop)
}

struct Scale {
    world: World,
    rows: Vec<String>,
}

pub(super) fn peak_of(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib: u64 = status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib >> 10)
}

impl Scale {
    /// Adds a row, with the peak memory of a host's daemon.
    fn note(&mut self, what: &str, began: Instant, host: Option<&Host>) {
        let seconds = began.elapsed().as_secs_f64();
        let daemon = host.and_then(Host::daemon).map(|pid| pid.as_raw_nonzero().get() as u32);
        self.add(what, seconds, daemon.and_then(peak_of));
    }

    fn add(&mut self, what: &str, seconds: f64, mib: Option<u64>) {
        let mib = mib.map_or(String::new(), |mib| mib.to_string());
        self.rows.push(format!("| {what} | {seconds:.2} | {mib} |"));
        println!("{}", self.rows[self.rows.len() - 1]);
    }

    /// Runs a line of a shell, which finds the host's mount in `$m`.
    fn time(&mut self, what: &str, host: &Host, line: &str) -> Result<()> {
        let mut sh = shell::command("sh", ["-ec", &format!("PATH=$(dirname $0):$PATH\n{line}")]);
        let began = Instant::now();
        shell::output(sh.arg(self.world.lunfs([]).get_program()).env("m", &host.point))?;
        self.note(what, began, Some(host));
        Ok(())
    }

    fn populate(&mut self, host: &Host, mib: u64, disks: u64) -> Result<()> {
        let line = format!(
            "for n in $(seq 0 {}); do
                mkdir -p $m/vm-$((n / {PER_DIRECTORY})); echo $m/vm-$((n / {PER_DIRECTORY}))/$n
            done | xargs -n 1 -P 4 lunfs disk create --size {mib}M --provision thick >/dev/null",
            disks - 1
        );
        self.time("creating the disks, four at a time", host, &line)
    }

    /// Waits until the figure from which one host raises its alarm equals another's `df`.
    fn agree(&mut self, writer: &Host, reader: &Host, what: &str) -> Result<()> {
        let began = Instant::now();
        wait_within(what, LIMIT, || {
            sleep(Duration::from_millis(100));
            let metrics = self.world.json(["metrics"], &reader.point)?;
            let mut rows = metrics["metrics"].as_array().context("no metrics")?.iter();
            let row = rows.find(|it| it["name"] == "lunfs_available_bytes");
            let seen = row.and_then(|it| it["value"].as_f64()).unwrap_or(0.0);
            let own = rustix::fs::statvfs(&writer.point)?;
            Ok((seen - (own.f_bavail * own.f_frsize) as f64).abs() < f64::from(1 << 28))
        })?;
        self.note(what, began, Some(reader));
        Ok(())
    }

    fn query(&mut self, host: &Host) -> Result<()> {
        self.time("`df`", host, "lunfs df $m")?;
        self.time("`status`", host, "lunfs status $m")?;
        self.time("`disk list`, of another host's disks", host, "lunfs disk list $m")?;
        self.time("the same again", host, "lunfs disk list $m")
    }

    fn take_over(&mut self, mut dead: Host, survivor: &Host) -> Result<()> {
        self.time("deleting a tenth of the disks", &dead, "rm -r $m/vm-*0")?;
        wait_within("their space is free", LIMIT, || {
            Ok(self.world.json(["info"], &dead.point)?["blocks_freeing"] == 0)
        })?;
        self.agree(&dead, survivor, "the other host's `df` and alarm, once they are freed")?;
        let create = "lunfs disk create $m/last --size 16G --provision thick";
        self.time("a disk of 16 GiB", &dead, create)?;
        dead.kill();
        self.time("a takeover after a killed daemon", survivor, "stat $m/last")?;
        self.world.clear_mount(&dead)
    }

    fn check(&mut self) -> Result<()> {
        let mut check = self.world.lunfs(["check", "--offline"]);
        let (began, mut peak) = (Instant::now(), None);
        let mut child = check.arg(self.world.path("volume.img")).spawn()?;
        let status = loop {
            peak = peak_of(child.id()).or(peak);
            match child.try_wait()? {
                Some(status) => break status,
                None => sleep(Duration::from_millis(20)),
            }
        };
        anyhow::ensure!(status.success(), "`check` ended with {status}");
        self.add("`check`", began.elapsed().as_secs_f64(), peak);
        Ok(())
    }
}
