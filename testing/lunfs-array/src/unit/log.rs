//! The log: one record for every command, in the order in which commands took effect.
//!
//! A record is in the file before its command is answered. Memory keeps only the newest records.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::Fault;
use crate::scsi::{Nexus, Operation, Sense, Status};
use crate::server::ReservationType;

const RECORDS_IN_MEMORY_MAX: usize = 200_000;

/// A command that was executed, refused or aborted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The position in the order of execution, from 0. It continues an existing log file.
    pub sequence: u64,
    /// When the command ended, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// When the command arrived, in the same unit.
    pub arrival_us: u64,
    /// The sender.
    #[serde(flatten)]
    pub nexus: Nexus,
    /// The operation.
    pub operation: Operation,
    /// The first byte of the CDB.
    pub opcode: u8,
    /// The first block, if the command addresses the medium.
    pub lba: Option<u64>,
    /// The number of blocks, if the command addresses the medium.
    pub blocks: Option<u64>,
    /// The FUA bit.
    pub fua: bool,
    /// RESERVATION KEY of a PERSISTENT RESERVE OUT.
    pub key: Option<u64>,
    /// SERVICE ACTION RESERVATION KEY of a PERSISTENT RESERVE OUT.
    pub service_action_key: Option<u64>,
    /// TYPE of a PERSISTENT RESERVE OUT.
    pub reservation_type: Option<ReservationType>,
    /// The key under which the sender was registered just before the command took effect.
    pub registered_key: Option<u64>,
    /// The true result, also if a fault lost or replaced the answer afterwards: a write changed
    /// the medium if this is `Good`. Every aborted command has `TaskAborted`, answered or not.
    pub status: Status,
    /// The sense code that belongs to `status`.
    pub sense: Option<Sense>,
    /// The injected fault.
    pub fault: Option<Fault>,
}

#[derive(Default)]
pub struct Log {
    next_sequence: u64,
    newest: VecDeque<Record>,
    file: Option<File>,
}

impl Log {
    pub fn open(path: Option<&Path>) -> io::Result<Self> {
        let Some(path) = path else { return Ok(Self::default()) };
        let file = File::options().read(true).append(true).create(true).open(path)?;
        let mut next_sequence = 0;
        if file.metadata()?.is_file() {
            let mut lines = BufReader::new(&file).lines();
            next_sequence = lines.try_fold(0, |count, line| line.map(|_| count + 1))?;
        }
        Ok(Self { next_sequence, newest: VecDeque::new(), file: Some(file) })
    }

    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Panics if the file cannot be written: a test must not pass on a log with gaps.
    pub fn append(&mut self, record: Record) {
        assert_eq!(record.sequence, self.next_sequence);
        self.next_sequence += 1;
        if let Some(file) = &mut self.file {
            let mut line = serde_json::to_vec(&record).expect("a record is valid JSON");
            line.push(b'\n');
            file.write_all(&line).expect("the log file must be writable");
        }
        if self.newest.len() == RECORDS_IN_MEMORY_MAX {
            self.newest.pop_front();
        }
        self.newest.push_back(record);
    }

    pub fn since(&self, sequence: u64) -> Vec<Record> {
        let first = self.newest.partition_point(|record| record.sequence < sequence);
        self.newest.range(first..).cloned().collect()
    }
}

pub fn now_us() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64)
}
