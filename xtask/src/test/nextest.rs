//! Builds and runs the tests with nextest. `.config/nextest.toml` has the tiers.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use lunfs_harness::{EXHAUSTIVE, isolation, needs};

use crate::{root, shell, tools};

/// The packages that only test. Their own tests count as slow, so that the README's command need
/// not build them.
const TOOLS: [&str; 10] = [
    "lunfs-array",
    "lunfs-fuzz",
    "lunfs-harness",
    "lunfs-lab",
    "lunfs-model",
    "lunfs-needs",
    "lunfs-sim",
    "lunfs-testkit",
    "lunfs-threads",
    "xtask",
];
/// The tests on mounts that run more cases with `LUNFS_EXHAUSTIVE`.
const LONGER_FORMS: &str = "binary_id(=lunfs::all) & (
    test(/^(pools::kills|pools::arguments|backup::rounds)::/)
    | test(/at_any_step|while_its_connection_is_passed|restic_do_no_harm|after_random_damage/)
    | test(/two_commands_at_once|truncated_image_is_refused/)
)";
const SLOWEST_SHOWN: usize = 10;

/// A set of tests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    /// The README's command.
    Fast,
    /// All others.
    Slow,
    /// Both from one queue, as in CI: without some long tests on mounts.
    All,
    /// Those long tests, and the ones that have a longer form, in that form.
    Exhaustive,
}

/// A test that has run.
#[derive(Debug, PartialEq)]
struct Timed {
    name: String,
    seconds: f64,
}

impl Tier {
    /// Its profile of nextest.
    fn profile(self) -> &'static str {
        match self {
            Tier::Fast | Tier::Slow => "fast",
            Tier::All => "default",
            Tier::Exhaustive => "exhaustive",
        }
    }

    fn packages(self) -> Vec<String> {
        let excluded: &[&str] = match self {
            Tier::Slow | Tier::All => &[],
            Tier::Fast | Tier::Exhaustive => &TOOLS,
        };
        let excluded = excluded.iter().map(|package| format!("--exclude={package}"));
        ["--workspace".into()].into_iter().chain(excluded).collect()
    }

    /// Builds its test programs.
    pub fn build(self) -> Result<String> {
        shell::run(shell::cargo(["test", "--no-run", "--tests"]).args(self.packages()))?;
        Ok(String::new())
    }

    /// Runs its tests, and prints the slowest.
    pub fn run(self) -> Result<String> {
        let mut nextest = command(self.profile(), &self.packages())?;
        match self {
            Tier::Fast | Tier::All => &mut nextest,
            Tier::Slow => nextest.args(["--ignore-default-filter", &slow_filter()]),
            Tier::Exhaustive => {
                nextest.args(["--ignore-default-filter", &exhaustive_filter()]).env(EXHAUSTIVE, "1")
            }
        };
        run(&mut nextest, self.profile())
    }
}

/// Builds the tests of `packages`, and runs those that match a filter, which may be none.
pub fn run_matching(packages: &[String], filter: &str) -> Result<String> {
    let profile = Tier::All.profile();
    let selection = ["--no-tests=pass", "--ignore-default-filter", "--filterset", filter];
    run(command(profile, packages)?.args(selection), profile)
}

/// The complement of [`Tier::Fast`].
fn slow_filter() -> String {
    let tools = TOOLS.map(|package| format!(" | package(={package})"));
    format!("--filterset=not default(){}", tools.concat())
}

/// The complement of [`Tier::All`], and the tests that have a longer form.
fn exhaustive_filter() -> String {
    format!("--filterset=not default() | {LONGER_FORMS}")
}

fn command(profile: &str, packages: &[String]) -> Result<Command> {
    let mut nextest =
        shell::cargo_tool(tools::nextest()?, ["nextest", "run", "--profile", profile]);
    nextest.args(packages);
    // The environment could override the configuration.
    nextest.arg("--retries=0");
    isolation::allow_nesting(&mut nextest);
    Ok(nextest)
}

fn run(nextest: &mut Command, profile: &str) -> Result<String> {
    let report = root().join("target/nextest").join(profile).join("junit.xml");
    if report.exists() {
        fs::remove_file(&report)?;
    }
    let result = shell::run_quietly(nextest);
    // A failed build leaves no report.
    let tests = if report.exists() { by_time(&fs::read_to_string(&report)?)? } else { Vec::new() };
    if !tests.is_empty() {
        println!("\nThe slowest tests; {} has all times:", report.display());
    }
    for Timed { name, seconds } in tests.iter().take(SLOWEST_SHOWN) {
        println!("{seconds:7.1} s  {name}");
    }
    for why in needs::ALL.iter().filter_map(|(need, ..)| needs::unmet(need)) {
        println!("cannot run here: each test that {why}");
    }
    result.map(|()| format!("{} tests", tests.len()))
}

