//! Which tests belong to a changed file.
//!
//! A source file selects the unit tests of its top module, and the integration tests that
//! `nearest.txt` lists for it. A file of tests selects itself.

use std::collections::BTreeSet;
use std::fmt;

use crate::root;

const RULES: &str = include_str!("nearest.txt");

/// The packages whose integration tests are selected by module, and the directories of those tests.
/// In any other package, a change selects all of them.
const SUITES: [(&str, &str); 2] =
    [("lunfs", "crates/lunfs/tests/"), ("lunfs-core-tests", "crates/daemon/lunfs-core/tests/")];

/// Files that tests of another package read, by the start of their paths.
const INPUTS: &[(&str, &str)] = &[
    (".config/nextest.toml", "xtask"),
    ("Cargo.", "xtask"),
    ("crates/daemon/lunfs-core/src/budget", "lunfs-threads"),
    ("crates/daemon/lunfs-core/src/log_buffer", "lunfs-threads"),
    ("crates/daemon/lunfs-core/src/map_cache", "lunfs-threads"),
    ("crates/shared/lunfs-features/", "xtask"),
    ("docs/reference/format.md", "lunfs-format"),
];

/// Some tests of one package.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Selection {
    package: String,
    tests: Tests,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tests {
    All,
    AllUnit,
    AllIntegration,
    Unit { module: String },
    Integration { module: String },
}

/// A line of `nearest.txt`, for one start of a path.
struct Rule {
    section: &'static str,
    start: String,
    package: &'static str,
    modules: &'static str,
}

/// What to check after a change.
#[derive(Default)]
pub struct Plan {
    /// The packages with changed files.
    pub changed: BTreeSet<String>,
    selections: BTreeSet<Selection>,
}

impl Plan {
    /// The plan for `paths`, which start at the root of the workspace.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a str>) -> Plan {
        let mut plan = Plan::default();
        paths.into_iter().for_each(|path| plan.add(path));
        plan
    }

    fn add(&mut self, path: &str) {
        for rule in rules_for(path) {
            for module in rule.modules.split(' ') {
                self.select(rule.package, Tests::Integration { module: module.into() });
            }
        }
        for (_, package) in INPUTS.iter().filter(|(start, _)| path.starts_with(start)) {
            self.select(package, Tests::All);
        }
        let Some((package, inner)) = package_of(path) else { return };
        self.changed.insert(package.into());
        match SUITES.iter().find(|(_, dir)| path.starts_with(dir)) {
            Some((_, dir)) => {
                let module = integration_module(dir, &path[dir.len()..]);
                module
                    .into_iter()
                    .for_each(|module| self.select(package, Tests::Integration { module }));
            }
            None => self.add_source(package, inner),
        }
    }

    fn add_source(&mut self, package: &str, inner: &str) {
        match inner.strip_prefix("src/").and_then(|rest| rest.split(['/', '.']).next()) {
            Some("lib" | "main") => self.select(package, Tests::AllUnit),
            Some(module) => self.select(package, Tests::Unit { module: module.into() }),
            None if inner.starts_with("tests/") => {}
            None => self.select(package, Tests::AllUnit),
        }
        // Their integration tests are the suites.
        if !["lunfs", "lunfs-core"].contains(&package) {
            self.select(package, Tests::AllIntegration);
        }
    }

    fn select(&mut self, package: &str, tests: Tests) {
        self.selections.insert(Selection { package: package.into(), tests });
    }

    /// The packages whose tests it needs.
    pub fn packages(&self) -> BTreeSet<&str> {
        self.selections.iter().map(|selection| selection.package.as_str()).collect()
    }

    /// Its tests as a filter of nextest.
    pub fn filter(&self) -> String {
        let filter = |Selection { package, tests }: &Selection| {
            let tests = match tests {
                Tests::All => "all()".into(),
                Tests::AllUnit => "not kind(test)".into(),
                Tests::AllIntegration => "kind(test)".into(),
                Tests::Unit { module } => format!("not kind(test) & test(/^{module}::/)"),
                Tests::Integration { module } => format!("kind(test) & test(/^{module}::/)"),
            };
            format!("(package(={package}) & {tests})")
        };
        Vec::from_iter(self.selections.iter().map(filter)).join(" | ")
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Selection { package, tests }: &Selection| match tests {
            Tests::All => package.clone(),
            Tests::AllUnit => format!("{package}/src"),
            Tests::AllIntegration => format!("{package}/tests"),
            Tests::Unit { module } => format!("{package}/src/{module}"),
            Tests::Integration { module } => format!("{package}/tests/{module}"),
        };
        match Vec::from_iter(self.selections.iter().map(describe)) {
            names if names.is_empty() => f.write_str("none"),
            names => f.write_str(&names.join(", ")),
        }
    }
}

