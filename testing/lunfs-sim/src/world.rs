//! A simulated world: the LUN, virtual time, and the processes of all hosts.

mod machines;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::rc::Rc;
use std::time::Instant;

use lunfs_core::env::{Clock, Env};
use lunfs_core::{Counters, Volume};
use lunfs_format::{Holder, SlotNo};

use crate::checkers::Checkers;
use crate::checkers::progress::Progress;
use crate::clock::HostClock;
use crate::executor::{Ended, Executor, Owner};
use crate::fence::HostFence;
use crate::finding::Findings;
use crate::growth::Growth;
use crate::guests::Guests;
use crate::lun::{HostLun, LunModel, SharedLun};
use crate::model::Model;
use crate::rng::SeededRng;
use crate::signal::Signal;
use crate::sources::SourceStore;
use crate::stats::Stats;
use crate::trace::{Event, Trace};
use crate::upgrade::Upgrades;
use crate::workload::kinds::Kind;
use crate::workload::{Fixture, NAMES_MAX, Pace};

/// How rarely a run compares the real time with its deadline.
const POLLS_PER_CLOCK_READ: u64 = 256;

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    /// Killed at a random moment.
    Crashed,
    /// Killed by another host's fence.
    Fenced,
    /// It self-fenced.
    Stopped,
    /// It never mounted.
    Refused,
    /// It unmounted cleanly.
    Unmounted,
    /// Its machine was restarted.
    Rebooted,
    /// The power failed.
    PowerLoss,
}

impl Death {
    fn name(self) -> &'static str {
        match self {
            Death::Crashed => "crashed",
            Death::Fenced => "fenced",
            Death::Stopped => "stopped",
            Death::Refused => "refused",
            Death::Unmounted => "unmounted",
            Death::Rebooted => "rebooted",
            Death::PowerLoss => "power loss",
        }
    }
}

/// One start of one host.
pub struct Process {
    /// Its host.
    pub host: usize,
    /// Random, made when it started.
    pub run: [u8; 16],
    /// Boot id of the machine that it runs on: new after each power loss.
    pub boot: [u8; 16],
    /// The id of that machine.
    pub machine: [u8; 16],
    /// It is an offline tool, not a mount.
    pub is_tool: Cell<bool>,
    /// An administrator has told it to fence a host.
    pub gives_orders: Cell<bool>,
    /// Its clock has stood still.
    pub was_frozen: Cell<bool>,
    /// The volume, once mounted.
    pub volume: RefCell<Option<Rc<Volume>>>,
    /// Its slot, once mounted.
    pub me: Cell<Option<Holder>>,
    /// Raised when it is asked to unmount.
    pub leave: Signal,
    /// Raised when its unmount returned.
    pub left: Signal,
    /// Its unmount reported that not everything could be written.
    pub has_lost: Cell<bool>,
    /// Its workers that still run.
    pub working: Cell<usize>,
    /// How it ended.
    pub death: Cell<Option<Death>>,
    /// Raised when it has exited.
    pub ended: Signal,
}

/// The configuration of a world.
#[derive(Clone, Debug)]
pub struct WorldOptions {
    /// The source of all randomness.
    pub seed: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Workers of each host.
    pub workers: usize,
    /// The shared LUN.
    pub lun: LunModel,
    /// Print every event.
    pub verbose: bool,
}

