//! The metrics that show the diagnosis: its VMs, its problems, and what is expected.

use std::collections::BTreeMap;

use lunfs_api::watchlist::{Routine, Subject};
use lunfs_health::{Diagnosis, ExpectedRow, VmRow};

use super::family::Kind::Gauge;
use super::family::{Family, Sample};

/// The value of a gauge, if it has one.
type Value = fn(&ExpectedRow) -> Option<u64>;

/// Before the first success there is no age, unless that is a problem.
const LAST_GOOD: Value =
    |row| row.last_good_ms.or(row.is_problem().then_some(0)).map(|ms| ms / 1000);
const AGE_LIMIT: Value = |row| Some(row.age_max_ms / 1000);
const FAILED: Value = |row| Some(row.error.is_some().into());

fn gauge(name: &'static str, help: &'static str, samples: Vec<Sample>) -> Family {
    Family { name, kind: Gauge, help, samples }
}

/// All of them.
pub fn families(diagnosis: &Diagnosis) -> Vec<Family> {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for (point, problem) in diagnosis.problems() {
        *counts.entry((point, problem.code, problem.level.name())).or_default() += 1;
    }
    let problems = counts.into_iter().map(|((point, code, level), count)| {
        Sample::count(count).with("mountpoint", point).with("code", code).with("level", level)
    });
    let expected = |value| of_expected(diagnosis, value);
    let vms = diagnosis.vms().vms;
    vec![
        gauge(
            "lunfs_vm_protected",
            "1 if the VM is under HA, or its backup or its replica is expected.",
            vms.iter().filter(|vm| vm.site.is_none()).flat_map(protections).collect(),
        ),
        gauge(
            "lunfs_vm_elsewhere",
            "1 if the VM lives at another site.",
            vms.iter().map(|vm| of_vm(vm, vm.site.is_some().into())).collect(),
        ),
        gauge(
            "lunfs_vm_attention",
            "The remarks that `lunfs vm list` has on the VM.",
            vms.iter().map(|vm| of_vm(vm, vm.attention.len() as u64)).collect(),
        ),
        gauge("lunfs_problem", "The problems that `lunfs status` reports.", problems.collect()),
        gauge(
            "lunfs_expected_last_good_time_seconds",
            "The time of the data of the last good backup, replica or scrub; 0 if there is none.",
            expected(LAST_GOOD),
        ),
        gauge(
            "lunfs_expected_age_limit_seconds",
            "The age above which it is overdue.",
            expected(AGE_LIMIT),
        ),
        gauge(
            "lunfs_backup_last_good_time_seconds",
            "When the last good backup began; 0 if none has.",
            of_backups(diagnosis, LAST_GOOD, u64::min),
        ),
        gauge(
            "lunfs_backup_age_limit_seconds",
            "The age above which it is overdue.",
            of_backups(diagnosis, AGE_LIMIT, u64::max),
        ),
        gauge(
            "lunfs_backup_failed",
            "1 if its last attempt has failed.",
            of_backups(diagnosis, FAILED, u64::max),
        ),
    ]
}

/// Machines may have VMs of one name.
fn of_vm(vm: &VmRow, value: u64) -> Sample {
    Sample::count(value).with("vm", &vm.name).with("uuid", vm.uuid.as_deref().unwrap_or_default())
}

fn protections(vm: &VmRow) -> [Sample; 3] {
    [("ha", vm.ha), ("backup", vm.has_backup), ("replica", vm.has_replica)]
        .map(|(by, is_protected)| of_vm(vm, is_protected.into()).with("by", by))
}

fn of_expected(diagnosis: &Diagnosis, value: Value) -> Vec<Sample> {
    let mut values = BTreeMap::new();
    for report in &diagnosis.reports {
        for row in &report.expected {
            let Subject { kind, name, target, .. } = &row.subject;
            values.extend(
                value(row).map(|value| ((&report.point, kind.as_str(), name, target), value)),
            );
        }
    }
    let samples = values.into_iter().map(|((point, kind, name, target), value)| {
        let sample = Sample::count(value).with("mountpoint", point).with("kind", kind);
        sample.with("name", name).with("target", target)
    });
    samples.collect()
}

/// One sample for each name, whose repositories and mounts `join` combines.
fn of_backups(diagnosis: &Diagnosis, value: Value, join: fn(u64, u64) -> u64) -> Vec<Sample> {
    let rows = diagnosis.reports.iter().flat_map(|report| &report.expected);
    let mut values = BTreeMap::new();
    for row in rows.filter(|row| row.subject.kind == Routine::Backup) {
        let Some(new) = value(row) else { continue };
        values.entry(&row.subject.name).and_modify(|old| *old = join(*old, new)).or_insert(new);
    }
    values.into_iter().map(|(name, value)| Sample::count(value).with("backup", name)).collect()
}
