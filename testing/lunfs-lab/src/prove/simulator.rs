//! `simulator`: many seeds, each twice, with the same trace and without a finding.

use anyhow::Result;
use xtask::shell;

use super::{Measurement, Params, world};

/// The default of `--rounds`.
pub const SEEDS: u32 = 2000;
/// Seeds run in parallel.
const JOBS: &str = "2";

/// Runs `lunfs-sim`, which fails at the first finding or differing trace, or if a coverage counter
/// stays zero.
pub fn run(params: &Params) -> Result<Measurement> {
    let simulator = world::build("lunfs-sim", false)?;
    let seeds = params.rounds.unwrap_or(SEEDS);
    let mut swarm = shell::command(simulator, ["--twice", "--jobs", JOBS, "--seeds"]);
    shell::run(swarm.arg(seeds.to_string()))?;
    Ok(Measurement {
        measured: format!("{seeds} seeds, each twice the same, 0 findings"),
        bound: "0 findings, 0 differing traces".into(),
        passed: true,
    })
}
