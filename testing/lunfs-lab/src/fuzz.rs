//! `cargo xtask fuzz`: runs the targets of testing/lunfs-fuzz under libFuzzer.
//!
//! The targets are built with coverage instrumentation on the stable compiler, without a sanitizer.
//! This is equivalent to `cargo fuzz run -s none TARGET` but does not need cargo-fuzz.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use clap::Args;
use xtask::{TaskResult, root, shell};

/// Options of `cargo xtask fuzz`.
#[derive(Args)]
pub struct Options {
    /// Target to run [default: all, in sequence]
    target: Option<String>,
    /// Seconds per target
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Random seed [default: libFuzzer's choice]
    #[arg(long)]
    seed: Option<u64>,
}

/// Compiler flags for libFuzzer's coverage instrumentation.
const COVERAGE: &str = "-Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares --cfg fuzzing";
/// An explicit target keeps the flags away from build scripts and procedural macros.
const TARGET_TRIPLE: &str = "x86_64-unknown-linux-gnu";
/// Limits in MiB for one allocation and for the process. The fuzzed volumes have 36 MiB.
const MALLOC_MAX: u64 = 256;
const MEMORY_MAX: u64 = 1024;
/// Timeout per input. The targets also bound their polls and requests.
const INPUT_TIMEOUT_SECONDS: u64 = 60;
/// Maximum input length: more than a block, and than any seed.
const LENGTH_MAX: u64 = 6000;

/// Runs the selected targets; fails if any has a finding.
pub fn run(options: &Options) -> Result<TaskResult> {
    let only = options.target.as_deref();
    let names = targets()?;
    let chosen: Vec<String> =
        names.iter().filter(|name| only.is_none_or(|only| only == *name)).cloned().collect();
    if chosen.is_empty() {
        bail!("no such target; there are: {}", names.join(", "));
    }
    build(only)?;
    let mut result = TaskResult::Passed;
    for name in &chosen {
        if !passes(name, options.seconds, options.seed)? {
            result = TaskResult::Failed;
        }
    }
    Ok(result)
}

/// The names of all targets, sorted.
pub fn targets() -> Result<Vec<String>> {
    let folder = root().join("fuzz/fuzz_targets");
    let mut names = Vec::new();
    for entry in fs::read_dir(&folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        let stem = path.file_stem().context("a file has a name")?;
        names.push(stem.to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn folder() -> PathBuf {
    root().join("target/fuzz-programs")
}

/// Builds one target, or all.
pub fn build(only: Option<&str>) -> Result<()> {
    let mut build = shell::cargo(["build", "--release", "--target", TARGET_TRIPLE]);
    build.arg("--manifest-path").arg(root().join("fuzz/Cargo.toml"));
    build.arg("--target-dir").arg(folder()).env("RUSTFLAGS", COVERAGE);
    match only {
        Some(name) => build.args(["--bin", name]),
        None => build.arg("--bins"),
    };
    shell::run(&mut build)
}

/// Runs one target.
fn passes(name: &str, seconds: u64, seed: Option<u64>) -> Result<bool> {
    let program = folder().join(TARGET_TRIPLE).join("release").join(name);
    let corpus = folder().join("corpus").join(name);
    let findings = folder().join("findings").join(name);
    fs::create_dir_all(&corpus)?;
    fs::create_dir_all(&findings)?;
    let mut fuzz = shell::command(&program, [&corpus]);
    for known in [root().join("testing/lunfs-fuzz/corpus").join(name), seeds(name)?] {
        if known.is_dir() {
            fuzz.arg(known);
        }
    }
    fuzz.arg(format!("-max_total_time={seconds}")).arg(format!("-timeout={INPUT_TIMEOUT_SECONDS}"));
    fuzz.arg(format!("-rss_limit_mb={MEMORY_MAX}")).arg(format!("-malloc_limit_mb={MALLOC_MAX}"));
    fuzz.arg(format!("-max_len={LENGTH_MAX}")).arg("-print_final_stats=1");
    fuzz.arg(format!("-artifact_prefix={}/", findings.display()));
    // libFuzzer takes 32 bits, and draws a seed for 0.
    fuzz.args(seed.map(|seed| format!("-seed={}", seed % u64::from(u32::MAX) + 1)));
    println!("$ {}", shell::line(&fuzz));
    let started = Instant::now();
    let output = fuzz.stdin(Stdio::null()).output().context("cannot start the fuzzer")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let took = started.elapsed().as_secs_f64();
    let failures = u64::from(!output.status.success());
    if failures > 0 {
        report(name, &stderr, &findings);
    }
    let executions = executions(&stderr);
    println!("fuzz {name}: {executions} executions in {took:.0} s, {failures} findings");
    Ok(failures == 0)
}

/// Generates the target's seed corpus and returns its directory.
fn seeds(name: &str) -> Result<PathBuf> {
    let into = folder().join("seeds");
    let mut make = shell::cargo(["run", "--quiet", "--package", "lunfs-fuzz", "--"]);
    shell::run_quietly(make.arg(name).arg("--seeds-into").arg(&into))?;
    Ok(into.join(name))
}

/// Prints the panic from the fuzzer's output and how to reproduce it.
fn report(name: &str, stderr: &str, findings: &Path) {
    let lines: Vec<&str> = stderr.lines().collect();
    let first = lines.iter().position(|line| line.contains("panicked at"));
    let first = first.unwrap_or(lines.len().saturating_sub(30));
    lines[first..].iter().take(40).for_each(|line| println!("  {line}"));
    let findings = findings.display();
    println!("fuzz {name}: reproduce: cargo run -p lunfs-fuzz -- {name} {findings}/crash-...");
    println!("fuzz {name}: once fixed, add the input to testing/lunfs-fuzz/corpus/{name}");
}

/// The number of executions, from the final statistics or else the last progress line.
fn executions(stderr: &str) -> u64 {
    let counted = stderr.lines().rev().find_map(|line| {
        let number = line.strip_prefix("stat::number_of_executed_units:")?;
        number.trim().parse().ok()
    });
    let last = || {
        let line = stderr.lines().rev().find(|line| line.starts_with('#'))?;
        line[1..].split_whitespace().next()?.parse().ok()
    };
    counted.or_else(last).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executions_are_counted_after_a_crash() {
        let whole = "#12\tpulse  cov: 3\nstat::number_of_executed_units: 345\n";
        assert_eq!(executions(whole), 345);
        assert_eq!(executions("#12\tpulse  cov: 3\n#17\tNEW cov: 4\nthread panicked\n"), 17);
        assert_eq!(executions(""), 0);
    }
}
