//! `lunfs probe`: says what an array really does, and for how many machines it is fit.

use std::cell::RefCell;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::location::shown;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_host::array::probe::{self, Finding, Findings, Machines, Verdict};
use lunfs_sys::{Signals, device_name};
use serde::Serialize;

use crate::version;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Block device or image file. One that is in use is only read
    source: PathBuf,
    /// Also run the tests that can disturb the array. On LIO, the COMPARE AND WRITE of this LUN
    /// then stays broken until the target restarts
    #[arg(long)]
    provoke: bool,
    /// Print JSON, with the array's raw answers: the report to send
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The image or device, as named.
        pub source: String,
        /// Of lunfs, with its commit.
        pub version: String,
        /// Release of this machine's kernel.
        pub kernel: String,
        /// Vendor and product; null without reservations.
        pub array: Option<String>,
        /// Identifier of the LUN; null without reservations.
        pub lun: Option<String>,
        /// One line, for people.
        pub verdict: String,
        /// `one`, `several`, or `unknown` if the tests ended early.
        pub machines: String,
        /// For several machines: `compare-and-write` or `intents`.
        pub locking: Option<String>,
        /// A preempted path was seen to be refused.
        pub fence_tested: bool,
        /// Why the LUN was only read.
        pub in_use: Option<String>,
        /// Why the tests ended early.
        pub error: Option<String>,
        /// One for each subject.
        pub findings: Vec<Row>,
        /// An object with the array's raw answers, in hexadecimal.
        pub pages: serde_json::Value,
    }

    /// A finding in the output.
    pub struct Row {
        /// As in reference/arrays.md, with underscores: `race`, `preempt`, `write_cache`.
        pub subject: String,
        /// `ok`, `info` (only read), `skipped`, `warning` or `failed`.
        pub result: String,
        /// For people.
        pub detail: String,
    }
}

/// Probes the source, and prints the findings and the verdict.
pub fn run(options: &Options) -> Result<ExitCode> {
    device_name::remember(&options.source);
    let findings = examine(options).map_err(|e| CouldNotRun(format!("{e:#}")))?;
    let verdict = findings.verdict();
    if options.json {
        out::json(output(options, &findings, &verdict));
    } else {
        print(options, &findings, &verdict);
    }
    Ok(ExitCode::from(match verdict.machines {
        Machines::Several if verdict.is_fence_tested => 0,
        Machines::One => 1,
        Machines::Unknown => 2,
        Machines::Several => 3,
    }))
}

/// The first signal ends the tests and lets the probe clean up; the second ends the process.
fn examine(options: &Options) -> Result<Findings> {
    lunfs_client::long_waits::show();
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    runtime::on_signals(Signals::listen, move || {
        if flag.swap(true, Ordering::Relaxed) {
            errln!("no data was harmed; run the probe again to remove its reservation");
            std::process::exit(2);
        }
        errln!("interrupted; cleaning up after this step");
    })?;
    let is_shown = !options.json || std::io::stderr().is_terminal();
    let last = RefCell::default();
    let on_step = |step: &str| {
        if is_shown && last.replace(step.to_owned()) != step {
            errln!("{step}");
        }
        !is_interrupted.load(Ordering::Relaxed)
    };
    let how = probe::Options { provoke: options.provoke, on_step: &on_step };
    runtime::block_on(async { Ok(probe::run(&options.source, &how).await?) })
}

fn kernel() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim_end().into()
}

fn output(options: &Options, findings: &Findings, verdict: &Verdict) -> Output {
    Output {
        source: shown(&options.source),
        version: version::BOTH.into(),
        kernel: kernel(),
        array: findings.array.clone(),
        lun: findings.lun.clone(),
        verdict: verdict.text.clone(),
        machines: name_of(verdict.machines),
        locking: verdict.locking.map(|locking| locking.name().into()),
        fence_tested: verdict.is_fence_tested,
        in_use: findings.in_use.clone(),
        error: findings.error.clone(),
        findings: findings.list().map(row).collect(),
        pages: out::to_value(&findings.pages),
    }
}

fn row(Finding { subject, result, detail }: &Finding) -> Row {
    Row { subject: name_of(subject), result: name_of(result), detail: detail.clone() }
}

/// The name of an enum's variant in JSON.
fn name_of(variant: impl Serialize) -> String {
    out::to_value(variant).as_str().expect("the variant has no fields").into()
}

fn print(options: &Options, findings: &Findings, verdict: &Verdict) {
    let source = shown(&options.source);
    match findings.lun.as_ref().zip(findings.array.as_ref()) {
        Some((lun, array)) => outln!("{source}: {lun} of {array}"),
        None => outln!("{source}"),
    }
    for Row { subject, result, detail } in findings.list().map(row) {
        outln!("  {:20}{:9}{detail}", subject.replace('_', " "), result.replace('_', " "));
    }
    if let Some(why) = &findings.in_use {
        outln!("only read, because {why}. For the skipped tests, probe an empty LUN of this array");
    }
    if let Some(error) = findings.error.as_ref().filter(|_| verdict.machines == Machines::One) {
        outln!("the tests ended early: {error}");
    }
    if findings.lun.is_some() {
        outln!("for a report to the authors of lunfs or to the vendor, add --json");
    }
    outln!("verdict: {}", verdict.text);
}
