//! The load of this machine.

use std::fs;

use anyhow::{Context, Result};
use lunfs_rules::ha::records::Report;

/// Fills in memory and pressure. `promised`: the memory of the workloads, which a guest that has
/// just started does not use yet.
pub fn measure(report: &mut Report, promised: u64) -> Result<()> {
    let memory = fs::read_to_string("/proc/meminfo")?;
    let bytes = |key| Some(number_after(&memory, key)? as u64 * 1024);
    let (total, available) = bytes("MemTotal:").zip(bytes("MemAvailable:")).context("no memory")?;
    (report.memory, report.free) = (total, available.min(total.saturating_sub(promised)));
    report.pressure = (pressure().unwrap_or(0.0) * 1000.0) as u64;
    Ok(())
}

/// The share of time in which tasks waited. Without pressure stall information, the share of the
/// load that exceeds the processors.
fn pressure() -> Option<f64> {
    if let Ok(stalls) = fs::read_to_string("/proc/pressure/cpu") {
        return Some(number_after(&stalls, "avg60=")? / 100.0);
    }
    let load = number_after(&fs::read_to_string("/proc/loadavg").ok()?, "")?;
    let processors = std::thread::available_parallelism().ok()?.get() as f64;
    Some(1.0 - processors / load.max(processors))
}

fn number_after(text: &str, key: &str) -> Option<f64> {
    let (_, rest) = text.split_once(key)?;
    rest.split_whitespace().next()?.parse().ok()
}
