//! Runs on an array: a machine for each host, and faults of paths, keys and machines.

use std::rc::Rc;

use lunfs_check::repair;
use lunfs_core::{Tuning, tune};
use lunfs_format::Timing;

use super::joins::JoinEvent;
use super::parameters::{Fault, GROUP, Mode, Parameters, Tempo};
use super::{QUIET_BOUND, Run, crash};
use crate::executor::Owner;
use crate::host::{Supervision, identity};
use crate::lun::array::{Aborts, PATHS_MAX, ReservationCommand};
use crate::lun::faults::{Execution, Fate, MILLISECOND, Request, SECOND};
use crate::rng::SeededRng;
use crate::workload::kinds::Kind;
use crate::world::{Death, World};

/// Percentage of the seeds with a sound LUN that run on an array.
const SHARE: u32 = 35;
/// Percentage of the short runs on an array that aim at joins, leaves and tools.
const JOINS_SHARE: u32 = 20;

/// The parameters that only a run on an array has.
#[derive(Clone, Debug)]
pub struct ArrayParameters {
    /// The number of paths of each machine.
    pub paths: Vec<usize>,
    /// The events of the array, each as often as its weight. They are half of all events.
    pub events: Vec<ArrayEvent>,
    /// Percentage of claims that coincide with a fault of keys, paths or the claimer.
    pub disturb_fences: u32,
    /// Locks use intent records.
    pub uses_intents: bool,
    /// What a preemption does about the writes inside the array.
    pub aborts: Aborts,
}

/// An event that the schedule injects on an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArrayEvent {
    /// One path is down for a while, and returns with its key.
    PathDown,
    /// The same, and the process is restarted meanwhile.
    RestartWithoutPath,
    /// A path appears that is not registered.
    NewPath,
    /// All paths of a machine are down, so its writes wait in the kernel.
    CutOff,
    /// The thin pool is full for a while.
    PoolFull,
    /// A write stays inside the array for long; sometimes its machine then restarts.
    StuckWrite,
    /// A machine is paused at a write, and its clock stands still.
    Freeze,
    /// A machine restarts with its key still registered.
    Reboot,
    /// A new path appears, and its machine is paused at one of the commands that follow.
    PauseWhileRegistering,
    /// A new path fails during its REGISTER, which executes later.
    LateRegister,
    /// A process dies at one of its next commands.
    CrashAtCommand,
    /// Other software removes a key.
    KeyRemoved,
    /// Other software replaces a key.
    KeyReplaced,
    /// The same, on a machine that is paused or cut off.
    KeyOfSleeperReplaced,
    /// The array forgets all keys and the reservation.
    ReservationsLost,
    /// An administrator fences a host; sometimes that host fences the other at the same time.
    FenceByOrder,
    /// All other hosts unmount while a fenced one sleeps.
    AllLeave,
    /// An offline tool runs, usually while a host is paused.
    OfflineTool,
    /// A fault that is aimed at a change of hosts.
    Aimed(JoinEvent),
}

impl ArrayEvent {
    const ALL: [ArrayEvent; 18] = [
        ArrayEvent::PathDown,
        ArrayEvent::RestartWithoutPath,
        ArrayEvent::NewPath,
        ArrayEvent::CutOff,
        ArrayEvent::PoolFull,
        ArrayEvent::StuckWrite,
        ArrayEvent::Freeze,
        ArrayEvent::Reboot,
        ArrayEvent::PauseWhileRegistering,
        ArrayEvent::LateRegister,
        ArrayEvent::CrashAtCommand,
        ArrayEvent::KeyRemoved,
        ArrayEvent::KeyReplaced,
        ArrayEvent::KeyOfSleeperReplaced,
        ArrayEvent::ReservationsLost,
        ArrayEvent::FenceByOrder,
        ArrayEvent::AllLeave,
        ArrayEvent::OfflineTool,
    ];
}

impl Parameters {
    /// Moves a share of the seeds to an array.
    pub(super) fn sometimes_on_array(self) -> Parameters {
        let is_drawn = SeededRng::stream(self.world.seed, "is an array").percent(SHARE);
        if is_drawn && self.mode == Mode::Sound { self.on_array() } else { self }
    }

