//! Which tests are nearest to a changed file.
//!
//! Each file selects the tests of its own package. The program's tests on real mounts take minutes
//! together, so they are selected by module.

use std::collections::BTreeSet;
use std::fmt;

use crate::root;

/// The program's tests on real mounts.
const MOUNT_TESTS: &str = "crates/lunfs/tests/";
const HOST: &str = "crates/lunfs-host/src/";
const PROGRAM: &str = "crates/lunfs/src/";

/// Packages whose tests are selected besides the file's own, by the start of its path.
const OTHER_PACKAGES: &[(&str, &[&str])] = &[
    ("crates/lunfs-core/src/", &["lunfs-core-tests"]),
    ("testing/lunfs-testkit/", &["lunfs-core-tests"]),
    ("crates/lunfs-features/", &["xtask"]),
    ("crates/lunfs-cli/", &["lunfs"]),
    ("docs/format.md", &["lunfs-format"]),
    ("Cargo.", &["xtask"]),
];

/// Modules of [`MOUNT_TESTS`], by a directory and the start of a path there. The first match
/// counts.
const MODULES: &[(&str, &str, &[&str])] = &[
    (HOST, "array/", &["fence_and_tune", "media"]),
    (HOST, "control/jobs/", &["jobs"]),
    (HOST, "control/", &["files::control", "disks", "scripts::group"]),
    (HOST, "daemon/", &["mounts", "hosts"]),
    (HOST, "export/nbd/", &["exports"]),
    (HOST, "export/vhost_user_blk/", &["guests"]),
    (HOST, "export/", &["exports", "writers"]),
    (HOST, "fuse/", &["files", "deleted", "sizes"]),
    (HOST, "lun/", &["media"]),
    (HOST, "machine/", &["busy", "hosts", "refusals"]),
    (HOST, "observe/", &["fullness", "scripts::hooks", "scripts::metrics"]),
    (HOST, "", &["released_interface", "files::mounted"]),
    (PROGRAM, "commands/disk/import", &["imports"]),
    (PROGRAM, "commands/disk/qemu_img", &["imports"]),
    (PROGRAM, "commands/disk/source", &["imports"]),
    (PROGRAM, "commands/disk", &["disks"]),
    (PROGRAM, "commands/clone", &["disks"]),
    (PROGRAM, "commands/snapshot", &["scripts::snapshots"]),
    (PROGRAM, "commands/diff", &["maps"]),
    (PROGRAM, "commands/export", &["exports"]),
    (PROGRAM, "commands/unexport", &["exports"]),
    (PROGRAM, "commands/fence", &["fence_and_tune"]),
    (PROGRAM, "commands/tune", &["fence_and_tune"]),
    (PROGRAM, "commands/ha", &["ha"]),
    (PROGRAM, "commands/lock", &["named_locks"]),
    (PROGRAM, "commands/guard", &["named_locks"]),
    (PROGRAM, "commands/hooks", &["scripts::hooks"]),
    (PROGRAM, "commands/job", &["jobs"]),
    (PROGRAM, "commands/metrics", &["scripts::metrics"]),
    (PROGRAM, "commands/mount", &["options", "refusals"]),
    (PROGRAM, "commands/unmount", &["busy"]),
    (PROGRAM, "commands/libvirt", &["libvirt"]),
    (PROGRAM, "commands/restart", &["units"]),
    (PROGRAM, "commands/status", &["scripts::status"]),
    (PROGRAM, "commands/ui", &["scripts::ui"]),
    (PROGRAM, "commands/grow", &["growth"]),
    (PROGRAM, "commands/trim", &["trims"]),
    (PROGRAM, "commands/upgrade", &["upgrades"]),
    (PROGRAM, "logging", &["logs"]),
    (PROGRAM, "systemd/", &["units"]),
    ("crates/lunfs-api/", "", &["scripts::schema"]),
    ("testing/lunfs-harness/", "", &["released_interface"]),
    ("testing/lunfs-needs/", "", &["released_interface"]),
    ("crates/lunfs-cli/", "", &["backup::background", "names", "output_errors"]),
    ("crates/lunfs-ha/", "", &["ha", "named_locks"]),
    ("crates/lunfs-mover/", "", &["moves", "replicas"]),
    ("crates/lunfs-backup/", "", &["backup"]),
    ("crates/lunfs-restic/", "", &["backup"]),
    ("crates/lunfs-image/", "", &["image_formats"]),
    ("crates/lunfs-local/", "", &["names"]),
    (MOUNT_TESTS, "volumes/", &["released_volumes", "backup::released"]),
    (MOUNT_TESTS, "released_0", &["released_schema"]),
    ("packaging/", "etc/libvirt/", &["libvirt"]),
    ("packaging/", "proxmox/", &["disks"]),
    ("packaging/", "", &["units"]),
];

/// These run every command, and so follow each change of the program.
const ALL_COMMANDS: &[&str] =
    &["commands", "released_interface", "released_schema", "scripts::schema"];

/// The tests to run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Packages with all their tests, except for [`MOUNT_TESTS`].
    pub packages: BTreeSet<String>,
    /// Modules of [`MOUNT_TESTS`].
    pub modules: BTreeSet<String>,
}

