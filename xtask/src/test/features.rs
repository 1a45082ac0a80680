//! Checks that no build compiles a crate again only because its features differ.

use std::collections::BTreeSet;

use crate::shell;

/// Each package of a build with its features, one a line.
fn units(selection: &str, edges: &str) -> BTreeSet<String> {
    let mut tree = shell::cargo(["tree", "--offline", "--prefix=none", "--format={p} {f}"]);
    let tree = shell::output(tree.args([selection, "--edges", edges])).unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn each_package_builds_its_dependencies_as_the_workspace_does() {
    let together = units("--workspace", "normal,build,dev");
    for package in ["lunfs", "lunfs-host", "lunfs-core", "lunfs-sim", "lunfs-model", "lunfs-fuzz"] {
        let alone = units(&format!("--package={package}"), "normal,build");
        let differing: Vec<_> = alone.difference(&together).collect();
        assert!(differing.is_empty(), "{package}: add features to lunfs-features: {differing:#?}");
    }
}

/// Otherwise the first scenario would compile xtask and some of its dependencies a second time.
#[test]
fn the_lab_reuses_the_build_of_xtask() {
    let lab = units("--package=lunfs-lab", "normal,build");
    let alone = units("--package=xtask", "normal,build");
    let differing: Vec<_> = alone.difference(&lab).collect();
    assert!(differing.is_empty(), "add features to xtask/Cargo.toml: {differing:#?}");
}
