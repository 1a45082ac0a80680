//! The sense codes that the logical unit reports, and fixed format sense data (SPC-4, 4.5).

use serde::{Deserialize, Serialize};

const FIXED_FORMAT_LEN: usize = 18;
const CURRENT_ERROR: u8 = 0x70;
const INFORMATION_VALID: u8 = 0x80;

/// A sense key with its additional sense code and qualifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sense {
    /// SENSE KEY.
    pub key: u8,
    /// ADDITIONAL SENSE CODE.
    pub asc: u8,
    /// ADDITIONAL SENSE CODE QUALIFIER.
    pub ascq: u8,
}

#[expect(missing_docs, reason = "the names are those of SPC-4")]
impl Sense {
    pub const NO_SENSE: Self = Self::new(0x00, 0x00, 0x00);
    pub const ACCESS_STATE_TRANSITION: Self = Self::new(0x02, 0x04, 0x0a);
    pub const TARGET_PORT_IN_STANDBY: Self = Self::new(0x02, 0x04, 0x0b);
    pub const TARGET_PORT_UNAVAILABLE: Self = Self::new(0x02, 0x04, 0x0c);
    pub const WRITE_ERROR: Self = Self::new(0x03, 0x0c, 0x00);
    pub const UNRECOVERED_READ_ERROR: Self = Self::new(0x03, 0x11, 0x00);
    pub const INTERNAL_TARGET_FAILURE: Self = Self::new(0x04, 0x44, 0x00);
    pub const INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT: Self = Self::new(0x05, 0x0e, 0x03);
    pub const PARAMETER_LIST_LENGTH_ERROR: Self = Self::new(0x05, 0x1a, 0x00);
    pub const INVALID_COMMAND_OPERATION_CODE: Self = Self::new(0x05, 0x20, 0x00);
    pub const LBA_OUT_OF_RANGE: Self = Self::new(0x05, 0x21, 0x00);
    pub const INVALID_FIELD_IN_CDB: Self = Self::new(0x05, 0x24, 0x00);
    pub const LOGICAL_UNIT_NOT_SUPPORTED: Self = Self::new(0x05, 0x25, 0x00);
    pub const INVALID_FIELD_IN_PARAMETER_LIST: Self = Self::new(0x05, 0x26, 0x00);
    pub const INVALID_RELEASE_OF_PERSISTENT_RESERVATION: Self = Self::new(0x05, 0x26, 0x04);
    pub const SAVING_PARAMETERS_NOT_SUPPORTED: Self = Self::new(0x05, 0x39, 0x00);
    pub const INSUFFICIENT_REGISTRATION_RESOURCES: Self = Self::new(0x05, 0x55, 0x04);
    pub const POWER_ON_OR_RESET: Self = Self::unit_attention(0x29, 0x00);
    pub const BUS_DEVICE_RESET: Self = Self::unit_attention(0x29, 0x03);
    pub const NEXUS_LOSS: Self = Self::unit_attention(0x29, 0x07);
    pub const RESERVATIONS_PREEMPTED: Self = Self::unit_attention(0x2a, 0x03);
    pub const RESERVATIONS_RELEASED: Self = Self::unit_attention(0x2a, 0x04);
    pub const REGISTRATIONS_PREEMPTED: Self = Self::unit_attention(0x2a, 0x05);
    pub const ACCESS_STATE_CHANGED: Self = Self::unit_attention(0x2a, 0x06);
    pub const COMMANDS_CLEARED_BY_ANOTHER_INITIATOR: Self = Self::unit_attention(0x2f, 0x00);
    pub const SPACE_ALLOCATION_FAILED: Self = Self::new(0x07, 0x27, 0x07);
    pub const ABORTED_COMMAND: Self = Self::new(0x0b, 0x00, 0x00);
    pub const MISCOMPARE_DURING_VERIFY: Self = Self::new(0x0e, 0x1d, 0x00);
}

impl Sense {
    const fn new(key: u8, asc: u8, ascq: u8) -> Self {
        Self { key, asc, ascq }
    }

    /// A code with the sense key UNIT ATTENTION.
    pub const fn unit_attention(asc: u8, ascq: u8) -> Self {
        Self::new(0x06, asc, ascq)
    }

    /// Whether this unit attention reports a power on, a reset or the loss of a nexus.
    pub(crate) fn is_reset(self) -> bool {
        self.asc == Self::POWER_ON_OR_RESET.asc
    }

    pub(crate) fn fixed_format(self, information: Option<u32>) -> Vec<u8> {
        let mut data = vec![0; FIXED_FORMAT_LEN];
        data[0] = CURRENT_ERROR;
        data[2] = self.key;
        data[7] = FIXED_FORMAT_LEN as u8 - 8;
        data[12] = self.asc;
        data[13] = self.ascq;
        if let Some(information) = information {
            data[0] |= INFORMATION_VALID;
            data[3..7].copy_from_slice(&information.to_be_bytes());
        }
        data
    }

    pub(crate) fn from_fixed_format(data: &[u8]) -> Option<Self> {
        Some(Self::new(data.get(2)? & 0x0f, *data.get(12)?, *data.get(13)?))
    }
}