/// One world.
pub struct World {
    /// The real time at which the run is cut off.
    pub deadline: Cell<Option<Instant>>,
    /// The configuration.
    pub options: WorldOptions,
    /// Time and tasks.
    pub executor: Rc<Executor>,
    /// The event trace.
    pub trace: Rc<Trace>,
    /// The shared LUN.
    pub lun: Rc<SharedLun>,
    /// The reference model.
    pub model: Rc<Model>,
    /// Rule violations.
    pub findings: Rc<Findings>,
    /// The observers of the LUN.
    pub checkers: Rc<Checkers>,
    /// The RNG for components without their own stream.
    pub rng: SeededRng,
    clocks: Vec<HostClock>,
    processes: RefCell<BTreeMap<Owner, Rc<Process>>>,
    /// By machine, if hosts have their own, and slot.
    liveness_locks: RefCell<BTreeMap<(Option<usize>, SlotNo), Owner>>,
    /// The volume is formatted with intent records.
    pub uses_intents: Cell<bool>,
    /// When the volume gets the feature `subextents`.
    pub upgrades: Upgrades,
    /// When the volume grows.
    pub growth: Growth,
    /// The data of instant and archived disks.
    pub sources: SourceStore,
    /// Incarnations on an array that other hosts have recovered.
    recovered: RefCell<BTreeSet<Holder>>,
    stats: RefCell<Stats>,
    counters: Cell<Counters>,
    /// Operations in flight.
    pub progress: Rc<Progress>,
    /// The workload's initial files and directories.
    pub fixture: RefCell<Fixture>,
    /// The virtual machines.
    pub guests: Guests,
    /// How busy workers are.
    pub pace: Cell<Pace>,
    /// The file that each deleter has last deleted, with its model number, until it is gone.
    pub deleted: RefCell<BTreeMap<usize, (u64, lunfs_core::FileId)>>,
    /// The kind of each worker.
    pub kinds: RefCell<Vec<Kind>>,
    /// The LUN may return corrupted metadata.
    pub corrupts_reads: Cell<bool>,
    /// When the last stall and the last pause end.
    pub delays_until: Cell<u64>,
    /// Faults have stopped: every error is a finding.
    pub is_quiet: Cell<bool>,
    /// Workers end after their current operation.
    pub is_idle: Cell<bool>,
    /// Since when each host has had no mount, and why its last one was refused.
    down: RefCell<BTreeMap<usize, (u64, String)>>,
}

impl World {
    /// A new world.
    pub fn new(options: WorldOptions) -> Rc<World> {
        let seed = options.seed;
        let executor = Executor::new(SeededRng::stream(seed, "executor"));
        let trace = Rc::new(Trace::new(options.verbose));
        let lun = SharedLun::new(&executor, &trace, SeededRng::stream(seed, "disk"), options.lun);
        let findings = Findings::new(&executor);
        let model = Model::new(&findings, options.hosts * options.workers);
        let rng = SeededRng::stream(seed, "world");
        let clock_rng = SeededRng::stream(seed, "clocks");
        let clocks = (0..options.hosts).map(|_| HostClock::draw(&executor, &clock_rng));
        let checkers = Checkers::new(&findings, &trace);
        let progress = Progress::new(&executor);
        lun.set_observer(Rc::clone(&checkers) as Rc<_>);
        let world = Rc::new(World {
            clocks: clocks.collect(),
            uses_intents: Cell::new(false),
            upgrades: Upgrades::default(),
            growth: Growth::default(),
            sources: SourceStore::default(),
            executor,
            trace,
            lun,
            model,
            findings,
            checkers,
            rng,
            processes: RefCell::default(),
            liveness_locks: RefCell::default(),
            recovered: RefCell::default(),
            stats: RefCell::default(),
            counters: Cell::default(),
            progress,
            fixture: RefCell::default(),
            guests: Guests::default(),
            pace: Cell::new(Pace { think: 10_000_000, across: 40, names: NAMES_MAX }),
            deleted: RefCell::default(),
            kinds: RefCell::default(),
            corrupts_reads: Cell::new(false),
            delays_until: Cell::new(0),
            deadline: Cell::default(),
            is_quiet: Cell::new(false),
            is_idle: Cell::new(false),
            down: RefCell::default(),
            options,
        });
        let weak = Rc::downgrade(&world);
        let is_alone = move |owner| weak.upgrade().is_some_and(|world| world.is_alone(owner));
        world.checkers.set_is_alone(is_alone);
        world
    }

    /// Makes the LUN an array, and gives each host a machine with this number of paths.
    pub fn use_array(self: &Rc<Self>, paths: &[usize], uses_intents: bool) {
        self.uses_intents.set(uses_intents);
        self.lun.become_array(paths);
        self.checkers.check_fencing(self);
    }

