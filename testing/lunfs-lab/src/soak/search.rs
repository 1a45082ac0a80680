//! The searches of a soak: what each builds, and the command of one trial.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use xtask::jobs::Job;
use xtask::test::nextest::Tier;
use xtask::{lab, root, shell, tools};

use super::rotation;
use crate::prove::world;
use crate::{OPTIMISED, fuzz};

/// A trial that ends by itself hangs if it is this late. It exceeds libFuzzer's limit for an input.
const OVERRUN_MAX: Duration = Duration::from_secs(75);
/// More than the limits of a scenario and of its builds, after which it reports what hangs.
const SCENARIO_MAX: Duration = Duration::from_secs(90 * 60);
/// With this much time left, the model includes its cases that take minutes.
const WHOLE_MODEL: Duration = Duration::from_secs(20 * 60);
/// Generated inputs of a trial, for each target.
const INPUTS: u64 = 50;

/// The searches, in the order in which they run.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Search {
    /// The tests that have a longer form, such as a kill at every step; not counted; needs root
    Exhaustive,
    /// Every order of events on small volumes
    Model,
    /// Operations and pairs of them, crashed at every write
    Enumeration,
    /// The fuzz targets on generated inputs
    Inputs,
    /// The fuzz targets under libFuzzer; needs a C++ compiler
    Fuzz,
    /// A sample of mutations of the core and the rules
    Mutations,
    /// The simulator runs each seed twice, and compares the traces
    Determinism,
    /// The simulator
    Simulator,
    /// The scenarios in rotation, each to its end; needs root
    Scenarios,
}

/// One process of a search.
pub struct Trial {
    /// The search that it belongs to.
    pub search: Search,
    seed: u64,
    arguments: String,
    /// The rest of the search's time.
    left: Duration,
}

impl Search {
    /// Its share of the time, in percent if all run.
    pub fn weight(self) -> u32 {
        match self {
            Search::Exhaustive => 0,
            Search::Model | Search::Inputs | Search::Determinism => 5,
            Search::Enumeration | Search::Fuzz | Search::Mutations => 10,
            Search::Scenarios => 15,
            Search::Simulator => 40,
        }
    }

    /// Whether one trial takes all of its time and processors.
    pub fn is_one_trial(self) -> bool {
        use Search::{Determinism, Exhaustive, Mutations, Simulator};
        matches!(self, Exhaustive | Mutations | Determinism | Simulator)
    }

    /// Whether its trials keep to a time, so that an overrun is a hang.
    pub fn ends_by_itself(self) -> bool {
        self.is_one_trial() || matches!(self, Search::Fuzz | Search::Scenarios)
    }

    /// How many of its trials run at once.
    pub fn lanes(self, jobs: u32) -> u32 {
        if matches!(self, Search::Enumeration | Search::Inputs | Search::Fuzz) { jobs } else { 1 }
    }

    /// The package of its program, unless that is the lab, and whether its debug build is used.
    fn package(self) -> Option<(&'static str, bool)> {
        match self {
            Search::Model => Some(("lunfs-model", false)),
            Search::Enumeration | Search::Determinism | Search::Simulator => {
                Some(("lunfs-sim", false))
            }
            Search::Inputs => Some(("lunfs-fuzz", true)),
            Search::Exhaustive | Search::Fuzz | Search::Mutations | Search::Scenarios => None,
        }
    }

    /// Installs and builds what its trials from `seed` on need.
    pub fn prepare(self, seed: u64, jobs: u32) -> Result<()> {
        match (self, self.package()) {
            (_, Some((package, is_debug))) => world::build(package, is_debug).map(drop),
            (Search::Fuzz, _) => fuzz::build(None).and(Search::Inputs.prepare(seed, jobs)),
            (Search::Exhaustive, _) => {
                tools::install_for_tests().and_then(|_| Tier::Exhaustive.build()).map(drop)
            }
            (Search::Mutations, _) => {
                let arguments = mutants(seed, jobs) + " --prepare";
                shell::run(&mut shell::command(crate::own_program(), arguments.split(' ')))
            }
            _ => {
                // Each scenario installs its own tools.
                world::build("lunfs", false).map(drop)
            }
        }
    }

    /// Its trial for `seed`, when `left` remains of its time.
    pub fn trial(self, seed: u64, left: Duration, jobs: u32) -> Result<Trial> {
        let (seconds, minutes) = (left.as_secs(), left.as_secs_f64() / 60.0);
        let pick = |mut all: Vec<String>| all.swap_remove(seed as usize % all.len());
        let swarm = format!("--from {seed} --minutes {minutes:.2} --jobs {jobs} --keep-going");
        let arguments = match self {
            Search::Exhaustive => format!("prove {}", rotation::FIRST),
            Search::Model if left >= WHOLE_MODEL => format!("--whole --case {seed}"),
            Search::Model => format!("--case {seed}"),
            Search::Enumeration if seed % 2 == 1 => format!("enumerate --case {}", seed / 2),
            Search::Enumeration => format!("enumerate --pairs --case {}", seed / 2),
            Search::Inputs => format!("--inputs {INPUTS} --from {}", seed % (1 << 56) * INPUTS),
            Search::Fuzz => {
                let targets = fuzz::targets()?;
                let seconds = (seconds / targets.len() as u64).max(1);
                format!("fuzz {} --seconds {seconds} --seed {seed}", pick(targets))
            }
            Search::Mutations => format!("{} --seconds {seconds}", mutants(seed, jobs)),
            Search::Scenarios => {
                format!("prove {} --seed {seed}", rotation::take_turn(&rotation::memory(), seed)?)
            }
            Search::Determinism => swarm + " --twice",
            Search::Simulator => swarm,
        };
        Ok(Trial { search: self, seed, arguments, left })
    }
}

fn mutants(seed: u64, jobs: u32) -> String {
    format!("mutants --sample 60 --seed {seed} --slowest 1 --seeds 40 --jobs {jobs}")
}

impl Trial {
    /// The time after which it is ended.
    pub fn limit(&self) -> Duration {
        match self.search {
            Search::Scenarios => SCENARIO_MAX,
            search if search.ends_by_itself() => self.left + OVERRUN_MAX,
            _ => self.left,
        }
    }

    /// Its process. Trials that run at once differ in their `lane`.
    pub fn job(&self, lane: u32) -> Job {
        let program = self
            .search
            .package()
            .map_or_else(crate::own_program, |(package, is_debug)| world::built(package, is_debug));
        let arguments = self.arguments.split(' ').map(Into::into).collect();
        let (name, dir) = (format!("soak {lane}"), root().join(lab::DIR));
        Job { name, program, arguments, dir, limit: self.limit() }
    }

    /// The command that repeats it.
    pub fn command(&self) -> String {
        let arguments = &self.arguments;
        match self.search.package() {
            Some((package, true)) => format!("cargo run -p {package} -- {arguments}"),
            Some((package, false)) => {
                format!("cargo run --profile {OPTIMISED} -p {package} -- {arguments}")
            }
            None => format!("cargo xtask {arguments}"),
        }
    }

    /// The seed and command of each finding in the output of a failed trial. A swarm names its own.
    pub fn blame(&self, output: &str) -> Vec<(u64, String)> {
        let named = output.lines().filter_map(|line| {
            let command = line.strip_prefix("  again: ")?;
            let seed = command.split_once("--seed ")?.1.split(' ').next()?;
            Some((seed.parse().ok()?, command.to_owned()))
        });
        let named: Vec<_> = named.collect();
        if named.is_empty() { vec![(self.seed, self.command())] } else { named }
    }
}
