//! Named scenarios that test the project's guarantees with real processes, mounts and files.
//!
//! A scenario logs its steps and ends with a line of measurement, bound and verdict. Each has its
//! own module; `world` is the shared setup.

mod callers;
mod compare;
mod copy_tree;
mod demo;
mod disk_many;
mod disk_sizes;
mod disk_speed;
mod disk_verify;
mod disks;
mod enumerate;
mod fio;
mod fuzz;
pub mod guest;
mod holes;
mod kill_daemon;
mod kill_group;
mod ledger;
mod locks;
mod model;
mod mutations;
mod nbd;
mod package;
mod qemu;
mod readme;
mod reports;
pub mod san;
mod simulator;
mod stop;
mod suites;
mod tools;
pub mod torture;
mod watch;
mod workload;
pub mod world;
pub mod writer;

pub use disk_sizes::median;

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;

use crate::TaskResult;
use crate::vm::kernel;

/// Which scenario to run, and how often.
#[derive(Args)]
pub struct Options {
    /// Name of the scenario
    #[arg(required_unless_present = "list")]
    name: Option<String>,
    /// List the scenarios
    #[arg(long)]
    list: bool,
    /// Number of rounds, for scenarios that repeat
    #[arg(long)]
    rounds: Option<u32>,
    /// Random seed; printed at the start of every run
    #[arg(long)]
    seed: Option<u64>,
    /// Filter by name for `enumerate` (comma-separated), `reports` and the guest scenarios
    #[arg(long)]
    only: Option<String>,
    /// Run the short slice of `cargo xtask test --deep`, with the debug binaries
    #[arg(long)]
    slice: bool,
    /// For `package`: use this build of lunfs instead of making a release build
    #[arg(long)]
    binary: Option<std::path::PathBuf>,
    #[command(flatten)]
    san: san::Options,
}

/// The parameters of a scenario run.
pub struct Params {
    /// Overrides the scenario's default number of rounds.
    pub rounds: Option<u32>,
    /// Whether to run only a short slice.
    pub is_slice: bool,
    /// Random seed.
    pub seed: u64,
    /// Runs only the parts whose names contain this.
    pub only: Option<String>,
    /// The program to package.
    pub binary: Option<std::path::PathBuf>,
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
}

struct Scenario {
    name: &'static str,
    about: &'static str,
    needs: &'static [Prerequisite],
    run: fn(&Params) -> Result<Measurement>,
}

