//! Validates step merging against the single-step model.
//!
//! A state is *quiet* if no running process awaits a write, has uncommitted changes, or is at a
//! step that merging skips. Each merged step is a sequence of single steps between quiet states. If
//! the merged model reaches every quiet single-step state and no unknown one, it omits only
//! intermediate states, whose writes in flight are covered by `Sent`.

use std::collections::HashSet;

use lunfs_core::claim::{RecoveryStep, STEPS};
use stateright::Model;

use super::merged::Granularity;
use super::state::{ClaimTask, Flight, LockTask, Stage, State, Swap};
use super::symmetry::smallest;
use super::{Author, Hosts};
use crate::explore::Bytes;

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// States of single steps.
    pub single: usize,
    /// Quiet states among them, up to symmetry.
    pub quiet: usize,
    /// States of merged steps.
    pub merged: usize,
    /// Quiet states that merged steps miss.
    pub missed: usize,
    /// Merged states that single steps do not reach.
    pub invented: usize,
}

/// Explores a volume in single and in merged steps.
pub fn compare(volume: &Hosts) -> Comparison {
    let single = Hosts { granularity: Granularity::Single, ..volume.clone() };
    let merged = Hosts { granularity: Granularity::Merged, ..volume.clone() };
    let (mut known, mut quiet) = (HashSet::new(), HashSet::new());
    let mut bytes = Bytes::default();
    let single = all(&single, |state| {
        let is_quiet = !merged.merges(&state) || state.is_quiet();
        let fingerprint = bytes.fingerprint(&merged.as_merged(state));
        known.insert(fingerprint);
        if is_quiet {
            quiet.insert(fingerprint);
        }
    });
    let visited = all(&merged, |_| ());
    Comparison {
        single: single.len(),
        quiet: quiet.len(),
        merged: visited.len(),
        missed: quiet.difference(&visited).count(),
        invented: visited.difference(&known).count(),
    }
}

/// All states, by their fingerprints. `f` is given each of them once.
fn all(model: &Hosts, mut f: impl FnMut(State)) -> HashSet<u128> {
    let mut bytes = Bytes::default();
    let mut queue = model.init_states();
    let mut visited: HashSet<u128> = queue.iter().map(|state| bytes.fingerprint(state)).collect();
    let mut actions = Vec::new();
    while let Some(state) = queue.pop() {
        actions.clear();
        model.actions(&state, &mut actions);
        for action in actions.drain(..) {
            if let Some(next) = model.next_state(&state, action)
                && visited.insert(bytes.fingerprint(&next))
            {
                queue.push(next);
            }
        }
        f(state);
    }
    visited
}

impl Hosts {
    /// The state of the merged exploration that stands for one of single steps.
    fn as_merged(&self, mut state: State) -> State {
        if self.merges(&state) {
            self.skip_no_ops(&mut state);
        }
        smallest(state.canonical(), &self.permutations()).0
    }
}

impl State {
    fn is_quiet(&self) -> bool {
        let is_quiet = |process: &super::Process| {
            let is_between = match process.claim_task {
                ClaimTask::Idle => false,
                ClaimTask::Working { step, .. } => STEPS[usize::from(step)] == RecoveryStep::Flush,
                ClaimTask::Fencing { .. }
                | ClaimTask::Claiming { .. }
                | ClaimTask::Ending { .. } => true,
            };
            let is_settled = |stage| matches!(stage, Stage::Clean | Stage::Committed);
            !is_between
                && process.lock_task == LockTask::Idle
                && process.leaving.is_none()
                && process.holds.iter().flatten().all(|held| is_settled(held.stage))
        };
        let awaited = |flight: &Flight| match flight {
            Flight::Swap { by: Author::Process(by), swap } => {
                let is_heartbeat =
                    matches!(swap, Swap::Slot { expect, .. } if expect.slot == by.slot);
                !is_heartbeat && self.at(*by).is_some()
            }
            Flight::Checkpoint { by, .. } => self.at(*by).is_some(),
            Flight::Swap { by: Author::Parent(_), .. } | Flight::Replay { .. } => false,
        };
        let mut running = self.processes.iter().filter(|p| p.is_running && p.is_admitted);
        running.all(is_quiet) && !self.flights.iter().any(awaited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::Fence;

    #[test]
    fn merged_steps_reach_all_quiet_states() {
        let volume = Hosts {
            completion_faults: false,
            blocks_fail: false,
            leaves: false,
            heartbeats: false,
            ..Hosts::new(2, 1, 1, Fence::LivenessLock)
        };
        let found = compare(&volume);
        assert_eq!((found.missed, found.invented), (0, 0), "{found:?}");
        assert!(found.merged * 10 < found.single, "{found:?}");
    }
}
