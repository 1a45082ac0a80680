//! One run, from seed to verdict.
//!
//! ```text
//! format, set up -> faults: crashes, pauses, stalls, power losses -> quiet: all must complete
//!   -> unmount -> offline check -> one host audits all files -> offline check
//! ```

mod alone;
pub mod array;
mod joins;
pub mod parameters;
mod quiet;
mod short;
mod takeovers;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Instant;

use lunfs_core::Counters;

use crate::checkers::CrashPoint;
use crate::checkers::offline::check_offline;
use crate::executor::{Owner, panic_message};
use crate::finding::Finding;
use crate::host::{Supervision, session, supervise};
use crate::lun::DegradedPath;
use crate::lun::faults::{MILLISECOND, Rates, Request, SECOND};
use crate::rng::SeededRng;
use crate::stats::Stats;
use crate::story::numbers_after;
use crate::workload::kinds::Kind;
use crate::workload::setup::set_up;
use crate::world::{Death, World};
pub use alone::{format, recover_alone};
use parameters::{Event, Tempo};
pub use parameters::{Mode, Parameters};

/// Virtual time allowed for a step in the absence of faults.
const QUIET_BOUND: u64 = 150 * SECOND;
/// Virtual time within which a host must detect a rollback of the LUN. Pauses and stalls of up to
/// ten minutes end first.
const ROLLBACK_BOUND: u64 = 660 * SECOND;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Rule violations.
    pub findings: Vec<Finding>,
    /// Whether its deadline ended the run.
    pub is_cut_off: bool,
    /// Event counts of the simulator.
    pub stats: Stats,
    /// Counters of the core, summed over all processes.
    pub counters: Counters,
    /// The hash of the trace.
    pub hash: u64,
    /// Events in the trace.
    pub events: u64,
    /// Virtual time.
    pub time: u64,
    /// The last events.
    pub recent: Vec<String>,
}

/// Runs one world from its parameters.
pub fn run(parameters: &Parameters) -> Outcome {
    run_until(parameters, None)
}

/// Like [`run`], but cuts the run off at a real time.
pub fn run_until(parameters: &Parameters, deadline: Option<Instant>) -> Outcome {
    let world = World::new(parameters.world.clone());
    world.deadline.set(deadline);
    run_in(parameters, &world)
}

/// Runs one world and returns the events related to its first finding and to `about`.
pub fn explain(parameters: &Parameters, about: &[String]) -> (Outcome, Vec<String>) {
    let world = World::new(parameters.world.clone());
    world.trace.story.enable();
    let outcome = run_in(parameters, &world);
    let mut text = outcome.findings.first().map_or(String::new(), |found| found.what.clone());
    about.iter().for_each(|about| text.push_str(&format!("; {about}")));
    let addresses: Vec<u64> = numbers_after(&text, "file ")
        .filter_map(|file| Some(world.model.id(file)?.addr.0))
        .collect();
    let lines = world.trace.story.explain(&text, &addresses);
    (outcome, lines)
}

fn run_in(parameters: &Parameters, world: &Rc<World>) -> Outcome {
    match &parameters.array {
        Some(array) => {
            world.use_array(&array.paths, array.uses_intents);
            world.lun.set_aborts(array.aborts);
        }
        None => world.lun.draw_units(parameters.world.seed),
    }
    let run = Run {
        world: Rc::clone(world),
        parameters,
        chain: Rc::default(),
        is_spared: Rc::default(),
        last_claimer: Rc::default(),
    };
    // The executor catches only the panics of tasks. Others would end a swarm without their seed.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.run_phases())) {
        world.findings.add(Owner::WORLD, format!("panic: {}", panic_message(&*panic)));
    }
    let outcome = Outcome {
        findings: world.findings.all(),
        is_cut_off: world.findings.is_closed(),
        stats: world.stats(),
        counters: world.counters(),
        hash: world.trace.hash(),
        events: world.trace.events(),
        time: world.executor.now(),
        recent: world.trace.recent(40).iter().map(ToString::to_string).collect(),
    };
    world.close();
    outcome
}

struct Run<'a> {
    world: Rc<World>,
    parameters: &'a Parameters,
    /// This many of the next claimers crash.
    chain: Rc<Cell<u32>>,
    /// Claimers are spared while the state after a power loss is checked.
    is_spared: Rc<Cell<bool>>,
    last_claimer: Rc<Cell<Option<Owner>>>,
}