    /// Whether reads may be corrupted now, so that an operation may fail with "corrupt".
    pub fn may_read_corruption(&self) -> bool {
        self.corrupts_reads.get() && !self.is_quiet.get()
    }

    /// Updates the event counts.
    pub fn count(&self, change: impl FnOnce(&mut Stats)) {
        change(&mut self.stats.borrow_mut());
    }

    /// The number of operations that workers have finished, successfully or not.
    pub fn operations(&self) -> u64 {
        let stats = self.stats.borrow();
        stats.operations + stats.refusals + stats.doubts
    }

    /// The event counts so far.
    pub fn stats(&self) -> Stats {
        let mut stats = *self.stats.borrow();
        stats.bytes_checked = self.model.bytes_checked();
        stats.corrupted_reads = self.lun.corrupted_reads();
        stats.failed_flushes = self.lun.unflushed();
        [stats.requests_refused, stats.writes_aborted, stats.late_commands, stats.slow_aborts] =
            self.lun.array_counts();
        stats.requests = self.lun.requests();
        stats
    }

    /// Counters of all processes that ended and of those that run.
    pub fn counters(&self) -> Counters {
        let mut sum = self.counters.get();
        for process in self.processes.borrow().values() {
            if let Some(volume) = process.volume.borrow().as_ref() {
                sum.add(&volume.counters());
            }
        }
        sum
    }

    /// Logs a line.
    pub fn log(&self, owner: Owner, line: impl FnOnce() -> String) {
        self.trace.log(self.executor.now(), owner, line);
    }

    /// Records a lifecycle event.
    pub fn note(&self, owner: Owner, what: &'static str, number: u64, outcome: &'static str) {
        let time = self.executor.now();
        self.trace.story.lifecycle(time, owner, || {
            let host = self.processes.borrow().get(&owner).map(|process| process.host);
            let host = host.map_or(String::new(), |host| format!(" (host {host})"));
            format!("{what} {outcome}{host} {number}")
        });
        self.trace.event(Event { time, owner, what, at: number, len: 0, outcome });
    }

    /// Starts a process of `host`; it has no tasks yet.
    pub fn new_process(&self, host: usize) -> (Owner, Rc<Process>) {
        let mut processes = self.processes.borrow_mut();
        let owner = Owner(u32::try_from(processes.len() + 1).unwrap_or(u32::MAX));
        let mut run = [0; 16];
        run[..8].copy_from_slice(&self.rng.next().to_le_bytes());
        run[8..].copy_from_slice(&self.rng.next().to_le_bytes());
        let run = lunfs_format::Heartbeat::new_run(run);
        self.lun.attach(owner, host);
        self.clock(host).thaw();
        let (boots, machine) = match self.lun.is_array() {
            true => (self.lun.boots(host), host),
            false => (self.stats.borrow().power_losses, 0),
        };
        let process = Rc::new(Process {
            host,
            run,
            boot: (1 + u128::from(boots) + ((machine as u128) << 64)).to_le_bytes(),
            machine: [2 + machine.to_le_bytes()[0]; 16],
            is_tool: Cell::new(false),
            gives_orders: Cell::new(false),
            was_frozen: Cell::new(false),
            volume: RefCell::new(None),
            me: Cell::new(None),
            leave: Signal::default(),
            left: Signal::default(),
            has_lost: Cell::new(false),
            working: Cell::new(0),
            death: Cell::new(None),
            ended: Signal::default(),
        });
        processes.insert(owner, Rc::clone(&process));
        drop(processes);
        self.count(|stats| stats.processes += 1);
        self.checkers.started(owner, run);
        self.note(owner, "starts", host as u64, "");
        (owner, process)
    }

    /// The environment of a process.
    pub fn env(self: &Rc<Self>, owner: Owner) -> Env {
        let host = self.host_process(owner).host;
        let clock = self.clock(host);
        Env {
            lun: Rc::new(HostLun::new(&self.lun, owner, clock)),
            fence: Rc::new(HostFence::new(self, owner)),
            clock: Rc::new(clock.clone()) as Rc<dyn Clock>,
            rng: Rc::new(self.rng.fork()),
            on_takeover: None,
        }
    }

