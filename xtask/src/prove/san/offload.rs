//! `san-offload`: LIO copies a disk and zeroes another, with little on the wire.

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster, DIR};
use crate::prove::{Measurement, Params};
use crate::san::{Layout, Machine};

const BYTES: u64 = 256 << 20;
/// LIO refuses a copy into a reserved LUN, unless it ignores reservations.
const ENFORCEMENT: &str = "/sys/kernel/config/target/core/iblock_0/lun/attrib/emulate_pr";

/// The bytes that a machine has sent and received.
fn traffic(machine: Machine) -> Result<u64> {
    let counts = machine.shell().check("cat /sys/class/net/e*/statistics/[rt]x_bytes")?;
    counts.lines().map(|count| Ok(count.trim().parse::<u64>()?)).sum()
}

/// Runs a command, and returns its output and its traffic in percent of the disk.
fn measure(machine: Machine, command: &str) -> Result<(String, f64)> {
    let before = traffic(machine)?;
    let output = machine.shell().check(&format!("lunfs disk {command} --offload 2>&1"))?;
    print!("{output}");
    Ok((output, (traffic(machine)? - before) as f64 * 100.0 / BYTES as f64))
}

/// Zeroes, copies without reservations, and falls back with them.
pub fn run(params: &Params) -> Result<Measurement> {
    ensure!(params.san.array == Layout::Lio, "this scenario needs --array lio");
    let cluster = Cluster::mounted("san-offload", &params.san, 1)?;
    let (machine, array) = (cluster.bed.machine(1), cluster.bed.array_guest()?);
    let (_, zeroes) = measure(machine, &format!("create {DIR}/a --size {BYTES} --format eager"))?;
    machine.shell().check(&format!(
        "cd {DIR}; dd if=/dev/urandom of=/tmp/part bs=1021k count=1 2>/dev/null
        for n in $(seq 256); do cat /tmp/part; done | dd of=a bs=1M conv=notrunc,fsync 2>/dev/null
        lunfs disk create small --size 8M; cat /tmp/part 1<>small"
    ))?;
    let (reserved, _) = measure(machine, &format!("copy {DIR}/small {DIR}/same"))?;
    array.check(&format!("echo 0 >{ENFORCEMENT}"))?;
    let copied = measure(machine, &format!("copy {DIR}/a {DIR}/b"));
    array.check(&format!("echo 1 >{ENFORCEMENT}"))?;
    let (_, copy) = copied?;
    machine.shell().check(&format!("cd {DIR}; cmp a b; cmp small same; lunfs rm b"))?;
    cluster::ensure_nobody_fenced(&cluster.bed)?;
    cluster.finish()?;
    let how = if reserved.contains("did not copy") { "by the machine" } else { "by the array" };
    Ok(Measurement {
        measured: format!(
            "on the wire: {copy:.2} % of a copy, {zeroes:.2} % of zeroes; under a reservation {how}"
        ),
        bound: "equal copies, under 1 % on the wire".into(),
        passed: copy < 1.0,
    })
}
