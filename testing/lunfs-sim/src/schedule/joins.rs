//! Aims time-outs and crashes at joins, leaves and offline tools (R35), mostly on arrays that do
//! not abort. These take milliseconds, so faults at random times rarely hit them.

use std::rc::Rc;

use lunfs_format::{INTENTS_START, SlotNo};

use super::array::{ArrayEvent, countdown};
use super::parameters::{GROUP, Parameters};
use super::{Run, crash};
use crate::checkers::progress::BOUND;
use crate::executor::Owner;
use crate::host::Supervision;
use crate::lun::array::{Aborts, PATHS_MAX};
use crate::lun::faults::{MILLISECOND, Rates, Request, SECOND};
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
}

impl Parameters {
    /// The same short run on an array, with little work and many changes of hosts.
    pub(super) fn with_joins(mut self) -> Parameters {
        use JoinEvent::{BootTogether, StuckJoin, StuckLeave, ToolAfterTool, ToolOverClaim};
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
        self.pace.think = self.pace.think.max(SECOND / 2);
        Parameters { event_every: 15, operations_max: self.operations_max.min(300), ..self }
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
            JoinEvent::BootTogether => self.boot_together(rng),
            JoinEvent::ToolOverClaim => self.run_tool_over_claim(victim, rng, supervision),
            JoinEvent::ToolAfterTool => self.run_tool_after_tool(victim, rng, supervision),
        }
        supervision.is_on.set(true);
    }

    fn run_for(&self, time: u64, is_done: impl FnMut() -> bool) {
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

    fn stick_join(&self, victim: Owner, rng: &SeededRng) {
        let (world, process) = (&self.world, self.world.host_process(victim));
        process.leave.raise();
        let next = || world.lun.user_of(process.host).filter(|user| *user != victim);
        self.run_for(5 * SECOND, || next().is_some());
        let Some(next) = next() else { return };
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
        self.run_for(BOUND, || !mounts.iter().any(|owner| is_mounting(&owner)));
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