    /// The clock of a host.
    pub fn clock(&self, host: usize) -> &HostClock {
        &self.clocks[host]
    }

    /// A process that was started.
    pub fn host_process(&self, owner: Owner) -> Rc<Process> {
        let processes = self.processes.borrow();
        Rc::clone(processes.get(&owner).expect("every owner of an environment is a process"))
    }

    /// The run of a process.
    pub fn run_of(&self, owner: Owner) -> [u8; 16] {
        self.host_process(owner).run
    }

    /// Whether the process is running.
    pub fn is_alive(&self, owner: Owner) -> bool {
        self.host_process(owner).death.get().is_none()
    }

    /// Processes that run, in the order of their start.
    pub fn alive(&self) -> Vec<Owner> {
        let processes = self.processes.borrow();
        let alive = processes.iter().filter(|(_, process)| process.death.get().is_none());
        alive.map(|(&owner, _)| owner).collect()
    }

    /// The running process of a host.
    pub fn running(&self, host: usize) -> Option<Owner> {
        self.alive().into_iter().find(|&owner| self.host_process(owner).host == host)
    }

    /// Workers of a host.
    pub fn workers_of(&self, host: usize) -> Vec<usize> {
        (host * self.options.workers..(host + 1) * self.options.workers).collect()
    }

    /// Ends a process, its tasks and, within the drain time, its I/O.
    pub fn kill(&self, owner: Owner, death: Death) {
        let process = self.host_process(owner);
        if process.death.get().is_some() {
            return;
        }
        process.death.set(Some(death));
        self.note(owner, "ends", process.host as u64, death.name());
        if let Some(volume) = process.volume.borrow_mut().take() {
            let mut sum = self.counters.get();
            sum.add(&volume.counters());
            self.counters.set(sum);
            let has_replayed = volume.counters().flush_log_writes_replayed > 0;
            self.count(|stats| stats.replays_with_writes += u64::from(has_replayed));
            if volume.has_lost_writes() {
                self.guests.note_failed_flush(owner);
            }
        }
        self.executor.kill(owner);
        self.clock(process.host).thaw();
        self.checkers.exited(owner);
        if death == Death::PowerLoss {
            self.liveness_locks.borrow_mut().retain(|_, holder| *holder != owner);
            if self.lun.is_array() {
                self.lun.note_exit(owner);
            }
        } else {
            self.lun.orphan(owner);
        }
        // Changes that an unmount could not write are lost as in a crash.
        let may_lose = death != Death::Unmounted || process.has_lost.get();
        if may_lose && !process.is_tool.get() && !self.is_recovered(&process) {
            self.model.died(owner, &self.workers_of(process.host));
        }
        process.ended.raise();
    }

    /// Records a successful mount.
    pub fn mounted(&self, host: usize) {
        self.down.borrow_mut().remove(&host);
    }

    /// A mount of a host was refused.
    pub fn refused(&self, host: usize, why: &str) {
        let now = self.executor.now();
        let mut down = self.down.borrow_mut();
        let entry = down.entry(host).or_insert((now, String::new()));
        why.clone_into(&mut entry.1);
    }

    /// A host that could not mount since before `since`, and why.
    pub fn locked_out(&self, since: u64) -> Option<(usize, String)> {
        let down = self.down.borrow();
        let (host, (_, why)) = down.iter().find(|(_, (from, _))| *from < since)?;
        Some((*host, why.clone()))
    }

    /// Records a self-fence.
    pub fn stopped(&self, owner: Owner, why: &str) {
        self.log(owner, || format!("stopped: {why}"));
        if self.is_quiet.get() {
            self.findings.add(owner, format!("a host self-fences without a fault: {why}"));
        }
    }

    /// Stops polling a process for `length` nanoseconds.
    pub fn pause(&self, owner: Owner, length: u64) {
        if !self.is_alive(owner) {
            return;
        }
        self.count(|stats| stats.pauses += 1);
        self.note(owner, "pauses", length, "");
        let end = self.executor.now().saturating_add(length);
        self.delays_until.set(self.delays_until.get().max(end));
        self.lun.note_trouble(owner, end);
        let lun = Rc::clone(&self.lun);
        self.executor.pause(owner, end);
        self.executor.at(end, move || lun.resume(owner));
    }

