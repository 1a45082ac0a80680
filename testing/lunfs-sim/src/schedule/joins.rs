//! Aims time-outs and crashes at joins, leaves and offline tools (R35), mostly on arrays that do
//! not abort. These take milliseconds, so faults at random times rarely hit them.

use std::rc::Rc;

use clap::ValueEnum as _;
use lunfs_format::{BOARD_START, INTENTS_START, LATE_WRITES_DEFAULT, SlotNo};

use super::array::{ArrayEvent, countdown, disturb_keys};
use super::parameters::{Fault, GROUP, Parameters};
use super::{Run, crash};
use crate::checkers::progress::BOUND;
use crate::executor::Owner;
use crate::host::Supervision;
use crate::lun::array::{Aborts, PATHS_MAX, ReservationCommand};
use crate::lun::faults::{Fate, MILLISECOND, Rates, Request, SECOND};
use crate::rng::SeededRng;

/// The least number of machines.
const HOSTS: usize = 3;

/// A fault at a change of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinEvent {
    /// One of the first writes of a process stays in the array.
    StuckJoin,
    /// One of its last does.
    StuckLeave,
    /// Power fails while sectors are being changed, and all machines boot together.
    BootTogether,
    /// A tool runs while a claimer is paused, and dies at one of its first writes.
    ToolOverClaim,
    /// A write of a tool stays in the array, and the next tool is killed while it waits.
    ToolAfterTool,
    /// A hint stays in the array, its path loses the key, and its process dies.
    StuckHint,
    /// Two hosts begin to fence a third, and the one that wins the claim is paused in its replay.
    RivalClaimers,
    /// A claimer dies in its replay, and the next one repeats the fence beside a paused host.
    InheritedFence,
    /// Hosts leave, join or register again while a claimer is held up.
    ChangeInTakeover,
    /// All hosts join beside a slot that a tool has marked dead.
    JoinBesideMarkedSlot,
}

impl Parameters {
    /// The same short run on an array, with little work and many changes of hosts.
    pub(super) fn with_joins(mut self) -> Parameters {
        use JoinEvent::{
            BootTogether, InheritedFence, RivalClaimers, StuckHint, StuckJoin, StuckLeave,
            ToolAfterTool, ToolOverClaim,
        };
        let rng = SeededRng::stream(self.world.seed, "joins");
        let array = self.array.as_mut().expect("the run is on an array");
        while self.world.hosts < HOSTS {
            self.world.hosts += 1;
            self.world.lun.size += GROUP;
            self.kinds.extend_from_within(..self.world.workers);
            array.paths.push(1 + rng.index(PATHS_MAX));
        }
        array.aborts = *rng.pick(&[Aborts::Never, Aborts::Never, Aborts::GivenUp, array.aborts]);
        array.uses_intents |= rng.percent(60);
        for event in [StuckJoin, StuckLeave, BootTogether, ToolOverClaim, ToolAfterTool] {
            array.events.extend(vec![ArrayEvent::Aimed(event); *rng.pick(&[0, 5, 20])]);
        }
        let weight = *SeededRng::stream(self.world.seed, "takeovers").pick(&[0, 10, 40]);
        array.events.extend(vec![ArrayEvent::Aimed(JoinEvent::ChangeInTakeover); weight]);
        match rng.below(10) {
            0 => self.aim_only_at(StuckHint, Aborts::Never),
            1 | 2 => self.aim_only_at(RivalClaimers, Aborts::Instant),
            3 => self.aim_only_at(InheritedFence, Aborts::Instant),
            _ => {}
        }
        self.pace.think = self.pace.think.max(SECOND / 2);
        Parameters { event_every: 15, operations_max: self.operations_max.min(300), ..self }
    }

    /// Leaves out other faults and hosts, which would disturb the long sequence of this event. Exit
    /// records let its claims follow at once.
    fn aim_only_at(&mut self, event: JoinEvent, aborts: Aborts) {
        let is_other = |fault: &&Fault| !matches!(fault, Fault::ArrayEvents | Fault::Parents);
        Fault::value_variants().iter().filter(is_other).for_each(|fault| self.remove(*fault));
        (self.parents, self.restart_max) = (100, 100 * MILLISECOND);
        let array = self.array.as_mut().expect("the run is on an array");
        (array.aborts, array.uses_intents) = (aborts, false);
        array.events = vec![ArrayEvent::Aimed(event)];
        (self.world.hosts, array.paths) = (2, vec![2; 2]);
    }
}

