//! The checks that may catch a mutation: each test of the core, and seeds of the simulator, as
//! processes.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, kill_process_group, prlimit, waitid,
};
use serde_json::{Value, json};

use super::build::{Program, place};
use super::find::Point;
use super::rewrite::Id;
use super::{Options, side_by_side};
use crate::{root, shell, tidy};

/// A mutation may make a program slower, but not so much. All these are times of the processor: a
/// busy machine fails nothing.
const SLOWER: u32 = 4;
const SLOWER_AT_LEAST: Duration = Duration::from_secs(2);
/// Nothing takes so long, not even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(600);
/// Address space in bytes: a loop that collects must not take the memory of the machine.
const MEMORY_MAX: u64 = 6 << 30;
/// Sources that every check is built from.
const COMMON: &[&str] =
    &["crates/lunfs-format/", "crates/lunfs-core/src/", "crates/lunfs-testkit/"];

/// A test or a seed, and what it reaches and takes without a mutation.
#[derive(Clone)]
pub struct Check {
    pub name: String,
    program: PathBuf,
    arguments: Vec<String>,
    pub took: Duration,
    /// The points that it reaches, sorted.
    pub reached: Vec<Id>,
    pub is_seed: bool,
    /// Hash of the sources that the check is built from.
    sources: u64,
}

/// How a process ended, and its processor time.
pub struct Finished {
    pub end: End,
    pub took: Duration,
}

/// How a process ended.
pub enum End {
    Passed,
    /// The line that says why.
    Failed(String),
    Hung,
}

/// Runs every check once without a mutation. Results of checks that have not changed since are
/// reused; checks that fail without a mutation are left out.
pub fn measure(programs: &[Program], points: &[Point], options: &Options) -> Result<Vec<Check>> {
    let known = known();
    let mut checks = all(programs, points, options)?;
    let is_chosen = |name: &str| options.tests.iter().any(|word| name.contains(word));
    checks.retain(|check| check.is_seed || options.tests.is_empty() || is_chosen(&check.name));
    let measured = side_by_side(options.jobs, &checks, |worker, check| {
        let same = |old: &&Check| old.name == check.name && old.sources == check.sources;
        if let Some(old) = known.iter().find(same) {
            return Ok(Some(Check { program: check.program.clone(), ..old.clone() }));
        }
        check.measure(worker, Duration::from_secs(options.brief))
    })?;
    let checks: Vec<Check> = measured.into_iter().flatten().collect();
    let is_measured = |old: &&Check| checks.iter().any(|check| check.name == old.name);
    let others = known.iter().filter(|old| !is_measured(old));
    let list: Vec<Value> = checks.iter().chain(others).map(Check::json).collect();
    fs::write(place().join("checks.json"), serde_json::to_vec(&list)?)?;
    Ok(checks)
}

fn known() -> Vec<Check> {
    let bytes = fs::read(place().join("checks.json")).unwrap_or_default();
    let list: Vec<Value> = serde_json::from_slice(&bytes).unwrap_or_default();
    list.iter().filter_map(Check::from_json).collect()
}

fn all(programs: &[Program], points: &[Point], options: &Options) -> Result<Vec<Check>> {
    let sources = Sources::new(points, options.brief)?;
    let mut checks = Vec::new();
    for program in programs {
        let check = |name: String, arguments: &[&str], is_seed, sources| Check {
            name,
            program: program.path.clone(),
            arguments: arguments.iter().map(|a| (*a).to_owned()).collect(),
            took: Duration::ZERO,
            reached: Vec::new(),
            is_seed,
            sources,
        };
        if !program.has_tests {
            let sources = sources.hash(&["crates/lunfs-sim/"]);
            checks.extend((0..options.seeds).map(|seed| {
                let arguments = ["--no-shrink", "--seed", &seed.to_string()];
                check(format!("seed {seed}"), &arguments, true, sources)
            }));
            continue;
        }
        let list =
            shell::output(&mut shell::command(&program.path, ["--list", "--format", "terse"]))?;
        for test in list.lines().filter_map(|line| line.strip_suffix(": test")) {
            let file = test.split("::").next().unwrap_or_default();
            let file = format!("crates/lunfs-core/tests/{file}");
            let sources = sources.hash(&["crates/lunfs-core/tests/support/", &file]);
            checks.push(check(test.to_owned(), &["--exact", test], false, sources));
        }
    }
    Ok(checks)
}

/// The workspace's files.
struct Sources {
    files: Vec<(String, Vec<u8>)>,
    /// Stands for the numbers of the points and the time limit, too.
    common: u64,
}

impl Sources {
    fn new(points: &[Point], brief: u64) -> Result<Sources> {
        let paths = tidy::tracked()?.into_iter().filter(|path| path.ends_with(".rs"));
        let files = paths
            .map(|path| Ok((path.clone(), fs::read(root().join(path))?)))
            .collect::<Result<_>>()?;
        let mut sources = Sources { files, common: 0 };
        let mut hasher = DefaultHasher::new();
        brief.hash(&mut hasher);
        points.iter().for_each(|point| point.name().hash(&mut hasher));
        sources.common = hasher.finish() ^ sources.hash(COMMON);
        Ok(sources)
    }