impl Run<'_> {
    fn run_phases(&self) {
        if !self.prepare() {
            return;
        }
        let supervision = Rc::new(Supervision::default());
        self.run_with_faults(&supervision);
        if self.parameters.mode == Mode::RolledBack {
            self.roll_lun_back(&supervision);
        } else {
            self.quiesce(&supervision);
            self.verify();
        }
    }

    fn is_over(&self) -> bool {
        self.world.findings.is_final()
    }

    /// Formats the volume and creates the workload's files.
    fn prepare(&self) -> bool {
        let world = &self.world;
        world.pace.set(self.parameters.pace);
        world.kinds.borrow_mut().clone_from(&self.parameters.kinds);
        world.guests.options.set(self.parameters.guests);
        if self.parameters.guests.is_some() {
            // A change time that goes back looks like a restored volume, and refuses a guest.
            (0..world.options.hosts).for_each(|host| world.clock(host).synchronise());
        }
        world.corrupts_reads.set(self.parameters.mode == Mode::Corrupting);
        world.lun.is_thin.set(SeededRng::stream(self.parameters.world.seed, "thin").percent(50));
        world.upgrades.draw(self.parameters.world.seed);
        world.growth.draw(self.parameters.world.seed, self.parameters.operations_max);
        if !format(world, self.parameters.timing, self.parameters.slots) {
            return false;
        }
        let options = self.parameters.setup;
        let inside = Rc::clone(world);
        let fixture = session(world, 0, QUIET_BOUND, move |owner, volume| async move {
            set_up(&inside, owner, &volume, options).await
        });
        match fixture {
            Some(Ok(fixture)) => *world.fixture.borrow_mut() = fixture,
            Some(Err(error)) => world.findings.add(Owner::WORLD, format!("set-up: {error}")),
            None => {}
        }
        let model = Rc::downgrade(&world.model);
        world.checkers.set_lock_of(move |file| Some(model.upgrade()?.holder_of_bytes(file)?.addr));
        !self.is_over()
    }

    /// Runs the workload under faults.
    fn run_with_faults(&self, supervision: &Rc<Supervision>) {
        let world = &self.world;
        let parameters = self.parameters;
        supervision.is_on.set(true);
        supervision.with_workers.set(true);
        supervision.pause_max.set(parameters.restart_max);
        supervision.parents.set(parameters.parents);
        for host in 0..parameters.world.hosts {
            let supervisor = supervise(Rc::clone(world), host, Rc::clone(supervision));
            world.executor.spawn(Owner::WORLD, supervisor);
        }
        self.target_claimers();
        let rng = SeededRng::stream(parameters.world.seed, "schedule");
        let end = world.executor.now() + parameters.duration;
        world.lun.set_rates(parameters.rates);
        world.guests.has_faults.set(true);
        let mut events = 0;
        let is_running = || world.executor.now() < end && !self.is_over();
        while is_running() && world.operations() < parameters.operations_max {
            let gap = rng.around(parameters.event_every);
            if parameters.tempo == Tempo::Short {
                let due = (world.operations() + gap.max(1)).min(parameters.operations_max);
                world.run((world.executor.now() + 15 * SECOND).min(end), || {
                    world.operations() >= due
                });
            } else {
                world.run((world.executor.now() + gap.max(MILLISECOND)).min(end), || false);
            }
            if is_running() && events < parameters.events_max {
                events += 1;
                self.inject_event(&rng, supervision);
            }
        }
        world.lun.set_rates(Rates::NONE);
        world.guests.has_faults.set(false);
    }

    fn target_claimers(&self) {
        let (percent, disturb) = (self.parameters.kill_claimers, self.parameters.disturb_claims);
        let rng = SeededRng::stream(self.parameters.world.seed, "spoiled claims");
        let disturb_fences = self.parameters.array.as_ref().map_or(0, |array| array.disturb_fences);
        let weak = Rc::downgrade(&self.world);
        let (chain, is_spared) = (Rc::clone(&self.chain), Rc::clone(&self.is_spared));
        let last_claimer = Rc::clone(&self.last_claimer);
        self.world.checkers.on_claim(move |claimer| {
            last_claimer.set(Some(claimer));
            let Some(world) = weak.upgrade() else { return };
            if rng.percent(disturb) {
                disturb_replay(&world, claimer, &rng);
            }
            if !is_spared.get() && !world.progress.is_quiet() && rng.percent(disturb_fences) {
                array::disturb_fence(&world, claimer, &rng);
            }
            let is_next = chain.get() > 0;
            if is_spared.get() || world.is_quiet.get() || !(world.rng.percent(percent) || is_next) {
                return;
            }
            if is_next {
                chain.set(chain.get() - 1);
                world.count(|stats| stats.chained_deaths += 1);
            }
            let at = world.executor.now() + world.rng.below(30 * MILLISECOND);
            let inside = Rc::clone(&world);
            world.executor.at(at, move || {
                if inside.is_alive(claimer) && !inside.progress.is_quiet() {
                    inside.count(|stats| stats.recoverer_deaths += 1);
                    crash(&inside, claimer);
                }
            });
        });
    }

    /// Draws an event and its victim, and applies it.
    fn inject_event(&self, rng: &SeededRng, supervision: &Rc<Supervision>) {
        let world = &self.world;
        let mut draw = rng.below(self.parameters.weights.iter().sum());
        let mut chosen = None;
        for (event, weight) in Event::ALL.into_iter().zip(self.parameters.weights) {
            if draw < weight {
                chosen = Some(event);
                break;
            }
            draw -= weight;
        }
        if self.parameters.mode == Mode::CacheLoss && rng.percent(30) {
            return self.lose_cache();
        }
        let alive = world.alive();
        if let Some(array) = &self.parameters.array
            && !array.events.is_empty()
            && !alive.is_empty()
            && rng.percent(50)
        {
            return self.inject_array_event(
                *rng.pick(&array.events),
                *rng.pick(&alive),
                rng,
                supervision,
            );
        }
        let (Some(event), false) = (chosen, alive.is_empty()) else { return };
        let victim = *rng.pick(&alive);
        match event {
            Event::Leave => world.host_process(victim).leave.raise(),
            Event::PowerLoss => self.lose_power(rng, supervision),
            Event::Crash => crash(world, victim),
            Event::AimedCrash => crash(world, self.run_to_crash_point(rng, victim)),
            Event::AimedPowerLoss => {
                self.run_to_crash_point(rng, victim);
                self.lose_power(rng, supervision);
            }
            Event::CrashChain => {
                self.chain.set(3);
                crash(world, victim);
            }
            Event::Flap => {
                supervision.visits.set(u32::try_from(rng.between(2, 6)).unwrap_or(2));
                world.host_process(victim).leave.raise();
            }
            Event::CrashAtSubmission | Event::PauseAtSubmission => {
                self.arm(rng, event, victim);
            }
            Event::Pause | Event::Stall | Event::StallHost => self.delay(rng, event, victim),
        }
    }

    /// Draws the length of a pause or stall, often close to the lease.
    fn length(&self, rng: &SeededRng) -> u64 {
        match rng.below(5) {
            0 => rng.between(1, 4) * SECOND,
            1 => rng.between(3_000, 6_000) * MILLISECOND,
            2 if self.parameters.tempo == Tempo::Sparse => rng.between(60, 600) * SECOND,
            _ => rng.between(1, 30) * SECOND,
        }
    }

    /// Runs until a process reaches a random crash point and returns it, or `victim` on timeout.
    fn run_to_crash_point(&self, rng: &SeededRng, victim: Owner) -> Owner {
        let world = &self.world;
        if self.parameters.kinds.contains(&Kind::Merger) && rng.percent(60) {
            self.run_to_merge(victim);
            if rng.percent(40) {
                return victim;
            }
        }
        let point = *rng.pick(&[
            CrashPoint::DataWritten,
            CrashPoint::DataWritten,
            CrashPoint::Committed,
            CrashPoint::CommittedBeforeFlush,
            CrashPoint::CommittedBeforeFlush,
            CrashPoint::Checkpointed,
            CrashPoint::TailAdvanced,
            CrashPoint::Releasing,
            CrashPoint::Replayed,
            CrashPoint::Synced,
            CrashPoint::Synced,
        ]);
        if point == CrashPoint::Replayed {
            crash(world, victim);
        }
        world.checkers.await_point(point);
        let limit = world.operations() + 100;
        world.run(world.executor.now() + 3 * SECOND, || {
            world.checkers.reached_by().is_some() || world.operations() > limit
        });
        if rng.percent(30) {
            world.run(world.executor.now() + rng.below(MILLISECOND), || false);
        }
        world.checkers.reached_by().unwrap_or(victim)
    }

    /// Runs until `owner` has copied blocks for a merge or finished one, or until a timeout.
    fn run_to_merge(&self, owner: Owner) {
        let world = &self.world;
        let process = world.host_process(owner);
        let steps = || {
            let counters = process.volume.borrow().as_ref()?.counters();
            Some(counters.merges_copied + counters.layers_merged)
        };
        let (before, limit) = (steps(), world.operations() + 100);
        world.run(world.executor.now() + 6 * SECOND, || {
            steps() != before || world.operations() > limit
        });
    }

    fn arm(&self, rng: &SeededRng, event: Event, victim: Owner) {
        let length = self.length(rng);
        let countdown = u32::try_from(rng.between(1, 12)).unwrap_or(1);
        let kind = *rng.pick(&[None, Some(Request::Compare), Some(Request::Write)]);
        let delay = rng.below(MILLISECOND);
        let inside = Rc::clone(&self.world);
        self.world.lun.arm(victim, countdown, kind, move || {
            if event == Event::PauseAtSubmission {
                inside.count(|stats| stats.pauses_at_submission += 1);
                inside.pause(victim, length);
                return;
            }
            let at = inside.executor.now() + delay;
            let then = Rc::clone(&inside);
            inside.executor.at(at, move || crash(&then, victim));
        });
    }

    fn delay(&self, rng: &SeededRng, event: Event, victim: Owner) {
        let (world, length) = (&self.world, self.length(rng));
        match event {
            Event::Pause => world.pause(victim, length),
            Event::Stall => {
                world.count(|stats| stats.stalls += 1);
                world.note(Owner::WORLD, "stall", length, "");
                world.stall(Owner::WORLD, length / 2);
            }
            _ => world.stall(victim, length),
        }
    }

    /// The LUN silently drops its volatile cache. Data may be lost from here on, but the lease and
    /// fencing rules still apply.
    fn lose_cache(&self) {
        let lost = self.world.lun.lose_cache();
        self.world.count(|stats| stats.cache_losses += u64::from(lost > 0));
        self.world.findings.only(&["panic", "R1", "R4", "livelock"]);
    }

    /// Rolls the LUN back. Every host that has sent a heartbeat since must self-fence.
    fn roll_lun_back(&self, supervision: &Rc<Supervision>) {
        let world = &self.world;
        if self.is_over() {
            return;
        }
        let heartbeats = |owner: &Owner| {
            let process = world.host_process(*owner);
            let volume = process.volume.borrow();
            volume.as_ref().map(|volume| volume.counters().pulses)
        };
        let then: Vec<(Owner, u64)> = world
            .alive()
            .into_iter()
            .filter_map(|owner| Some((owner, heartbeats(&owner)?)))
            .collect();
        let snapshot = world.lun.snapshot();
        let passed = world.rng.between(1, 60) * SECOND;
        world.run(world.executor.now() + passed, || false);
        if self.is_over() {
            return;
        }
        supervision.is_on.set(false);
        let bound: Vec<Owner> = then
            .iter()
            .filter(|(owner, before)| heartbeats(owner).is_some_and(|now| now > *before))
            .map(|&(owner, _)| owner)
            .collect();
        world.count(|stats| stats.lun_rollbacks += 1);
        world.findings.only(&["panic", "a host survives", "livelock"]);
        world.lun.roll_back(snapshot);
        let all_ended = || !bound.iter().any(|&owner| world.is_alive(owner));
        world.run(world.executor.now() + ROLLBACK_BOUND, all_ended);
        for &owner in &bound {
            if world.is_alive(owner) {
                world.findings.add(owner, "a host survives a rollback of the LUN");
            }
        }
        let ended = bound.iter().filter(|&&owner| !world.is_alive(owner)).count() as u64;
        world.count(|stats| stats.self_fences_after_rollback += ended);
    }

    /// Cuts the power. Sometimes one host then recovers all others and the volume is checked.
    fn lose_power(&self, rng: &SeededRng, supervision: &Rc<Supervision>) {
        let world = &self.world;
        supervision.is_on.set(false);
        world.lose_power();
        if rng.percent(if self.parameters.tempo == Tempo::Short { 10 } else { 60 }) {
            let rates = world.lun.rates();
            world.lun.set_rates(Rates::NONE);
            self.is_spared.set(true);
            let host = rng.index(self.parameters.world.hosts);
            world.run(world.executor.now() + SECOND, || false);
            recover_alone(world, host);
            if !self.is_over() {
                check_offline(world, "after a power loss");
            }
            world.lun.set_rates(rates);
            self.is_spared.set(false);
        }
        supervision.is_on.set(true);
    }
}

/// Makes blocks fail during the replay that `claimer` is about to start.
fn disturb_replay(world: &World, claimer: Owner, rng: &SeededRng) {
    if rng.percent(30) {
        return world.lun.inject_bad_blocks(claimer, u32::try_from(rng.between(1, 6)).unwrap_or(1));
    }
    world.lun.degrade(DegradedPath {
        owner: claimer,
        until: world.executor.now() + rng.between(200, 1_500) * MILLISECOND,
        salt: rng.next(),
        unreadable: *rng.pick(&[15, 30]),
        unwritable: *rng.pick(&[0, 30, 60]),
    });
}

fn crash(world: &Rc<World>, victim: Owner) {
    if world.is_alive(victim) {
        world.count(|stats| stats.crashes += 1);
        world.kill(victim, Death::Crashed);
    }
}
