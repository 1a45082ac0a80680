//! The sending half of a connection: sequence numbers, and the commands that await an answer.
//!
//! One lock covers both, so a command is either answered before the response to the task management
//! function that aborts it, or never.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::TcpStream;

use super::pdu::{Pdu, field, opcode};
use crate::unit::TaskId;

/// The number of commands that the initiator may send beyond those received.
const COMMAND_WINDOW: u32 = 256;

pub struct Sender {
    stream: TcpStream,
    stat_sn: u32,
    pub exp_cmd_sn: u32,
    /// By initiator task tag. A command whose answer is lost stays until it is aborted.
    pub unanswered: BTreeMap<u32, TaskId>,
}

impl Sender {
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, stat_sn: 0, exp_cmd_sn: 0, unanswered: BTreeMap::new() }
    }

    pub fn is_in_window(&self, cmd_sn: u32) -> bool {
        cmd_sn.wrapping_sub(self.exp_cmd_sn) < COMMAND_WINDOW
    }

    /// Advances the command window. False for a request outside it, which must be ignored.
    pub fn acknowledge(&mut self, request: &Pdu) -> bool {
        if request.is_immediate() || request.opcode() == opcode::DATA_OUT {
            return true;
        }
        let cmd_sn = request.get(field::CMD_SN);
        let is_valid = self.is_in_window(cmd_sn);
        if is_valid {
            self.exp_cmd_sn = cmd_sn.wrapping_add(1);
        }
        is_valid
    }

    /// Numbers the PDUs and sends them in one write.
    pub fn send(&mut self, pdus: impl IntoIterator<Item = Pdu>) -> io::Result<()> {
        let mut bytes = Vec::new();
        for pdu in pdus {
            let stat_sn = if pdu.opcode() == opcode::DATA_IN { 0 } else { self.stat_sn };
            if ![opcode::DATA_IN, opcode::R2T].contains(&pdu.opcode()) {
                self.stat_sn = self.stat_sn.wrapping_add(1);
            }
            pdu.with(field::STAT_SN, stat_sn)
                .with(field::EXP_CMD_SN, self.exp_cmd_sn)
                .with(field::MAX_CMD_SN, self.exp_cmd_sn.wrapping_add(COMMAND_WINDOW - 1))
                .encode(&mut bytes);
        }
        self.stream.write_all(&bytes)
    }
}
