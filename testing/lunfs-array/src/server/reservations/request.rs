//! Decodes PERSISTENT RESERVE OUT: the reservation types and the basic parameter list.

use serde::{Deserialize, Serialize};

use crate::Persistence;
use crate::scsi::{Command, Operation, Sense, big_endian};

const PARAMETER_LIST_LEN: usize = 24;
const SPEC_I_PT: u8 = 0x08;
const ALL_TG_PT: u8 = 0x04;
const APTPL: u8 = 0x01;

/// The type of a persistent reservation. `kind as u8` is its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
#[expect(missing_docs, reason = "the names are those of SPC-4")]
pub enum ReservationType {
    WriteExclusive = 1,
    ExclusiveAccess = 3,
    WriteExclusiveRegistrantsOnly = 5,
    ExclusiveAccessRegistrantsOnly = 6,
    WriteExclusiveAllRegistrants = 7,
    ExclusiveAccessAllRegistrants = 8,
}

impl ReservationType {
    pub(super) fn is_write_exclusive(self) -> bool {
        matches!(
            self,
            Self::WriteExclusive
                | Self::WriteExclusiveRegistrantsOnly
                | Self::WriteExclusiveAllRegistrants
        )
    }

    /// Whether every registrant has the access of a holder.
    pub(super) fn admits_registrants(self) -> bool {
        !matches!(self, Self::WriteExclusive | Self::ExclusiveAccess)
    }

    pub(super) fn is_all_registrants(self) -> bool {
        matches!(self, Self::WriteExclusiveAllRegistrants | Self::ExclusiveAccessAllRegistrants)
    }
}

/// A PERSISTENT RESERVE OUT command with its parameters.
pub struct ReserveOut {
    pub operation: Operation,
    pub key: u64,
    pub service_action_key: u64,
    pub aptpl: bool,
    all_target_ports: bool,
    scope_and_type: u8,
}

impl ReserveOut {
    pub fn decode(command: &Command, data_out: &[u8]) -> Result<Self, Sense> {
        let len = command.field(5..9) as usize;
        if len < PARAMETER_LIST_LEN || data_out.len() < PARAMETER_LIST_LEN {
            return Err(Sense::PARAMETER_LIST_LENGTH_ERROR);
        }
        let flags = data_out[20];
        if flags & SPEC_I_PT != 0 {
            return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
        }
        if len != PARAMETER_LIST_LEN {
            return Err(Sense::PARAMETER_LIST_LENGTH_ERROR);
        }
        // APTPL and ALL_TG_PT are ignored by all other service actions.
        let registers = matches!(
            command.operation,
            Operation::Register | Operation::RegisterAndIgnoreExistingKey
        );
        Ok(Self {
            operation: command.operation,
            key: big_endian(&data_out[0..8]),
            service_action_key: big_endian(&data_out[8..16]),
            aptpl: registers && flags & APTPL != 0,
            all_target_ports: registers && flags & ALL_TG_PT != 0,
            scope_and_type: command.cdb[2],
        })
    }

    /// Refuses the options that REPORT CAPABILITIES does not announce.
    pub fn check_options(&self, persistence: Persistence) -> Result<(), Sense> {
        if self.all_target_ports || (self.aptpl && persistence == Persistence::Unsupported) {
            return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
        }
        Ok(())
    }

    /// The requested type. The scope must be LU_SCOPE, which is zero.
    pub fn kind(&self) -> Result<ReservationType, Sense> {
        match self.scope_and_type {
            1 => Ok(ReservationType::WriteExclusive),
            3 => Ok(ReservationType::ExclusiveAccess),
            5 => Ok(ReservationType::WriteExclusiveRegistrantsOnly),
            6 => Ok(ReservationType::ExclusiveAccessRegistrantsOnly),
            7 => Ok(ReservationType::WriteExclusiveAllRegistrants),
            8 => Ok(ReservationType::ExclusiveAccessAllRegistrants),
            _ => Err(Sense::INVALID_FIELD_IN_CDB),
        }
    }
}