    /// The same run on a sound array, with a machine for each host.
    pub fn on_array(mut self) -> Parameters {
        if self.array.is_some() {
            return self;
        }
        let rng = SeededRng::stream(self.world.seed, "array");
        if self.world.hosts < 3 && rng.percent(if self.world.hosts == 1 { 90 } else { 40 }) {
            self.world.hosts += 1;
            self.world.lun.size += GROUP;
            self.kinds.extend((0..self.world.workers).map(|_| *rng.pick(&Kind::ALL)));
        }
        (self.mode, self.rates.read_corrupted) = (Mode::Sound, 0);
        self.timing = if rng.percent(80) { Timing::QUICK } else { self.timing };
        self.rates.command_failed = *rng.pick(&[0, 0, 20_000, 150_000]);
        self.rates.command_in_doubt = *rng.pick(&[0, 0, 20_000, 150_000]);
        if self.tempo == Tempo::Short {
            self.event_every = self.event_every.min(60);
            // A power loss ends all that waits in machines and inside the array.
            self.weights = self.weights.map(|weight| weight.min(2));
            if rng.percent(60) {
                self.remove(Fault::PowerLosses);
            }
        }
        let weighted = |event| vec![event; *rng.pick(&[0, 0, 1, 3])];
        let aborts = *rng.pick(&[Aborts::Instant, Aborts::Awaited, Aborts::GivenUp, Aborts::Never]);
        // Only a write that is still inside the array shows the difference.
        let stuck = vec![ArrayEvent::StuckWrite; if aborts == Aborts::Instant { 0 } else { 4 }];
        self.array = Some(ArrayParameters {
            paths: (0..self.world.hosts).map(|_| 1 + rng.index(PATHS_MAX)).collect(),
            events: ArrayEvent::ALL.into_iter().flat_map(weighted).chain(stuck).collect(),
            disturb_fences: *rng.pick(&[0, 0, 30, 60]),
            uses_intents: rng.percent(50),
            aborts,
        });
        if self.tempo == Tempo::Short && rng.percent(JOINS_SHARE) {
            self.with_joins()
        } else {
            self
        }
    }
}

