//! The full feature phase of a session: SCSI commands, task management, NOP, SendTargets, logout.
//!
//! Commands enter the task set in the order of arrival, before their data is solicited. They run on
//! the connection's thread, except those that may wait: each of these gets its own.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use super::Shared;
use super::connection::Connection;
use super::login::Parameters;
use super::network::LinkId;
use super::pdu::{self, NO_TAG, Pdu, field, opcode, protocol_error};
use super::sender::Sender;
use super::transfer::Transfer;
use crate::scsi::{Completion, Nexus, Status};
use crate::unit::{Lost, Task};

/// Commands beyond this number get TASK SET FULL.
const UNANSWERED_MAX: usize = 1024;

const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const LOGICAL_UNIT_RESET: u8 = 5;
const TARGET_WARM_RESET: u8 = 6;

const FUNCTION_COMPLETE: u8 = 0;
const TASK_DOES_NOT_EXIST: u8 = 1;
const LUN_DOES_NOT_EXIST: u8 = 2;
const FUNCTION_NOT_SUPPORTED: u8 = 5;

pub struct Session {
    path: Arc<Path>,
    /// The commands that wait for solicited data, by initiator task tag.
    receiving: BTreeMap<u32, (Task, Transfer)>,
}

/// The part of a session that the threads of delayed commands share.
struct Path {
    target: Arc<Shared>,
    link: LinkId,
    nexus: Nexus,
    parameters: Parameters,
    block_size: u32,
    sender: Mutex<Sender>,
}

impl Session {
    pub fn new(on: &Connection, nexus: Nexus, parameters: Parameters, sender: Sender) -> Self {
        let path = Path {
            target: on.target.clone(),
            link: on.link,
            nexus,
            parameters,
            block_size: on.target.unit.block_size(),
            sender: Mutex::new(sender),
        };
        Self { path: Arc::new(path), receiving: BTreeMap::new() }
    }

    /// Serves requests until the logout or an error.
    pub fn serve(mut self, reader: &mut impl Read) -> io::Result<()> {
        let is_normal = !self.path.parameters.is_discovery;
        loop {
            let request = Pdu::read(reader);
            // The end of the connection does not cross a cut path either.
            let is_valid = {
                let mut sender = self.path.sender()?;
                request.as_ref().is_ok_and(|request| sender.acknowledge(request))
            };
            let request = request?;
            match request.opcode() {
                _ if !is_valid => {}
                opcode::SCSI_COMMAND if is_normal => self.start_command(request)?,
                opcode::DATA_OUT if is_normal => self.receive_data(&request)?,
                opcode::TASK_MANAGEMENT if is_normal => self.manage_tasks(&request)?,
                opcode::NOP_OUT => self.answer_ping(request)?,
                opcode::TEXT => self.answer_text(&request)?,
                opcode::LOGOUT => return self.log_out(&request),
                _ => self.reject(&request)?,
            }
        }
    }

    fn start_command(&mut self, request: Pdu) -> io::Result<()> {
        let (path, lun) = (&self.path, request.lun());
        let transfer = Transfer::new(request)?;
        let mut sender = path.sender()?;
        if sender.unanswered.contains_key(&transfer.task_tag()) {
            return Err(protocol_error("a task tag is in use"));
        }
        if lun != 0 {
            let completion = path.target.unit.execute_for_absent_unit(&path.nexus, transfer.cdb());
            return sender.send(path.answer(&transfer, &completion));
        }
        if sender.unanswered.len() == UNANSWERED_MAX {
            return sender.send(path.answer(&transfer, &Status::TaskSetFull.into()));
        }
        let task = path.target.unit.submit(&path.nexus, transfer.cdb());
        sender.unanswered.insert(transfer.task_tag(), task.id());
        drop(sender);
        self.solicit_or_run(task, transfer)
    }

    fn receive_data(&mut self, pdu: &Pdu) -> io::Result<()> {
        // Data may still be on its way for a command that was aborted.
        let Some((task, mut transfer)) = self.receiving.remove(&pdu.task_tag()) else {
            return Ok(());
        };
        if transfer.receive(pdu)? {
            return self.solicit_or_run(task, transfer);
        }
        self.receiving.insert(pdu.task_tag(), (task, transfer));
        Ok(())
    }

    fn solicit_or_run(&mut self, task: Task, mut transfer: Transfer) -> io::Result<()> {
        if !task.is_refused()
            && let Some(r2t) = transfer.solicit(self.path.parameters.burst_len)
        {
            self.receiving.insert(transfer.task_tag(), (task, transfer));
            return self.path.send(r2t);
        }
        if !task.may_block() {
            return self.path.run(task, &transfer);
        }
        let path = self.path.clone();
        // An error in sending ends the connection's own thread as well.
        thread::Builder::new().spawn(move || path.run(task, &transfer)).map(drop)
    }

