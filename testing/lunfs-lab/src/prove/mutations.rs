//! `mutations`: the core's tests and a short swarm catch a sample of generated mutations.

use anyhow::Result;
use xtask::shell;

use super::{Measurement, Params};

/// Arguments of `cargo xtask mutants`, and the percentage that must be caught.
const WHOLE: (&str, u32) = ("--sample 320 --seed 1 --slowest 3", 95);
/// A subset of the same sample. It skips the slower tests, and a change of the core draws some new
/// mutations, so its bound is lower.
const SAMPLE: (&str, u32) = ("--sample 30 --seed 1 --slowest 1 --seeds 40", 75);

/// Runs `cargo xtask mutants`, which fails below the bound.
pub fn run(params: &Params) -> Result<Measurement> {
    let (arguments, percent) = if params.is_whole { WHOLE } else { SAMPLE };
    let mut mutants =
        shell::command(crate::own_program(), ["mutants", "--jobs", "2", "--at-least"]);
    let output = mutants.arg(percent.to_string()).args(arguments.split(' ')).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}{}", String::from_utf8_lossy(&output.stderr));
    Ok(Measurement {
        measured: report.lines().last().unwrap_or_default().to_owned(),
        bound: format!("{percent} % caught or equivalent"),
        passed: output.status.success(),
    })
}