impl Run<'_> {
    pub(super) fn inject_array_event(
        &self,
        event: ArrayEvent,
        victim: Owner,
        rng: &SeededRng,
        supervision: &Supervision,
    ) {
        let (world, length) = (&self.world, self.length(rng));
        let machine = world.host_process(victim).host;
        world.trace.story.lifecycle(world.executor.now(), victim, || format!("{event:?}"));
        match event {
            ArrayEvent::PathDown | ArrayEvent::RestartWithoutPath => {
                world.fail_path(machine, rng.index(world.lun.path_count(machine)), length);
                if event == ArrayEvent::RestartWithoutPath {
                    crash(world, victim);
                }
            }
            ArrayEvent::NewPath => drop(world.lun.renew_path(machine)),
            ArrayEvent::CutOff => world.cut_off(machine, length),
            ArrayEvent::PoolFull => world.exhaust_pool(length),
            ArrayEvent::StuckWrite => {
                let is_slow = world.lun.abort_kind() != Aborts::Instant && rng.percent(50);
                world.stick_write(
                    victim,
                    if is_slow { rng.between(10, 70) * SECOND } else { length },
                );
                if rng.percent(30) {
                    world.run(world.executor.now() + 100 * MILLISECOND, || false);
                    world.reboot(machine);
                }
            }
            ArrayEvent::Freeze => pause_at_write(world, victim, length, true),
            ArrayEvent::Reboot => world.reboot(machine),
            ArrayEvent::PauseWhileRegistering | ArrayEvent::LateRegister => {
                disturb_registration(world, event, victim, length, rng);
            }
            ArrayEvent::CrashAtCommand => {
                let inside = Rc::clone(world);
                let delay = rng.below(2 * MILLISECOND);
                world.lun.arm_command(
                    victim,
                    |_| true,
                    countdown(rng, 8),
                    move || {
                        let then = Rc::clone(&inside);
                        inside
                            .executor
                            .at(inside.executor.now() + delay, move || crash(&then, victim));
                        None
                    },
                );
            }
            ArrayEvent::KeyOfSleeperReplaced => {
                disturb_keys(world, ArrayEvent::KeyReplaced, victim);
                match rng.percent(50) {
                    true => world.cut_off(machine, length),
                    false => pause_at_write(world, victim, length, rng.percent(50)),
                }
            }
            ArrayEvent::KeyRemoved | ArrayEvent::KeyReplaced | ArrayEvent::ReservationsLost => {
                disturb_keys(world, event, victim);
            }
            ArrayEvent::FenceByOrder => {
                let mut others = world.alive();
                others.retain(|owner| *owner != victim);
                let by = others.get(rng.index(others.len())).copied().unwrap_or(victim);
                fence_by_order(world, by, victim);
                if rng.percent(40) {
                    fence_by_order(world, victim, by);
                }
            }
            ArrayEvent::AllLeave => self.leave_sleeper_alone(victim, rng, supervision),
            ArrayEvent::OfflineTool => self.run_tool(victim, rng, supervision),
            ArrayEvent::Aimed(event) => self.inject_join_event(event, victim, rng, supervision),
        }
    }

    fn leave_sleeper_alone(&self, sleeper: Owner, rng: &SeededRng, supervision: &Supervision) {
        let world = &self.world;
        let (process, end) = (world.host_process(sleeper), world.executor.now() + 25 * SECOND);
        pause_at_write(world, sleeper, 20 * SECOND, rng.percent(50));
        world.run(end, || world.is_recovered(&process) || !world.is_alive(sleeper));
        self.unmount_others(sleeper, supervision);
        world.run(end, || !world.is_alive(sleeper));
        supervision.is_on.set(true);
    }

    pub(super) fn unmount_others(&self, sleeper: Owner, supervision: &Supervision) {
        let world = &self.world;
        supervision.is_on.set(false);
        let mut others = world.alive();
        others.retain(|owner| *owner != sleeper);
        others.iter().for_each(|owner| world.host_process(*owner).leave.raise());
        let have_left = || others.iter().all(|owner| !world.is_alive(*owner));
        world.run(world.executor.now() + 2 * SECOND, have_left);
    }

    /// Hosts may start again while the tool still runs.
    fn run_tool(&self, sleeper: Owner, rng: &SeededRng, supervision: &Supervision) {
        let world = &self.world;
        self.unmount_others(sleeper, supervision);
        if rng.percent(80) {
            let (length, is_frozen) = (rng.between(5, 25) * SECOND, rng.percent(50));
            pause_at_write(world, sleeper, length, is_frozen);
            world.run(world.executor.now() + SECOND / 2, || world.executor.is_paused(sleeper));
            world.pause_machine(sleeper, length, is_frozen);
        }
        let (machine, machines) = (world.host_process(sleeper).host, world.options.hosts);
        let owner = self.start_tool((machine + 1 + rng.index(machines - 1)) % machines, rng);
        if rng.percent(30) {
            world.stick_write(owner, 30 * SECOND);
        } else if rng.percent(30) {
            let inside = Rc::clone(world);
            world.lun.arm(owner, countdown(rng, 4), None, move || {
                let then = Rc::clone(&inside);
                inside.executor.at(inside.executor.now(), move || crash(&then, owner));
            });
        }
        world.run(world.executor.now() + rng.between(4, 20) * SECOND, || !world.is_alive(owner));
        supervision.is_on.set(true);
    }

    pub(super) fn start_tool(&self, machine: usize, rng: &SeededRng) -> Owner {
        let world = &self.world;
        let (owner, process) = world.new_process(machine);
        process.is_tool.set(true);
        let (inside, env, identity) =
            (Rc::clone(world), world.env(owner), identity(&process, owner, false));
        let repairs = rng.percent(30) && self.parameters.rates.read_failed == 0;
        world.executor.spawn(owner, async move {
            let _step = inside.progress.begin(owner, "an offline tool");
            let done = match repairs {
                true => repair(&env, &identity, Default::default()).await.map(|it| it.repairs),
                false => tune(&env, &identity, false, Tuning::default()).await.map(|_| Vec::new()),
            };
            inside.log(owner, || format!("the tool ends with {done:?}"));
            inside.count(|stats| stats.offline_tools += u64::from(done.is_ok()));
            if let Some(repair) = done.iter().flatten().next() {
                inside.findings.add(owner, format!("a sound volume is repaired: {repair:?}"));
            }
            inside.kill(owner, Death::Unmounted);
        });
        owner
    }

    /// Lets the I/O of dead processes drain, and the machine of an interrupted tool mount: until
    /// then, refusing mounts is correct.
    pub(super) fn settle_array(&self) {
        let world = &self.world;
        let is_settled = || {
            let mut users =
                (0..world.options.hosts).filter_map(|machine| world.lun.user_of(machine));
            users.all(|owner| world.is_alive(owner) && !world.host_process(owner).is_tool.get())
        };
        if world.lun.is_array() {
            world.run(world.executor.now() + QUIET_BOUND, is_settled);
        }
    }

    /// Waits until the machine of an interrupted tool has mounted, which admits the others.
    pub(super) fn await_shared_reservation(&self) {
        let world = &self.world;
        let is_shared = || world.lun.exclusive_machine().is_none();
        world.run(world.executor.now() + QUIET_BOUND, is_shared);
        if !is_shared() && !self.is_over() {
            world.findings.add(Owner::WORLD, "R14: the LUN stays reserved for one machine");
        }
    }
}

