//! SCST's deadlock, under `Config::scst_deadlock`.
//!
//! PERSISTENT RESERVE IN blocks the unit and parks the READs that arrive meanwhile. A COMPARE AND
//! WRITE waits for an earlier READ of its blocks; if that one is parked, it resumes by waiting for
//! the COMPARE AND WRITE. Aborts and new logins do not free those blocks, only a restart does.

use std::ops::Range;

use super::task_set::{TaskId, TaskSet};
use crate::scsi::{Command, Operation};

impl TaskSet {
    /// Applies the rule to a command that was just admitted. Returns the commands that park it.
    pub(super) fn serialize(&mut self, command: &Command) -> Vec<TaskId> {
        if self.server.config.scst_deadlock.is_none() {
            return Vec::new();
        }
        if command.operation == Operation::Read {
            let blockers =
                self.select(|it| it.is_admitted() && it.command.is_persistent_reserve_in());
            self.server.statistics.parked_reads += u64::from(!blockers.is_empty());
            return blockers;
        }
        if command.operation == Operation::CompareAndWrite && !self.is_deadlocked(command) {
            let own = lbas(command);
            let met = self.select(|it| self.is_parked(it) && overlap(&lbas(&it.command), &own));
            if !met.is_empty() {
                self.server.statistics.deadlocks += 1;
                self.deadlocked.push(own);
            }
        }
        Vec::new()
    }

    /// Whether the command addresses blocks that hang.
    pub(super) fn is_deadlocked(&self, command: &Command) -> bool {
        self.deadlocked.iter().any(|hung| overlap(hung, &lbas(command)))
    }
}

fn lbas(command: &Command) -> Range<u64> {
    command.extent().map_or(0..0, |(lba, blocks)| lba..lba.saturating_add(blocks))
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}
