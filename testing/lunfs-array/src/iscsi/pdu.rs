//! Protocol data units on the wire (RFC 7143, 11), without digests, and their text format.

use std::io::{self, Read};

use crate::scsi::big_endian;

const HEADER_LEN: usize = 48;
/// The target's MaxRecvDataSegmentLength.
pub const SEGMENT_LEN_MAX: usize = 256 << 10;
/// The task tag or transfer tag that stands for none.
pub const NO_TAG: u32 = u32::MAX;
/// The F bit.
pub const FINAL: u8 = 0x80;

pub mod opcode {
    pub const NOP_OUT: u8 = 0x00;
    pub const SCSI_COMMAND: u8 = 0x01;
    pub const TASK_MANAGEMENT: u8 = 0x02;
    pub const LOGIN: u8 = 0x03;
    pub const TEXT: u8 = 0x04;
    pub const DATA_OUT: u8 = 0x05;
    pub const LOGOUT: u8 = 0x06;
    pub const NOP_IN: u8 = 0x20;
    pub const SCSI_RESPONSE: u8 = 0x21;
    pub const TASK_MANAGEMENT_RESPONSE: u8 = 0x22;
    pub const LOGIN_RESPONSE: u8 = 0x23;
    pub const TEXT_RESPONSE: u8 = 0x24;
    pub const DATA_IN: u8 = 0x25;
    pub const LOGOUT_RESPONSE: u8 = 0x26;
    pub const R2T: u8 = 0x31;
    pub const REJECT: u8 = 0x3f;
}

/// The 32-bit fields of the basic header segment. Their meaning depends on the opcode.
pub mod field {
    pub const TASK_TAG: usize = 16;
    pub const TRANSFER_TAG: usize = 20;
    pub const EXPECTED_LENGTH: usize = 20;
    pub const REFERENCED_TASK_TAG: usize = 20;
    pub const CMD_SN: usize = 24;
    pub const STAT_SN: usize = 24;
    pub const EXP_CMD_SN: usize = 28;
    pub const MAX_CMD_SN: usize = 32;
    pub const REF_CMD_SN: usize = 32;
    pub const DATA_SN: usize = 36;
    pub const R2T_SN: usize = 36;
    pub const BUFFER_OFFSET: usize = 40;
    pub const DESIRED_LENGTH: usize = 44;
    pub const RESIDUAL_COUNT: usize = 44;
}

pub struct Pdu {
    pub header: [u8; HEADER_LEN],
    pub data: Vec<u8>,
}

impl Pdu {
    /// A PDU from the target, with the F bit.
    pub fn new(opcode: u8, task_tag: u32) -> Self {
        let mut header = [0; HEADER_LEN];
        header[0] = opcode;
        header[1] = FINAL;
        Self { header, data: Vec::new() }.with(field::TASK_TAG, task_tag)
    }

    /// Reads one PDU and skips its additional header segments.
    pub fn read(stream: &mut impl Read) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header)?;
        let len = big_endian(&header[5..8]) as usize;
        if len > SEGMENT_LEN_MAX {
            return Err(protocol_error("a data segment exceeds MaxRecvDataSegmentLength"));
        }
        stream.read_exact(&mut vec![0; 4 * usize::from(header[4])])?;
        let mut data = vec![0; len.next_multiple_of(4)];
        stream.read_exact(&mut data)?;
        data.truncate(len);
        Ok(Self { header, data })
    }

    pub fn encode(mut self, bytes: &mut Vec<u8>) {
        self.header[4..8].copy_from_slice(&(self.data.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&self.header);
        bytes.extend_from_slice(&self.data);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }

    pub fn opcode(&self) -> u8 {
        self.header[0] & 0x3f
    }

    pub fn is_immediate(&self) -> bool {
        self.header[0] & 0x40 != 0
    }

    pub fn flags(&self) -> u8 {
        self.header[1]
    }

    pub fn lun(&self) -> u64 {
        big_endian(&self.header[8..16])
    }

    pub fn task_tag(&self) -> u32 {
        self.get(field::TASK_TAG)
    }

    pub fn get(&self, field: usize) -> u32 {
        big_endian(&self.header[field..field + 4]) as u32
    }

    pub fn with(self, field: usize, value: u32) -> Self {
        self.with_bytes(field, &value.to_be_bytes())
    }

    pub fn with_bytes(mut self, offset: usize, bytes: &[u8]) -> Self {
        self.header[offset..offset + bytes.len()].copy_from_slice(bytes);
        self
    }

    pub fn with_flags(self, flags: u8) -> Self {
        self.with_bytes(1, &[flags])
    }

    /// Sets the response code or reject reason.
    pub fn with_response(self, code: u8) -> Self {
        self.with_bytes(2, &[code])
    }

    pub fn with_data(self, data: Vec<u8>) -> Self {
        Self { data, ..self }
    }
}

/// The `key=value` pairs of a login or text data segment.
pub fn decode_text(data: &[u8]) -> Vec<(String, String)> {
    let text = String::from_utf8_lossy(data);
    let pairs = text.split('\0').filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

pub fn encode_text(pairs: &[(String, String)]) -> Vec<u8> {
    pairs.iter().flat_map(|(key, value)| format!("{key}={value}\0").into_bytes()).collect()
}

/// An error that ends the connection, which is all the recovery of ErrorRecoveryLevel 0.
pub fn protocol_error(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
