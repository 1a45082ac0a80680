//! `torture`: random faults against real daemons on real storage.
//!
//! Two to four hosts run two writers each, one in a private directory and one in shared
//! directories. A round injects a series of faults (fault.rs); after each, the writers of
//! unaffected hosts must make progress. At the end of a round, every durable file of this and
//! earlier rounds must be intact on two hosts. Then all hosts unmount, `lunfs check` must be clean,
//! and no log may report damage.
//!
//! Durable files are logged outside the volume (ledger.rs). The seed reproduces the choices but not
//! the timing.

mod fault;
mod fixture;
mod stats;
mod watch;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use xtask::TaskResult;

use super::plan::LIMIT_MINUTES;
use super::world::World;
use super::writer::{Rng, seed_from_clock};
use super::{
    MOUNTS, Measurement, Params, Prerequisite, minutes, print_verdict, supervise, supervisor,
};
use fixture::Fixture;
use stats::Stats;

/// The default of `--minutes`.
pub const MINUTES: u32 = 5;
const SLICE: Duration = Duration::from_secs(20);
/// Rounds after which a run ends although nothing was replayed.
const ROUNDS_FOR_REPLAY: u32 = 20;
const LOOP_BYTES: u64 = 2 << 30;

/// Options of `cargo xtask torture`.
#[derive(Args)]
pub struct Options {
    /// Duration in minutes; the last round is completed
    #[arg(long, default_value_t = MINUTES)]
    minutes: u32,
    /// Fail after this time, building not counted [default: 20 more than --minutes]
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Hosts of the volume [default: 2 to 4, drawn for each round]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4))]
    hosts: Option<u32>,
    /// Random seed [default: derived from the clock]
    #[arg(long)]
    seed: Option<u64>,
    /// On a loop device instead of an image file
    #[arg(long = "loop")]
    on_loop: bool,
    /// End with a line of JSON
    #[arg(long)]
    json: bool,
}

/// The parameters of a run.
struct Plan {
    name: &'static str,
    length: Duration,
    hosts: Option<u32>,
    seed: u64,
    on_loop: bool,
    is_slice: bool,
}

/// `cargo xtask torture`.
pub fn task(options: &Options) -> Result<TaskResult> {
    let name = if options.on_loop { "torture-loop" } else { "torture" };
    let needs: &[Prerequisite] = if options.on_loop {
        &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop]
    } else {
        MOUNTS
    };
    if !supervisor::enter()? {
        let limit = minutes(options.minutes) + minutes(LIMIT_MINUTES);
        return supervise(name, needs, options.limit.map_or(limit, minutes));
    }
    let plan = Plan {
        name,
        length: minutes(options.minutes),
        hosts: options.hosts,
        seed: options.seed.unwrap_or_else(seed_from_clock),
        on_loop: options.on_loop,
        is_slice: false,
    };
    println!("{name}: seed {}", plan.seed);
    let started = Instant::now();
    let mut stats = Stats::default();
    let measurement = plan.run(&mut stats);
    let findings = u64::from(measurement.is_err());
    let result = print_verdict(name, started, measurement);
    if options.json {
        println!("{}", stats.json(findings));
    }
    Ok(result)
}

/// Scenario `torture`.
pub fn on_image(params: &Params) -> Result<Measurement> {
    Plan::of(params, "torture", false).run(&mut Stats::default())
}

/// Scenario `torture-loop`.
pub fn on_loop(params: &Params) -> Result<Measurement> {
    Plan::of(params, "torture-loop", true).run(&mut Stats::default())
}

impl Plan {
    fn of(params: &Params, name: &'static str, on_loop: bool) -> Plan {
        let Params { is_slice, seed, .. } = *params;
        let length = if is_slice { SLICE } else { minutes(params.minutes.unwrap_or(MINUTES)) };
        Plan { name, length, hosts: None, seed, on_loop, is_slice }
    }

    /// Runs all rounds. `stats` is filled in even on failure.
    fn run(&self, stats: &mut Stats) -> Result<Measurement> {
        let mut world = World::new(self.name, self.is_slice)?;
        if self.on_loop {
            world.format_loop(LOOP_BYTES)?;
        } else {
            world.format_image("2G")?;
        }
        let mut rng = Rng(self.seed | 1);
        let mut fixture = Fixture::new(world, rng.below(u64::MAX));
        let until = Instant::now() + self.length;
        let mut round = 0;
        let mut outcome = Ok(());
        // Not every fault leaves a journal to replay.
        let needs_more = |stats: &Stats, round| stats.images() == 0 && round < ROUNDS_FOR_REPLAY;
        while outcome.is_ok() && (Instant::now() < until || needs_more(&fixture.stats, round)) {
            round += 1;
            let drawn = 2 + u32::try_from(rng.below(3)).unwrap_or_default();
            let hosts = self.hosts.unwrap_or(drawn);
            println!("round {round}: {hosts} hosts");
            outcome =
                fixture.round(hosts as usize, until).with_context(|| format!("round {round}"));
        }
        fixture.stats.print();
        match outcome {
            Ok(()) => *stats = fixture.done(),
            Err(error) => {
                *stats = std::mem::take(&mut fixture.stats);
                return Err(error);
            }
        }
        Ok(measurement(stats))
    }
}

fn measurement(stats: &Stats) -> Measurement {
    let (rounds, kills, takeovers) = (stats.rounds, stats.kills, stats.takeovers());
    Measurement {
        measured: format!(
            "{rounds} rounds, {kills} kills ({} of a recoverer), {takeovers} takeovers, {} images \
             replayed, {} files verified, 0 findings",
            stats.killed_recovering,
            stats.images(),
            stats.verified.files
        ),
        bound: "0 findings; something was taken over, replayed and verified".into(),
        passed: takeovers > 0 && stats.images() > 0 && stats.verified.files > 0,
    }
}