/// The tests of a JUnit report, slowest first.
fn by_time(report: &str) -> Result<Vec<Timed>> {
    let report = roxmltree::Document::parse(report)?;
    let timed = |case: roxmltree::Node<'_, '_>| {
        let name = format!("{} {}", case.attribute("classname")?, case.attribute("name")?);
        Some(Timed { name, seconds: case.attribute("time")?.parse().ok()? })
    };
    let cases = report.descendants().filter(|node| node.has_tag_name("testcase"));
    let tests: Option<Vec<_>> = cases.map(timed).collect();
    let mut tests = tests.context("a test of the report lacks its name or time")?;
    tests.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIGURATION: &str = include_str!("../../../.config/nextest.toml");

    /// The filter that a profile sets itself, instead of inheriting that of `default`.
    fn own_filter(tier: Tier) -> Option<&'static str> {
        let heading = format!("\n[profile.{}]\n", tier.profile());
        let (_, rest) = CONFIGURATION.split_once(&heading).unwrap();
        let (_, value) = rest.split("\n[").next()?.split_once("default-filter")?;
        Some(value.trim_start_matches([' ', '=', '\'', '\n']))
    }

    /// The simulator and the models once left CI to save time, and their tests then ran nowhere.
    #[test]
    fn ci_tests_every_package() {
        let mut tree = shell::cargo(["tree", "--offline", "--depth=0", "--prefix=none"]);
        let tested = shell::output(tree.args(Tier::All.packages())).unwrap();
        let tracked = crate::tidy::tracked().unwrap();
        let dirs =
            Vec::from_iter(tracked.iter().filter_map(|path| path.strip_suffix("/Cargo.toml")));
        assert!(dirs.contains(&"testing/lunfs-sim") && dirs.contains(&"testing/lunfs-model"));
        // `fuzz` only links the targets of lunfs-fuzz with libFuzzer, and has no tests.
        for dir in dirs.into_iter().filter(|dir| *dir != "fuzz") {
            assert!(tested.contains(&format!("/{dir})")), "CI leaves out {dir}");
        }
    }

    #[test]
    fn ci_leaves_out_only_tests_on_mounts_and_the_soak_runs_those() {
        // `|` binds least, so the rest of a filter can only add tests.
        assert!(own_filter(Tier::All).unwrap().starts_with("not binary_id(=lunfs::all) | "));
        assert!(exhaustive_filter().starts_with("--filterset=not default() | "));
        assert_eq!(own_filter(Tier::Exhaustive), None, "`default()` must be the filter of CI");
        assert!(!Tier::Exhaustive.packages().contains(&"--exclude=lunfs".into()));
    }

    #[test]
    fn the_tests_of_all_programs_are_ordered_by_time() {
        let report = r#"<testsuites>
            <testsuite><testcase classname="a" name="quick" time="0.5"/></testsuite>
            <testsuite><testcase classname="b" name="long" time="12.0"><failure/></testcase>
            </testsuite></testsuites>"#;
        let timed = |name: &str, seconds| Timed { name: name.into(), seconds };
        assert_eq!(by_time(report).unwrap(), [timed("b long", 12.0), timed("a quick", 0.5)]);
    }

    /// After a rename, a tier would lose the test without a word.
    #[test]
    fn the_tiers_name_only_tests_and_modules_that_exist() {
        let mut grep = shell::command("git", ["grep", "-hE", r"^\s*(pub )?(fn|mod) ", "--"]);
        let names =
            shell::output(grep.args(["crates/lunfs/tests", "crates/daemon/lunfs-core/tests"]));
        let names = names.unwrap();
        let tiers = [CONFIGURATION, LONGER_FORMS].concat();
        let patterns = tiers.split("test(/").skip(1).map(|rest| rest.split_once("/)").unwrap());
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let words = Vec::from_iter(patterns.flat_map(|(pattern, _)| pattern.split(is_separator)));
        assert!(words.len() > 50, "the configuration was not read");
        words.iter().for_each(|word| assert!(names.contains(word), "{word}"));
    }
}
