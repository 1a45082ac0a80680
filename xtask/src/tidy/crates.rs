//! Rules for manifests: allowed dependencies between crates, and shared workspace lints.

use super::{File, Finding};

/// The workspace crates that each crate may depend on.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("lunfs-format", &[]),
    ("lunfs-array", &[]),
    ("lunfs-api", &[]),
    ("lunfs-harness", &[]),
    ("lunfs-needs", &[]),
    ("lunfs-local", &[]),
    ("lunfs-features", &[]),
    ("lunfs-core", &["lunfs-format", "lunfs-features"]),
    ("lunfs-testkit", &["lunfs-format", "lunfs-core"]),
    ("lunfs-sim", &["lunfs-format", "lunfs-core", "lunfs-testkit"]),
    ("lunfs-model", &["lunfs-format", "lunfs-core"]),
    ("lunfs-host", &["lunfs-format", "lunfs-core", "lunfs-api", "lunfs-local"]),
    ("lunfs-vm", &["lunfs-local"]),
    ("lunfs-vmfs", &[]),
    ("lunfs-image", &["lunfs-local", "lunfs-vmfs", "lunfs-vm"]),
    (
        "lunfs-fuzz",
        &[
            "lunfs-format",
            "lunfs-core",
            "lunfs-testkit",
            "lunfs-image",
            "lunfs-mover",
            "lunfs-vmfs",
            "lunfs-vm",
            "lunfs-restic",
            "lunfs-harness",
        ],
    ),
    ("lunfs-mover", &["lunfs-format", "lunfs-core", "lunfs-api", "lunfs-host"]),
    ("lunfs-cli", &["lunfs-format", "lunfs-api", "lunfs-host", "lunfs-mover"]),
    ("lunfs-restic", &[]),
    (
        "lunfs-backup",
        &[
            "lunfs-format",
            "lunfs-api",
            "lunfs-host",
            "lunfs-ha",
            "lunfs-mover",
            "lunfs-restic",
            "lunfs-cli",
        ],
    ),
    ("lunfs-ha", &["lunfs-core", "lunfs-api", "lunfs-host"]),
    (
        "lunfs",
        &[
            "lunfs-format",
            "lunfs-core",
            "lunfs-api",
            "lunfs-host",
            "lunfs-ha",
            "lunfs-backup",
            "lunfs-cli",
            "lunfs-image",
            "lunfs-mover",
            "lunfs-vm",
        ],
    ),
];

/// Any crate may have these as development dependencies.
const FOR_TESTS: &[&str] = &["lunfs-testkit", "lunfs-array", "lunfs-harness", "lunfs-needs"];

/// A separate workspace that contains only one-line fuzz binaries.
const OWN_WORKSPACE: &str = "fuzz/Cargo.toml";

/// Finds manifests that break a rule.
pub fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with("/Cargo.toml")) {
        let has_lints = file.text.contains("[lints]\nworkspace = true");
        if !has_lints && file.path != OWN_WORKSPACE {
            findings.push(file.finding(1, "does not use the lints of the workspace"));
        }
        let Some(name) = package(file) else { continue };
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(package, _)| *package == name)
        else {
            continue;
        };
        let mut is_for_tests = false;
        for (number, line) in file.lines() {
            if line.starts_with('[') {
                is_for_tests = line == "[dev-dependencies]";
            }
            let Some(named) = dependency(line) else { continue };
            if !(allowed.contains(&named) || is_for_tests && FOR_TESTS.contains(&named)) {
                let what = format!("{name} must not depend on {named}");
                findings.push(file.finding(number, what));
            }
        }
    }
    findings
}

fn package(file: &File) -> Option<&str> {
    let line = file.text.lines().find(|line| line.starts_with("name = "))?;
    line.split('"').nth(1)
}

fn dependency(line: &str) -> Option<&str> {
    let end = line.find(['.', ' ', '='])?;
    let name = &line[..end];
    name.starts_with("lunfs").then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_core_must_not_depend_on_the_host() {
        let text = "[package]\nname = \"lunfs-core\"\n[dependencies]\nlunfs-format.workspace = \
                    true\nlunfs-host.workspace = true\n[lints]\nworkspace = true\n";
        let file = File { path: "crates/daemon/lunfs-core/Cargo.toml".into(), text: text.into() };
        let found = check(&[file]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].line, 5);
    }
}
