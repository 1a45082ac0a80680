//! The parameters of a run, drawn from its seed.
//!
//! Reductions apply after all draws, so a reduced run otherwise equals the run of its seed.
//! Shrinking relies on that.

use lunfs_format::Timing;

use super::array::ArrayParameters;
use crate::guests::GuestOptions;
use crate::lun::LunModel;
use crate::lun::faults::{Latency, MILLISECOND, Rates, SECOND};
use crate::lun::medium::InitialContents;
use crate::rng::SeededRng;
use crate::workload::kinds::Kind;
use crate::workload::setup::SetupOptions;
use crate::workload::{NAMES_MAX, Pace};
use crate::world::WorldOptions;

/// Most hosts of a world.
pub const HOSTS_MAX: u64 = 8;
/// Bytes of a group on simulated volumes.
pub(super) const GROUP: u64 = 4 << 20;
/// One of this many seeds is a long run; the others are short.
pub const LONG_RUN_EVERY: u64 = 10;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// The world.
    pub world: WorldOptions,
    /// The LUN's contract, which determines the guarantees that are checked.
    pub mode: Mode,
    /// Present if the LUN is an array that several machines share.
    pub array: Option<ArrayParameters>,
    /// Present if virtual machines use exports.
    pub guests: Option<GuestOptions>,
    /// The density of operations and faults.
    pub tempo: Tempo,
    /// Slots of the volume.
    pub slots: u32,
    /// How fast hosts notice a death.
    pub timing: Timing,
    /// Fault rates.
    pub rates: Rates,
    /// Virtual time with faults.
    pub duration: u64,
    /// Faults end early after this many operations.
    pub operations_max: u64,
    /// How busy workers are.
    pub pace: Pace,
    /// The kind of each worker.
    pub kinds: Vec<Kind>,
    /// Mean gap between two events: nanoseconds, or operations in a short run.
    pub event_every: u64,
    /// Maximum number of events.
    pub events_max: u64,
    /// Weights of the kinds of events.
    pub weights: [u64; Event::ALL.len()],
    /// Percentage of claims during which the claimer crashes.
    pub kill_claimers: u32,
    /// Percentage of claims during which blocks become unwritable or unreadable.
    pub disturb_claims: u32,
    /// Percentage of processes with a parent that outlives them.
    pub parents: u32,
    /// Longest time before a host starts again.
    pub restart_max: u64,
    /// The files that the workload starts with.
    pub setup: SetupOptions,
}

/// How well the LUN keeps its contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It keeps it. All guarantees are checked.
    Sound,
    /// Some reads return corrupted metadata. Operations may fail with "corrupt" meanwhile; all else
    /// is checked.
    Corrupting,
    /// It silently drops its cache under running hosts. Acknowledged data may be lost; R1, R4 and
    /// the absence of panics and livelocks are still checked.
    CacheLoss,
    /// It is rolled back under running hosts, which must all self-fence.
    RolledBack,
}

/// The density of operations and faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tempo {
    /// Operations all the time, faults every few seconds, for a minute or some.
    Dense,
    /// Hours, with pauses of seconds between operations and of minutes between faults.
    Sparse,
    /// A few hundred operations, with faults aimed at the protocol.
    Short,
}

/// An event that the schedule injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A process dies.
    Crash,
    /// A process dies at one of its next submissions, or right after it.
    CrashAtSubmission,
    /// A process is not run for a while.
    Pause,
    /// The same, between the lease check and the device.
    PauseAtSubmission,
    /// The whole LUN stalls.
    Stall,
    /// One host's path stalls.
    StallHost,
    /// A process unmounts.
    Leave,
    /// The LUN and all hosts lose power.
    PowerLoss,
    /// Several processes die one after the other, while they take each other over.
    CrashChain,
    /// A process dies, and its host mounts and unmounts again and again.
    Flap,
    /// A process crashes at a crash point.
    AimedCrash,
    /// Power fails when a process reaches a crash point.
    AimedPowerLoss,
}

