//! Decodes command descriptor blocks. Decoding never fails: the device server refuses bad fields.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::big_endian;

/// A command, regardless of the size of its CDB. Each service action of PERSISTENT RESERVE IN and
/// OUT is an operation of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of SPC-4 and SBC-3")]
pub enum Operation {
    TestUnitReady,
    RequestSense,
    Inquiry,
    ModeSense,
    ReportLuns,
    ReportTargetPortGroups,
    ReadCapacity,
    Read,
    Write,
    SynchronizeCache,
    CompareAndWrite,
    Unmap,
    ReadKeys,
    ReadReservation,
    ReportCapabilities,
    ReadFullStatus,
    Register,
    RegisterAndIgnoreExistingKey,
    Reserve,
    Release,
    Clear,
    Preempt,
    PreemptAndAbort,
    /// An operation code or service action that is not implemented.
    Unsupported,
}

/// How a reservation restricts an operation (the tables of allowed commands in SPC-4 and SBC-3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Unrestricted,
    Read,
    Write,
    /// Allowed to registrants only, whether or not there is a reservation.
    Registrant,
}

impl Operation {
    fn decode(opcode: u8, service_action: u8) -> Self {
        match (opcode, service_action) {
            (0x00, _) => Self::TestUnitReady,
            (0x03, _) => Self::RequestSense,
            (0x12, _) => Self::Inquiry,
            (0x1a | 0x5a, _) => Self::ModeSense,
            (0x25, _) | (0x9e, 0x10) => Self::ReadCapacity,
            (0x28 | 0x88, _) => Self::Read,
            (0x2a | 0x8a, _) => Self::Write,
            (0x35 | 0x91, _) => Self::SynchronizeCache,
            (0x42, _) => Self::Unmap,
            (0x5e, 0) => Self::ReadKeys,
            (0x5e, 1) => Self::ReadReservation,
            (0x5e, 2) => Self::ReportCapabilities,
            (0x5e, 3) => Self::ReadFullStatus,
            (0x5f, 0) => Self::Register,
            (0x5f, 1) => Self::Reserve,
            (0x5f, 2) => Self::Release,
            (0x5f, 3) => Self::Clear,
            (0x5f, 4) => Self::Preempt,
            (0x5f, 5) => Self::PreemptAndAbort,
            (0x5f, 6) => Self::RegisterAndIgnoreExistingKey,
            (0x89, _) => Self::CompareAndWrite,
            (0xa0, _) => Self::ReportLuns,
            (0xa3, 0x0a) => Self::ReportTargetPortGroups,
            _ => Self::Unsupported,
        }
    }

    pub(crate) fn access(self) -> Access {
        match self {
            Self::Read | Self::ModeSense => Access::Read,
            Self::Write | Self::CompareAndWrite | Self::Unmap | Self::SynchronizeCache => {
                Access::Write
            }
            Self::Reserve | Self::Release | Self::Clear | Self::Preempt | Self::PreemptAndAbort => {
                Access::Registrant
            }
            _ => Access::Unrestricted,
        }
    }

    /// Whether a pending unit attention ends this operation with CHECK CONDITION.
    pub(crate) fn reports_unit_attention(self) -> bool {
        !matches!(self, Self::Inquiry | Self::ReportLuns | Self::RequestSense)
    }
}

/// A CDB, padded with zeros to 16 bytes.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    pub operation: Operation,
    pub cdb: [u8; 16],
}

impl Command {
    pub fn decode(bytes: &[u8]) -> Self {
        let mut cdb = [0; 16];
        let len = bytes.len().min(cdb.len());
        cdb[..len].copy_from_slice(&bytes[..len]);
        let is_whole = len >= cdb_len(cdb[0]);
        let operation = Operation::decode(cdb[0], cdb[1] & 0x1f);
        Self { operation: if is_whole { operation } else { Operation::Unsupported }, cdb }
    }

    pub fn opcode(&self) -> u8 {
        self.cdb[0]
    }

    pub fn cdb_len(&self) -> usize {
        cdb_len(self.opcode())
    }

    pub fn field(&self, bytes: Range<usize>) -> u64 {
        big_endian(&self.cdb[bytes])
    }

    pub fn is_persistent_reserve_in(&self) -> bool {
        self.opcode() == 0x5e
    }

    pub fn is_persistent_reserve_out(&self) -> bool {
        self.opcode() == 0x5f
    }

    /// The first LBA and the number of blocks, if the command addresses the medium.
    pub fn extent(&self) -> Option<(u64, u64)> {
        match self.opcode() {
            0x28 | 0x2a | 0x35 => Some((self.field(2..6), self.field(7..9))),
            0x88 | 0x8a | 0x91 => Some((self.field(2..10), self.field(10..14))),
            0x89 => Some((self.field(2..10), self.field(13..14))),
            _ => None,
        }
    }

    pub fn fua(&self) -> bool {
        use Operation::{CompareAndWrite, Read, Write};
        matches!(self.operation, Read | Write | CompareAndWrite) && self.cdb[1] & 0x08 != 0
    }

    /// The ALLOCATION LENGTH field, if the command has one.
    pub fn allocation_len(&self) -> Option<usize> {
        let bytes = match self.opcode() {
            0x03 | 0x1a => 4..5,
            0x12 => 3..5,
            0x5a | 0x5e => 7..9,
            0x9e => 10..14,
            0xa0 | 0xa3 => 6..10,
            _ => return None,
        };
        Some(self.field(bytes) as usize)
    }

    /// The number of bytes that the CDB announces in the data-out buffer.
    pub fn data_out_len(&self, block_size: u32) -> u64 {
        let bytes = self.extent().map_or(0, |(_, blocks)| blocks * u64::from(block_size));
        match self.operation {
            Operation::Write => bytes,
            Operation::CompareAndWrite => 2 * bytes,
            Operation::Unmap => self.field(7..9),
            _ if self.is_persistent_reserve_out() => self.field(5..9),
            _ => 0,
        }
    }
}

/// The length of a CDB follows from the group code of its operation code.
fn cdb_len(opcode: u8) -> usize {
    match opcode >> 5 {
        0 => 6,
        1 | 2 => 10,
        5 => 12,
        _ => 16,
    }
}