impl Run<'_> {
    pub(super) fn inject_join_event(
        &self,
        event: JoinEvent,
        victim: Owner,
        rng: &SeededRng,
        supervision: &Supervision,
    ) {
        match event {
            JoinEvent::StuckJoin => self.stick_join(victim, rng),
            JoinEvent::StuckLeave => {
                self.stick_soon(victim, rng);
                self.run_for(rng.below(2 * SECOND), || false);
                self.world.host_process(victim).leave.raise();
            }
            JoinEvent::StuckHint => self.stick_hint(victim),
            JoinEvent::RivalClaimers => self.pause_winning_claimer(victim, rng),
            JoinEvent::InheritedFence => self.pause_beside_inherited_fence(victim, rng),
            JoinEvent::ChangeInTakeover => self.change_hosts_in_takeover(victim, rng),
            JoinEvent::JoinBesideMarkedSlot => self.mark_slot_dead(victim, rng, supervision),
            JoinEvent::BootTogether => self.boot_together(rng),
            JoinEvent::ToolOverClaim => self.run_tool_over_claim(victim, rng, supervision),
            JoinEvent::ToolAfterTool => self.run_tool_after_tool(victim, rng, supervision),
        }
        supervision.is_on.set(true);
    }

    pub(super) fn run_for(&self, time: u64, is_done: impl FnMut() -> bool) {
        self.world.run(self.world.executor.now() + time, is_done);
    }

    fn stick_soon(&self, victim: Owner, rng: &SeededRng) {
        let (inside, length) = (Rc::clone(&self.world), rng.between(3, 50) * SECOND);
        let (_, geometry) = self.world.checkers.volume().expect("it is formatted");
        let (records, slots) = (INTENTS_START.offset(), geometry.slot_offset(SlotNo(0)));
        let aim = *rng.pick(&[(records, slots), (slots, geometry.groups_start.offset())]);
        let stick = move || inside.stick_write_within(Some(aim), victim, length);
        self.world.lun.arm(victim, countdown(rng, 3), Some(Request::Compare), stick);
    }

    /// Waits for the next process on the machine of `owner`.
    fn successor(&self, owner: Owner) -> Option<Owner> {
        let machine = self.world.host_process(owner).host;
        let next = || self.world.lun.user_of(machine).filter(|user| *user != owner);
        self.run_for(5 * SECOND, || next().is_some());
        next()
    }

    /// Waits for the next claim.
    pub(super) fn next_claimer(&self) -> Option<Owner> {
        self.last_claimer.take();
        self.run_for(60 * SECOND, || self.last_claimer.get().is_some());
        self.last_claimer.get().filter(|claimer| self.world.is_alive(*claimer))
    }

    fn stick_hint(&self, victim: Owner) {
        let world = &self.world;
        world.host_process(victim).leave.raise();
        let Some(next) = self.successor(victim) else { return };
        let board = (BOARD_START.offset(), INTENTS_START.offset());
        world.stick_write_within(Some(board), next, 50 * SECOND);
        self.run_for(4 * SECOND, || false);
        if world.is_alive(next) {
            world.pause(next, 9 * SECOND);
            self.run_for(14 * SECOND, || false);
            crash(world, next);
        }
    }

    /// A wait for late writes keeps the first claimer from its monitor. It then finds a second dead
    /// host, and has not seen any other alive beside that.
    fn pause_winning_claimer(&self, victim: Owner, rng: &SeededRng) {
        let world = &self.world;
        self.run_for(4 * SECOND + rng.below(SECOND), || false);
        crash(world, victim);
        let Some(first) = self.next_claimer() else { return };
        disturb_keys(world, ArrayEvent::ReservationsLost, first);
        let Some(brief) = self.successor(victim).filter(|next| *next != first) else { return };
        self.run_for(3 * SECOND, || world.host_process(brief).volume.borrow().is_some());
        crash(world, brief);
        let Some(next) = self.successor(brief) else { return };
        // A path that does not name its key leaves the successor without proof.
        let is_query = |command| matches!(command, ReservationCommand::ReadKey(_));
        world.lun.arm_command(next, is_query, 1, || Some(Fate::Failed));
        let Some(second) = self.next_claimer() else { return };
        let inside = Rc::clone(world);
        let pause = move || inside.pause(second, 20 * SECOND);
        world.lun.arm(second, 1, Some(Request::Write), pause);
        self.run_for(10 * SECOND, || false);
    }

    /// The heir waits for the late writes of the first claimer, which keeps it from its monitor. So
    /// it sees no heartbeat of a host that joins meanwhile.
    fn pause_beside_inherited_fence(&self, victim: Owner, rng: &SeededRng) {
        let world = &self.world;
        let is_mounted = |owner: &Owner| world.host_process(*owner).volume.borrow().is_some();
        self.run_for(4 * SECOND + rng.below(SECOND), || false);
        crash(world, victim);
        let Some(first) = self.next_claimer() else { return };
        self.run_for(10 * SECOND, || world.checkers.is_in_recovery(victim));
        crash(world, first);
        let Some(heir) = self.next_claimer() else { return };
        disturb_keys(world, ArrayEvent::ReservationsLost, heir);
        self.run_for(rng.between(5, 20) * SECOND, || false);
        let Some(other) = world.alive().into_iter().find(|owner| *owner != heir) else { return };
        crash(world, other);
        let Some(newcomer) = self.successor(other) else { return };
        self.run_for(15 * SECOND, || is_mounted(&newcomer));
        world.pause(newcomer, 45 * SECOND);
        self.run_for(45 * SECOND, || false);
    }

    fn stick_join(&self, victim: Owner, rng: &SeededRng) {
        let world = &self.world;
        world.host_process(victim).leave.raise();
        let Some(next) = self.successor(victim) else { return };
        self.stick_soon(next, rng);
        if rng.percent(40) {
            self.run_for(rng.below(3 * SECOND), || false);
            crash(world, next);
        }
    }

    /// No fault follows until the mounts have ended.
    fn boot_together(&self, rng: &SeededRng) {
        let world = &self.world;
        for _ in 0..rng.between(1, 3) {
            let changing =
                || world.alive().into_iter().filter(|it| world.checkers.is_changing(*it));
            let wanted = *rng.pick(&[1, 2, 2]);
            self.run_for(10 * SECOND, || changing().count() >= wanted);
            world.lose_power();
        }
        let rates = world.lun.rates();
        world.lun.set_rates(Rates::NONE);
        self.is_spared.set(true);
        world.guests.has_faults.set(false);
        world.run(world.delays_until.get().max(world.executor.now() + 2 * SECOND), || false);
        let mounts = world.alive();
        let is_mounting = |owner: &&Owner| {
            world.is_alive(**owner) && world.host_process(**owner).volume.borrow().is_none()
        };
        // The mount waits for the late writes of a dead tool, and then for those of other keys.
        let waits = if world.lun.exclusive_machine().is_some() { 2 } else { 0 };
        let bound = BOUND + waits * LATE_WRITES_DEFAULT.as_secs() * SECOND;
        self.run_for(bound, || !mounts.iter().any(|owner| is_mounting(&owner)));
        if let Some(owner) = mounts.iter().find(is_mounting).filter(|_| !self.is_over()) {
            world.findings.add(*owner, "R14: a mount after a power loss does not end");
        }
        self.is_spared.set(false);
        world.guests.has_faults.set(true);
        world.lun.set_rates(rates);
    }

    fn run_tool_over_claim(&self, victim: Owner, rng: &SeededRng, supervision: &Supervision) {
        let world = &self.world;
        supervision.is_on.set(false);
        self.last_claimer.take();
        crash(world, victim);
        self.run_for(60 * SECOND, || self.last_claimer.get().is_some());
        self.run_for(rng.below(20 * MILLISECOND), || false);
        let Some(claimer) = self.last_claimer.get().filter(|it| world.is_alive(*it)) else {
            return;
        };
        world.pause_machine(claimer, rng.between(15, 100) * SECOND, rng.percent(50));
        self.unmount_others(claimer, supervision);
        let (tool, inside) = (self.start_tool(world.host_process(victim).host, rng), world.clone());
        world.lun.arm(tool, countdown(rng, 3), Some(Request::Write), move || {
            let then = Rc::clone(&inside);
            inside.executor.at(inside.executor.now(), move || crash(&then, tool));
        });
        self.run_for(60 * SECOND, || !world.is_alive(tool));
    }

    fn run_tool_after_tool(&self, victim: Owner, rng: &SeededRng, supervision: &Supervision) {
        let (world, machine) = (&self.world, self.world.host_process(victim).host);
        self.unmount_others(Owner::WORLD, supervision);
        for is_first in [true, false] {
            let tool = self.start_tool(machine, rng);
            if is_first {
                world.stick_write(tool, rng.between(15, 50) * SECOND);
            }
            self.run_for(rng.between(2, 10) * SECOND, || !world.is_alive(tool));
            crash(world, tool);
            self.run_for(SECOND / 10, || false);
        }
    }
}
