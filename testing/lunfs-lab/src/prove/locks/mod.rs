//! `locks`: file locks across two hosts behave as on a local file system and are released when
//! their host dies.
//!
//! Four processes, two per host, lock, unlock, open and close one file at random. Four more do the
//! same with a local file and must get the same results. Then a host is repeatedly killed while it
//! holds a lock that a process on the other host waits for.

mod process;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, TIMEOUT, format_duration, wait_until};
use process::LockProcess;

/// Random requests per file.
const REQUESTS: u32 = 600;
/// The default of `--rounds`.
pub const ROUNDS: u32 = 10;
/// From the death of a host until others have its locks.
const WAIT_PLANNED: Duration = Duration::from_secs(2);
/// FUSE delivers the release of an open file asynchronously, after `close` returns.
const CLOSE_LAG: Duration = Duration::from_millis(30);
/// Open files per process.
const FILES: u64 = 2;
/// Bytes that are locked.
const BYTES: u64 = 12;

/// Runs the comparison, then the kills.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("locks", params.is_slice)?;
    world.format_image("1G")?;
    let (a, b) = (world.mount("a")?, world.mount("b")?);
    let mut rng = Rng(params.seed | 1);
    let differences = compare(&world, [&a, &b], &mut rng)?;
    world.unmount(a)?;
    let count = params.rounds.unwrap_or(ROUNDS);
    let mut slowest = Duration::ZERO;
    for round in 1..=count {
        let waited = kill_holder(&world, &b, &mut rng).with_context(|| format!("round {round}"))?;
        println!("round {round:2}: host killed, b had its lock after {} ms", waited.as_millis());
        slowest = slowest.max(waited);
    }
    world.unmount(b)?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!(
            "{REQUESTS} requests on two hosts and locally, {differences} differences; {count} \
             hosts killed, longest wait {}",
            format_duration(slowest, WAIT_PLANNED)
        ),
        bound: "0 differences, every lock of a dead host is free".into(),
        passed: differences == 0 && slowest < TIMEOUT,
    })
}

/// Sends the same requests to processes on two hosts and to local ones; counts differing results.
fn compare(world: &World, hosts: [&Host; 2], rng: &mut Rng) -> Result<u32> {
    let (local, name) = (world.path("local"), "file");
    for path in [&local, &hosts[0].point.join(name)] {
        std::fs::write(path, "")?;
    }
    let start = |on: &dyn Fn(usize) -> std::path::PathBuf| -> Result<Vec<LockProcess>> {
        (0..4).map(|number| LockProcess::start(&on(number))).collect()
    };
    let mut on_hosts = start(&|number| hosts[number % 2].point.join(name))?;
    let mut here = start(&|_| local.clone())?;
    let mut differences = 0;
    for number in 0..REQUESTS {
        let index = usize::try_from(rng.below(4))?;
        let request = request(rng);
        let expected = here[index].call(&request)?;
        let found = on_hosts[index].call(&request)?;
        if expected != found {
            println!(
                "DIFFERENT: request {number}, process {index}: {request}: {found}, not {expected}"
            );
            differences += 1;
        }
        if request.starts_with("close") {
            std::thread::sleep(CLOSE_LAG);
        }
    }
    println!("{REQUESTS} requests on two hosts, {differences} different results");
    Ok(differences)
}

fn request(rng: &mut Rng) -> String {
    let file = rng.below(FILES);
    let mode = ["r", "w", "u"][usize::try_from(rng.below(3)).unwrap_or(0)];
    let (a, b) = (rng.below(BYTES), rng.below(BYTES));
    // Length zero locks to the end of the file.
    let (first, len) = (a.min(b), if rng.below(8) == 0 { 0 } else { a.abs_diff(b) + 1 });
    match rng.below(20) {
        0 => format!("close {file}"),
        1..3 => format!("open {file}"),
        3..6 => format!("flock {file} {mode}"),
        6..9 => format!("get {file} {mode} {first} {len}"),
        9..15 => format!("set {file} {mode} {first} {len}"),
        _ => format!("ofd {file} {mode} {first} {len}"),
    }
}

/// Kills a host that holds a lock which `b` waits for; returns the time until it is granted.
fn kill_holder(world: &World, b: &Host, rng: &mut Rng) -> Result<Duration> {
    let mut a = world.mount("a")?;
    let name = "waited-for";
    std::fs::write(a.point.join(name), "")?;
    let mut holder = LockProcess::start(&a.point.join(name))?;
    let mut waiter = LockProcess::start(&b.point.join(name))?;
    for (process, call) in [(&mut holder, "set"), (&mut waiter, "wait")] {
        ensure!(process.call("open 0")? == "ok", "cannot open the file");
        process.send(&format!("{call} 0 w 0 0"))?;
        if call == "set" {
            ensure!(process.receive()? == "ok", "the file is already locked");
        }
    }
    std::thread::sleep(Duration::from_millis(300 + rng.below(500)));
    ensure!(is_refused(&b.point.join(name))?, "a conflicting lock was granted");
    let began = Instant::now();
    a.kill();
    let reply = waiter.receive()?;
    let waited = began.elapsed();
    ensure!(reply == "ok", "the waiting process got {reply}");
    drop((holder, waiter));
    world.clear_mount(&a)?;
    wait_until("release of the locks", || Ok(!is_refused(&b.point.join(name))?))?;
    Ok(waited)
}

/// Whether a new process is refused an `fcntl` lock on the whole file.
fn is_refused(path: &Path) -> Result<bool> {
    let mut process = LockProcess::start(path)?;
    ensure!(process.call("open 0")? == "ok", "cannot open the file");
    // Also check that `flock` does not conflict with `fcntl` locks.
    let flock =
        shell::command("flock", ["--nonblock", "--exclusive"]).arg(path).arg("true").status();
    ensure!(flock.context("flock(1)")?.success(), "flock(1) sees locks of fcntl");
    Ok(process.call("set 0 w 0 0")? != "ok")
}