/// Lets a fault coincide with the fence that `claimer` is about to start.
pub(super) fn disturb_fence(world: &Rc<World>, claimer: Owner, rng: &SeededRng) {
    let (inside, choice, length) = (Rc::clone(world), rng.below(5), rng.below(12 * SECOND));
    world.lun.arm_command(
        claimer,
        |_| true,
        countdown(rng, 4),
        move || {
            match choice {
                0 => disturb_keys(&inside, ArrayEvent::ReservationsLost, claimer),
                1 => disturb_keys(&inside, ArrayEvent::KeyRemoved, claimer),
                2 => inside.pause(claimer, length),
                3 => return Some(Fate::InDoubt(Execution::Early)),
                _ => return Some(Fate::InDoubt(Execution::Late)),
            }
            None
        },
    );
}

fn disturb_registration(
    world: &Rc<World>,
    event: ArrayEvent,
    victim: Owner,
    length: u64,
    rng: &SeededRng,
) {
    let (machine, inside) = (world.host_process(victim).host, Rc::clone(world));
    let path = world.lun.renew_path(machine);
    let is_register = |command| matches!(command, ReservationCommand::Register(..));
    if event == ArrayEvent::LateRegister {
        return world.lun.arm_command(victim, is_register, 1, move || {
            let (then, sent) = (Rc::clone(&inside), inside.executor.now() + 20 * MILLISECOND);
            inside.executor.at(sent, move || then.fail_path(machine, path, length));
            Some(Fate::InDoubt(Execution::Late))
        });
    }
    let (is_wanted, countdown): (fn(ReservationCommand) -> bool, u32) =
        if rng.percent(60) { (is_register, 1) } else { (|_| true, countdown(rng, 8)) };
    let is_frozen = rng.percent(50);
    world.lun.arm_command(victim, is_wanted, countdown, move || {
        inside.pause_machine(victim, length, is_frozen);
        None
    });
}

/// An offline tool relies on its reservation, so it is spared.
pub(super) fn disturb_keys(world: &World, event: ArrayEvent, victim: Owner) {
    let has_tool = world.alive().iter().any(|owner| world.host_process(*owner).is_tool.get());
    if has_tool || world.lun.exclusive_machine().is_some() {
        return;
    }
    world.count(|stats| stats.keys_disturbed += 1);
    match event {
        ArrayEvent::KeyRemoved => world.lun.remove_key(victim),
        ArrayEvent::KeyReplaced => world.lun.replace_key(victim),
        _ => world.lun.lose_reservations(),
    }
}

fn pause_at_write(world: &Rc<World>, victim: Owner, length: u64, is_frozen: bool) {
    let inside = Rc::clone(world);
    let kind = world.rng.percent(50).then_some(Request::Write);
    world.lun.arm(victim, 1, kind, move || inside.pause_machine(victim, length, is_frozen));
}

fn fence_by_order(world: &Rc<World>, by: Owner, victim: Owner) {
    let process = world.host_process(by);
    let Some(volume) = process.volume.borrow().clone() else { return };
    process.gives_orders.set(true);
    let (inside, name) = (Rc::clone(world), format!("host{}", world.host_process(victim).host));
    world.executor.spawn(by, async move {
        let _step = inside.progress.begin(by, "fence_host");
        let fenced = volume.fence_host(&name).await;
        inside.log(by, || format!("fence_host {name}: {fenced:?}"));
        inside.count(|stats| stats.fences_by_order += u64::from(fenced.is_ok()));
    });
}

pub(super) fn countdown(rng: &SeededRng, most: u64) -> u32 {
    u32::try_from(rng.between(1, most)).unwrap_or(1)
}
