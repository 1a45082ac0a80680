//! Fault rules: which commands are disturbed, and how.
//!
//! Rules are tried in the order in which they were added, once for each command when it arrives.
//! The first that fires decides. The same seed and sequence of commands give the same faults.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::scsi::{Command, Nexus, Operation, Paths};

/// What happens to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Waits between the reservation check and the execution. Only an abort stops the command.
    Delay {
        /// The length of the wait.
        milliseconds: u64,
    },
    /// Like `Delay`, until the held commands are released.
    Hold,
    /// Waits before the reservation check until the held commands are released, like a command
    /// that is still in the network: PREEMPT AND ABORT does not abort it.
    HoldInTransit,
    /// Like `Hold`, but in the backing store: once the command has its data, only a power loss
    /// stops it. PREEMPT AND ABORT removes the key and then waits for it; other aborts do not wait.
    HoldInStore,
    /// Executes and never answers, so that the initiator times out.
    LoseAnswer,
    /// Executes, then drops the connection instead of answering.
    DropConnection,
    /// Executes, then answers CHECK CONDITION with ABORTED COMMAND.
    FailAfterExecution,
    /// Answers BUSY without executing.
    Busy,
    /// Answers TASK SET FULL without executing.
    TaskSetFull,
    /// Answers with a unit attention without executing. Never fires for INQUIRY, REPORT LUNS and
    /// REQUEST SENSE.
    UnitAttention {
        /// ADDITIONAL SENSE CODE.
        asc: u8,
        /// ADDITIONAL SENSE CODE QUALIFIER.
        ascq: u8,
    },
}

/// A fault and the commands that it applies to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    fault: Fault,
    #[serde(default)]
    paths: Paths,
    #[serde(default)]
    operations: Vec<Operation>,
    lbas: Option<Range<u64>>,
    #[serde(default)]
    skip: u64,
    count: Option<u64>,
    probability: Option<f64>,
    #[serde(default)]
    seed: u64,
}

impl Rule {
    /// A rule that applies `fault` to every command. The other methods narrow it.
    pub fn new(fault: Fault) -> Self {
        Self {
            fault,
            paths: Paths::all(),
            operations: Vec::new(),
            lbas: None,
            skip: 0,
            count: None,
            probability: None,
            seed: 0,
        }
    }

    /// Only commands of this initiator.
    pub fn initiator(mut self, name: &str) -> Self {
        self.paths.initiator = Some(name.into());
        self
    }

    /// Only commands through this portal.
    pub fn portal(mut self, portal: u16) -> Self {
        self.paths.portal = Some(portal);
        self
    }

    /// Only this operation. Each further call adds one.
    pub fn operation(mut self, operation: Operation) -> Self {
        self.operations.push(operation);
        self
    }

    /// Only commands that address at least one of these blocks.
    pub fn lbas(self, lbas: Range<u64>) -> Self {
        Self { lbas: Some(lbas), ..self }
    }

    /// Lets the first `skip` matching commands pass.
    pub fn skip(self, skip: u64) -> Self {
        Self { skip, ..self }
    }

    /// Ends the rule after it has fired `count` times.
    pub fn count(self, count: u64) -> Self {
        Self { count: Some(count), ..self }
    }

    /// Fires for a matching command with this probability, from 0 to 1.
    pub fn probability(self, probability: f64, seed: u64) -> Self {
        Self { probability: Some(probability), seed, ..self }
    }

    fn matches(&self, nexus: &Nexus, command: &Command) -> bool {
        let operation = command.operation;
        let is_attention = matches!(self.fault, Fault::UnitAttention { .. });
        self.paths.contains(nexus)
            && (self.operations.is_empty() || self.operations.contains(&operation))
            && self.lbas.as_ref().is_none_or(|lbas| addresses(command, lbas))
            && (!is_attention || operation.reports_unit_attention())
    }

    /// Counts a matching command and decides whether it gets the fault.
    fn draw(&mut self) -> bool {
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        let fires = self.count != Some(0)
            && self.probability.is_none_or(|probability| uniform(&mut self.seed) < probability);
        self.count = self.count.map(|count| count - u64::from(fires));
        fires
    }
}

/// Selects the fault for a command that has just arrived, and removes rules that are used up.
pub fn select(rules: &mut Vec<Rule>, nexus: &Nexus, command: &Command) -> Option<Fault> {
    let mut matching = rules.iter_mut().filter(|rule| rule.matches(nexus, command));
    let fault = matching.find_map(|rule| rule.draw().then_some(rule.fault));
    rules.retain(|rule| rule.count != Some(0));
    fault
}

fn addresses(command: &Command, lbas: &Range<u64>) -> bool {
    let Some((lba, blocks)) = command.extent() else { return false };
    let to_the_end = blocks == 0 && command.operation == Operation::SynchronizeCache;
    let end = if to_the_end { u64::MAX } else { lba.saturating_add(blocks) };
    lba.max(lbas.start) < end.min(lbas.end)
}

/// The next number in [0, 1) of the SplitMix64 generator.
fn uniform(state: &mut u64) -> f64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut bits = *state;
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((bits ^ (bits >> 31)) >> 11) as f64 / (1u64 << 53) as f64
}
