//! A plain write, classified by its content.

use std::fmt;
use std::rc::Rc;

use lunfs_format::{BLOCK, BlockNo, Holder, JournalHeader, SlotNo, Version, kind, peek_header};

use crate::checkers::View;
use crate::lun::medium::Bytes;
use crate::lun::observer::Submission;
use crate::model::content::{SECTOR, tag};

/// The role of a write in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// File data.
    Data,
    /// The lock of a new inode.
    NewLock,
    /// A journal record, or a part of one.
    Record,
    /// A journal header whose tail is at this sequence number.
    Tail(u64),
    /// This version of a metadata block, written to its home location.
    Checkpoint(Version),
    /// An image from the journal of the dead host in this slot.
    Replay(SlotNo),
    /// A new group or orphan list, which bypasses the journal.
    Initialise,
}

/// A write that is not known to be durable.
pub struct Write {
    pub number: u64,
    pub at: BlockNo,
    pub purpose: Purpose,
    /// The last request that its process had submitted when it completed.
    pub completed_after: Option<u64>,
    /// The model file, and the tick at which the write was acknowledged to a worker.
    pub acknowledged: Option<(u64, u64)>,
    /// A reservation has refused it, and it has not been repeated yet.
    pub is_refused: bool,
    data: Bytes,
    fua: bool,
}

impl Write {
    pub fn classify(submission: &Submission<'_>, at: BlockNo, me: Holder, view: &View) -> Write {
        Write {
            number: submission.number,
            at,
            purpose: purpose(submission, at, me, view),
            completed_after: None,
            acknowledged: None,
            is_refused: false,
            data: Rc::clone(submission.data),
            fua: submission.fua,
        }
    }

    pub fn blocks(&self) -> impl Iterator<Item = (BlockNo, &[u8])> {
        (self.at.0..).map(BlockNo).zip(self.data.chunks(BLOCK))
    }

    pub fn repeats(&self, earlier: &Write) -> bool {
        earlier.is_refused && (self.at, &self.data) == (earlier.at, &earlier.data)
    }

    /// Whether the write is durable once the flush numbered `flush` has completed.
    pub fn is_durable(&self, flush: u64) -> bool {
        self.completed_after.is_some_and(|last| self.fua || last < flush)
    }

    /// The model file of the first tagged sector.
    pub fn file(&self) -> Option<u64> {
        self.tags().next().map(|(file, _)| file)
    }

    pub fn has_tag(&self, wanted: (u64, u64)) -> bool {
        self.tags().any(|tag| tag == wanted)
    }

    fn tags(&self) -> impl Iterator<Item = (u64, u64)> {
        // An inode's inline data and attributes carry tags too.
        let data = if self.purpose == Purpose::Data { &self.data[..] } else { &[] };
        data.chunks(SECTOR).filter_map(tag)
    }

    /// Whether this write may land on top of `later`. Workers may race within one file.
    pub fn races_with(&self, later: &Write) -> bool {
        let end = |write: &Write| write.at.plus(write.data.len().div_ceil(BLOCK) as u64);
        let overlaps = self.at < end(later) && later.at < end(self);
        let are_data = (self.purpose, later.purpose) == (Purpose::Data, Purpose::Data);
        self.completed_after.is_none() && overlaps && !(are_data && self.file() == later.file())
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at block {} (+{})", self.purpose, self.at, self.data.len() / BLOCK)
    }
}

fn purpose(submission: &Submission<'_>, at: BlockNo, me: Holder, view: &View) -> Purpose {
    let first = &submission.data[..submission.data.len().min(BLOCK)];
    let Ok(header) = peek_header(first) else { return Purpose::Data };
    match header.kind {
        kind::FLUSH_RECORD => Purpose::Data,
        kind::LOCK => Purpose::NewLock,
        kind::JOURNAL_HEADER => JournalHeader::decode(first, view.layout.volume, at)
            .map_or(Purpose::Initialise, |header| Purpose::Tail(header.tail_sequence)),
        kind::JOURNAL_RECORD => Purpose::Record,
        _ if header.address != at.0 => Purpose::Record,
        _ if submission.fua => Purpose::Initialise,
        _ => match view.lock(header.owner).and_then(|lock| lock.holder) {
            Some(dead) if view.recovers(me, dead) => Purpose::Replay(dead.slot),
            _ => Purpose::Checkpoint(header.version),
        },
    }
}