impl Plan {
    /// The tests nearest to `paths`, which start at the root of the workspace.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a str>) -> Plan {
        let mut plan = Plan::default();
        paths.into_iter().for_each(|path| plan.add(path));
        plan.packages.retain(|package| all_packages().contains(package));
        plan
    }

    fn add(&mut self, path: &str) {
        let others = OTHER_PACKAGES.iter().filter(|(start, _)| path.starts_with(start));
        let others = others.flat_map(|(_, packages)| packages.iter().copied());
        self.packages.extend(others.chain(package_of(path)).map(str::to_owned));
        let listed =
            MODULES.iter().find(|(dir, start, _)| path.starts_with(&format!("{dir}{start}")));
        let listed = listed.map_or(&[][..], |(.., modules)| modules);
        let general = if path.starts_with(PROGRAM) { ALL_COMMANDS } else { &[] };
        self.modules.extend(listed.iter().chain(general).map(|&module| module.to_owned()));
        self.modules.extend(module_of(path));
    }

    /// Whether it has no tests.
    pub fn is_empty(&self) -> bool {
        self.packages.is_empty() && self.modules.is_empty()
    }

    /// Names the packages and modules whose tests it lacks.
    pub fn left_out(&self) -> String {
        let packages = &all_packages() - &self.packages;
        let modules = names_in(MOUNT_TESTS).into_iter();
        let modules = modules.filter_map(|name| match &*name {
            "backup" | "files" | "scripts" => Some(name),
            _ => module_of(&format!("{MOUNT_TESTS}{name}")),
        });
        let modules = modules.filter(|module| !self.modules.contains(module)).map(|module| {
            let has_part = self.modules.iter().any(|it| it.starts_with(&format!("{module}::")));
            if has_part { format!("the rest of {module}") } else { module }
        });
        Plan { packages, modules: modules.collect() }.to_string()
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &BTreeSet<String>| match Vec::from_iter(names.iter().cloned()) {
            names if names.is_empty() => "none".to_owned(),
            names => names.join(", "),
        };
        write!(f, "packages: {}; on mounts: {}", list(&self.packages), list(&self.modules))
    }
}

fn package_of(path: &str) -> Option<&str> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["xtask", ..] => Some("xtask"),
        ["crates", "lunfs-core", "tests", ..] => Some("lunfs-core-tests"),
        ["crates", "lunfs", "tests", ..] => None,
        ["crates" | "testing", package, _, ..] => Some(package),
        _ => None,
    }
}

/// The module whose tests a file of [`MOUNT_TESTS`] has or serves.
fn module_of(path: &str) -> Option<String> {
    let name = path.strip_prefix(MOUNT_TESTS)?.strip_suffix(".rs")?;
    let name = name.trim_end_matches("/mod");
    let text = std::fs::read_to_string(root().join(path)).ok()?;
    let is_own = text.contains("#[test") || path.ends_with("/mod.rs");
    let module = if is_own { name } else { name.split('/').next()? };
    (module != "main").then(|| module.replace('/', "::"))
}

/// Those that have tests.
fn all_packages() -> BTreeSet<String> {
    let has_tests = |dir: &str, name: &str| {
        let manifest = std::fs::read_to_string(root().join(dir).join(name).join("Cargo.toml"));
        manifest.is_ok_and(|it| it.contains("[[test]]") || !it.contains("\ntest = false"))
    };
    let crates = ["crates", "testing"]
        .into_iter()
        .flat_map(|dir| names_in(dir).into_iter().filter(move |name| has_tests(dir, name)));
    crates.chain(["lunfs-core-tests", "xtask"].map(str::to_owned)).collect()
}

fn names_in(dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(root().join(dir)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_selects_its_nearest_tests() {
        for (path, plan) in [
            ("README.md", "packages: none; on mounts: none"),
            ("testing/lunfs-sim/src/lib.rs", "packages: lunfs-sim; on mounts: none"),
            ("crates/gone/src/lib.rs", "packages: none; on mounts: none"),
            (
                "crates/lunfs-core/src/env.rs",
                "packages: lunfs-core, lunfs-core-tests; on mounts: none",
            ),
            ("crates/lunfs-core/tests/races.rs", "packages: lunfs-core-tests; on mounts: none"),
            ("crates/lunfs-host/src/export/nbd/mod.rs", "packages: lunfs-host; on mounts: exports"),
            ("crates/lunfs/tests/scripts/ui.rs", "packages: none; on mounts: scripts::ui"),
            ("crates/lunfs/tests/scripts/server.rs", "packages: none; on mounts: scripts"),
            ("crates/lunfs/tests/files/posix/mod.rs", "packages: none; on mounts: files::posix"),
        ] {
            assert_eq!(Plan::of([path]).to_string(), plan, "{path}");
        }
        let command = Plan::of(["crates/lunfs/src/commands/job.rs"]);
        assert!(command.modules.contains("jobs") && command.modules.contains("released_interface"));
        let left_out = command.left_out();
        assert!(left_out.contains("lunfs-core,") && left_out.contains("the rest of scripts"));
        assert!(!left_out.contains("jobs"), "{left_out}");
    }

    /// A rule with an old name would select nothing, and pass.
    #[test]
    fn all_rules_name_files_that_exist() {
        let files = crate::tidy::tracked().unwrap();
        let exists = |start: &str| files.iter().any(|path| path.starts_with(start));
        for (dir, start, modules) in MODULES {
            assert!(exists(&format!("{dir}{start}")), "{dir}{start}");
            for module in modules.iter().chain(ALL_COMMANDS) {
                let path = format!("{MOUNT_TESTS}{}", module.replace("::", "/"));
                assert!(exists(&format!("{path}.rs")) || exists(&format!("{path}/")), "{module}");
            }
        }
    }
}