impl Event {
    /// All of them.
    pub const ALL: [Event; 12] = [
        Event::Crash,
        Event::CrashAtSubmission,
        Event::Pause,
        Event::PauseAtSubmission,
        Event::Stall,
        Event::StallHost,
        Event::Leave,
        Event::PowerLoss,
        Event::CrashChain,
        Event::Flap,
        Event::AimedCrash,
        Event::AimedPowerLoss,
    ];

    fn fault(self) -> Fault {
        match self {
            Event::Crash
            | Event::CrashAtSubmission
            | Event::CrashChain
            | Event::AimedCrash
            | Event::Flap => Fault::Crashes,
            Event::Pause | Event::PauseAtSubmission => Fault::Pauses,
            Event::Stall | Event::StallHost => Fault::Stalls,
            Event::Leave => Fault::Unmounts,
            Event::AimedPowerLoss | Event::PowerLoss => Fault::PowerLosses,
        }
    }
}

/// Kinds of faults that can be left out of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// Deaths of processes at random moments.
    Crashes,
    /// Deaths of claimers.
    ClaimerDeaths,
    /// Blocks that a claimer cannot write or read.
    SpoiledBlocks,
    /// Pauses of processes.
    Pauses,
    /// Stalls of LUN and paths.
    Stalls,
    /// Slow reads, writes and flushes.
    SlowRequests,
    /// Unmounts.
    Unmounts,
    /// Losses of power.
    PowerLosses,
    /// Requests that fail or stay in doubt.
    Failures,
    /// Requests that execute twice or complete late.
    LateAnswers,
    /// Reads that are fetched block by block.
    ScatteredReads,
    /// Fences that fail or cannot determine a process's state.
    FenceFailures,
    /// Faults of paths, keys and machines, and actions of administrators.
    ArrayEvents,
    /// Faults that are aimed at the fence of an array.
    SpoiledFences,
    /// Parents that outlive their processes.
    Parents,
}

/// Overrides of the drawn parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Reduction {
    /// Run only short, intense worlds.
    #[arg(long)]
    pub short: bool,
    /// The same, all with guests on exports.
    #[arg(long)]
    pub guests: bool,
    /// The same, all with disks that have sources.
    #[arg(long)]
    pub sources: bool,
    /// Run every world on an array with persistent reservations.
    #[arg(long)]
    pub array: bool,
    /// The same, with locking by intent records.
    #[arg(long)]
    pub intents: bool,
    /// Run only short worlds on an array, with faults aimed at joins, leaves and offline tools.
    #[arg(long)]
    pub joins: bool,
    /// Maximum number of hosts.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub hosts: Option<u64>,
    /// Maximum number of workers per host.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub workers: Option<u64>,
    /// Virtual minutes with faults in each seed; drawn from the seed if not given.
    #[arg(long)]
    pub virtual_minutes: Option<u64>,
    /// The same in seconds.
    #[arg(long, conflicts_with = "virtual_minutes")]
    pub virtual_seconds: Option<u64>,
    /// Maximum number of injected events.
    #[arg(long)]
    pub events: Option<u64>,
    /// Leave these kinds of faults out.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub without: Vec<Fault>,
}

