//! `san-gateways`: lunfs refuses to share a LUN through gateways with separate reservations.
//!
//! Path 1 of each machine leads to the first gateway of `lunfs-array`, and path 2 to the second.

use anyhow::{Context, Result, ensure};
use lunfs_array::AccessState;
use serde_json::Value;

use super::cluster::{self, Cluster};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Machine, Output, Settings, multipath_conf_for_alua};
use crate::vm::kernel::Release;

/// Each refusal must give this reason.
const REASON: &str = "separate reservations";

/// Tries one machine on both gateways, and then a machine on each.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = cluster::own_settings(&params.san, &["--gateways", "active", "--alua"])?;
    let settings = Settings { kernel: Release::Backports, ..settings };
    let cluster = Cluster::blank("san-gateways", &settings)?;
    let (array, first) = (cluster.array()?, cluster.bed.machine(1));
    first.set_multipath_conf(Some(&multipath_conf_for_alua()))?;
    for state in [AccessState::NonOptimized, AccessState::Standby] {
        println!("the second gateway is {state:?}");
        array.set_access(2, state)?;
        ensure_probe_fails(first)?;
        let format = format!("lunfs format --label san --fence reservation {}", first.lun());
        ensure_refused("format", &first.shell().run(&format, COMMAND_LIMIT)?)?;
        let left = array.state()?.registrations;
        ensure!(left.is_empty(), "probe or format has left keys: {left:?}");
    }
    array.set_access(2, AccessState::NonOptimized)?;
    mount_through_each_gateway(&cluster, params)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: "2 probes, 2 formats and 1 mount refused with their reason".into(),
        bound: "all; the mounted machine goes on, clean".into(),
        passed: true,
    })
}

fn ensure_probe_fails(machine: Machine) -> Result<()> {
    let probe = format!("lunfs probe --json {}", machine.lun());
    let Output { code, stdout, stderr, .. } = machine.shell().run(&probe, COMMAND_LIMIT)?;
    let report: Value = serde_json::from_str(&stdout).context(stderr)?;
    println!("probe: {}", report["verdict"]);
    ensure!(code == 1 && report["machines"] == "one", "probe ended with {code}: {stdout}");
    ensure!(stdout.contains(REASON), "probe does not say {REASON:?}: {stdout}");
    Ok(())
}

/// Each machine sees a sound array. Only the first one's heartbeat tells the second otherwise.
fn mount_through_each_gateway(cluster: &Cluster, params: &Params) -> Result<()> {
    let [first, second] = [1, 2].map(|number| cluster.bed.machine(number));
    cluster.bed.on_all(Machine::wait_for_paths)?;
    first.log_out(2)?;
    second.log_out(1)?;
    cluster.format(&params.san)?;
    cluster::mount(first)?;
    cluster::tree(first, "write", params.seed, 1)?;
    ensure_refused("the second mount", &cluster::try_mount(second)?)?;
    cluster::tree(first, "write", params.seed.wrapping_add(1), 1)?;
    cluster::tree(first, "verify", params.seed, 1)?;
    cluster::ensure_no_fence_logged(first)
}

fn ensure_refused(what: &str, Output { code, stderr, .. }: &Output) -> Result<()> {
    println!("{what}: {}", stderr.trim());
    ensure!(*code == 1, "{what} ended with {code} instead of 1");
    ensure!(stderr.contains(REASON), "{what} does not say {REASON:?}");
    Ok(())
}
