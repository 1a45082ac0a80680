//! Two controllers: their asymmetric access states (ALUA, SPC-4), a failover, and the preemptions
//! that one of them has not learned yet. The time comes from the caller.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Registration;
use crate::scsi::{Command, Nexus, Operation, Sense};

/// The most portals of a target. With more, the answer to SendTargets could exceed one PDU.
pub const PORTALS_MAX: u16 = 16;

/// The asymmetric access state of a controller's ports. `state as u8` is its code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
#[expect(missing_docs, reason = "the names are those of SPC-4")]
pub enum AccessState {
    Optimized = 0,
    #[default]
    NonOptimized = 1,
    Standby = 2,
    Unavailable = 3,
    Transitioning = 0xf,
}

/// A change of the optimized controller, during which no controller serves I/O.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Failover {
    /// The controller that is optimized afterwards: 1 or 2.
    pub to: u8,
    /// The state of the other one afterwards.
    #[serde(default)]
    pub other: AccessState,
    /// How long it lasts.
    pub milliseconds: u64,
    /// How long it lasts for these initiators instead.
    #[serde(default)]
    pub initiators: BTreeMap<String, u64>,
    /// Commands wait unanswered instead of being refused as "transitioning".
    #[serde(default)]
    pub silent: bool,
}

/// A preempted registration that one controller still knows.
pub struct Stale {
    pub registration: Registration,
    pub controller: u8,
    pub until: Instant,
    /// The sender, if it was a PREEMPT AND ABORT.
    pub aborted_by: Option<Nexus>,
}

pub struct Controllers {
    pub now: Instant,
    pub stale: Vec<Stale>,
    access: [AccessState; 2],
    failover: Option<(Failover, Instant)>,
}

impl Controllers {
    pub fn new(now: Instant) -> Self {
        let access = [AccessState::Optimized, AccessState::NonOptimized];
        Self { now, stale: Vec::new(), access, failover: None }
    }

    pub fn set_access(&mut self, controller: u8, state: AccessState) {
        self.access[usize::from(controller - 1)] = state;
    }

    pub fn start_failover(&mut self, failover: Failover) {
        self.access = [failover.other; 2];
        self.set_access(failover.to, AccessState::Optimized);
        self.failover = Some((failover, self.now));
    }

    pub fn end_failover(&mut self) {
        self.failover = None;
    }

    pub fn is_failing_over(&self) -> bool {
        self.failover.as_ref().is_some_and(|(failover, start)| {
            let mut lengths = failover.initiators.values().chain([&failover.milliseconds]);
            lengths.any(|length| self.now - *start < Duration::from_millis(*length))
        })
    }

    /// How much longer the failover lasts for `nexus`.
    pub fn failover_left(&self, nexus: &Nexus) -> Option<Duration> {
        let (failover, start) = self.failover.as_ref()?;
        let length = failover.initiators.get(&nexus.initiator).unwrap_or(&failover.milliseconds);
        let left = Duration::from_millis(*length).saturating_sub(self.now - *start);
        (!left.is_zero()).then_some(left)
    }

    /// How much longer `nexus` gets no answers.
    pub fn silence_left(&self, nexus: &Nexus) -> Option<Duration> {
        let is_silent = self.failover.as_ref().is_some_and(|(failover, _)| failover.silent);
        self.failover_left(nexus).filter(|_| is_silent)
    }

    fn state(&self, controller: u8, seen_by: &Nexus) -> AccessState {
        match self.failover_left(seen_by) {
            Some(_) => AccessState::Transitioning,
            None => self.access[usize::from(controller - 1)],
        }
    }

    /// Refuses the commands that the state of the port does not allow.
    pub fn check(&self, nexus: &Nexus, command: &Command) -> Result<(), Sense> {
        use Operation::{Inquiry, ModeSense, ReportLuns, ReportTargetPortGroups, RequestSense};
        let passes_standby = command.operation == ModeSense
            || command.is_persistent_reserve_in()
            || command.is_persistent_reserve_out();
        match (command.operation, self.state(nexus.controller(), nexus)) {
            (Inquiry | ReportLuns | ReportTargetPortGroups | RequestSense, _)
            | (_, AccessState::Optimized | AccessState::NonOptimized) => Ok(()),
            (_, AccessState::Standby) if passes_standby => Ok(()),
            (_, AccessState::Standby) => Err(Sense::TARGET_PORT_IN_STANDBY),
            (_, AccessState::Unavailable) => Err(Sense::TARGET_PORT_UNAVAILABLE),
            (_, AccessState::Transitioning) => Err(Sense::ACCESS_STATE_TRANSITION),
        }
    }

    /// REPORT TARGET PORT GROUPS. The number of a group is that of its controller.
    pub fn report(&self, nexus: &Nexus, command: &Command) -> Vec<u8> {
        const EXTENDED_FORMAT: u8 = 0x20;
        const SUPPORTED_STATES: u8 = 0x8f;
        const TRANSITION_SECONDS: u8 = 60;
        let mut body = match command.cdb[1] & 0xe0 {
            EXTENDED_FORMAT => vec![0x10, TRANSITION_SECONDS, 0, 0],
            _ => Vec::new(),
        };
        for controller in [1, 2] {
            let ports = (controller..=PORTALS_MAX as u8).step_by(2);
            let state = self.state(controller, nexus) as u8;
            body.extend([state, SUPPORTED_STATES, 0, controller, 0, 0, 0, ports.len() as u8]);
            body.extend(ports.flat_map(|port| [0, 0, 0, port]));
        }
        [&(body.len() as u32).to_be_bytes()[..], &body].concat()
    }
}
