//! `san-failover`, `san-flap` and `san-outage`: guests live through what fabrics do.
//!
//! A guest writes on each of two machines. After every fault both must go on without an error, and
//! no machine may be fenced.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_array::{AccessState, Failover};

use super::cluster::{self, Cluster};
use super::{guest, median_and_maximum};
use crate::prove::writer::Rng;
use crate::prove::{Measurement, Params};
use crate::san::{PATHS, Settings, multipath_conf_for_alua};
use crate::vm::kernel::Release;

const DISK_MB: u64 = 32;
/// The default of `--rounds` for `san-failover`.
pub const FAILOVERS: u32 = 10;
const FAILOVER_SECONDS: [u64; 2] = [10, 60];
/// The default of `--rounds` for `san-flap`.
pub const FLAPS: u32 = 20;
/// The default of `--minutes` for `san-outage`.
pub const OUTAGE_MINUTES: u32 = 10;
/// After an outage, the second machine's paths return this much later.
const OUTAGE_SPREAD: Duration = Duration::from_secs(20);

/// Moves the LUN between the controllers of `lunfs-array`. Each machine waits for its own time, in
/// odd rounds on the state "transitioning", in even ones without an answer.
pub fn failover(params: &Params) -> Result<Measurement> {
    let settings = cluster::own_settings(&params.san, &["--alua"])?;
    let settings = Settings { kernel: Release::Backports, ..settings };
    let cluster = Cluster::formatted("san-failover", &params.san, &settings)?;
    let conf = multipath_conf_for_alua();
    cluster.bed.on_all(|machine| machine.set_multipath_conf(Some(&conf)))?;
    cluster.bed.machines().try_for_each(cluster::mount)?;
    let (array, mut rng) = (cluster.array()?, Rng(params.seed | 1));
    let rounds = params.rounds.unwrap_or(FAILOVERS);
    endure(cluster, rounds, |cluster, number| {
        let [shortest, longest] = FAILOVER_SECONDS;
        let random = [(); 2].map(|()| shortest + rng.below(longest - shortest + 1));
        let seconds = if number == 1 { FAILOVER_SECONDS } else { random };
        let is_silent = number.is_multiple_of(2);
        array.failover(Failover {
            to: if is_silent { 1 } else { 2 },
            milliseconds: 1000 * seconds[0],
            initiators: [(cluster.bed.machine(2).initiator(), 1000 * seconds[1])].into(),
            silent: is_silent,
            other: if number % 4 < 2 { AccessState::Standby } else { AccessState::NonOptimized },
        })?;
        cluster::poll("the end of the failover", || Ok(!array.state()?.failing_over))?;
        Ok(format!("failover of {seconds:?} s"))
    })
}

/// Pulls one path of one machine, and returns it once the kernel has given it up.
pub fn flap(params: &Params) -> Result<Measurement> {
    let cluster = Cluster::mounted("san-flap", &params.san, 2)?;
    endure(cluster, params.rounds.unwrap_or(FLAPS), |cluster, number| {
        let (machine, path) = (cluster.bed.machine(1), PATHS[number as usize % PATHS.len()]);
        machine.cut(&[path])?;
        machine.wait_for_lost_path()?;
        machine.restore(&[path])?;
        machine.wait_for_paths()?;
        Ok(format!("path {path} pulled and returned"))
    })
}

/// Cuts all paths of all machines.
pub fn outage(params: &Params) -> Result<Measurement> {
    let minutes = params.minutes.unwrap_or(OUTAGE_MINUTES);
    let cluster = Cluster::mounted("san-outage", &params.san.with_protected_cache(), 2)?;
    endure(cluster, params.rounds.unwrap_or(1), |cluster, _| {
        cluster.bed.on_all(|machine| machine.cut(&PATHS))?;
        std::thread::sleep(Duration::from_secs(60) * minutes);
        cluster.bed.machine(1).restore(&PATHS)?;
        std::thread::sleep(OUTAGE_SPREAD);
        cluster.bed.machine(2).restore(&PATHS)?;
        Ok(format!("all paths down for {minutes} min"))
    })
}

/// Runs `fault` with the numbers 1 to `rounds`. It returns what it did, when the fabric is whole.
fn endure(
    cluster: Cluster,
    rounds: u32,
    mut fault: impl FnMut(&Cluster, u32) -> Result<String>,
) -> Result<Measurement> {
    let mut guests = guest::start_all(&cluster.bed, DISK_MB)?;
    let mut delays = Vec::new();
    for number in 1..=rounds {
        let what = fault(&cluster, number).with_context(|| format!("round {number}"))?;
        let ended = Instant::now();
        let resumed = guest::wait_for_all(&mut guests);
        let delay = ended.elapsed();
        let verdict = cluster::ensure_nobody_fenced(&cluster.bed).and(resumed);
        verdict.with_context(|| format!("round {number}, {what}"))?;
        println!("round {number}: {what}; guests wrote {:.1} s later", delay.as_secs_f64());
        delays.push(delay);
    }
    let summary = guest::finish(&cluster.bed, guests)?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!(
            "{rounds} rounds; {summary}; guests wrote again after: {}",
            median_and_maximum(&delays)
        ),
        bound: "no guest error, no fence, clean".into(),
        passed: rounds > 0,
    })
}