    /// Stalls the requests of `owner`; `Owner::WORLD` stalls all.
    pub fn stall(&self, owner: Owner, length: u64) {
        let end = self.executor.now().saturating_add(length);
        self.delays_until.set(self.delays_until.get().max(end));
        self.lun.stall(owner, end);
    }

    /// The process that has the liveness lock of `slot` on the machine of `asker`: alive, or dead
    /// with I/O in flight.
    pub fn process_of(&self, slot: SlotNo, asker: Owner) -> Option<Owner> {
        let slot = (self.lun.machine_of(asker), slot);
        let mut liveness_locks = self.liveness_locks.borrow_mut();
        let owner = *liveness_locks.get(&slot)?;
        if self.is_alive(owner) || !self.lun.is_drained(owner) {
            return Some(owner);
        }
        liveness_locks.remove(&slot);
        None
    }

    /// `owner` takes the liveness lock of `slot`; `false`: another process has it.
    pub fn enter(&self, slot: SlotNo, owner: Owner) -> bool {
        match self.process_of(slot, owner) {
            Some(holder) => holder == owner,
            None => {
                self.liveness_locks.borrow_mut().insert((self.lun.machine_of(owner), slot), owner);
                true
            }
        }
    }

    /// Whether `owner` holds all liveness locks.
    fn is_alone(&self, owner: Owner) -> bool {
        let Some((_, geometry)) = self.checkers.volume() else { return false };
        let held = self.liveness_locks.borrow().values().filter(|&&holder| holder == owner).count();
        held >= geometry.slot_count as usize
    }

    /// Releases the liveness lock of `slot`.
    pub fn leave(&self, slot: SlotNo, owner: Owner) {
        let (lock, mut held) =
            ((self.lun.machine_of(owner), slot), self.liveness_locks.borrow_mut());
        if held.get(&lock) == Some(&owner) {
            held.remove(&lock);
        }
    }

    /// The power of LUN and hosts fails.
    pub fn lose_power(&self) {
        for owner in self.alive() {
            self.kill(owner, Death::PowerLoss);
        }
        let lost = self.lun.lose_power();
        self.liveness_locks.borrow_mut().clear();
        self.checkers.power_lost();
        self.count(|stats| {
            stats.power_losses += 1;
            stats.blocks_lost += lost;
        });
    }

    /// Drops triggers, tasks, timers and volumes to break reference cycles.
    pub fn close(&self) {
        self.guests.has_faults.set(false);
        self.lun.disarm();
        self.executor.clear();
        for process in self.processes.borrow().values() {
            process.volume.borrow_mut().take();
        }
    }

    /// Runs the world until `done`, at most until world time `limit`, and stops at the first
    /// finding.
    pub fn run(&self, limit: u64, mut done: impl FnMut() -> bool) -> Ended {
        let ended = self.executor.run(limit, || {
            let is_due = self.executor.polls().is_multiple_of(POLLS_PER_CLOCK_READ);
            if is_due && self.deadline.get().is_some_and(|deadline| Instant::now() >= deadline) {
                self.findings.close();
            }
            self.findings.is_final() || done()
        });
        match &ended {
            Ended::Panicked(owner, message) => {
                self.findings.add(*owner, format!("panic: {message}"));
            }
            Ended::Livelock => {
                self.findings.add(Owner::WORLD, "livelock: tasks run but time does not advance");
            }
            Ended::Done | Ended::TimeLimit | Ended::Idle => {}
        }
        ended
    }

    /// Runs the world until a future of `owner` ends; `None`: it did not, within `length`.
    pub fn complete<T: 'static>(
        &self,
        owner: Owner,
        length: u64,
        future: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let result = Rc::new(RefCell::new(None));
        let to = Rc::clone(&result);
        self.executor.spawn(owner, async move {
            let value = future.await;
            *to.borrow_mut() = Some(value);
        });
        self.run(self.executor.now().saturating_add(length), || result.borrow().is_some());

        result.borrow_mut().take()
    }
}
