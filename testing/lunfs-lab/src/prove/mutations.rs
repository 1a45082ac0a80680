//! `mutations`: a sample of generated mutations has no finding.

use anyhow::Result;
use xtask::shell;

use super::{Measurement, Params};

/// Arguments of `cargo xtask mutants`.
const WHOLE: &str = "--sample 320 --seed 1 --slowest 3";
/// A subset of the same sample, without the slower checks.
const SAMPLE: &str = "--sample 30 --seed 1 --slowest 1 --seeds 40";

/// Runs `cargo xtask mutants`, which lists the survivors.
pub fn run(params: &Params) -> Result<Measurement> {
    let arguments = if params.is_whole { WHOLE } else { SAMPLE };
    let mut mutants = shell::command(crate::own_program(), ["mutants", "--jobs", "2"]);
    let output = mutants.args(arguments.split(' ')).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}{}", String::from_utf8_lossy(&output.stderr));
    Ok(Measurement {
        measured: report.lines().last().unwrap_or_default().to_owned(),
        bound: "no stale annotation, and no survivor in judged code".to_owned(),
        passed: output.status.success(),
    })
}