impl Reduction {
    /// Formats the overrides as command-line arguments, each preceded by a space.
    pub fn arguments(&self) -> String {
        let mut line = String::from(if self.short { " --short" } else { "" });
        line.push_str(if self.guests { " --guests" } else { "" });
        line.push_str(if self.sources { " --sources" } else { "" });
        line.push_str(if self.array { " --array" } else { "" });
        line.push_str(if self.intents { " --intents" } else { "" });
        line.push_str(if self.joins { " --joins" } else { "" });
        let numbers = [
            ("hosts", self.hosts),
            ("workers", self.workers),
            ("virtual-minutes", self.virtual_minutes),
            ("virtual-seconds", self.virtual_seconds),
            ("events", self.events),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                line.push_str(&format!(" --{name} {number}"));
            }
        }
        let names: Vec<String> = self
            .without
            .iter()
            .filter_map(clap::ValueEnum::to_possible_value)
            .map(|value| value.get_name().to_owned())
            .collect();
        if !names.is_empty() {
            line.push_str(&format!(" --without {}", names.join(",")));
        }
        line
    }

    fn duration(&self) -> Option<u64> {
        let seconds = self.virtual_minutes.map(|minutes| minutes * 60).or(self.virtual_seconds);
        seconds.map(|seconds| seconds * SECOND)
    }

    /// Applies the overrides to `parameters`.
    pub fn apply(&self, parameters: &mut Parameters) {
        if self.short || self.guests || self.sources || self.joins {
            let short = Parameters::draw_short(parameters.world.seed);
            let short = if self.sources { short.with_sources() } else { short };
            *parameters =
                if self.guests { short.with_guests() } else { short }.sometimes_on_array();
        }
        if self.array || self.intents {
            *parameters = parameters.clone().on_array();
            parameters.array.iter_mut().for_each(|array| array.uses_intents |= self.intents);
        }
        if self.joins {
            *parameters = parameters.clone().on_array().with_joins();
        }
        let fewer = |drawn: usize, most: Option<u64>| {
            most.and_then(|most| usize::try_from(most).ok()).map_or(drawn, |most| drawn.min(most))
        };
        let world = &mut parameters.world;
        world.hosts = fewer(world.hosts, self.hosts);
        world.workers = fewer(world.workers, self.workers);
        parameters.duration = self.duration().unwrap_or(parameters.duration);
        parameters.events_max = self.events.unwrap_or(parameters.events_max);
        for &fault in &self.without {
            parameters.remove(fault);
        }
    }
}

impl Parameters {
    /// Draws a run from its seed.
    pub fn draw(seed: u64) -> Parameters {
        let is_long = seed % LONG_RUN_EVERY == LONG_RUN_EVERY - 1;
        let draw = if is_long { Parameters::draw_long } else { Parameters::draw_short };
        draw(seed).sometimes_on_array()
    }

    pub(super) fn draw_long(seed: u64) -> Parameters {
        let rng = SeededRng::stream(seed, "parameters");
        let tempo = if rng.percent(75) { Tempo::Dense } else { Tempo::Sparse };
        let mode = draw_mode(&rng);
        // A mount reads all slots, so most volumes have few.
        let slots = *rng.pick(&[64, 64, 64, 64, 256, 1024]);
        let hosts = match tempo {
            Tempo::Dense | Tempo::Short => *rng.pick(&[1, 2, 2, 3, 3, 4, 5, 6, 8]),
            Tempo::Sparse => rng.between(1, 4),
        };
        let workers = if tempo == Tempo::Sparse { 1 } else { *rng.pick(&[1, 1, 2, 3]) };
        let kinds = draw_kinds(&rng, hosts * workers);
        let dense = tempo == Tempo::Dense;
        let busy = hosts * workers;
        let drawn = Parameters {
            world: WorldOptions {
                seed,
                hosts: usize::try_from(hosts).unwrap_or(1),
                workers: usize::try_from(workers).unwrap_or(1),
                lun: draw_lun(&rng, seed, hosts, slots),
                verbose: false,
            },
            mode,
            array: None,
            guests: None,
            tempo,
            slots,
            timing: if rng.percent(70) { Timing::FAST } else { Timing::CALM },
            rates: draw_rates(&rng, tempo, mode),
            duration: match (tempo, rng.below(10)) {
                (Tempo::Dense, 0) => rng.between(120, 240) * SECOND,
                (Tempo::Dense | Tempo::Short, _) => rng.between(30, 90) * SECOND,
                (Tempo::Sparse, _) => rng.between(20, 180) * 60 * SECOND,
            },
            pace: Pace {
                think: match tempo {
                    Tempo::Dense | Tempo::Short => *rng.pick(&[5, 20, 20, 60]) * busy * MILLISECOND,
                    Tempo::Sparse => *rng.pick(&[5, 20, 60]) * SECOND,
                },
                across: u32::try_from(*rng.pick(&[10, 40, 40, 90])).unwrap_or(40),
                names: NAMES_MAX,
            },
            kinds,
            event_every: match tempo {
                Tempo::Dense | Tempo::Short => *rng.pick(&[500, 1_000, 2_000, 6_000]) * MILLISECOND,
                Tempo::Sparse => *rng.pick(&[60, 300, 900]) * SECOND,
            },
            events_max: u64::MAX,
            operations_max: u64::MAX,
            weights: draw_weights(&rng),
            kill_claimers: *rng.pick(&[0, 0, 20, 50]),
            disturb_claims: *rng.pick(&[0, 0, 10, 40]),
            parents: *rng.pick(&[0, 50, 100]),
            restart_max: *rng.pick(&[100, 1_000, if dense { 5_000 } else { 300_000 }])
                * MILLISECOND,
            setup: SetupOptions { common: 3, common_size: 128 * 1024, arena: 3 },
        };
        drawn.restricted_to_mode()
    }

