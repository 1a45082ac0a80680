//! The data transfer of one SCSI command: R2T and Data-Out, Data-In and the SCSI Response. No I/O.

use std::io;

use super::login::Parameters;
use super::pdu::{FINAL, NO_TAG, Pdu, field, opcode, protocol_error};
use crate::scsi::{Command, Completion};
use crate::server::TRANSFER_BYTES_MAX;

const READ: u8 = 0x40;
const WRITE: u8 = 0x20;
const OVERFLOW: u8 = 0x04;
const UNDERFLOW: u8 = 0x02;

/// A command and the data that has arrived for it.
pub struct Transfer {
    /// The SCSI Command PDU. Solicited data is appended to its immediate data.
    command: Pdu,
    /// The number of R2Ts sent, and the transfer tag of the last one.
    r2t_count: u32,
    next_data_sn: u32,
    burst_end: usize,
}

impl Transfer {
    pub fn new(command: Pdu) -> io::Result<Self> {
        let transfer = Self { command, r2t_count: 0, next_data_sn: 0, burst_end: 0 };
        if transfer.data_out().len() > transfer.expected_len(WRITE) {
            return Err(protocol_error("immediate data exceeds the expected transfer length"));
        }
        Ok(transfer)
    }

    pub fn task_tag(&self) -> u32 {
        self.command.task_tag()
    }

    pub fn cdb(&self) -> &[u8] {
        &self.command.header[32..]
    }

    pub fn data_out(&self) -> &[u8] {
        &self.command.data
    }

    fn expected_len(&self, direction: u8) -> usize {
        let applies = self.command.flags() & direction != 0;
        if applies { self.command.get(field::EXPECTED_LENGTH) as usize } else { 0 }
    }

    /// The R2T for the next burst, or `None` if all data has arrived.
    pub fn solicit(&mut self, burst_len: usize) -> Option<Pdu> {
        let offset = self.data_out().len();
        let total = self.expected_len(WRITE).min(TRANSFER_BYTES_MAX as usize);
        let len = total.checked_sub(offset).filter(|len| *len > 0)?.min(burst_len);
        self.burst_end = offset + len;
        self.next_data_sn = 0;
        self.r2t_count += 1;
        let r2t = Pdu::new(opcode::R2T, self.task_tag())
            .with(field::TRANSFER_TAG, self.r2t_count)
            .with(field::R2T_SN, self.r2t_count - 1)
            .with(field::BUFFER_OFFSET, offset as u32)
            .with(field::DESIRED_LENGTH, len as u32);
        Some(r2t)
    }

    /// Appends a Data-Out PDU. True if it ends the burst.
    pub fn receive(&mut self, pdu: &Pdu) -> io::Result<bool> {
        let offset = self.data_out().len();
        let end = offset + pdu.data.len();
        let is_final = pdu.flags() & FINAL != 0;
        let is_next = pdu.get(field::TRANSFER_TAG) == self.r2t_count
            && pdu.get(field::DATA_SN) == self.next_data_sn
            && pdu.get(field::BUFFER_OFFSET) as usize == offset;
        if !is_next || end > self.burst_end || (is_final && end < self.burst_end) {
            return Err(protocol_error("a Data-Out PDU does not match its R2T"));
        }
        self.next_data_sn += 1;
        self.command.data.extend_from_slice(&pdu.data);
        Ok(is_final)
    }

    /// The Data-In PDUs and the SCSI Response.
    pub fn answer(&self, completion: &Completion, limits: &Parameters, block: u32) -> Vec<Pdu> {
        let data_in = &completion.data_in;
        let mut pdus = self.data_in(&data_in[..data_in.len().min(self.expected_len(READ))], limits);
        let (flag, residual) = match Command::decode(self.cdb()).data_out_len(block) {
            0 => residual(self.expected_len(READ | WRITE), data_in.len() as u64),
            needed => residual(self.expected_len(WRITE), needed),
        };
        let sense = match completion.sense.len() as u16 {
            0 => Vec::new(),
            len => [&len.to_be_bytes()[..], &completion.sense].concat(),
        };
        let response = Pdu::new(opcode::SCSI_RESPONSE, self.task_tag())
            .with_flags(FINAL | flag)
            .with_bytes(3, &[completion.status as u8])
            .with(field::DATA_SN, pdus.len() as u32 + self.r2t_count)
            .with(field::RESIDUAL_COUNT, residual);
        pdus.push(response.with_data(sense));
        pdus
    }

    fn data_in(&self, data: &[u8], limits: &Parameters) -> Vec<Pdu> {
        let mut pdus = Vec::new();
        let mut offset = 0;
        for burst in data.chunks(limits.burst_len) {
            let burst_end = offset + burst.len();
            for segment in burst.chunks(limits.segment_len) {
                let pdu = Pdu::new(opcode::DATA_IN, self.task_tag())
                    .with_flags(if offset + segment.len() == burst_end { FINAL } else { 0 })
                    .with(field::TRANSFER_TAG, NO_TAG)
                    .with(field::DATA_SN, pdus.len() as u32)
                    .with(field::BUFFER_OFFSET, offset as u32);
                pdus.push(pdu.with_data(segment.to_vec()));
                offset += segment.len();
            }
        }
        pdus
    }
}

/// The flag and the count for a command that needed `needed` bytes where `expected` were announced.
fn residual(expected: usize, needed: u64) -> (u8, u32) {
    let expected = expected as u64;
    let count = u32::try_from(expected.abs_diff(needed)).unwrap_or(u32::MAX);
    match needed.cmp(&expected) {
        std::cmp::Ordering::Less => (UNDERFLOW, count),
        std::cmp::Ordering::Equal => (0, 0),
        std::cmp::Ordering::Greater => (OVERFLOW, count),
    }
}
