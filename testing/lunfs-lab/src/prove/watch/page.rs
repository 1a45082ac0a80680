//! `ui`: the page of `lunfs ui` in headless Chromium. It leaves its pictures in `target/prove`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use xtask::{root, shell};

use super::browser::Browser;
use super::{Load, MIB, create_disks, lunfs_in, serve};
use crate::prove::world::{Host, World, in_memory};
use crate::prove::writer::Rng;
use crate::prove::{Measurement, Params, median, wait_until};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 10;
const DEFINED: &str = "/etc/libvirt/qemu";
const RUNNING: &str = "/run/libvirt/qemu";
/// Seconds.
const SHOWN_WITHIN: f64 = 3.0;
/// Markup, a right-to-left override, and a byte that is not UTF-8; and how that must be shown.
const HOSTILE: &[u8] = b"<img src=x onerror=alert(1)>\xe2\x80\xae\xff";
const HOSTILE_SHOWN: &str = r"<img src=x onerror=alert(1)>\u202e\xff";
/// Each row of the tree of disks, with its depth.
const TREE: &str = "[...document.querySelectorAll('#disks .branch')].map((row) => \
     '-'.repeat(row.querySelectorAll('i').length) + row.querySelector('bdi').innerText).join(' ')";
const EXPECTED_TREE: &str = "templates/debian.raw -@base --vms/web1.raw --vms/web2.raw \
     vms/archive.raw vms/db.raw -@monday -@tuesday --vms/db-test.raw";

/// Watches the volume from one host, and kills the other one repeatedly.
pub fn run(params: &Params) -> Result<Measurement> {
    // The outcome of backups belongs to the machine.
    in_memory(&["/run/lunfs", "/var/lib/lunfs", "/etc/lunfs", "/run/lunfs-vms"])?;
    in_memory(&["/etc/libvirt", "/run/libvirt"])?;
    let mut world = World::new("ui", params.is_slice)?;
    world.format_image("8G")?;
    let own = world.mount("node1")?;
    create_disks(&world, &own)?;
    let loads = [Load::start(&own, "vms/db.raw", 1)?, Load::start(&own, "vms/web1.raw", 2)?];
    let (server, url) = serve(&world, "ui", &[&own])?;
    let mut browser = Browser::start(&world.path("chromium"))?;
    log_in(&mut browser, &url)?;
    check_disks(&mut browser, &own)?;
    check_backups(&world, &own, &mut browser)?;
    check_replica_and_space(&world, &own, &mut browser)?;
    let guests = check_vms(&world, &own, &mut browser)?;
    let (mut after_kill, mut after_takeover) = (Vec::new(), Vec::new());
    for round in 1..=params.rounds.unwrap_or(ROUNDS) {
        let [kill, takeover] = kill_other_host(&world, &own, &mut browser, round, params.seed)?;
        println!(
            "round {round:2}: shown {kill:.2} s after the kill, {takeover:.2} s after recovery"
        );
        after_kill.push(kill);
        after_takeover.push(takeover);
    }
    take_pictures(&mut browser)?;
    check_many_vms(&own, &mut browser)?;
    drop((loads, guests));
    check_failures(&mut browser, &own)?;
    world.unmount(own)?;
    browser.wait_for("#notices", "Not mounted")?;
    drop(server);
    browser.wait_for("#notices", "lunfs ui does not answer")?;
    drop(browser);
    world.check()?;
    world.done();
    let slowest = |times: &[f64]| times.iter().copied().fold(0.0, f64::max);
    let (usual, lag) = (median(&mut after_kill), slowest(&after_takeover));
    Ok(Measurement {
        measured: format!(
            "{} takeovers shown, median {usual:.2} s after the kill, slowest {:.2} s; at most \
             {lag:.2} s after the recovery",
            after_kill.len(),
            slowest(&after_kill)
        ),
        // A host that needs none of a dead host's locks takes 0.5 to 3 s to notice its death.
        bound: format!("{SHOWN_WITHIN} s for the median, and after each recovery"),
        passed: usual <= SHOWN_WITHIN && lag <= SHOWN_WITHIN,
    })
}

