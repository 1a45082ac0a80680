//! `model` and `model-whole`: explores every order of events on small volumes, using the production
//! decision functions.

use anyhow::{Context, Result};

use super::{Measurement, Params, world};
use crate::shell;

/// Explores the quick cases.
pub fn run(_: &Params) -> Result<Measurement> {
    explore(&[])
}

/// Also explores the cases that take minutes.
pub fn whole(_: &Params) -> Result<Measurement> {
    explore(&["--whole"])
}

/// Runs `lunfs-model`, which fails if a property is violated or an expected violation is not found.
/// Millions of states need an optimised build.
fn explore(arguments: &[&str]) -> Result<Measurement> {
    let model = world::build("lunfs-model", false)?;
    let output =
        shell::output(shell::command(model, arguments.iter().copied()).env("RUST_BACKTRACE", "0"))?;
    println!("{output}");
    let last = output.lines().last().context("lunfs-model printed no summary")?;
    Ok(Measurement {
        measured: last.to_owned(),
        bound: "0 wrong; removing a rule causes a violation".into(),
        passed: last.ends_with(", 0 wrong"),
    })
}
