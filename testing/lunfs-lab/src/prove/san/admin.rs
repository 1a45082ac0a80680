//! `san-admin`: the commands of docs/san.md, and events that a running host must survive.
//!
//! The volume has the calm timing, so that a new login fits into its silence timeout.

use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::cluster::{self, DIR, json};
use super::{Options, lio};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Machine, PATHS};

/// One step, which begins and ends with both machines mounted.
type AdminStep = fn([Machine; 2], u64) -> Result<()>;

const STEPS: [(&str, AdminStep); 7] = [
    ("hosts and info", show),
    ("fence by order", fence),
    ("new sessions", log_in_again),
    ("cleared reservation", clear),
    ("repair beside a paused host", repair),
    ("tune to one machine and back", tune),
    ("trust in the abort", trust),
];

/// Runs all steps.
pub fn run(params: &Params) -> Result<Measurement> {
    let timing = params.san.timing.clone().or(Some("calm".into()));
    let options = Options { timing, ..params.san.with_protected_cache() };
    let count = u32::try_from(STEPS.len())?;
    let hangs = lio::rounds("san-admin", &options, 2, count, |bed, number| {
        let (name, step) = STEPS[number as usize - 1];
        let started = Instant::now();
        step([bed.machine(1), bed.machine(2)], params.seed + 2 * u64::from(number))
            .context(name)?;
        println!("{name}: {:.1} s", started.elapsed().as_secs_f64());
        Ok(())
    })?;
    let measured = format!("{count} steps{hangs}");
    Ok(Measurement { measured, bound: "all as documented, clean".into(), passed: true })
}

fn show([a, _]: [Machine; 2], _: u64) -> Result<()> {
    for target in [DIR, &a.lun()] {
        let (hosts, info) =
            (json(a, &format!("hosts {target}"))?, json(a, &format!("info {target}"))?);
        for host in hosts["hosts"].as_array().context("no hosts")? {
            let paths = host["paths"].as_array().map_or(0, Vec::len);
            ensure!(host["key"].is_string() && paths == PATHS.len(), "{host}");
        }
        for shown in [hosts, info] {
            let array = &shown["reservation"];
            ensure!(shown["fence"] == "persistent reservation", "{shown}");
            ensure!(
                array["machines"][1]["host"] == "m2" && array["unproven"][0].is_string(),
                "{array}"
            );
        }
    }
    Ok(())
}

fn fence([a, b]: [Machine; 2], seed: u64) -> Result<()> {
    let writer = cluster::hold(a, seed)?;
    print!("{}", b.shell().check(&format!("lunfs fence {}", a.name()))?);
    cluster::take_over(b, seed + 1, Instant::now())?;
    cluster::unmount_when_fenced(a, writer)?;
    cluster::mount(a)?;
    cluster::ensure_no_stale_bytes(a, seed + 1)
}

/// New sessions are new paths without a key, on which the queued writes are refused at first.
fn log_in_again([a, b]: [Machine; 2], seed: u64) -> Result<()> {
    let mut writer = cluster::hold(a, seed)?;
    a.shell().check("iscsiadm -m node --logout && iscsiadm -m node --login")?;
    a.wait_for_paths()?;
    cluster::tree(a, "write", seed, 1)?;
    writer.ensure_running()?;
    ensure!(!cluster::events(a, "registered")?.is_empty(), "no path was registered");
    drop(writer);
    cluster::tree(b, "verify", seed, 1)
}

fn clear([a, b]: [Machine; 2], seed: u64) -> Result<()> {
    let key = json(a, &format!("info {DIR}"))?["key"].as_str().context("no key")?.to_owned();
    let clear = format!("sg_persist --out --clear --param-rk={key} {}", a.lun());
    // The first command may only collect a unit attention.
    a.shell().check(&format!("{clear} || {clear}"))?;
    cluster::poll("the renewal of all keys", || {
        let array = json(b, &format!("info {DIR}"))?["reservation"].take();
        let is_complete = |at: usize| array["machines"][at]["paths"][PATHS.len() - 1].is_string();
        Ok(array["state"] != "none" && is_complete(0) && is_complete(1))
    })?;
    ensure!(!cluster::events(b, "reservation_lost")?.is_empty(), "the loss was not logged");
    cluster::tree(a, "write", seed, 1)?;
    cluster::tree(b, "verify", seed, 1)
}

fn repair([a, b]: [Machine; 2], seed: u64) -> Result<()> {
    cluster::unmount(b)?;
    let repair = format!("lunfs check --repair {}", b.lun());
    let refused = b.shell().run(&repair, COMMAND_LIMIT)?;
    ensure!(refused.code == 2 && refused.stderr.contains("has a host"), "{}", refused.stderr);
    let writer = cluster::hold(a, seed)?;
    a.stop()?;
    b.shell().check(&repair)?;
    a.wake()?;
    cluster::unmount_when_fenced(a, writer)?;
    [a, b].into_iter().try_for_each(cluster::mount)
}

fn tune([a, b]: [Machine; 2], seed: u64) -> Result<()> {
    [a, b].into_iter().try_for_each(cluster::unmount)?;
    a.shell().check(&format!("lunfs tune --fence local {}", a.lun()))?;
    cluster::mount(b)?;
    cluster::tree(b, "write", seed, 1)?;
    let refused = cluster::try_mount(a)?;
    ensure!(refused.stderr.contains("tune --fence reservation"), "{}", refused.stderr);
    cluster::unmount(b)?;
    a.shell().check(&format!("lunfs tune --fence reservation {}", a.lun()))?;
    [b, a].into_iter().try_for_each(cluster::mount)?;
    cluster::tree(a, "verify", seed, 1)
}

fn trust([a, b]: [Machine; 2], _: u64) -> Result<()> {
    [a, b].into_iter().try_for_each(cluster::unmount)?;
    let tune = |options: &str| json(a, &format!("tune {options} {}", a.lun()));
    // LIO gets no abort.
    if tune("--timing calm")?["assumptions"]["abort"] != "none" {
        for (options, expected) in [
            ("--timing calm", "tested"),
            ("--abort distrust", "distrusted"),
            ("--fence reservation", "distrusted"),
            ("--abort trust", "trusted"),
            ("--abort test", "tested"),
        ] {
            let tuned = tune(options)?;
            ensure!(tuned["assumptions"]["abort"] == expected, "{options}: {tuned}");
        }
    }
    [a, b].into_iter().try_for_each(cluster::mount)
}