const MOUNTS: &[Prerequisite] = &[Prerequisite::Root, Prerequisite::Fuse];
const SAN: &[Prerequisite] = &[Prerequisite::San];
const GUESTS: &[Prerequisite] =
    &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu, Prerequisite::Guest];

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "readme-commands",
        about: "a clean clone builds; the demo and every command of README and operating.md run",
        needs: MOUNTS,
        run: readme::run,
    },
    Scenario {
        name: "demo",
        about: "two hosts, one killed while it writes, the other takes over",
        needs: MOUNTS,
        run: demo::run,
    },
    Scenario {
        name: "copy-tree",
        about: "a real tree copied through one host is the same on another, both ways",
        needs: MOUNTS,
        run: copy_tree::run,
    },
    Scenario {
        name: "tools",
        about: "rsync, tar and git preserve data and metadata across hosts",
        needs: MOUNTS,
        run: tools::run,
    },
    Scenario {
        name: "posix",
        about: "pjdfstest finds no deviation from POSIX",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Suites],
        run: suites::posix,
    },
    Scenario {
        name: "fsx",
        about: "fsx verifies its data through reads, mappings and direct I/O",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Suites],
        run: suites::fsx,
    },
    Scenario {
        name: "holetest",
        about: "processes that fill a sparse file at once, also through mappings, lose nothing",
        needs: MOUNTS,
        run: suites::holetest,
    },
    Scenario {
        name: "nbd",
        about: "nbdcopy, qemu-img and libnbd read back their data from an exported file",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Nbd],
        run: nbd::run,
    },
    Scenario {
        name: "disks",
        about: "snapshots during writes are consistent; their clones survive the writing host",
        needs: MOUNTS,
        run: disks::run,
    },
    Scenario {
        name: "disk-sizes",
        about: "a snapshot and a clone of 16 TiB take as long as those of 1 GiB",
        needs: MOUNTS,
        run: disk_sizes::run,
    },
    Scenario {
        name: "disk-many",
        about: "deleting a thousand clones and snapshots frees exactly their space",
        needs: MOUNTS,
        run: disk_many::run,
    },
    Scenario {
        name: "disk-speed",
        about: "first random writes to disks and clones cost no more than those to qcow2",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Fio],
        run: disk_speed::run,
    },
    Scenario {
        name: "disk-verify",
        about: "fio verifies a disk while snapshots and clones are created, deleted and merged",
        needs: &[
            Prerequisite::Root,
            Prerequisite::Fuse,
            Prerequisite::Fio,
            Prerequisite::Qemu,
            Prerequisite::Guest,
        ],
        run: disk_verify::run,
    },
    Scenario {
        name: "kill-group",
        about: "kill -9 of one of three hosts costs the others two seconds and no data",
        needs: MOUNTS,
        run: kill_group::on_image,
    },
    Scenario {
        name: "kill-group-loop",
        about: "the same on a loop device",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: kill_group::on_loop,
    },
    Scenario {
        name: "kill-daemon",
        about: "kill -9 of the daemon alone: its parent writes the exit record",
        needs: MOUNTS,
        run: kill_daemon::run,
    },
    Scenario {
        name: "locks",
        about: "file locks across hosts behave like local ones; a dead host's are released",
        needs: MOUNTS,
        run: locks::run,
    },
    Scenario {
        name: "stop",
        about: "a host stopped for 20 s is replaced after 15 s and writes nothing afterwards",
        needs: MOUNTS,
        run: stop::run,
    },
    Scenario {
        name: "torture",
        about: "kills, stops, unmounts and kills of recoverers, at random, lose nothing",
        needs: MOUNTS,
        run: torture::on_image,
    },
    Scenario {
        name: "torture-loop",
        about: "the same on a loop device",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: torture::on_loop,
    },
    Scenario {
        name: "guest",
        about: "a guest whose host is killed starts on another one, with all it made durable",
        needs: GUESTS,
        run: guest::run,
    },
    Scenario {
        name: "guest-clone",
        about: "the disk of a running guest is cloned, and the clone boots on another host",
        needs: GUESTS,
        run: guest::clones::run,
    },
    Scenario {
        name: "guest-restarts",
        about: "a guest on vhost-user-blk loses no write while its daemon is killed repeatedly",
        needs: GUESTS,
        run: guest::restarts::run,
    },
    Scenario {
        name: "guest-migration",
        about: "a guest on vhost-user-blk is migrated live and finds no stale data in its memory",
        needs: GUESTS,
        run: guest::migration::run,
    },
    Scenario {
        name: "qemu",
        about: "QEMU's tools behave the same on a mount as on a local file system",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu],
        run: qemu::run,
    },
    Scenario {
        name: "package",
        about: "on Debian 12 and 13, guests survive an upgrade of the package and a shutdown",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Guest],
        run: package::run,
    },
    Scenario {
        name: "monitoring",
        about: "Prometheus scrapes the metrics, raises the alerts and answers the dashboard",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Prometheus],
        run: watch::prometheus::run,
    },
    Scenario {
        name: "ui",
        about: "the page in Chromium shows the volume, and a takeover within 3 s",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Chromium],
        run: watch::page::run,
    },
    Scenario {
        name: "san-kill",
        about: "a machine on a LUN is killed; the other has all that it synced and writes on",
        needs: SAN,
        run: san::kill::run,
    },
    Scenario {
        name: "san-wake",
        about: "a machine is paused, taken over and woken; it writes nothing and self-fences",
        needs: SAN,
        run: san::wake::stop,
    },
    Scenario {
        name: "san-cut",
        about: "the same with its paths cut for 30 s",
        needs: SAN,
        run: san::wake::cut,
    },
    Scenario {
        name: "san-lost-answers",
        about: "lost answers to compare-and-writes cause no fence and no second owner",
        needs: SAN,
        run: san::lost_answers::run,
    },
    Scenario {
        name: "san-claimers",
        about: "of two machines that wait for a dead one, exactly one recovers it",
        needs: SAN,
        run: san::claimers::run,
    },
    Scenario {
        name: "san-refusals",
        about: "mounts whose fence would not work are refused with reason and remedy",
        needs: SAN,
        run: san::refusals::run,
    },
    Scenario {
        name: "san-admin",
        about: "fence, repair and tune by hand; new sessions and a cleared reservation",
        needs: SAN,
        run: san::admin::run,
    },
    Scenario {
        name: "san-paths",
        about: "a lost path and its return reach the metrics and the hooks",
        needs: SAN,
        run: san::paths::run,
    },
    Scenario {
        name: "san-solo",
        about: "three machines in one guest share files and survive a kill and a pause",
        needs: SAN,
        run: san::solo::run,
    },
    Scenario {
        name: "simulator",
        about: "400 seeds without a finding, each twice with the same trace",
        needs: &[],
        run: simulator::run,
    },
    Scenario {
        name: "enumerate",
        about: "every operation and pair, crashed at every write, is atomic",
        needs: &[],
        run: enumerate::run,
    },
    Scenario {
        name: "model",
        about: "every order of events on small volumes preserves the invariants",
        needs: &[],
        run: model::run,
    },
    Scenario {
        name: "mutations",
        about: "tests and simulator catch generated mutations of the safety code",
        needs: &[],
        run: mutations::run,
    },
    Scenario {
        name: "model-whole",
        about: "the same including the cases that take many minutes",
        needs: &[],
        run: model::whole,
    },
    Scenario {
        name: "fuzz",
        about: "no corruption makes a host panic, loop or expose another file's data",
        needs: &[],
        run: fuzz::run,
    },
    Scenario {
        name: "callers",
        about: "malformed input on a mount's sockets neither stops it nor damages the volume",
        needs: MOUNTS,
        run: callers::run,
    },
    Scenario {
        name: "reports",
        about: "bugs that users reported do not recur",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Tools],
        run: reports::run,
    },
];