fn log_in(browser: &mut Browser, url: &str) -> Result<()> {
    let (page, _) = url.split_once('#').context("the URL has no token")?;
    browser.set_window(1280, "light")?;
    browser.call("Page.navigate", json!({ "url": format!("{page}#wrong") }))?;
    browser.wait_for("#login", "token")?;
    browser.call("Page.navigate", json!({ "url": url }))?;
    browser.wait_for("#health", "All is well")?;
    ensure!(browser.evaluate("location.href")? == page, "the token stays in the address bar");
    Ok(())
}

fn check_disks(browser: &mut Browser, own: &Host) -> Result<()> {
    browser.wait_for("#users", "vhost-user-blk, 0 clients")?;
    browser.wait_for("#disks", "@tuesday")?;
    let tree = browser.evaluate(TREE)?;
    ensure!(tree == EXPECTED_TREE, "the tree of disks is {tree}");
    let hostile = own.point.join(OsStr::from_bytes(HOSTILE));
    File::create(&hostile)?.set_len(100 * MIB)?;
    browser.wait_for("#disks", HOSTILE_SHOWN)?;
    ensure!(browser.evaluate("document.images.length")? == 1, "a name has become markup");
    fs::remove_file(hostile)?;
    browser.wait_for("#space", "available")?;
    browser.wait_for("#latency", "99 % within").map(drop)
}

fn check_backups(world: &World, own: &Host, browser: &mut Browser) -> Result<()> {
    let repository = world.path("repository");
    let settings = format!("RESTIC_REPOSITORY='{}'\nRESTIC_PASSWORD=prove\n", repository.display());
    fs::write("/etc/lunfs/backup.env", settings)?;
    let back_up = || lunfs_in(world, own, "backup create vms/db.raw --monitor 36h");
    ensure!(back_up().is_err(), "a backup has succeeded without a repository");
    browser.wait_for("#backups", "failed")?;
    browser.wait_for("#notices", "has failed on host node1, and there is no good one")?;
    browser.screenshot(&crate::work_dir("prove")?.join("ui-troubled.png"))?;
    lunfs_in(world, own, "backup init")?;
    back_up()?;
    browser.wait_for("#backups", "last good")?;
    browser.wait_for("#jobs", "is backed up")?;
    browser.wait_for("#health", "All is well").map(drop)
}

fn check_replica_and_space(world: &World, own: &Host, browser: &mut Browser) -> Result<()> {
    lunfs_in(world, own, "send vms/db.raw@monday --output ../stream")?;
    let mut receive = world.lunfs(["receive"]);
    receive.arg(own.point.join("replica.raw")).stdin(File::open(world.path("stream"))?);
    ensure!(receive.status()?.success(), "the stream was not received");
    browser.wait_for("#replicas", "replica.raw")?;
    browser.wait_for("#space", "MiB in snapshots")?;
    File::options().write(true).open(world.path("volume.img"))?.set_len(12 << 30)?;
    browser.wait_for("#space", "Room to grow by 4 GiB").map(drop)
}

/// Writes libvirt's file of a domain with one disk.
fn write_domain(dir: &str, name: &str, disk: &str) -> Result<()> {
    let disk = format!("<disk type='file'><source file='{disk}'/></disk>");
    let xml = format!("<domain><name>{name}</name><devices>{disk}</devices></domain>");
    fs::create_dir_all(dir)?;
    Ok(fs::write(format!("{dir}/{name}.xml"), xml)?)
}

