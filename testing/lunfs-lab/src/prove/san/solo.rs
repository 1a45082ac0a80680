//! `san-solo`: a short pass over the SAN scenarios in one guest.
//!
//! Three machines share files. One is killed and taken over, another is paused, taken over and
//! woken.

use anyhow::Result;

use super::Options;
use super::cluster::{self, Cluster};
use super::kill::{self, Victim};
use super::wake::{Outage, Round};
use crate::prove::{Measurement, Params, world};
use crate::san::Layout;

const TREE_MB: u64 = 1;
/// Three machines and the array share one emulated CPU.
const TIMING: &str = "calm";

/// Shares files, kills one machine and pauses another.
pub fn run(params: &Params) -> Result<Measurement> {
    let timing = params.san.timing.clone().or(Some(TIMING.into()));
    // An optimised build would take longer than the whole slice.
    let debug = params.is_slice.then(|| world::build("lunfs", true)).transpose()?;
    let lunfs = params.san.lunfs.clone().or(debug);
    let array = if params.san.array.is_nvme() { Layout::NvmeSolo } else { Layout::Solo };
    let options = Options { array, timing, lunfs, ..params.san.clone() };
    let cluster = Cluster::mounted("san-solo", &options, 3)?;
    let [a, b, c] = [1, 2, 3].map(|number| cluster.bed.machine(number));
    let seed = params.seed;

    cluster::tree(c, "write", seed, TREE_MB)?;
    [a, b].into_iter().try_for_each(|reader| cluster::tree(reader, "verify", seed, TREE_MB))?;
    let killed = kill::round([a, b], Victim::Machine, seed + 1, TREE_MB)?;
    let round = Round { outage: Outage::Stop, hold: None, seed: seed + 3 };
    let paused = round.run(&cluster.bed, [b, c])?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "3 machines; takeover {:.1} s after a kill, {:.1} s after a pause; 0 stale bytes",
            killed.as_secs_f64(),
            paused.as_secs_f64()
        ),
        bound: "all synced data, 0 stale bytes, clean".into(),
        passed: true,
    })
}
