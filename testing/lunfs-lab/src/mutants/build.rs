//! Writes and builds a copy of the workspace with a switch for each selected mutation.
//!
//! Mutations are generated without type information, so the compiler rejects a few. Rounds of
//! `cargo check` remove them. The core is rebuilt only if its code changed or a switch is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use xtask::shell;

use super::find::{Point, find};
use super::rewrite::{Edits, Id, Rewritten};
use super::sources::{CORE, RULES, Sources, TESTS};
use super::unit::UnitTests;
use super::{Options, Suite, hash, work_dir};

/// Path prefixes of the core's code in which a bug loses data. It is mutated, as are all rules.
const CHANGED: &[&str] = &[
    // Journal and allocation.
    "device/",
    "file/orphans.rs",
    "journal/",
    "store/",
    // Recovery and locks.
    "intent/",
    "join",
    "leave.rs",
    "lock/",
    "membership/",
    "reservation/",
    "resignature.rs",
    "tasks.rs",
    "upcalls.rs",
    // Data path and merging.
    "chain/",
    "data/",
    "inode/",
    "log_buffer",
    "map_cache",
    "vdisk/merge",
    // Exports.
    "export/",
    "file/listings.rs",
];
const CORE_MANIFEST: &str = "crates/daemon/lunfs-core/Cargo.toml";
const CHECK_ROUNDS_MAX: u32 = 20;
const SWITCH: &str = include_str!("switch.rs");

pub struct Build {
    /// Fingerprint of the rules, the core and the meaning of the ids.
    pub code: u64,
    /// Fingerprint of `code` and of the set of switches.
    pub switches: u64,
    /// Mutations that do not compile.
    pub rejected: BTreeSet<Id>,
    /// The executable of each selected suite.
    pub executables: Vec<(Suite, PathBuf)>,
}

/// All points, ordered by id. Ids depend on the code only, not on comments or on the selection.
pub fn points(sources: &Sources) -> Result<Vec<Point>> {
    for prefix in CHANGED {
        let exists = sources.code().any(|(path, _)| is_in_core(path, prefix));
        ensure!(exists, "no file matches {CORE}{prefix}; update CHANGED in {}", file!());
    }
    let mut points = Vec::new();
    for (path, text) in sources.code() {
        let is_changed =
            path.starts_with(RULES) || CHANGED.iter().any(|prefix| is_in_core(path, prefix));
        if is_changed && !path.contains("/tests") {
            let first = Id::try_from(points.len() + 1)?;
            points.extend(find(path, text, first, &|_| false, &mut Edits::default())?);
        }
    }
    Ok(points)
}

fn is_in_core(path: &str, prefix: &str) -> bool {
    path.strip_prefix(CORE).is_some_and(|path| path.starts_with(prefix))
}

/// Mutations that an earlier build rejected, in files that have not changed since.
pub fn rejected(sources: &Sources, points: &[Point]) -> BTreeSet<Id> {
    let text = fs::read_to_string(work_dir().join("rejected")).unwrap_or_default();
    let files: BTreeMap<&str, &str> = text.lines().filter_map(|l| l.rsplit_once(' ')).collect();
    let is_rejected = |point: &&Point| {
        let file = files.get(&*point.key());
        file.is_some_and(|file| file.parse() == Ok(sources.fingerprint(&[&point.file])))
    };
    points.iter().filter(is_rejected).map(|point| point.id).collect()
}

fn save_rejected(sources: &Sources, points: &[Point], ids: &BTreeSet<Id>) -> Result<()> {
    let line = |p: &Point| format!("{} {}\n", p.key(), sources.fingerprint(&[&p.file]));
    let text: String = points.iter().filter(|point| ids.contains(&point.id)).map(line).collect();
    Ok(fs::write(work_dir().join("rejected"), text)?)
}

/// Builds the selected suites with switches for at least the `wanted` points that compile.
pub fn build(
    sources: &Sources,
    points: &[Point],
    wanted: &[&Point],
    options: &Options,
) -> Result<Build> {
    let keys: Vec<String> = points.iter().map(Point::key).collect();
    let code = hash((sources.fingerprint(&[RULES, CORE]), keys, SWITCH));
    let wanted: BTreeSet<Id> = wanted.iter().map(|point| point.id).collect();
    let mut rejected = rejected(sources, points);
    copy_workspace(sources)?;
    // The legend for running the executables by hand with `LUNFS_MUTANT`.
    let names: String = points.iter().map(|point| point.name() + "\n").collect();
    fs::write(work_dir().join("points"), names)?;

    let manifest = work_dir().join("switches.json");
    let previous =
        serde_json::from_slice::<(u64, BTreeSet<Id>)>(&fs::read(&manifest).unwrap_or_default());
    let switches = match previous {
        Ok((old, built)) if old == code && (&wanted - &rejected).is_subset(&built) => built,
        _ => {
            fs::write(&manifest, [])?;
            let switches = instrument(sources, points, &wanted, &mut rejected)?;
            fs::write(&manifest, json!([code, switches]).to_string())?;
            switches
        }
    };

    let executables = options.suites.iter().map(|suite| Ok((*suite, executable(*suite)?)));
    let executables = executables.collect::<Result<_>>()?;
    Ok(Build { code, switches: hash((code, switches)), rejected, executables })
}

