//! `san-offload`: LIO copies a disk and zeroes another, with little on the wire.

use std::time::Instant;

use anyhow::Result;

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

/// Runs a command. Returns its output, and its traffic in percent of the disk: all of it, and
/// without that of the idle mount, whose heartbeats count for much on so slow a machine.
fn measure(machine: Machine, command: &str) -> Result<(String, [f64; 2])> {
    let (before, began) = (traffic(machine)?, Instant::now());
    let output = machine.shell().check(&format!("lunfs disk {command} --offload 2>&1"))?;
    print!("{output}");
    let (after, time) = (traffic(machine)?, began.elapsed());
    std::thread::sleep(time);
    let (busy, idle) = (after - before, traffic(machine)? - after);
    Ok((output, [busy, busy.saturating_sub(idle)].map(|it| it as f64 * 100.0 / BYTES as f64)))
}

/// Zeroes, copies without reservations, and falls back with them.
pub fn run(params: &Params) -> Result<Measurement> {
    let options = super::Options { array: Layout::Lio, ..params.san.clone() };
    let cluster = Cluster::mounted("san-offload", &options, 1)?;
    let (machine, array) = (cluster.bed.machine(1), cluster.bed.array_guest()?);
    let (_, [_, zeroes]) =
        measure(machine, &format!("create {DIR}/a --size {BYTES} --provision eager"))?;
    machine.shell().check(&format!(
        "cd {DIR}; dd if=/dev/urandom of=/tmp/part bs=1021k count=1 2>/dev/null
        for at in $(seq 0 15 255); do
            dd if=/tmp/part of=a bs=1M seek=$at conv=notrunc,fsync 2>/dev/null
        done
        lunfs disk create small --size 8M; cat /tmp/part 1<>small"
    ))?;
    let (reserved, _) = measure(machine, &format!("copy {DIR}/small {DIR}/same"))?;
    array.check(&format!("echo 0 >{ENFORCEMENT}"))?;
    let copied = measure(machine, &format!("copy {DIR}/a {DIR}/b"));
    array.check(&format!("echo 1 >{ENFORCEMENT}"))?;
    let (_, [all, copy]) = copied?;
    machine.shell().check(&format!(
        "cd {DIR}; sum() {{ dd if=$1 bs=1M 2>/dev/null | md5sum | cut \
         -c-32; }}; cmp small same; [ $(sum a) = $(sum b) ]; lunfs rm b"
    ))?;
    cluster::ensure_nobody_fenced(&cluster.bed)?;
    cluster.finish()?;
    let how = if reserved.contains("did not copy") { "by the machine" } else { "by the array" };
    Ok(Measurement {
        measured: format!(
            "on the wire beyond the idle mount: {copy:.2} % of a copy ({all:.2} % in all), \
             {zeroes:.2} % of zeroes; under a reservation {how}"
        ),
        bound: "equal copies, under 1 % on the wire".into(),
        passed: copy < 1.0,
    })
}