/// Runs the selected scenario, or lists all.
pub fn run(options: &Options) -> Result<TaskResult> {
    if options.list {
        for scenario in SCENARIOS {
            println!("{:16} {}", scenario.name, scenario.about);
        }
        return Ok(TaskResult::Passed);
    }
    let params = Params {
        rounds: options.rounds,
        is_slice: options.slice,
        seed: options.seed.unwrap_or_else(writer::seed_from_clock),
        only: options.only.clone(),
        binary: options.binary.clone(),
        san: options.san.clone(),
    };
    scenario(options.name.as_deref().unwrap_or_default(), &params)
}

/// Runs one scenario by name and prints its last line.
fn scenario(name: &str, params: &Params) -> Result<TaskResult> {
    let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == name) else {
        bail!("no scenario {name}; `cargo xtask prove --list` names them");
    };
    println!("prove {name}: {} (seed {})", scenario.about, params.seed);
    if let Some(why) = missing(scenario.needs) {
        println!("prove {name}: SKIPPED: {why}");
        return Ok(TaskResult::CouldNotRun);
    }
    let started = Instant::now();
    let measurement = (scenario.run)(params);
    Ok(print_verdict(&format!("prove {name}"), started, measurement))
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

fn missing(needs: &[Prerequisite]) -> Option<String> {
    needs.iter().find_map(|need| provide(*need))
}

/// Installs a prerequisite if possible; otherwise returns why it is unmet.
fn provide(need: Prerequisite) -> Option<String> {
    let (condition, why) = match need {
        Prerequisite::Root => (rustix::process::geteuid().is_root(), "root is needed to mount"),
        Prerequisite::Fuse => (
            std::fs::File::options().read(true).write(true).open("/dev/fuse").is_ok(),
            "/dev/fuse is missing or inaccessible: `modprobe fuse`",
        ),
        Prerequisite::Loop => (
            std::path::Path::new("/dev/loop-control").exists(),
            "/dev/loop-control is missing: `modprobe loop`",
        ),
        Prerequisite::Qemu => {
            return crate::tools::install_qemu().err().map(|why| format!("{why:#}"));
        }
        Prerequisite::Nbd => {
            return crate::tools::install_nbd().err().map(|why| format!("{why:#}"));
        }
        Prerequisite::Suites => {
            return crate::tools::install_suites().err().map(|why| format!("{why:#}"));
        }
        Prerequisite::Prometheus => {
            return crate::tools::prometheus("promtool").err().map(|why| format!("{why:#}"));
        }
        Prerequisite::Chromium => {
            return crate::tools::chromium().err().map(|why| format!("{why:#}"));
        }
        Prerequisite::San => return crate::san::install().err().map(|why| format!("{why:#}")),
        Prerequisite::Tools => return crate::tools::install().err().map(|why| format!("{why:#}")),
        Prerequisite::Fio => {
            return crate::tools::install_fio().err().map(|why| format!("{why:#}"));
        }
        Prerequisite::Guest => {
            return kernel::get(kernel::Release::Stable)
                .err()
                .map(|why| format!("no kernel: {why:#}"));
        }
    };
    (!condition).then(|| why.to_owned())
}

/// An operation that takes longer is considered hung. Shorter overruns never fail a scenario,
/// because the machine may just be busy.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Formats a duration and notes if it exceeded the plan.
pub fn format_duration(took: Duration, planned: Duration) -> String {
    let late = if took > planned {
        format!(" (longer than the planned {} s)", planned.as_secs())
    } else {
        String::new()
    };
    format!("{:.2} s{late}", took.as_secs_f64())
}

/// Polls `condition` every 5 ms until it holds. `what` names it in the timeout error.
pub fn wait_until(what: &str, condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    wait_within(what, TIMEOUT, condition)
}

/// Like [`wait_until`], with an explicit timeout.
pub fn wait_within(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        if condition()? {
            return Ok(started.elapsed());
        }
        if started.elapsed() > limit {
            bail!("{what}: not within {} s", limit.as_secs());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