/// Builds the executable of a suite.
fn executable(suite: Suite) -> Result<PathBuf> {
    // The same packages for each target, so that cargo unifies features and builds the core once.
    let above_core = "build -p lunfs-core-tests -p lunfs-model -p lunfs-sim";
    let arguments = match suite {
        Suite::Rules => "test --no-run -p lunfs-rules --lib".to_owned(),
        Suite::Core => format!("{above_core} --test mutated"),
        Suite::Model => format!("{above_core} --test slice"),
        Suite::Simulator | Suite::Ha => format!("{above_core} --bin lunfs-sim"),
    };
    let messages = cargo(&arguments.split(' ').collect::<Vec<_>>())?;
    ensure!(errors(&messages).is_empty(), "the copy does not build:\n{}", render(&messages));
    // Cargo also builds the programs of a package whose integration test is selected.
    let is_test = !matches!(suite, Suite::Simulator | Suite::Ha);
    let mut artifacts = messages.iter().filter(|message| message["profile"]["test"] == is_test);
    let path = artifacts.find_map(|artifact| artifact["executable"].as_str());
    path.map(PathBuf::from).with_context(|| format!("`cargo {arguments}` has built no executable"))
}

/// Rewrites the rules and the core until they compile. Returns the points that have a switch.
fn instrument(
    sources: &Sources,
    points: &[Point],
    wanted: &BTreeSet<Id>,
    rejected: &mut BTreeSet<Id>,
) -> Result<BTreeSet<Id>> {
    let mutates_core = wanted.iter().any(|id| points[*id as usize - 1].file.starts_with(CORE));
    let package = if mutates_core { "lunfs-core" } else { "lunfs-rules" };
    for _ in 0..CHECK_ROUNDS_MAX {
        let switches = wanted - rejected;
        let files = write_code(sources, points, &switches)?;
        let messages = cargo(&["check", "-p", package])?;
        let errors = errors(&messages);
        if errors.is_empty() {
            return Ok(switches);
        }
        let blamed: BTreeSet<Id> = errors.iter().flat_map(|e| blame(e, &files, points)).collect();
        ensure!(!blamed.is_empty(), "the copy does not compile:\n{}", render(&messages));
        println!("dropping {} mutations that do not compile", blamed.len());
        rejected.extend(blamed);
        save_rejected(sources, points, rejected)?;
    }
    bail!("the compiler still rejects mutations after {CHECK_ROUNDS_MAX} rounds")
}

/// Copies all but the rules and the core, and removes files that the workspace no longer has.
fn copy_workspace(sources: &Sources) -> Result<()> {
    let listing = work_dir().join("files");
    for path in fs::read_to_string(&listing).unwrap_or_default().lines() {
        let copied = work_dir().join("copy").join(path);
        if !sources.files.contains_key(path) && copied.is_file() {
            fs::remove_file(copied)?;
        }
    }
    fs::write(listing, sources.files.keys().cloned().collect::<Vec<_>>().join("\n"))?;
    for (path, bytes) in &sources.files {
        if path.strip_prefix(TESTS) == Some("Cargo.toml") {
            // `--test all` would also build the simulator's tests.
            write(path, str::from_utf8(bytes)?.replace("name = \"all\"", "name = \"mutated\""))?;
        } else if path == CORE_MANIFEST {
            // The copy has the core's unit tests in its library.
            write(path, str::from_utf8(bytes)?.replace("\n[dev-dependencies]\n", ""))?;
        } else if path.strip_prefix(TESTS) == Some("main.rs") {
            write(path, [bytes, &b"mod unit;\n"[..]].concat())?;
        } else if !((path.starts_with(RULES) || path.starts_with(CORE)) && path.ends_with(".rs")) {
            write(path, bytes)?;
        }
    }
    Ok(())
}

