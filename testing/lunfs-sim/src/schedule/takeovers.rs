//! Aims changes of hosts at work that another host has left unfinished: a takeover, or the freeing
//! of a deleted file.

use super::array::{ArrayEvent, disturb_keys};
use super::joins::JoinEvent::{ChangeInTakeover, JoinBesideMarkedSlot};
use super::parameters::Parameters;
use super::{QUIET_BOUND, Run, crash};
use crate::executor::Owner;
use crate::host::Supervision;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::rng::SeededRng;
use crate::workload::Pace;
use crate::workload::kinds::Kind;

/// Percentage of the short runs with several hosts and no guests whose workers are deleters.
const DELETER_SHARE: u32 = 12;

impl Parameters {
    /// Gives a share of the short runs workers that unmount while they free files.
    pub(super) fn sometimes_with_deleters(self) -> Parameters {
        let is_drawn = SeededRng::stream(self.world.seed, "deleters").percent(DELETER_SHARE);
        if !is_drawn || self.world.hosts == 1 {
            return self;
        }
        let pace = Pace { think: 20 * MILLISECOND, across: 0, names: 2 };
        let operations_max = self.operations_max.min(300);
        Parameters { kinds: vec![Kind::Deleter; self.kinds.len()], pace, operations_max, ..self }
    }

    /// The same run on an array, whose only events there surround unfinished takeovers.
    pub(super) fn with_unfinished_takeovers(mut self) -> Parameters {
        let array = self.array.as_mut().expect("the run is on an array");
        let events = [JoinBesideMarkedSlot, JoinBesideMarkedSlot, ChangeInTakeover];
        array.events = events.map(ArrayEvent::Aimed).to_vec();
        Parameters { event_every: 2, ..self }
    }
}

impl Run<'_> {
    /// The claimer may be held up for so long that it is taken over itself.
    pub(super) fn change_hosts_in_takeover(&self, victim: Owner, rng: &SeededRng) {
        let world = &self.world;
        crash(world, victim);
        let Some(claimer) = self.next_claimer() else { return };
        self.run_for(rng.below(20 * MILLISECOND), || false);
        let length = rng.between(1, 8) * SECOND;
        if rng.percent(50) {
            world.pause(claimer, length);
        } else {
            world.stall(claimer, length);
        }
        for _ in 0..3 {
            let alive = world.alive();
            if alive.is_empty() {
                return;
            }
            let host = *rng.pick(&alive);
            if rng.percent(60) {
                // Its machine mounts again at once.
                world.host_process(host).leave.raise();
            } else {
                disturb_keys(world, ArrayEvent::KeyRemoved, host);
            }
            self.run_for(rng.below(length / 2), || false);
        }
    }

    /// The last host dies, and a tool runs before any host can recover it.
    pub(super) fn mark_slot_dead(&self, victim: Owner, rng: &SeededRng, supervision: &Supervision) {
        let world = &self.world;
        self.unmount_others(victim, supervision);
        crash(world, victim);
        self.run_for(SECOND, || false);
        let tool = self.start_tool(rng.index(world.options.hosts), rng);
        self.run_for(QUIET_BOUND, || !world.is_alive(tool));
        supervision.is_on.set(true);
        self.run_for(5 * SECOND, || false);
    }
}
