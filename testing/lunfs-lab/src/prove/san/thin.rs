//! `san-thin`: a full thin pool pauses the guest that needs space, and no other.
//!
//! Each machine has a guest that overwrites allocated blocks; the first also has one that fills a
//! new disk. The pool runs full and is extended a minute later.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::{self, Cluster};
use super::guest::{self, Guest, Route};
use super::qemu_io;
use crate::prove::{Measurement, Params};
use crate::san::COMMAND_LIMIT;

const ALLOCATED_MB: u64 = 1;
const GROWING_MB: u64 = 256;
const EXTENSION_BYTES: u64 = 1 << 30;
const FULL: Duration = Duration::from_secs(60);

/// Fills and extends the pool.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = cluster::own_settings(&params.san, &["--thin-pool", "1G"])?;
    let cluster = Cluster::mounted_on("san-thin", &params.san, &settings)?;
    let (array, first) = (cluster.array()?, cluster.bed.machine(1));
    let mut guests = guest::start_all(&cluster.bed, ALLOCATED_MB)?;
    let mut growing = Guest::start(first, Route::Export, GROWING_MB)?;
    guests.iter_mut().try_for_each(|it| it.wait_for_writes(qemu_io::places(ALLOCATED_MB)))?;

    array.set_pool_free(0)?;
    cluster::poll("a refused write", || Ok(array.state()?.statistics.pool_refusals > 0))?;
    std::thread::sleep(FULL);
    let paused_at = growing.flushed();
    guest::wait_for_all(&mut guests)?;
    growing.ensure_running()?;
    ensure!(growing.flushed() == paused_at, "the guest that needs space did not pause");
    let status = first.shell().run("lunfs status", COMMAND_LIMIT)?;
    print!("{}", status.stdout);
    ensure!(status.code != 0 && status.stdout.contains("pool"), "`status` does not name the pool");

    array.set_pool_free(EXTENSION_BYTES)?;
    guests.push(growing);
    guest::wait_for_all(&mut guests)?;
    let summary = guest::finish(&cluster.bed, guests)?;
    let refusals = array.state()?.statistics.pool_refusals;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!("{refusals} writes refused; one guest paused, two went on; {summary}"),
        bound: "only the growing guest pauses, no guest error, no fence, clean".into(),
        passed: true,
    })
}
