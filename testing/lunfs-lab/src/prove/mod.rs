//! Named scenarios that test the project's guarantees with real processes, mounts and files.
//!
//! A scenario logs its steps and ends with a line of measurement, bound and verdict. Each has its
//! own module; `world` is the shared setup. `supervisor` enforces the time limit and cleans up.

mod callers;
mod compare;
mod copy_tree;
mod demo;
mod disk_many;
mod disk_sizes;
mod disk_states;
mod disk_verify;
mod disks;
mod exhaustive;
pub mod fio;
pub mod guest;
mod ha;
mod holes;
mod kill_daemon;
mod kill_group;
mod last_release;
mod ledger;
mod lifecycle;
mod list;
pub mod lives;
mod locks;
mod nbd;
mod package;
mod plan;
mod qemu;
mod readme;
mod reports;
pub mod san;
mod stop;
mod suites;
mod supervisor;
mod tools;
pub mod torture;
mod vmfs;
mod vmware;
mod watch;
mod workload;
pub mod world;
pub mod writer;

pub use disk_sizes::median;
pub use list::scenarios;
use plan::Length;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_harness::needs;
pub use lunfs_harness::{LIMIT as TIMEOUT, try_wait_until as wait_until, wait_within};
use xtask::TaskResult;
use xtask::test::Slice;

use crate::released::Released;
use crate::vm::kernel;

/// Which scenario to run, and how often.
#[derive(Args)]
pub struct Options {
    /// Name of the scenario
    #[arg(required_unless_present = "list")]
    name: Option<String>,
    /// List the scenarios and how long each is planned to take
    #[arg(long)]
    list: bool,
    /// Number of rounds, for scenarios that repeat
    #[arg(long)]
    rounds: Option<u32>,
    /// Length in minutes, for scenarios that run for a time
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Fail after this time, building not counted [default: 20, more with the options above]
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Random seed; printed at the start of every run [default: from the clock; 1 for a slice]
    #[arg(long)]
    seed: Option<u64>,
    /// Filter by name for `reports`, `package`, `tutorial`, `outages` and guests
    #[arg(long)]
    only: Option<String>,
    /// Run the short slice of `cargo xtask test --deep`, with the debug binaries
    #[arg(long)]
    slice: bool,
    /// For `package`, `tutorial` and `last-release`: use this lunfs instead of building one
    #[arg(long)]
    binary: Option<std::path::PathBuf>,
    /// For `vmfs`: a directory with images of datastores, which zstd may have compressed
    #[arg(long)]
    images: Option<std::path::PathBuf>,
    #[command(flatten)]
    san: san::Options,
}

/// The parameters of a scenario run.
pub struct Params {
    /// Overrides the scenario's default number of rounds.
    pub rounds: Option<u32>,
    /// Overrides the scenario's default length.
    pub minutes: Option<u32>,
    /// Whether to run only a short slice.
    pub is_slice: bool,
    /// Random seed.
    pub seed: u64,
    /// Runs only the parts whose names contain this.
    pub only: Option<String>,
    /// Today's program, instead of a new build.
    pub binary: Option<std::path::PathBuf>,
    /// A directory with images of VMFS.
    pub images: Option<std::path::PathBuf>,
    /// Options of the SAN scenarios.
    pub san: san::Options,
}

/// The result of a scenario.
pub struct Measurement {
    /// The measured values, with units.
    pub measured: String,
    /// The condition for passing.
    pub bound: String,
    /// Whether the condition was met.
    pub passed: bool,
}

/// A prerequisite of a scenario.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Prerequisite {
    /// Root, to mount and to access other users' processes and files.
    Root,
    /// The kernel's FUSE device.
    Fuse,
    /// Loop devices with direct I/O.
    Loop,
    /// QEMU and its tools.
    Qemu,
    /// An emulator of version 10 or later.
    Qemu10,
    /// A kernel for a guest.
    Guest,
    /// The emulator, and the kernel and programs of the SAN test bed.
    San,
    /// NBD clients.
    Nbd,
    /// fio, and QEMU's exports for comparison.
    Fio,
    /// Prometheus and promtool.
    Prometheus,
    /// A browser.
    Chromium,
    /// Test suites for file systems.
    Suites,
    /// Programs that all tests need.
    Tools,
    /// The program of a released version.
    Program(&'static Released),
}

const MOUNTS: &[Prerequisite] = &[Prerequisite::Root, Prerequisite::Fuse];

/// Runs the selected scenario, or lists all.
pub fn run(options: &Options) -> Result<TaskResult> {
    let Some(name) = options.name.as_deref().filter(|_| !options.list) else {
        print_list();
        return Ok(TaskResult::Passed);
    };
    let Some(scenario) = scenarios().find(|scenario| scenario.name == name) else {
        bail!("no scenario {name}; `cargo xtask prove --list` names them");
    };
    let what = format!("prove {name}");
    if !supervisor::enter()? {
        let limit = scenario.plan.limit(options.length())?;
        return supervise(&what, scenario.needs, options.limit.map_or(limit, minutes));
    }
    let params = options.params();
    println!("{what}: {} (seed {})", scenario.about, params.seed);
    let started = Instant::now();
    Ok(print_verdict(&what, started, (scenario.run)(&params)))
}