    /// Removes the faults whose effects this mode cannot check.
    fn restricted_to_mode(mut self) -> Parameters {
        match self.mode {
            Mode::Sound | Mode::Corrupting => {}
            Mode::CacheLoss => {
                self.rates = Rates::NONE;
                self.world.lun.writes_through = false;
            }
            Mode::RolledBack => {
                self.rates = Rates::NONE;
                self.disturb_claims = 0;
            }
        }
        self
    }

    /// Leaves a kind of fault out.
    pub fn remove(&mut self, fault: Fault) {
        for (weight, event) in self.weights.iter_mut().zip(Event::ALL) {
            if event.fault() == fault {
                *weight = 0;
            }
        }
        let (rates, none) = (&mut self.rates, Rates::NONE);
        match fault {
            Fault::ClaimerDeaths => self.kill_claimers = 0,
            Fault::SpoiledBlocks => self.disturb_claims = 0,
            Fault::ArrayEvents => self.array.iter_mut().for_each(|array| array.events.clear()),
            Fault::SpoiledFences => {
                self.array.iter_mut().for_each(|array| array.disturb_fences = 0);
            }
            Fault::Parents => self.parents = 0,
            Fault::Stalls => rates.stall = 0,
            Fault::SlowRequests => {
                (rates.slow_read, rates.slow_write, rates.slow_flush, rates.slow_node) =
                    (0, 0, 0, 0);
            }
            Fault::Failures => {
                let (late_completion, doubled) = (rates.late_completion, rates.doubled);
                let (stall, read_scattered) = (rates.stall, rates.read_scattered);
                let (fence_failed, state_unknown) = (rates.fence_failed, rates.state_unknown);
                *rates = Rates {
                    late_completion,
                    doubled,
                    stall,
                    read_scattered,
                    fence_failed,
                    state_unknown,
                    read_corrupted: rates.read_corrupted,
                    slow_read: rates.slow_read,
                    slow_write: rates.slow_write,
                    slow_flush: rates.slow_flush,
                    slow_node: rates.slow_node,
                    ..none
                };
            }
            Fault::LateAnswers => (rates.late_completion, rates.doubled) = (0, 0),
            Fault::ScatteredReads => rates.read_scattered = 0,
            Fault::FenceFailures => (rates.fence_failed, rates.state_unknown) = (0, 0),
            Fault::Crashes | Fault::Pauses | Fault::Unmounts | Fault::PowerLosses => {}
        }
    }
}

fn draw_mode(rng: &SeededRng) -> Mode {
    match rng.below(100) {
        0..88 => Mode::Sound,
        88..94 => Mode::Corrupting,
        94..97 => Mode::CacheLoss,
        _ => Mode::RolledBack,
    }
}

/// Usually draws a kind per worker; sometimes one for all, which causes contention.
fn draw_kinds(rng: &SeededRng, workers: u64) -> Vec<Kind> {
    let same = rng.percent(25).then(|| *rng.pick(&Kind::ALL));
    let draw = |_| match same {
        Some(kind) => kind,
        None if rng.percent(50) => Kind::Mixed,
        None => *rng.pick(&Kind::ALL),
    };
    (0..workers).map(draw).collect()
}

