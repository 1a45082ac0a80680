//! The task set: every command between its arrival and its end. Nothing here blocks.
//!
//! The unit's lock covers each function whole. An abort therefore finds a command either finished
//! or not started, and an aborted command never executes. A command in the backing store cannot be
//! aborted. Each command is logged exactly once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::log::{self, Log, Record};
use super::{Fault, Lost, Rule, faults};
use crate::scsi::{Command, Completion, Nexus, Operation, Sense, Status};
use crate::server::{DeviceServer, Executed, ReserveOut};

pub type TaskId = u64;

/// The time between the two halves of a COMPARE AND WRITE that is not atomic.
const RACE_WINDOW: Duration = Duration::from_millis(2);

/// ```text
///             ┌─→ InTransit ─┐ released
/// arrival ────┤              ↓
///             └────────────→ Admitted or Refused ─→ finished (removed)
///                               └─→ Draining ───────┘
///
/// each of them ─→ Aborted ─→ finished (removed)
/// ```
enum Stage {
    InTransit,
    Admitted,
    Refused(Completion),
    /// A PREEMPT AND ABORT that has removed the keys, and waits for the backing store.
    Draining {
        record: Box<Record>,
        deadline: Option<Instant>,
    },
    /// `answered`: the command ends with TASK ABORTED instead of silently.
    Aborted {
        answered: bool,
    },
}

pub struct Entry {
    pub nexus: Nexus,
    pub fault: Option<Fault>,
    /// Set from arrival until the command is released or aborted.
    pub is_held: bool,
    /// Set once the command has its data and a thread that finishes it.
    pub is_running: bool,
    pub command: Command,
    /// The commands that must end before this one goes on.
    parked_by: Vec<TaskId>,
    /// The first half of a COMPARE AND WRITE has succeeded.
    has_compared: bool,
    arrival_us: u64,
    stage: Stage,
}

impl Entry {
    pub fn is_aborted(&self) -> bool {
        matches!(self.stage, Stage::Aborted { .. })
    }

    pub fn is_admitted(&self) -> bool {
        matches!(self.stage, Stage::Admitted)
    }

    pub fn is_refused(&self) -> bool {
        matches!(self.stage, Stage::Refused(_))
    }

    fn is_in_store(&self) -> bool {
        self.fault == Some(Fault::HoldInStore) && self.is_admitted() && self.is_running
    }
}

pub struct TaskSet {
    pub server: DeviceServer,
    pub rules: Vec<Rule>,
    pub log: Log,
    pub entries: BTreeMap<TaskId, Entry>,
    /// The blocks on which commands hang until the next power on.
    pub deadlocked: Vec<Range<u64>>,
    next_id: TaskId,
}

impl TaskSet {
    pub fn new(server: DeviceServer, log: Log) -> Self {
        let (rules, entries, deadlocked) = Default::default();
        Self { server, rules, log, entries, deadlocked, next_id: 0 }
    }

    /// Sets the time, and does what has become due.
    pub fn advance(&mut self, now: Instant) {
        self.server.controllers.now = now;
        self.learn_preemptions(false);
    }

    pub fn learn_preemptions(&mut self, all: bool) {
        for (victim, sender) in self.server.learn_preemptions(all) {
            self.abort_for(&sender, |nexus| *nexus == victim);
        }
    }

    pub fn enter(&mut self, nexus: &Nexus, command: Command) -> TaskId {
        let fault = faults::select(&mut self.rules, nexus, &command);
        let stage = match fault {
            Some(Fault::HoldInTransit) => Stage::InTransit,
            Some(Fault::Busy) => Stage::Refused(Status::Busy.into()),
            Some(Fault::TaskSetFull) => Stage::Refused(Status::TaskSetFull.into()),
            Some(Fault::UnitAttention { asc, ascq }) => {
                Stage::Refused(Sense::unit_attention(asc, ascq).into())
            }
            _ if self.server.controllers.silence_left(nexus).is_some() => Stage::InTransit,
            _ => self.admit(nexus, &command),
        };
        self.server.statistics.reserve_in += u64::from(command.is_persistent_reserve_in());
        let is_admitted = matches!(stage, Stage::Admitted);
        let entry = Entry {
            nexus: nexus.clone(),
            fault,
            is_held: matches!(fault, Some(Fault::Hold | Fault::HoldInTransit | Fault::HoldInStore)),
            is_running: false,
            parked_by: if is_admitted { self.serialize(&command) } else { Vec::new() },
            has_compared: false,
            command,
            arrival_us: log::now_us(),
            stage,
        };
        self.next_id += 1;
        self.entries.insert(self.next_id, entry);
        self.next_id
    }

