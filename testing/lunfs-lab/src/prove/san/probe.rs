//! `san-probe`: `lunfs probe` finds the known faults of targets that other people wrote.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::cluster::{self, Cluster};
use crate::prove::{Measurement, Params};
use crate::san::{self, COMMAND_LIMIT, Layout, Settings};

/// Judges the report on a target.
type Judge = fn(&Value) -> bool;

const TARGETS: [(Layout, Judge); 3] =
    [(Layout::Lio, names_lio), (Layout::Tgt, names_faults_of_tgt), (Layout::Nvme, accepts_nvme)];

/// Probes an empty LUN of each target, or of those that `--only` names.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut verdicts = Vec::new();
    for (layout, judge) in TARGETS {
        let name = san::name(&layout);
        if params.only.as_ref().is_some_and(|only| !name.contains(only)) {
            continue;
        }
        let settings = Settings { layout, is_disguised: true, ..cluster::settings(&params.san, 1) };
        let cluster = Cluster::blank("san-probe", &settings)?;
        let machine = cluster.bed.machine(1);
        let probe = format!("lunfs probe --json {}", machine.lun());
        let output = machine.shell().run(&probe, COMMAND_LIMIT)?;
        let report: Value = serde_json::from_str(&output.stdout).context(output.stderr)?;
        findings(&report).for_each(|finding| println!("{finding}"));
        ensure!(judge(&report), "wrong report on {name}: {}", report["verdict"]);
        ensure!(layout != Layout::Lio || output.code == 0, "exit code {} on LIO", output.code);
        verdicts.push(format!("{name}: {}", report["verdict"]));
        cluster.discard()?;
    }
    Ok(Measurement {
        measured: verdicts.join("; "),
        bound: "LIO named as such and passed, tgt's two faults, NVMe with intents".into(),
        passed: !verdicts.is_empty(),
    })
}

fn names_lio(report: &Value) -> bool {
    let has = |text: &Value, part| text.as_str().is_some_and(|text| text.contains(part));
    let is_disguised = has(&report["array"], "TrueNAS") && has(&report["lun"], "6589cfc");
    let is_named = has(&finding(report, "firmware")["detail"], "LIO");
    is_disguised && is_named && report["locking"] == "intents" && report["fence_tested"] == true
}

fn names_faults_of_tgt(report: &Value) -> bool {
    let is_fault =
        |subject| matches!(finding(report, subject)["result"].as_str(), Some("warning" | "failed"));
    is_fault("compare_and_write") && is_fault("unregistered_unmap") && report["machines"] == "one"
}

fn accepts_nvme(report: &Value) -> bool {
    report["machines"] == "several" && report["locking"] == "intents"
}

fn findings(report: &Value) -> impl Iterator<Item = &Value> {
    report["findings"].as_array().into_iter().flatten()
}

fn finding<'a>(report: &'a Value, subject: &str) -> &'a Value {
    findings(report).find(|finding| finding["subject"] == subject).unwrap_or(&Value::Null)
}