fn draw_lun(rng: &SeededRng, seed: u64, hosts: u64, slots: u32) -> LunModel {
    let unit = *rng.pick(&[512, 512, 512, 4096]);
    let size = if rng.percent(15) {
        // A tiny volume is full all the time: every host has a journal, little is left.
        let heads = ((4 << 20) + u64::from(slots) * 8 * u64::from(unit)).next_multiple_of(GROUP);
        heads + (hosts + rng.between(3, 5)) * GROUP
    } else {
        *rng.pick(&[128, 256, 256, 512]) << 20
    };
    LunModel {
        unit,
        size,
        writes_through: rng.percent(25),
        before: if rng.percent(70) {
            InitialContents::Stale(seed)
        } else {
            InitialContents::Zeroes
        },
        latency: Latency::draw(rng),
    }
}

fn draw_rates(rng: &SeededRng, tempo: Tempo, mode: Mode) -> Rates {
    let mut rates = if rng.percent(25) {
        Rates::NONE
    } else {
        Rates::draw(rng).with_slow_requests(rng, 40_000)
    };
    if tempo == Tempo::Sparse {
        // Over hours, faults that end a host must stay rare.
        rates.write_in_doubt /= 20;
        rates.flush_in_doubt /= 20;
        rates.compare_unflushed /= 20;
        rates.stall /= 10;
        rates.late_completion /= 10;
    }
    let often = *rng.pick(&[100, 1_000, 10_000]);
    rates.read_corrupted = if mode == Mode::Corrupting { often } else { 0 };
    rates
}

/// Of each kind of event some runs see none, some see many.
fn draw_weights(rng: &SeededRng) -> [u64; Event::ALL.len()] {
    Event::ALL.map(|event| {
        let weight = *rng.pick(&[0, 1, 1, 4]);
        match event {
            Event::Crash | Event::CrashAtSubmission => weight.max(1),
            Event::PowerLoss
            | Event::CrashChain
            | Event::Flap
            | Event::AimedCrash
            | Event::AimedPowerLoss
            | Event::Stall => weight.min(1),
            Event::Pause | Event::PauseAtSubmission | Event::StallHost | Event::Leave => weight,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reduction_leaves_other_parameters_unchanged() {
        for seed in 0..200 {
            let drawn = Parameters::draw(seed);
            let mut reduced = drawn.clone();
            let reduction = Reduction {
                hosts: Some(2),
                without: vec![Fault::Crashes, Fault::Failures],
                ..Reduction::default()
            };
            reduction.apply(&mut reduced);
            assert!(reduced.world.hosts <= 2 && reduced.world.workers == drawn.world.workers);
            assert_eq!(reduced.kinds, drawn.kinds);
            assert_eq!(reduced.weights[0], 0);
            assert_eq!(reduced.rates.write_in_doubt, 0);
            assert_eq!(reduced.rates.doubled, drawn.rates.doubled);
        }
    }

    #[test]
    fn the_seeds_cover_hosts_disks_modes_and_kinds() {
        let all: Vec<Parameters> = (0..2_000).map(Parameters::draw_long).collect();
        let count = |wanted: &dyn Fn(&Parameters) -> bool| all.iter().filter(|p| wanted(p)).count();
        for mode in [Mode::Sound, Mode::Corrupting, Mode::CacheLoss, Mode::RolledBack] {
            assert!(count(&|p| p.mode == mode) > 20, "{mode:?}");
        }
        for kind in Kind::ALL {
            assert!(count(&|p| p.kinds.contains(&kind)) > 100, "{kind:?}");
        }
        assert!(count(&|p| p.world.hosts == 8) > 20);
        assert!(count(&|p| p.world.lun.writes_through) > 200);
        assert!(count(&|p| p.tempo == Tempo::Sparse) > 200);
    }
}
