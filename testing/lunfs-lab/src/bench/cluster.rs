//! What each host of a large cluster costs the LUN, and how fast locks and workloads move in it.

use std::fs;
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_harness::{process, try_wait_until, wait_within};
use serde_json::Value;
use xtask::shell;

use super::Binary;
use crate::prove::median;
use crate::prove::world::{Host, World, in_memory};

/// After a change of the hosts, until agents and daemons are calm again.
const SETTLE: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);

/// Options of `cargo xtask bench cluster`.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    binary: Binary,
    /// Sizes of the cluster
    #[arg(long, value_delimiter = ',', default_value = "4,16,48")]
    hosts: Vec<usize>,
    /// Logical blocks in bytes
    #[arg(long, value_delimiter = ',', default_value = "512,4096")]
    blocks: Vec<u32>,
    /// Length of each count
    #[arg(long, default_value_t = 20)]
    seconds: u32,
}

/// Prints the table.
pub fn run(options: &Options) -> Result<()> {
    in_memory(&["/run/lunfs", "/var/lib/lunfs"])?;
    let mut rows = Vec::new();
    for block in &options.blocks {
        for count in &options.hosts {
            let mut cluster = Cluster::new(&options.binary, *block, *count)?;
            let row = cluster.measure(options.seconds)?;
            cluster.end()?;
            rows.push(format!("| {count} | {block} | {row} |"));
            println!("{}", rows[rows.len() - 1]);
        }
    }
    println!(
        "\ncommands / MiB a second of one host\n\n| hosts | block | idle | a deletion a second | \
         agents | agents and deletions | lock hand-over, ms | failover, s |\n\
         |--:|--:|--:|--:|--:|--:|--:|--:|\n{}",
        rows.join("\n")
    );
    Ok(())
}

struct Cluster {
    hosts: Vec<Host>,
    /// The guard, and the agents in the order of their hosts.
    services: Vec<Service>,
    world: World,
}

impl Cluster {
    fn new(binary: &Binary, block: u32, count: usize) -> Result<Cluster> {
        let world = binary.world("bench-cluster")?;
        let format = ["format", "--size", "8G", "--logical-block", &block.to_string()];
        shell::output(world.lunfs(format).arg(world.path("volume.img")))?;
        let hosts = (0..count).map(|n| world.mount(&format!("h{n}"))).collect::<Result<_>>()?;
        Ok(Cluster { hosts, services: Vec::new(), world })
    }

    fn measure(&mut self, seconds: u32) -> Result<String> {
        sleep(SETTLE / 4);
        let (idle, deleting) = (self.cost(seconds, false)?, self.cost(seconds, true)?);
        let hand_over = self.hand_over()?;
        self.start_agents()?;
        sleep(SETTLE);
        let (agents, both) = (self.cost(seconds, false)?, self.cost(seconds, true)?);
        let failover = self.failover()?;
        Ok(format!("{idle} | {deleting} | {agents} | {both} | {hand_over:.0} | {failover:.1}"))
    }

    /// The commands and bytes of all hosts so far, and the time of that.
    fn totals(&self) -> Result<([f64; 2], Instant)> {
        let (began, points) = (Instant::now(), self.hosts.iter().map(|host| &host.point));
        let text = shell::output(self.world.lunfs(["metrics", "--json"]).args(points))?;
        let all: Value = serde_json::from_str(&text)?;
        let rows = all["metrics"].as_array().context("no metrics")?;
        let sum = |name| {
            rows.iter().filter(|it| it["name"] == name).filter_map(|it| it["value"].as_f64()).sum()
        };
        let sums = ["lunfs_io_duration_seconds_count", "lunfs_io_bytes_total"].map(sum);
        Ok((sums, began + began.elapsed() / 2))
    }

    fn cost(&self, seconds: u32, deletes: bool) -> Result<String> {
        let (before, began) = self.totals()?;
        for second in 1..=seconds {
            if deletes {
                fs::write(self.hosts[0].path("f"), "f")?;
                fs::remove_file(self.hosts[0].path("f"))?;
            }
            sleep((began + SECOND * second).saturating_duration_since(Instant::now()));
        }
        let (after, ended) = self.totals()?;
        let each = (ended - began).as_secs_f64() * self.hosts.len() as f64;
        let [commands, bytes] = [0, 1].map(|n| (after[n] - before[n]) / each);
        Ok(format!("{commands:.0} / {:.2}", bytes / f64::from(1 << 20)))
    }

    /// The median milliseconds of an append, if two hosts take turns ten times a second.
    fn hand_over(&self) -> Result<f64> {
        let mut times = Vec::new();
        for round in 0..40 {
            let (path, began) = (self.hosts[round % 2].path("turns"), Instant::now());
            let mut file = fs::File::options().create(true).append(true).open(path)?;
            std::io::Write::write_all(&mut file, b"x")?;
            times.push(began.elapsed().as_secs_f64() * 1000.0);
            sleep(SECOND / 10);
        }
        Ok(median(&mut times))
    }

    fn start_agents(&mut self) -> Result<()> {
        let mut guard = self.world.lunfs(["guard", "--watchdog", "none"]);
        self.services.push(Service(process::start_group(guard.stderr(Stdio::null()))?));
        sleep(SECOND);
        for host in &self.hosts {
            let mut agent = self.world.lunfs(["ha", "agent", "--volume"]);
            let agent = agent.arg(&host.point).stderr(Stdio::null());
            self.services.push(Service(process::start_group(agent)?));
        }
        let machines = || Ok(self.ha_status()?["machines"].as_array().map_or(0, Vec::len));
        let have_reported = || machines().map(|count| count == self.hosts.len());
        wait_within("all agents report", SECOND * 300, have_reported).map(drop)
    }

    /// Its exit code only tells of warnings.
    fn ha_status(&self) -> Result<Value> {
        let mut status = self.world.lunfs(["ha", "status", "--json", "--volume"]);
        Ok(serde_json::from_slice(&status.arg(&self.hosts[0].point).output()?.stdout)?)
    }

    /// The seconds from the death of a host and its agent until its command runs elsewhere.
    fn failover(&mut self) -> Result<f64> {
        let (starts, first) = (self.world.path("starts"), &self.hosts[0].point);
        let mut add = self.world.lunfs(["ha", "add", "job", "--volume"]);
        let job = ["--", "sh", "-c", "echo >>$0; exec sleep 600"];
        shell::output(add.arg(first).args(job).arg(&starts))?;
        let count = || fs::read(&starts).unwrap_or_default().len();
        try_wait_until("the command starts", || Ok(count() == 1))?;
        sleep(SETTLE);
        let status = self.ha_status()?;
        let runs = |host: &Host| status["workloads"][0]["host"] == host.name.as_str();
        let index = self.hosts.iter().position(runs).context("the command has no host")?;
        let mut victim = self.hosts.remove(index);
        drop(self.services.remove(index + 1));
        let killed = victim.kill();
        try_wait_until("the command restarts", || Ok(count() == 2))?;
        let seconds = killed.elapsed().as_secs_f64();
        self.world.clear_mount(&victim)?;
        let mut stop = self.world.lunfs(["ha", "stop", "job", "--volume"]);
        shell::output(stop.arg(&self.hosts[0].point)).map(|_| seconds)
    }

    fn end(mut self) -> Result<()> {
        self.services.drain(..).rev().for_each(drop);
        for host in std::mem::take(&mut self.hosts) {
            self.world.unmount(host)?;
        }
        self.world.check()?;
        self.world.done();
        Ok(())
    }
}

/// A process that is killed on drop.
struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        process::kill_group(&mut self.0);
    }
}
