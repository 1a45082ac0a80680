//! Scenarios of `lunfs ha`, on two machines that are mount namespaces.

pub mod habits;
pub mod libvirt;
pub mod machine;
pub mod tokens;

use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use self::machine::Machine;
use super::wait_until;

/// Between two queries, each of which starts processes.
const PAUSE: Duration = Duration::from_millis(50);

/// Waits until `machine` sees all workloads run, and each on a host that `is_wanted`.
fn wait_for_all(machine: &Machine, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Value>> {
    let mut workloads = Vec::new();
    wait_until("all workloads run", || {
        std::thread::sleep(PAUSE);
        let status: Value = serde_json::from_str(&machine.run("lunfs ha status --json || :")?)?;
        workloads = status["workloads"].as_array().cloned().unwrap_or_default();
        let runs =
            |it: &Value| it["state"] == "running" && it["host"].as_str().is_some_and(&is_wanted);
        Ok(workloads.iter().all(runs))
    })?;
    Ok(workloads)
}