/// Three domains, of which `db` has a backup. Returns the processes that stand for their QEMUs,
/// and that end with their input.
fn check_vms(world: &World, own: &Host, browser: &mut Browser) -> Result<Vec<Child>> {
    let mut guests = Vec::new();
    for (name, export) in [("db", "/run/lunfs-disks"), ("web1", "/run/lunfs-disks"), ("web2", "")] {
        let disk = format!("{export}{}/vms/{name}.raw", own.point.display());
        write_domain(DEFINED, name, &disk)?;
        if export.is_empty() {
            continue;
        }
        write_domain(RUNNING, name, &disk)?;
        let mut sh = shell::command("sh", ["-c", "read line", &format!("guest={name},")]);
        let guest = sh.stdin(Stdio::piped()).spawn()?;
        fs::write(format!("{RUNNING}/{name}.pid"), guest.id().to_string())?;
        guests.push(guest);
    }
    let stand_ins = root().join("crates/lunfs/tests/vms");
    let path = format!("{}:{}", stand_ins.display(), std::env::var("PATH")?);
    let mut backup = world.lunfs(["backup", "create", "--domain", "db", "--monitor", "36h"]);
    shell::output(backup.env("PATH", path).current_dir(world.path("")))?;
    lunfs_in(world, own, "vm list")?;
    browser.wait_for("#vm-count", "2 of 3 running \u{b7} 2 without backup")?;
    browser.wait_for("#vms", "web2.raw bypasses the exports")?;
    Ok(guests)
}

fn check_many_vms(own: &Host, browser: &mut Browser) -> Result<()> {
    for number in 4..=300 {
        let export = if number % 100 == 0 { "" } else { "/run/lunfs-disks" };
        let disk = format!("{export}{}/vms/app{number}.raw", own.point.display());
        write_domain(DEFINED, &format!("app{number:03}"), &disk)?;
    }
    browser.wait_for("#vm-count", "of 300 running")?;
    browser.screenshot(&crate::work_dir("prove")?.join("ui-300-vms.png"))
}

/// Returns the seconds until the page shows the takeover: from the kill, and from its end.
fn kill_other_host(
    world: &World,
    own: &Host,
    browser: &mut Browser,
    round: u32,
    seed: u64,
) -> Result<[f64; 2]> {
    let recovered = || {
        let lines = own.log_lines()?;
        anyhow::Ok(lines.iter().filter(|line| line["fields"]["event"] == "recovered").count())
    };
    let mut other = world.mount("node2")?;
    let _load = Load::start(&other, "vms/web2.raw", seed)?;
    browser.wait_for("[data-host=node2]", "live")?;
    // That takes until its next checkpoint.
    if round == 1 {
        browser.wait_for("#users", "node2")?;
    }
    std::thread::sleep(Duration::from_millis(Rng((seed << 8) + u64::from(round)).below(1000)));
    let killed = other.kill();
    wait_until("the takeover", || Ok(recovered()? == round as usize))?;
    let ended = Instant::now();
    browser.wait_for("[data-host=node2]", "taken over")?;
    browser.wait_for("#notices", "Host node2 was taken over by node1")?;
    let took = [killed, ended].map(|since| since.elapsed().as_secs_f64());
    let users = browser.evaluate("document.getElementById('users').innerText")?;
    ensure!(!users.to_string().contains("node2"), "the dead host still uses a disk");
    browser.wait_for("#events", "dead host recovered")?;
    world.clear_mount(&other)?;
    Ok(took)
}

fn take_pictures(browser: &mut Browser) -> Result<()> {
    browser.wait_for("[data-host=node2]:has(.missed + .missed + .missed)", "")?;
    for (width, scheme) in [(420, "light"), (1280, "dark"), (1280, "light")] {
        browser.set_window(width, scheme)?;
        let fits = browser.evaluate("document.documentElement.scrollWidth <= innerWidth")?;
        ensure!(fits == true, "the page is wider than a window of {width} pixels");
        browser.screenshot(&crate::work_dir("prove")?.join(format!("ui-{width}-{scheme}.png")))?;
    }
    Ok(())
}

fn check_failures(browser: &mut Browser, own: &Host) -> Result<()> {
    own.signal(Signal::STOP);
    let shown = browser.wait_for("#notices", "The daemon of this mount does not answer");
    own.signal(Signal::CONT);
    shown?;
    browser.wait_for("main:not(.stale) [data-host=node1]", "live").map(drop)
}
