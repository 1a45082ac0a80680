//! `demo`: the demonstration from the README succeeds.

use anyhow::{Result, bail};
use xtask::shell;

use super::{Measurement, Params, world};

/// Runs `lunfs demo` and checks its output.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = world::build("lunfs", params.is_slice)?;
    let text = shell::output(&mut shell::command(binary, ["demo"]))?;
    println!("{text}");
    for needed in ["sha256", "kill", "replay", "backup restore", "check", "next"] {
        if !text.contains(needed) {
            bail!("the demo does not mention {needed:?}");
        }
    }
    Ok(Measurement {
        measured: "the demo succeeded".into(),
        bound: "exit code 0".into(),
        passed: true,
    })
}
