//! `san-paths`: a machine loses one of its two paths. Its metrics and its hooks report the loss and
//! the return, and its mount continues.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster, DIR};
use crate::prove::{Measurement, Params};
use crate::san::Machine;

const CALLS: &str = "/var/log/hook";

/// Cuts and restores a path.
pub fn run(params: &Params) -> Result<Measurement> {
    let cluster = Cluster::mounted("san-paths", &params.san, 1)?;
    let machine = cluster.bed.machine(1);
    machine.shell().check(&format!(
        r#"mkdir -p /etc/lunfs/hooks.d; cd /etc/lunfs/hooks.d; : > {CALLS}
        printf '#!/bin/sh\necho $1 $2 >> {CALLS}\n' > log; chmod 755 . log"#
    ))?;
    wait_for(machine, 2, "")?;
    machine.cut(&[1])?;
    let lost = wait_for(machine, 1, "path lost")?;
    machine.shell().check(&format!("echo written > {DIR}/file; sync {DIR}/file"))?;
    machine.restore(&[1])?;
    let restored = wait_for(machine, 2, "path lost\npath restored")?;
    let locks = metric(machine, "lunfs_io_duration_seconds_count.*compare_and_write")?;
    ensure!(locks > 0, "the array's compare-and-writes are not counted");
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "metrics and hook report the loss after {:.1} s, the return after {:.1} s",
            lost.as_secs_f64(),
            restored.as_secs_f64()
        ),
        bound: "each once".into(),
        passed: true,
    })
}

/// Waits for this number of working paths, and these calls of the hook.
fn wait_for(machine: Machine, up: u64, calls: &str) -> Result<Duration> {
    let began = Instant::now();
    cluster::poll(&format!("{up} paths and the calls {calls:?}"), || {
        let called = machine.shell().check(&format!("cat {CALLS}"))?;
        Ok(called.trim() == calls && metric(machine, "lunfs_paths.*state=.up")? == up)
    })?;
    Ok(began.elapsed())
}

fn metric(machine: Machine, pattern: &str) -> Result<u64> {
    let script = format!("lunfs metrics | awk '/^{pattern}/ {{ print $NF }}'");
    Ok(machine.shell().check(&script)?.trim().parse().unwrap_or(0))
}
