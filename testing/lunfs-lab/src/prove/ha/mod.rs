//! Scenarios of `lunfs ha`, on two machines that are mount namespaces.

pub mod habits;
pub mod libvirt;
pub mod machine;
pub mod pool;
pub mod recipes;
pub mod restores;
pub mod sites;
pub mod state;
pub mod tokens;
pub mod vhost;

use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use self::machine::Machine;
use super::wait_until;

/// Between two queries, each of which starts processes.
const PAUSE: Duration = Duration::from_millis(50);

/// Waits until `machine` sees all workloads run, and each on a host that `is_wanted`.
pub fn wait_for_all(machine: &Machine, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Value>> {
    wait_for_all_of(machine, machine::DIR, is_wanted)
}

/// The same for the workloads of the volume at `dir`.
pub fn wait_for_all_of(
    machine: &Machine,
    dir: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<Value>> {
    let query = format!("lunfs ha status --volume {dir} --json || :");
    let mut workloads = Vec::new();
    wait_until("all workloads run", || {
        std::thread::sleep(PAUSE);
        let status: Value = serde_json::from_str(&machine.run(&query)?)?;
        workloads = status["workloads"].as_array().cloned().unwrap_or_default();
        let runs =
            |it: &Value| it["state"] == "running" && it["host"].as_str().is_some_and(&is_wanted);
        Ok(workloads.iter().all(runs))
    })?;
    Ok(workloads)
}