    fn admit(&mut self, nexus: &Nexus, command: &Command) -> Stage {
        self.server.admit(nexus, command).map_or_else(Stage::Refused, |()| Stage::Admitted)
    }

    /// How long the command takes once it has its data.
    pub fn duration(&self, id: TaskId) -> Duration {
        let entry = &self.entries[&id];
        match entry.fault {
            Some(Fault::Delay { milliseconds }) => Duration::from_millis(milliseconds),
            _ if self.races(entry) => RACE_WINDOW,
            _ if entry.command.is_persistent_reserve_in() => {
                self.server.config.scst_deadlock.unwrap_or_default()
            }
            _ => Duration::ZERO,
        }
    }

    /// How long the command must still wait, unless something changes.
    pub fn obstacle(&self, id: TaskId) -> Option<Duration> {
        let entry = self.entries.get(&id).filter(|entry| !entry.is_aborted())?;
        if let Stage::Draining { deadline: Some(deadline), .. } = entry.stage {
            let left = deadline.checked_duration_since(self.server.controllers.now);
            return left.filter(|_| self.is_parked(entry));
        }
        let hangs = entry.is_admitted() && self.is_deadlocked(&entry.command);
        if entry.is_held || hangs || self.is_parked(entry) {
            return Some(Duration::MAX);
        }
        let is_in_transit = matches!(entry.stage, Stage::InTransit);
        self.server.controllers.silence_left(&entry.nexus).filter(|_| is_in_transit)
    }

    pub fn is_parked(&self, entry: &Entry) -> bool {
        entry.parked_by.iter().any(|id| self.entries.get(id).is_some_and(Entry::is_admitted))
    }

    fn races(&self, entry: &Entry) -> bool {
        entry.command.operation == Operation::CompareAndWrite
            && entry.is_admitted()
            && self.server.compare_and_write_races()
    }

    /// Notes that the command has its data. A COMPARE AND WRITE that is not atomic compares now.
    pub fn start(&mut self, id: TaskId, data_out: &[u8]) {
        let entry = &self.entries[&id];
        let compared = self.races(entry) && self.server.compare(&entry.command, data_out).is_ok();
        self.entries.entry(id).and_modify(|it| (it.is_running, it.has_compared) = (true, compared));
    }

    /// Executes the command unless it was refused or aborted, and removes it. `None`: it has met a
    /// new obstacle, and must be finished after that.
    pub fn finish(&mut self, id: TaskId, data_out: &[u8]) -> Option<Result<Completion, Lost>> {
        let mut entry = self.entries.remove(&id).expect("a task finishes once");
        if matches!(entry.stage, Stage::InTransit) {
            entry.stage = self.admit(&entry.nexus, &entry.command);
        }
        let mut record = self.describe(&entry, data_out);
        let is_parked = self.is_parked(&entry);
        let completion = match entry.stage {
            Stage::InTransit => unreachable!("the command has arrived"),
            Stage::Aborted { answered: true } => return Some(Ok(Status::TaskAborted.into())),
            Stage::Aborted { answered: false } => return Some(Err(Lost::Aborted)),
            Stage::Refused(completion) => completion,
            Stage::Draining { record: earlier, .. } => {
                record = *earlier;
                if is_parked { Sense::ABORTED_COMMAND.into() } else { Status::Good.into() }
            }
            Stage::Admitted if entry.has_compared => {
                self.server.execute_compared(&entry.command, data_out)
            }
            Stage::Admitted => {
                let Executed { completion, abort } =
                    self.server.execute(&entry.nexus, &entry.command, data_out);
                self.abort_for(&entry.nexus, |victim| abort.contains(victim));
                entry.parked_by = self.select(|it| it.is_in_store() && abort.contains(&it.nexus));
                if !entry.parked_by.is_empty() {
                    self.drain(id, entry, record);
                    return None;
                }
                completion
            }
        };
        self.append(record, &completion);
        Some(match entry.fault {
            Some(Fault::LoseAnswer) => Err(Lost::Answer),
            Some(Fault::DropConnection) => Err(Lost::Connection),
            Some(Fault::FailAfterExecution) => Ok(Sense::ABORTED_COMMAND.into()),
            _ => Ok(completion),
        })
    }