impl Options {
    fn length(&self) -> Length {
        let Options { rounds, minutes, .. } = *self;
        Length { rounds, minutes, tree_mb: self.san.tree_mb }
    }

    fn params(&self) -> Params {
        Params {
            rounds: self.rounds,
            minutes: self.minutes,
            is_slice: self.slice,
            seed: self.seed.or(self.slice.then_some(1)).unwrap_or_else(writer::seed_from_clock),
            only: self.only.clone(),
            binary: self.binary.clone(),
            images: self.images.clone(),
            san: self.san.clone(),
        }
    }
}

fn print_list() {
    println!("{:16} {:>7}  {:24} shows", "scenario", "planned", "length");
    for scenario in scenarios() {
        let (planned, options) = scenario.plan.columns();
        println!("{:16} {planned:>7}  {options:24} {}", scenario.name, scenario.about);
    }
    println!(
        "\nPlanned for two cores, without building. A scenario fails after {} minutes; that limit \
         grows with the options under \"length\", or is set by --limit.",
        plan::LIMIT_MINUTES
    );
}

/// Provides `needs`, then runs this command again under the supervisor. In that order, because the
/// supervisor must not kill dpkg.
fn supervise(what: &str, needs: &[Prerequisite], limit: Duration) -> Result<TaskResult> {
    if let Some(why) = missing(needs) {
        println!("{what}: SKIPPED: {why}");
        return Ok(TaskResult::CouldNotRun);
    }
    supervisor::supervise(what, limit)
}

fn minutes(count: u32) -> Duration {
    Duration::from_secs(60) * count
}

/// Prints the last line of a scenario.
fn print_verdict(what: &str, started: Instant, measurement: Result<Measurement>) -> TaskResult {
    let took = started.elapsed().as_secs();
    match measurement {
        Ok(Measurement { measured, bound, passed }) => {
            let verdict = if passed { "PASS" } else { "FAIL" };
            println!("{what}: figure {measured}; bound {bound}; {took} s; {verdict}");
            if passed { TaskResult::Passed } else { TaskResult::Failed }
        }
        Err(error) => {
            println!("{what}: figure none; {took} s; FAIL: {error:#}");
            TaskResult::Failed
        }
    }
}

/// Downloads and builds the tools of these slices.
pub fn install_for(mut slices: impl Iterator<Item = &'static Slice>) -> Result<()> {
    slices.try_for_each(|slice| xtask::tools::with_retries(|| install(slice.scenario)))
}

/// Installs the tools of the scenario `name`.
fn install(name: &str) -> Result<()> {
    use Prerequisite::{Fuse, Loop, Root};
    let scenario = scenarios().find(|it| it.name == name).context("no such scenario")?;
    let mut tools = scenario.needs.iter().filter(|need| !matches!(need, Root | Fuse | Loop));
    tools.find_map(|tool| provide(*tool)).map_or(Ok(()), |why| bail!("{name}: {why}"))
}

fn missing(needs: &[Prerequisite]) -> Option<String> {
    needs.iter().find_map(|need| provide(*need))
}

/// Installs a prerequisite if possible; otherwise returns why it is unmet.
fn provide(need: Prerequisite) -> Option<String> {
    let failure = match need {
        Prerequisite::Root => return needs::unmet("root"),
        Prerequisite::Fuse => return needs::unmet("fuse"),
        Prerequisite::Loop => return needs::unmet("loop_device"),
        Prerequisite::Qemu => xtask::tools::install_qemu().err(),
        Prerequisite::Qemu10 => xtask::tools::install_emulator_10().err(),
        Prerequisite::Nbd => xtask::tools::install_nbd().err(),
        Prerequisite::Suites => xtask::tools::install_suites().err(),
        Prerequisite::Prometheus => xtask::tools::prometheus("promtool").err(),
        Prerequisite::Chromium => xtask::tools::chromium().err(),
        Prerequisite::San => crate::san::install().err(),
        Prerequisite::Tools => xtask::tools::install().err(),
        Prerequisite::Fio => xtask::tools::install_fio().err(),
        Prerequisite::Guest => kernel::get(kernel::Release::Stable).context("no kernel").err(),
        Prerequisite::Program(of) => of.build().err(),
    };
    failure.map(|why| format!("{why:#}"))
}

/// Formats a duration and notes if it exceeded the plan.
pub fn format_duration(took: Duration, planned: Duration) -> String {
    let late = if took > planned {
        format!(" (longer than the planned {} s)", planned.as_secs())
    } else {
        String::new()
    };
    format!("{:.2} s{late}", took.as_secs_f64())
}
