//! The vocabulary of SCSI: I_T nexus, status, sense and commands. No state and no I/O.

mod command;
mod sense;

use serde::{Deserialize, Serialize};

pub use command::Operation;
pub(crate) use command::{Access, Command};
pub use sense::Sense;

/// An I_T nexus: an iSCSI initiator port and a target port. Registrations belong to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Nexus {
    /// The iSCSI name of the initiator.
    pub initiator: String,
    /// The ISID, in the low 48 bits.
    pub isid: u64,
    /// The number of the portal, from 1: its portal group tag and relative target port identifier.
    pub portal: u16,
}

impl Nexus {
    /// The nexus between the initiator port (`initiator`, `isid`) and a portal.
    pub fn new(initiator: &str, isid: u64, portal: u16) -> Self {
        Self { initiator: initiator.into(), isid, portal }
    }

    /// The controller of its portal: 1 or 2.
    pub fn controller(&self) -> u8 {
        2 - (self.portal % 2) as u8
    }
}

/// A set of I_T nexuses. A field that is `None` matches every value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Paths {
    /// The iSCSI name of the initiator.
    pub initiator: Option<String>,
    /// The number of the portal, from 1.
    pub portal: Option<u16>,
}

impl Paths {
    /// Every path.
    pub fn all() -> Self {
        Self::default()
    }

    /// All paths of one initiator.
    pub fn initiator(name: &str) -> Self {
        Self { initiator: Some(name.into()), portal: None }
    }

    /// All paths through one portal.
    pub fn portal(portal: u16) -> Self {
        Self { initiator: None, portal: Some(portal) }
    }

    /// The path of one initiator through one portal.
    pub fn one(name: &str, portal: u16) -> Self {
        Self { initiator: Some(name.into()), portal: Some(portal) }
    }

    /// Whether every path of `other` is in the set.
    pub(crate) fn covers(&self, other: &Paths) -> bool {
        (self.initiator.is_none() || self.initiator == other.initiator)
            && (self.portal.is_none() || self.portal == other.portal)
    }

    /// Whether `nexus` is in the set.
    pub fn contains(&self, nexus: &Nexus) -> bool {
        self.initiator.as_ref().is_none_or(|name| *name == nexus.initiator)
            && self.portal.is_none_or(|portal| portal == nexus.portal)
    }
}

/// The status of a command. `status as u8` is its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
#[expect(missing_docs, reason = "the names are those of SAM-5")]
pub enum Status {
    Good = 0x00,
    CheckCondition = 0x02,
    Busy = 0x08,
    ReservationConflict = 0x18,
    TaskSetFull = 0x28,
    TaskAborted = 0x40,
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The status.
    pub status: Status,
    /// Sense data in fixed format; empty unless the status is CHECK CONDITION.
    pub sense: Vec<u8>,
    /// The data-in buffer, cut to the allocation length.
    pub data_in: Vec<u8>,
}

impl Completion {
    pub(crate) fn good(data_in: Vec<u8>) -> Self {
        Self { status: Status::Good, sense: Vec::new(), data_in }
    }

    /// The sense key and additional sense code in the sense data.
    pub fn sense_code(&self) -> Option<Sense> {
        Sense::from_fixed_format(&self.sense)
    }
}

impl From<Status> for Completion {
    fn from(status: Status) -> Self {
        Self { status, sense: Vec::new(), data_in: Vec::new() }
    }
}

impl From<Sense> for Completion {
    fn from(sense: Sense) -> Self {
        Self { sense: sense.fixed_format(None), ..Status::CheckCondition.into() }
    }
}

/// The big-endian number in up to 8 bytes.
pub(crate) fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