fn write_code<'a>(
    sources: &'a Sources,
    points: &[Point],
    switches: &BTreeSet<Id>,
) -> Result<BTreeMap<&'a str, Rewritten>> {
    let mut files = BTreeMap::new();
    let mut unit_tests = UnitTests::default();
    for (path, text) in sources.code().filter(|(path, _)| !path.ends_with("/src/lib.rs")) {
        let mut edits = Edits::default();
        if let Some(first) = points.iter().find(|point| point.file == path) {
            find(path, text, first.id, &|id| switches.contains(&id), &mut edits)?;
        }
        if let Some(path) = path.strip_prefix(CORE) {
            unit_tests.expose(path, text, &mut edits)?;
        }
        let rewritten = edits.apply(text);
        write(path, &rewritten.text)?;
        files.insert(path, rewritten);
    }
    // These lints reject mutated constant expressions, and `cargo check` does not run them.
    let allow = "#![allow(warnings, arithmetic_overflow, unconditional_panic)]";
    let end_of_core = format!("use lunfs_rules::switch;\n{}", unit_tests.runner());
    for (source, end) in [(RULES, "pub mod switch;\n"), (CORE, &end_of_core)] {
        let lib = format!("{source}lib.rs");
        write(&lib, format!("{allow} {}{end}", str::from_utf8(&sources.files[&lib])?))?;
    }
    write(format!("{RULES}switch.rs"), SWITCH)?;
    write(format!("{TESTS}unit.rs"), unit_tests.callers())?;
    Ok(files)
}

/// Writes a file of the copy. An unchanged file keeps its mtime, so cargo does not rebuild it.
fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> Result<()> {
    let path = work_dir().join("copy").join(path);
    if fs::read(&path).is_ok_and(|old| old == bytes.as_ref()) {
        return Ok(());
    }
    fs::create_dir_all(path.parent().context("a file has a parent")?)?;
    Ok(fs::write(path, bytes)?)
}

/// The mutations that caused a compiler error.
fn blame(error: &Value, files: &BTreeMap<&str, Rewritten>, points: &[Point]) -> Vec<Id> {
    let mut spans: Vec<&Value> = error["spans"].as_array().into_iter().flatten().collect();
    spans.sort_by_key(|span| span["is_primary"] != true);
    let mut names = spans.iter().filter_map(|span| span["file_name"].as_str());
    let Some(file) = names.find(|name| files.contains_key(name)) else { return Vec::new() };
    spans.retain(|span| span["file_name"] == file);
    // A deleted assignment is reported at the variable's next use; a label marks the cause.
    let is_skipped = |span: &Value| {
        let label = span["label"].as_str().unwrap_or_default();
        label.ends_with("might get skipped") || label.ends_with("in some conditions")
    };
    spans.sort_by_key(|span| !is_skipped(span));
    let offset = |value: &Value| usize::try_from(value.as_u64()?).ok();
    let ranges: Vec<Range<usize>> = spans
        .iter()
        .filter_map(|span| Some(offset(&span["byte_start"])?..offset(&span["byte_end"])?))
        .collect();
    files[file].blamed(&ranges, |id| {
        let change = &points[id as usize - 1].change;
        change.starts_with("run ") || change.starts_with("read ")
    })
}

/// Runs cargo in the copy and returns its messages. A compiler error is not a failure.
fn cargo(arguments: &[&str]) -> Result<Vec<Value>> {
    let mut cargo = shell::cargo(["--quiet"]);
    cargo.args(arguments).arg("--message-format=json").current_dir(work_dir().join("copy"));
    // A directory of its own, so that this long build blocks no other.
    cargo.env("CARGO_TARGET_DIR", work_dir().join("build"));
    cargo.env("CARGO_INCREMENTAL", "0");
    for package in ["lunfs-core", "lunfs-core-tests", "lunfs-sim"] {
        cargo.arg(format!("--config=profile.dev.package.{package}.debug=0"));
    }
    // Here the tests run thousands of times, which repays optimising them.
    for setting in ["opt-level=1", "codegen-units=1"] {
        cargo.arg(format!("--config=profile.dev.package.lunfs-core-tests.{setting}"));
    }
    println!("$ cargo {}", arguments.join(" "));
    let started = Instant::now();
    let output = cargo.output().context("cannot start cargo")?;
    println!("    {:.0?}", started.elapsed());
    fs::write(work_dir().join(format!("cargo-{}.json", arguments[0])), &output.stdout)?;
    let messages: Vec<Value> = String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    let is_explained = output.status.success() || !errors(&messages).is_empty();
    ensure!(is_explained, "cargo failed:\n{}", String::from_utf8_lossy(&output.stderr));
    Ok(messages)
}

fn errors(messages: &[Value]) -> Vec<&Value> {
    messages.iter().map(|m| &m["message"]).filter(|m| m["level"] == "error").collect()
}

fn render(messages: &[Value]) -> String {
    errors(messages).iter().filter_map(|error| error["rendered"].as_str()).take(10).collect()
}
