//! `fuzz`: runs every target under libFuzzer. A slice instead feeds seeds and random inputs to the
//! binary that the tests have already built.

use anyhow::Result;

use super::{Measurement, Params, world};
use crate::fuzz::{Run, fuzz, targets};
use crate::shell;

/// The length of a run, shared by its targets.
pub const MINUTES: u32 = 10;
/// Limits per target in a slice: random inputs and seconds.
const SLICE: (u64, u64) = (5000, 15);
/// A target with fewer executions in a minute is hardly run.
const EXECUTIONS_MIN: u64 = 100;

/// Runs all targets, or one.
pub fn run(params: &Params) -> Result<Measurement> {
    if params.is_slice {
        return run_random(params.seed);
    }
    let sharing = if params.only.is_some() { 1 } else { targets()?.len().max(1) as u64 };
    let seconds = (60 * u64::from(params.minutes.unwrap_or(MINUTES)) / sharing).max(1);
    let minimum = EXECUTIONS_MIN * seconds / 60;
    let runs = fuzz(params.only.as_deref(), seconds)?;
    let executions: u64 = runs.iter().map(|run| run.executions).sum();
    let findings: u64 = runs.iter().map(|run| run.findings).sum();
    let is_idle = |run: &&Run| run.executions < minimum;
    let idle = runs.iter().filter(is_idle).count();
    let targets = runs.len();
    Ok(Measurement {
        measured: format!(
            "{executions} executions of {targets} targets, {findings} findings, {idle} hardly run"
        ),
        bound: format!("0 findings, {minimum} executions of each"),
        passed: findings == 0 && idle == 0,
    })
}

/// Fails at the first finding, which is printed with a command to reproduce it.
fn run_random(seed: u64) -> Result<Measurement> {
    let (inputs, seconds) = SLICE;
    let mut fuzz =
        shell::command(world::build("lunfs-fuzz", true)?, [format!("--inputs={inputs}")]);
    fuzz.arg(format!("--seconds={seconds}"));
    // Inputs are numbered consecutively from this value.
    shell::run(fuzz.arg(format!("--from={}", seed >> 1)))?;
    Ok(Measurement {
        measured: format!("seeds and up to {inputs} random inputs per target, 0 findings"),
        bound: "0 findings".into(),
        passed: true,
    })
}
