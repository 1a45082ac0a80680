//! `enumerate`: operations, crashed at every write, and their recoveries crashed as well.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use xtask::shell;

use super::{Measurement, Params, world};

/// Arguments for the default run: single operations with their recoveries, then pairs.
const SAMPLE: &[&[&str]] =
    &[&["enumerate", "--every", "3"], &["enumerate", "--pairs", "--every", "379"]];
/// Arguments for all cases, or all that `--only` selects.
const WHOLE: &[&[&str]] = &[&["enumerate"], &["enumerate", "--pairs"]];

/// Runs `lunfs-sim enumerate`, which fails at the first violation.
pub fn run(params: &Params) -> Result<Measurement> {
    let simulator = world::build("lunfs-sim", false)?;
    let mut counted = Vec::new();
    let runs = match params {
        Params { is_whole: false, only: None, .. } => SAMPLE,
        _ => WHOLE,
    };
    for arguments in runs {
        let mut command = shell::command(&simulator, arguments.iter().copied());
        if let Some(only) = &params.only {
            command.args(["--only", only]);
        }
        println!("$ {}", shell::line(&command));
        let mut child = command.stdout(Stdio::piped()).spawn().context("cannot start lunfs-sim")?;
        let stdout = child.stdout.take().context("stdout is piped")?;
        for line in BufReader::new(stdout).lines() {
            let line = line?;
            println!("{line}");
            counted.extend(line.strip_prefix("states counted: ").map(str::to_owned));
        }
        if !child.wait()?.success() {
            bail!("the enumeration found a violation: see above");
        }
    }
    Ok(Measurement {
        measured: counted.join("; "),
        bound: "0 findings in all states".into(),
        passed: counted.iter().all(|line| line.contains(" 0 findings")),
    })
}