fn rules() -> Vec<Rule> {
    let (mut rules, mut section) = (Vec::new(), "");
    for line in RULES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']);
            continue;
        }
        let (dir, package) = section.split_once(" -> ").expect("a section has a package");
        let (starts, modules) = line.split_once(": ").expect("a rule has modules");
        let starts = starts.split(' ').map(|start| format!("{dir}{}", start.trim_matches('*')));
        rules.extend(starts.map(|start| Rule { section, start, package, modules }));
    }
    rules
}

/// The longest match of each section.
fn rules_for(path: &str) -> Vec<Rule> {
    let mut matches = rules();
    matches.retain(|rule| path.starts_with(&rule.start));
    matches.sort_by_key(|rule| (rule.section, std::cmp::Reverse(rule.start.len())));
    matches.dedup_by_key(|rule| rule.section);
    matches
}

/// The package of a file, unless it was deleted, and the file's path in it.
fn package_of(path: &str) -> Option<(&str, &str)> {
    if let Some(inner) = path.strip_prefix("crates/daemon/lunfs-core/tests/") {
        return Some(("lunfs-core-tests", inner));
    }
    let mut splits = path.match_indices('/').map(|(at, _)| (&path[..at], &path[at + 1..]));
    let (dir, inner) = splits.find(|(dir, _)| root().join(dir).join("Cargo.toml").exists())?;
    // `fuzz` is a workspace of its own.
    dir.rsplit('/').next().filter(|package| *package != "fuzz").map(|package| (package, inner))
}

/// The module whose tests a file of a suite has or serves.
fn integration_module(dir: &str, inner: &str) -> Option<String> {
    let name = inner.strip_suffix(".rs")?.trim_end_matches("/mod");
    let text = std::fs::read_to_string(root().join(dir).join(inner)).ok()?;
    let is_own = text.contains("#[test") || inner.ends_with("/mod.rs");
    let module = if is_own { name } else { name.split('/').next()? };
    (module != "main").then(|| module.replace('/', "::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_selects_its_own_tests_and_no_others() {
        for (path, plan) in [
            ("README.md", "none"),
            ("crates/gone/src/lib.rs", "none"),
            ("testing/lunfs-sim/src/lib.rs", "lunfs-sim/src, lunfs-sim/tests"),
            (
                "crates/daemon/lunfs-core/src/vdisk/source/filler.rs",
                "lunfs-core/src/vdisk, lunfs-core-tests/tests/sources",
            ),
            ("crates/daemon/lunfs-core/tests/races.rs", "lunfs-core-tests/tests/races"),
            ("crates/lunfs/tests/scripts/ui.rs", "lunfs/tests/scripts::ui"),
            ("crates/lunfs/tests/scripts/server.rs", "lunfs/tests/scripts"),
            ("crates/lunfs/tests/files/posix/mod.rs", "lunfs/tests/files::posix"),
        ] {
            assert_eq!(Plan::of([path]).to_string(), plan, "{path}");
        }
    }

    /// Regression: these edits ran none of their tests.
    #[test]
    fn pools_the_mover_and_vmfs_select_their_tests_on_mounts() {
        for (path, module) in [
            ("crates/clients/disks/lunfs-disks/src/plain.rs", "pools"),
            ("crates/clients/disks/lunfs-paths/src/pool/survey.rs", "pools"),
            ("crates/clients/disks/lunfs-mover/src/relocate/link.rs", "live_moves"),
            ("crates/clients/formats/lunfs-vmfs/src/map.rs", "vmfs"),
        ] {
            let wanted = format!("(package(=lunfs) & kind(test) & test(/^{module}::/))");
            assert!(Plan::of([path]).filter().contains(&wanted), "{path}");
        }
    }

    /// Each module of a suite that has tests, with its package.
    fn modules_with_tests(files: &[String]) -> Vec<(&'static str, String)> {
        let has_tests = |path: &&String| {
            std::fs::read_to_string(root().join(path)).is_ok_and(|text| text.contains("#[test"))
        };
        let module = |path: &String| {
            let (package, dir) = SUITES.into_iter().find(|(_, dir)| path.starts_with(dir))?;
            Some((package, integration_module(dir, &path[dir.len()..])? + "::"))
        };
        files.iter().filter(has_tests).filter_map(module).collect()
    }

    /// A rule with an old name, or tests without a rule, would let `quick` pass without them.
    #[test]
    fn the_rules_name_exactly_the_files_and_tests_that_exist() {
        let (files, rules) = (crate::tidy::tracked().unwrap(), rules());
        let mut listed = Vec::new();
        for Rule { start, package, modules, .. } in &rules {
            assert!(files.iter().any(|path| path.starts_with(start)), "no file {start}");
            listed.extend(modules.split(' ').map(|module| (*package, format!("{module}::"))));
        }
        let existing = modules_with_tests(&files);
        let covers = |(package, module): &(&str, String), (owner, test): &(&str, String)| {
            package == owner && test.starts_with(module)
        };
        for rule in &listed {
            assert!(existing.iter().any(|tests| covers(rule, tests)), "no tests {rule:?}");
        }
        for tests in &existing {
            assert!(listed.iter().any(|rule| covers(rule, tests)), "no rule selects {tests:?}");
        }
    }
}
