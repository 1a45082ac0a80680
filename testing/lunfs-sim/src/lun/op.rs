//! A request in flight.

use std::ops::Range;
use std::rc::Rc;

use lunfs_core::env::{Compared, Instant, IoError};
use lunfs_testkit::Nexus;

use super::faults::Request;
use super::medium::{Bytes, CompletedAt};
use super::plan::{RequestStep, Steps, Units};
use super::reply::Reply;
use crate::executor::Owner;

/// The result of a successful request.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Data(Vec<u8>),
    Done,
    Compared(Compared),
}

pub(crate) type Completion = std::result::Result<Outcome, IoError>;

/// The parameters of a request.
pub(crate) struct Command {
    pub request: Request,
    pub at: u64,
    pub len: u64,
    pub data: Bytes,
    pub expect: Option<Vec<u8>>,
    pub fua: bool,
    /// On an array it is a SCSI command to one path, so it fails instead of waiting for another.
    pub is_scsi: bool,
    /// The only path that it may take. Such a `Compare` compares nothing: it is a plain write of a
    /// sector under an intent record, or of that record.
    pub path: Option<usize>,
    pub until: Instant,
}

pub(super) struct Op {
    pub owner: Owner,
    pub command: Command,
    /// First block.
    pub unit: u64,
    /// Number of blocks.
    pub count: u32,
    pub reply: Option<Reply<Completion>>,
    pub completed_at: CompletedAt,
    /// Its position among submissions and completions, which determines the coverage of a flush.
    pub submitted_at: u64,
    /// The time of its submission.
    pub began: u64,
    /// The path on which an array has admitted it.
    pub nexus: Option<Nexus>,
    /// Which blocks were written.
    pub touched: Vec<Units>,
    /// The data that a read has fetched, if the medium has changed since.
    pub buffer: Option<Vec<u8>>,
    pub compared: Option<Compared>,
    /// Its flush failed: no later flush covers it.
    pub is_unflushed: bool,
    /// Steps scheduled under another epoch are cancelled.
    pub epoch: u32,
    /// The remaining steps, last first.
    pub steps: Steps,
    pub held: bool,
}

impl Op {
    /// The logical blocks that it addresses.
    pub fn blocks(&self) -> Range<u64> {
        self.unit..self.unit + u64::from(self.count)
    }

    /// Blocks that were not touched.
    pub fn untouched(&self) -> Vec<u32> {
        let mut is_touched = vec![false; self.count as usize];
        for units in &self.touched {
            match units {
                Units::All => return Vec::new(),
                Units::Some(runs) => {
                    for run in runs {
                        is_touched[run.start as usize..run.end as usize].fill(true);
                    }
                }
            }
        }
        (0..self.count).filter(|&unit| !is_touched[unit as usize]).collect()
    }

    /// Whether it may modify the LUN.
    pub fn may_change(&self) -> bool {
        self.command.request.changes()
    }

    /// Whether it has reached the device and will still modify it.
    pub fn may_land(&self) -> bool {
        self.may_change()
            && self.steps.iter().any(|(_, step)| matches!(step, RequestStep::Touch(_)))
    }

    /// The write's bytes, shared.
    pub fn data(&self) -> Bytes {
        Rc::clone(&self.command.data)
    }
}
