//! Rules for manifests: the direction of dependencies, shared lints, and the one list of crates.

use super::{File, Finding};

/// For the packages below each directory, the directories of those that they may depend on. So no
/// client depends on the daemon, and an edit of the core rebuilds none of them.
const SIDES: [(&str, &[&str]); 8] = [
    (SHARED, &[SHARED]),
    (DAEMON, &[SHARED, DAEMON]),
    (FORMATS, &[SHARED, FORMATS]),
    (CLIENT, &[SHARED]),
    (DISKS, &[SHARED, CLIENT, DISKS]),
    (VM, &[SHARED, FORMATS, CLIENT, DISKS, VM]),
    (SERVICES, &[SHARED, CLIENTS]),
    ("crates/lunfs/", &[SHARED, DAEMON, CLIENTS]),
];
const SHARED: &str = "crates/shared/";
const DAEMON: &str = "crates/daemon/";
const CLIENTS: &str = "crates/clients/";
const FORMATS: &str = "crates/clients/formats/";
const CLIENT: &str = "crates/clients/client/";
const DISKS: &str = "crates/clients/disks/";
const VM: &str = "crates/clients/vm/";
const SERVICES: &str = "crates/clients/services/";

/// The packages that may depend only on these, mostly because they must stay free of the kernel.
const NARROWER: &[(&str, &[&str])] = &[
    ("lunfs-features", &[]),
    ("lunfs-format", &[]),
    ("lunfs-api", &[]),
    ("lunfs-rules", &["lunfs-features", "lunfs-format"]),
    ("lunfs-core", &["lunfs-features", "lunfs-format", "lunfs-rules"]),
    ("lunfs-check", &["lunfs-format", "lunfs-core"]),
    ("lunfs-vmfs", &[]),
    ("lunfs-vmware", &["lunfs-sys"]),
    ("lunfs-image", &["lunfs-format", "lunfs-sys", "lunfs-vmfs", "lunfs-vmware"]),
    ("lunfs-restic", &["lunfs-sys"]),
    ("lunfs-array", &[]),
    ("lunfs-harness", &[]),
    ("lunfs-needs", &[]),
    ("lunfs-testkit", &["lunfs-format", "lunfs-core", "lunfs-check"]),
    ("lunfs-sim", &["lunfs-format", "lunfs-rules", "lunfs-core", "lunfs-check", "lunfs-testkit"]),
    ("lunfs-model", &["lunfs-format", "lunfs-rules", "lunfs-core"]),
    ("lunfs-threads", &["lunfs-features", "lunfs-format", "lunfs-rules"]),
    ("lunfs-lab", &["lunfs-array", "lunfs-harness", "xtask"]),
    ("xtask", &["lunfs-harness"]),
];

/// The document that lists every package.
const LIST: &str = "docs/reference/architecture.md";

/// Any crate may have these as development dependencies.
const FOR_TESTS: &[&str] = &["lunfs-testkit", "lunfs-array", "lunfs-harness", "lunfs-needs"];

/// A separate workspace that contains only one-line fuzz binaries.
const OWN_WORKSPACE: &str = "fuzz/Cargo.toml";

/// Finds manifests that break a rule.
pub fn check(files: &[File]) -> Vec<Finding> {
    let manifests = Vec::from_iter(
        files
            .iter()
            .filter(|file| file.path.ends_with("/Cargo.toml") && file.path != OWN_WORKSPACE),
    );
    let list = files.iter().find(|file| file.path == LIST);
    let mut findings = Vec::new();
    for file in &manifests {
        if !file.text.contains("[lints]\nworkspace = true") {
            findings.push(file.finding(1, "does not use the lints of the workspace"));
        }
        let Some(name) = package(file) else { continue };
        if list.is_some_and(|list| !list.text.contains(&format!("`{name}`"))) {
            findings.push(file.finding(1, format!("{name} is not listed in {LIST}")));
        }
        let mut is_for_tests = false;
        for (number, line) in file.lines() {
            if line.starts_with('[') {
                is_for_tests = line == "[dev-dependencies]";
            }
            let Some(used) = dependency(line) else { continue };
            if !(may_depend(file, used, &manifests) || is_for_tests && FOR_TESTS.contains(&used)) {
                findings.push(file.finding(number, format!("{name} must not depend on {used}")));
            }
        }
    }
    findings
}

fn may_depend(manifest: &File, used: &str, manifests: &[&File]) -> bool {
    if let Some((_, only)) = NARROWER.iter().find(|(name, _)| package(manifest) == Some(name)) {
        return only.contains(&used);
    }
    let Some((_, below)) = SIDES.iter().find(|(dir, _)| manifest.path.starts_with(dir)) else {
        return !manifest.path.starts_with("crates/");
    };
    let used = manifests.iter().find(|other| package(other) == Some(used));
    used.is_some_and(|used| below.iter().any(|dir| used.path.starts_with(dir)))
}

fn package(file: &File) -> Option<&str> {
    let line = file.text.lines().find(|line| line.starts_with("name = "))?;
    line.split('"').nth(1)
}

fn dependency(line: &str) -> Option<&str> {
    let end = line.find(['.', ' ', '='])?;
    let name = &line[..end];
    (name.starts_with("lunfs") || name == "xtask").then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(dir: &str, dependencies: &[&str]) -> File {
        let name = dir.rsplit('/').next().unwrap();
        let lines = dependencies.iter().map(|used| format!("{used}.workspace = true\n"));
        let lines = String::from_iter(lines);
        let text = format!("name = \"{name}\"\n[dependencies]\n{lines}[lints]\nworkspace = true\n");
        File { path: format!("crates/{dir}/Cargo.toml"), text }
    }

    #[test]
    fn neither_side_of_the_control_socket_depends_on_the_other() {
        let others = ["shared/lunfs-sys", "daemon/lunfs-host", "clients/client/lunfs-client"];
        for (dir, used, is_allowed) in [
            ("clients/services/lunfs-ha", "lunfs-client", true),
            ("clients/services/lunfs-ha", "lunfs-sys", true),
            ("clients/services/lunfs-ha", "lunfs-host", false),
            ("clients/formats/lunfs-new", "lunfs-client", false),
            ("clients/lunfs-in-no-group", "lunfs-sys", false),
            ("daemon/lunfs-new", "lunfs-client", false),
            ("shared/lunfs-new", "lunfs-host", false),
            ("daemon/lunfs-core", "lunfs-sys", false),
            ("lunfs-on-no-side", "lunfs-sys", false),
            ("lunfs", "lunfs-host", true),
            ("lunfs", "xtask", false),
        ] {
            let mut files = Vec::from(others.map(|other| manifest(other, &[])));
            files.push(manifest(dir, &[used]));
            assert_eq!(check(&files).is_empty(), is_allowed, "{dir} on {used}");
        }
    }

    #[test]
    fn each_package_is_in_the_list() {
        let list = File { path: LIST.into(), text: "| `lunfs-ha` | HA |".into() };
        let files =
            [list, manifest("clients/services/lunfs-ha", &[]), manifest("clients/lunfs-new", &[])];
        let found = Vec::from_iter(check(&files).into_iter().map(|finding| finding.path));
        assert_eq!(found, ["crates/clients/lunfs-new/Cargo.toml"]);
    }
}
