//! The HA agents of several machines, with a libvirt that is slow, fails, and is used by hand.
//!
//! The agent, the lock, the view and the rules of definitions are those of lunfs-rules. The rest
//! stands in for `lunfs-ha`: a record changes atomically, and a guard looks once in each tick. The
//! lease is left to the model of the guard.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | a run, and what it checks |
//! | `volume` | the records |
//! | `machine` | libvirt, its hook, and the guard |
//! | `agent` | sights, actions and jobs |
//! | `faults` | what administrators do, and what goes wrong |

mod agent;
mod faults;
mod machine;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_rules::ha::cause::Kind;
use lunfs_rules::ha::health::{self, State};
use lunfs_rules::ha::records::Wanted;
use lunfs_rules::ha::view::View;

use self::machine::Machine;
use self::volume::{Definition, Volume};
use crate::rng::SeededRng;

const TICK: Duration = Duration::from_millis(500);
/// Ticks with faults, and those without, after which all must run.
const TICKS: [u32; 2] = [480, 240];
/// A workload that makes no progress for this long must have a problem.
const UNREPORTED_MAX: Duration = Duration::from_secs(10);

/// How often each kind of event has occurred.
pub type Counts = BTreeMap<&'static str, u64>;
/// A broken rule.
type Checked<T = ()> = Result<T, String>;

/// What has really happened to a workload.
#[derive(Default)]
struct Truth {
    /// The disk with its newest data, and those that it has left.
    disk: u32,
    left: BTreeSet<u32>,
    /// The edits that were made where it ran, and that each start must have.
    edits: u64,
    /// A start of it has failed, or it has ended.
    has_had_mishap: bool,
    /// When it last made progress, or was not wanted.
    well_at: Instant,
    trouble: Option<Kind>,
}

struct World {
    rng: SeededRng,
    now: Instant,
    is_calm: bool,
    volume: Volume,
    machines: Vec<Machine>,
    truths: BTreeMap<String, Truth>,
    /// The last ID of a ticket, a disk or an edit.
    last_id: u32,
    counts: Counts,
    story: Option<Vec<String>>,
}

/// The end of a run.
pub struct Outcome {
    /// The rule that it has broken.
    pub finding: Option<String>,
    /// Its events.
    pub counts: Counts,
    /// The same as text, if that was asked for.
    pub story: Vec<String>,
}

/// Runs one seed.
pub fn run(seed: u64, tells: bool) -> Outcome {
    let mut world = World::new(SeededRng::stream(seed, "failover"));
    world.story = tells.then(Vec::new);
    let finding = world.run().err();
    Outcome { finding, counts: world.counts, story: world.story.unwrap_or_default() }
}

impl World {
    fn new(rng: SeededRng) -> World {
        let volume = Volume::new(&rng);
        let truths =
            volume.table.workloads.keys().map(|it| (it.clone(), Truth::default())).collect();
        let machines = (0..rng.between(2, 4) as u32).map(Machine::new).collect();
        let (now, counts, story) = Default::default();
        let mut world =
            World { rng, now, is_calm: false, volume, machines, truths, last_id: 0, counts, story };
        (0..world.machines.len()).for_each(|at| world.boot(at));
        world
    }

    fn run(&mut self) -> Checked {
        let rate = self.rng.between(3, 25) as u32;
        for tick in 0..TICKS[0] + TICKS[1] {
            self.now = self.now + TICK;
            self.is_calm = tick >= TICKS[0];
            if self.is_calm && tick % 20 == 0 {
                self.mend()?;
            } else if !self.is_calm && self.rng.percent(rate) {
                self.disturb()?;
            }
            let mut order = Vec::from_iter(0..self.machines.len());
            self.rng.shuffle(&mut order);
            order.iter().try_for_each(|at| self.tick_machine(*at))?;
            order.iter().try_for_each(|at| self.tick_agent(*at))?;
            self.check_progress(tick % 4 == 0)?;
        }
        let standings = health::standings(&self.volume.view(self.now));
        let is_down = |it: &&health::Standing| !matches!(it.state, State::Running | State::Stopped);
        standings.iter().find(is_down).map_or(Ok(()), |it| Err(format!("at the end: {it:?}")))
    }

    fn note(&mut self, at: usize, event: &'static str, detail: impl FnOnce() -> String) {
        *self.counts.entry(event).or_default() += 1;
        let seconds = self.now.since(Instant(0)).as_secs_f64();
        if let Some(story) = &mut self.story {
            story.push(format!("{seconds:6.1} m{at} {event} {}", detail()));
        }
    }

    fn new_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn truth(&mut self, name: &str) -> &mut Truth {
        self.truths.get_mut(name).expect("it is a workload")
    }

    /// A guest begins to write a disk.
    fn switch_disk(&mut self, name: &str, disk: u32) -> Checked {
        let truth = self.truth(name);
        if truth.left.contains(&disk) {
            return Err(format!(
                "{name} runs on disk {disk}, which it had left for {}",
                truth.disk
            ));
        }
        truth.left.extend((truth.disk != disk).then_some(truth.disk));
        truth.disk = disk;
        Ok(())
    }

    fn check_boot(&mut self, name: &str, definition: Definition) -> Checked {
        match self.truth(name).edits & !definition.edits {
            0 => self.switch_disk(name, definition.disk),
            lost => Err(format!("{name} boots without the edits {lost:#x}")),
        }
    }

    /// Never two copies, and nothing stays down unreported: neither by `ha status`, nor by an
    /// agent.
    fn check_progress(&mut self, asks: bool) -> Checked {
        let mut down = Vec::new();
        for (name, truth) in &mut self.truths {
            let guests = self.machines.iter().filter_map(|it| Some((it, it.guest(name)?)));
            let guests = Vec::from_iter(guests.filter(|(_, guest)| !guest.is_incoming));
            if guests.len() > 1 {
                return Err(format!("{name} runs twice"));
            }
            let progresses =
                guests.iter().any(|(on, _)| on.has_daemon() && on.trouble(name).is_none());
            // A guard needs a moment for each new trouble.
            let trouble = guests.first().and_then(|(on, _)| on.trouble(name));
            let is_new =
                std::mem::replace(&mut truth.trouble, trouble) != trouble && trouble.is_some();
            if progresses || is_new || self.volume.table.workloads[name].wanted != Wanted::Started {
                truth.well_at = self.now;
            }
            down.extend((asks && self.now.since(truth.well_at) > UNREPORTED_MAX).then_some(name));
        }
        let status = (!down.is_empty()).then(|| self.volume.view(self.now));
        let agents =
            self.machines.iter().filter_map(Machine::current_view).filter(|_| status.is_some());
        let is_reported = |view: &View, name: &str| {
            let problems = health::problems(view, &health::standings(view));
            problems.iter().any(|problem| problem.what.starts_with(name))
        };
        let silent = status.iter().chain(agents).enumerate().find_map(|(number, view)| {
            let name = down.iter().find(|name| !is_reported(view, name))?;
            Some(format!("{name} is down, and view {number} says {:?}", health::standings(view)))
        });
        silent.map_or(Ok(()), Err)
    }
}
