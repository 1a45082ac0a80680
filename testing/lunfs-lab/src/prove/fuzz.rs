//! `fuzz`: runs every target under libFuzzer.

use anyhow::Result;

use super::{Measurement, Params};
use crate::fuzz::{Run, fuzz, targets};

/// The length of a run, shared by its targets.
pub const MINUTES: u32 = 10;
/// A target with fewer executions in a minute is hardly run.
const EXECUTIONS_MIN: u64 = 100;

/// Runs all targets, or one.
pub fn run(params: &Params) -> Result<Measurement> {
    let sharing = if params.only.is_some() { 1 } else { targets()?.len().max(1) as u64 };
    let seconds = (60 * u64::from(params.minutes.unwrap_or(MINUTES)) / sharing).max(1);
    let minimum = EXECUTIONS_MIN * seconds / 60;
    let runs = fuzz(params.only.as_deref(), seconds, Some(params.seed))?;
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