    fn drain(&mut self, id: TaskId, entry: Entry, record: Record) {
        let now = self.server.controllers.now;
        let deadline = self.server.config.abort_limit.and_then(|limit| now.checked_add(limit));
        let stage = Stage::Draining { record: Box::new(record), deadline };
        self.entries.insert(id, Entry { stage, ..entry });
    }

    /// Aborts the commands that have arrived from the nexuses `is_victim` selects, on behalf of
    /// `sender`. Other nexuses are told as the TAS bit says.
    pub fn abort_for(&mut self, sender: &Nexus, is_victim: impl Fn(&Nexus) -> bool) {
        let has_arrived = |entry: &Entry| !matches!(entry.stage, Stage::InTransit);
        let is_abortable = |entry: &Entry| has_arrived(entry) && !entry.is_in_store();
        for id in self.select(|entry| is_abortable(entry) && is_victim(&entry.nexus)) {
            let victim = &self.entries[&id].nexus;
            let is_other = victim != sender;
            let answered = is_other && self.server.config.task_aborted_status;
            if is_other && !answered {
                let sense = Sense::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR;
                self.server.attentions.establish(victim, sense);
            }
            self.abort(id, answered);
        }
    }

    /// Aborts the selected commands without an answer or a unit attention.
    pub fn abort_silently(&mut self, is_victim: impl Fn(&Entry) -> bool) {
        for id in self.select(is_victim) {
            self.abort(id, false);
        }
    }

    /// Ends all commands without an answer, those in the backing store too.
    pub fn lose_all(&mut self) {
        for id in self.select(|_| true) {
            self.cancel(id, false);
        }
    }

    /// Does nothing if the command has finished, is in the backing store, or was aborted before.
    pub fn abort(&mut self, id: TaskId, answered: bool) {
        if !self.entries.get(&id).is_some_and(Entry::is_in_store) {
            self.cancel(id, answered);
        }
    }

    fn cancel(&mut self, id: TaskId, answered: bool) {
        let Some(entry) = self.entries.get_mut(&id).filter(|entry| !entry.is_aborted()) else {
            return;
        };
        entry.stage = Stage::Aborted { answered };
        entry.is_held = false;
        let record = self.describe(&self.entries[&id], &[]);
        self.append(record, &Status::TaskAborted.into());
    }

    /// The selected commands that are not aborted, in the order of arrival.
    pub fn select(&self, is_selected: impl Fn(&Entry) -> bool) -> Vec<TaskId> {
        let live = self.entries.iter().filter(|(_, entry)| !entry.is_aborted());
        live.filter(|(_, entry)| is_selected(entry)).map(|(id, _)| *id).collect()
    }

    /// The record of a command before it takes effect; `append` adds position and result.
    fn describe(&self, entry: &Entry, data_out: &[u8]) -> Record {
        let command = &entry.command;
        let request = ReserveOut::decode(command, data_out).ok();
        let request = request.filter(|_| command.is_persistent_reserve_out());
        Record {
            sequence: 0,
            time_us: 0,
            arrival_us: entry.arrival_us,
            nexus: entry.nexus.clone(),
            operation: command.operation,
            opcode: command.opcode(),
            lba: command.extent().map(|(lba, _)| lba),
            blocks: command.extent().map(|(_, blocks)| blocks),
            fua: command.fua(),
            key: request.as_ref().map(|request| request.key),
            service_action_key: request.as_ref().map(|request| request.service_action_key),
            reservation_type: request.and_then(|request| request.kind().ok()),
            registered_key: self.server.reservations(&entry.nexus).key_of(&entry.nexus),
            status: Status::Good,
            sense: None,
            fault: entry.fault,
        }
    }

    fn append(&mut self, record: Record, result: &Completion) {
        self.log.append(Record {
            sequence: self.log.next_sequence(),
            time_us: log::now_us(),
            status: result.status,
            sense: result.sense_code(),
            ..record
        });
    }
}