    fn hash(&self, starts: &[&str]) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.common.hash(&mut hasher);
        let is_meant = |path: &str| starts.iter().any(|start| path.starts_with(start));
        self.files
            .iter()
            .filter(|(path, _)| is_meant(path))
            .for_each(|file| file.hash(&mut hasher));
        hasher.finish()
    }
}

impl Check {
    pub fn reaches(&self, point: Id) -> bool {
        self.reached.binary_search(&point).is_ok()
    }

    /// Runs it with a mutation.
    pub fn run_with(&self, worker: usize, mutation: Id) -> Result<Finished> {
        let mut command = self.command();
        command.env("LUNFS_MUTANT", mutation.to_string());
        run(command, worker, (self.took * SLOWER).max(SLOWER_AT_LEAST))
    }

    fn measure(&self, worker: usize, limit: Duration) -> Result<Option<Check>> {
        let report = place().join(format!("reached-{worker}"));
        fs::write(&report, [])?;
        let mut command = self.command();
        command.env("LUNFS_REACHED", &report);
        let Finished { end, took } = run(command, worker, limit)?;
        let reached: BTreeSet<Id> = match end {
            End::Passed => fs::read(&report)?
                .chunks_exact(4)
                .filter_map(|bytes| Some(Id::from_le_bytes(bytes.try_into().ok()?)))
                .collect(),
            // Too slow: it is used for no mutation.
            End::Hung => BTreeSet::new(),
            End::Failed(said) => {
                println!("left out, because it fails without a mutation: {}: {said}", self.name);
                return Ok(None);
            }
        };
        Ok(Some(Check { took, reached: reached.into_iter().collect(), ..self.clone() }))
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).current_dir(place().join("copy/crates/lunfs-core"));
        command.env("RUST_BACKTRACE", "0");
        command
    }

    fn json(&self) -> Value {
        json!({
            "name": self.name, "arguments": self.arguments, "reached": self.reached,
            "milliseconds": self.took.as_millis() as u64, "is_seed": self.is_seed,
            "sources": self.sources,
        })
    }

    fn from_json(value: &Value) -> Option<Check> {
        let words = value["arguments"].as_array()?.iter();
        Some(Check {
            name: value["name"].as_str()?.to_owned(),
            program: PathBuf::new(),
            arguments: words.filter_map(|word| Some(word.as_str()?.to_owned())).collect(),
            took: Duration::from_millis(value["milliseconds"].as_u64()?),
            reached: value["reached"]
                .as_array()?
                .iter()
                .filter_map(|id| id.as_u64()?.try_into().ok())
                .collect(),
            is_seed: value["is_seed"].as_bool()?,
            sources: value["sources"].as_u64()?,
        })
    }
}

/// Runs a program to its end, or for as long as it may take.
fn run(mut command: Command, worker: usize, limit: Duration) -> Result<Finished> {
    let output = place().join(format!("output-{worker}"));
    let said = fs::File::create(&output)?;
    command.stdin(Stdio::null()).stdout(said.try_clone()?).stderr(said).process_group(0);
    let mut child = command.spawn().context("cannot start a check")?;
    let pid = Pid::from_child(&child);
    let seconds = limit.as_secs() + 1;
    for (resource, most) in [(Resource::As, MEMORY_MAX), (Resource::Cpu, seconds)] {
        let limit = Rlimit { current: Some(most), maximum: Some(most + 1) };
        // One that has ended already needs no limit.
        let _ = prlimit(Some(pid), resource, limit);
    }
    let started = Instant::now();
    let ended = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    while waitid(WaitId::Pid(pid), ended)?.is_none() {
        if started.elapsed() > PATIENCE {
            kill_process_group(pid, Signal::KILL)?;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    let took = used(pid)?;
    let status = child.wait()?;
    let end = match status.signal().and_then(Signal::from_named_raw) {
        _ if status.success() => End::Passed,
        Some(Signal::XCPU | Signal::KILL) => End::Hung,
        _ => End::Failed(said_in(&output)),
    };
    Ok(Finished { end, took })
}

/// Processor time of a program that has ended and was not waited for.
fn used(pid: Pid) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()))?;
    // User and system time, in hundredths of a second.
    let (_, fields) = stat.rsplit_once(')').context("a name in parentheses")?;
    let times = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    Ok(Duration::from_millis(10 * times.sum::<std::result::Result<u64, _>>()?))
}

/// The line that says what was found: below the place of a panic, or below the seed.
fn said_in(output: &Path) -> String {
    let text = fs::read(output).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_head = |line: &&str| line.contains("breaks a rule:") || line.contains("panicked at");
    let line = lines.by_ref().find(is_head).and_then(|_| lines.next());
    line.unwrap_or("no word").chars().take(120).collect()
}