    fn manage_tasks(&mut self, request: &Pdu) -> io::Result<()> {
        let Path { target, nexus, .. } = &*self.path;
        let mut sender = self.path.sender()?;
        let response = match request.flags() & 0x7f {
            ABORT_TASK | ABORT_TASK_SET | LOGICAL_UNIT_RESET if request.lun() != 0 => {
                LUN_DOES_NOT_EXIST
            }
            ABORT_TASK => self.path.abort_task(&mut sender, request),
            ABORT_TASK_SET => {
                target.unit.abort_task_set(nexus);
                sender.unanswered.clear();
                FUNCTION_COMPLETE
            }
            LOGICAL_UNIT_RESET | TARGET_WARM_RESET => {
                target.unit.reset(nexus);
                sender.unanswered.clear();
                FUNCTION_COMPLETE
            }
            _ => FUNCTION_NOT_SUPPORTED,
        };
        self.receiving.retain(|tag, _| sender.unanswered.contains_key(tag));
        let pdu = Pdu::new(opcode::TASK_MANAGEMENT_RESPONSE, request.task_tag());
        sender.send([pdu.with_response(response)])
    }

    fn answer_ping(&self, mut request: Pdu) -> io::Result<()> {
        if request.task_tag() == NO_TAG {
            return Ok(());
        }
        request.data.truncate(self.path.parameters.segment_len);
        let pdu = Pdu::new(opcode::NOP_IN, request.task_tag()).with(field::TRANSFER_TAG, NO_TAG);
        self.path.send(pdu.with_data(request.data))
    }

    fn answer_text(&self, request: &Pdu) -> io::Result<()> {
        let mut answers = Vec::new();
        for (key, value) in pdu::decode_text(&request.data) {
            match key.as_str() {
                "SendTargets" => answers.extend(self.path.target.send_targets(&value)),
                _ => answers.push((key, "NotUnderstood".into())),
            }
        }
        let pdu = Pdu::new(opcode::TEXT_RESPONSE, request.task_tag());
        self.path.send(pdu.with(field::TRANSFER_TAG, NO_TAG).with_data(pdu::encode_text(&answers)))
    }

    fn log_out(&self, request: &Pdu) -> io::Result<()> {
        let mut sender = self.path.sender()?;
        for id in std::mem::take(&mut sender.unanswered).into_values() {
            self.path.target.unit.abort_task(id);
        }
        sender.send([Pdu::new(opcode::LOGOUT_RESPONSE, request.task_tag())])
    }

    fn reject(&self, request: &Pdu) -> io::Result<()> {
        const COMMAND_NOT_SUPPORTED: u8 = 0x05;
        let pdu = Pdu::new(opcode::REJECT, NO_TAG).with_response(COMMAND_NOT_SUPPORTED);
        self.path.send(pdu.with_data(request.header.to_vec()))
    }
}

impl Path {
    /// Waits while the path is cut, and locks the sending half.
    fn sender(&self) -> io::Result<MutexGuard<'_, Sender>> {
        self.target.network.pass(self.link, &self.nexus)?;
        Ok(self.sender.lock().expect("a thread panicked while sending"))
    }

    fn send(&self, pdu: Pdu) -> io::Result<()> {
        self.sender()?.send([pdu])
    }

    fn answer(&self, transfer: &Transfer, completion: &Completion) -> Vec<Pdu> {
        transfer.answer(completion, &self.parameters, self.block_size)
    }

    fn run(&self, task: Task, transfer: &Transfer) -> io::Result<()> {
        let id = task.id();
        let completion = match task.run(transfer.data_out()) {
            Ok(completion) => completion,
            Err(Lost::Answer | Lost::Aborted) => return Ok(()),
            Err(Lost::Connection) => {
                self.target.network.close(self.link);
                return Ok(());
            }
        };
        let mut sender = self.sender()?;
        // After an abort the initiator may have given the tag to another command.
        if sender.unanswered.get(&transfer.task_tag()) != Some(&id) {
            return Ok(());
        }
        sender.unanswered.remove(&transfer.task_tag());
        sender.send(self.answer(transfer, &completion))
    }

    fn abort_task(&self, sender: &mut Sender, request: &Pdu) -> u8 {
        if let Some(id) = sender.unanswered.remove(&request.get(field::REFERENCED_TASK_TAG)) {
            self.target.unit.abort_task(id);
            return FUNCTION_COMPLETE;
        }
        // RFC 7143, 11.5.1: a command that was numbered but never sent counts as received.
        let cmd_sn = request.get(field::REF_CMD_SN);
        let is_earlier = (request.get(field::CMD_SN).wrapping_sub(cmd_sn) as i32) > 0;
        if !sender.is_in_window(cmd_sn) || !is_earlier {
            return TASK_DOES_NOT_EXIST;
        }
        if cmd_sn == sender.exp_cmd_sn {
            sender.exp_cmd_sn = cmd_sn.wrapping_add(1);
        }
        FUNCTION_COMPLETE
    }
}
