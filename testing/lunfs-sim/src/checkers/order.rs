//! Write ordering (R4, R6, R7, R9, R10, R11), checked when a request is submitted.
//!
//! A wrong order loses data only if power fails at the wrong instant. This checker does not wait
//! for that: it tracks the *volatile* writes of each process, and reports a request that depends on
//! one. A write is volatile until it completes with FUA, or until a flush completes that the same
//! process submitted after the write completed. Flushes of other hosts and a write-through cache do
//! not count, because the process cannot know of them.
//!
//! | event | precondition |
//! |---|---|
//! | any write | no conflicting write to the block is in flight |
//! | data, new lock | the block holds no live metadata; the record that freed it is durable |
//! | journal record | its locks are held; they, its data and what its head says are durable |
//! | the same | it frees no block that a guest thread may still read (R19) |
//! | checkpoint write | the image is in a durable record, and the block has not been reused |
//! | journal tail | all images before it are checkpointed and durable |
//! | lock release | its images are checkpointed; they and its acknowledged data are durable |
//! | replay write | the LUN was flushed after the claim |
//! | claim handed back | no replay write has failed or is in flight |
//! | slot freed | all writes on behalf of that slot are durable |
//! | `fsync` returns | all data acknowledged before the call is durable |

mod journal;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_format::{BlockNo, Heartbeat, HeartbeatState, Holder, Lock, SECTOR, SlotNo};

use super::{Region, View};
use crate::executor::Owner;
use crate::lun::faults::Request;
use crate::lun::observer::Submission;
use journal::Journal;
use write::{Purpose, Write};

/// A point in the protocol at which the schedule can aim a crash or a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// A write of file data has completed.
    DataWritten,
    /// A journal record has completed.
    Committed,
    /// A journal record has completed while file data is volatile.
    CommittedBeforeFlush,
    /// A checkpoint write has completed.
    Checkpointed,
    /// A journal header has completed.
    TailAdvanced,
    /// A lock release has been submitted.
    Releasing,
    /// A replay write has completed.
    Replayed,
    /// An operation that promises durability has returned.
    Synced,
}

/// The state of the checker.
#[derive(Default)]
pub(super) struct WriteOrder {
    writers: BTreeMap<Owner, Writer>,
    /// Blocks that have received durable data since they were last freed.
    initialised: BTreeSet<BlockNo>,
}

/// The I/O state of one process. Requests are numbered in order of submission.
#[derive(Default)]
struct Writer {
    volatile: Vec<Write>,
    journal: Journal,
    /// The blocks of the reads that map caches have permitted.
    cached_reads: Vec<Range<BlockNo>>,
    last_request: u64,
    last_claim: u64,
    last_completed_flush: u64,
}

impl WriteOrder {
    /// Checks a request of host `me`. `lock_of` returns the lock that covers a model file's data.
    pub fn submitted(
        &mut self,
        submission: &Submission<'_>,
        me: Holder,
        view: &View,
        lock_of: &dyn Fn(u64) -> Option<BlockNo>,
    ) -> Result<Option<CrashPoint>, String> {
        let writer = self.writers.entry(submission.owner).or_default();
        writer.last_request = submission.number;
        match (submission.request, view.layout.region(submission.at), submission.expect) {
            (Request::Write, Region::Block(at), _) => {
                let write = Write::classify(submission, at, me, view);
                if let Some(first) = writer.volatile.iter_mut().find(|old| write.repeats(old)) {
                    (first.number, first.is_refused) = (write.number, false);
                    return Ok(None);
                }
                writer.check_write(&write, me, view, &self.initialised)?;
                writer.volatile.push(write);
            }
            (_, Region::Heartbeat(slot), Some(old)) => {
                let decode =
                    |bytes: &[u8]| Heartbeat::decode(&bytes[..SECTOR], view.layout.volume, slot);
                if let (Ok(old), Ok(new)) = (decode(old), decode(submission.data)) {
                    writer.check_slot(&old, &new, me)?;
                }
            }
            (_, Region::Block(at), Some(old)) => {
                let is_held = |bytes: &[u8]| {
                    let lock = Lock::decode(&bytes[..SECTOR], view.layout.volume, at);
                    lock.is_ok_and(|lock| lock.holder == Some(me))
                };
                if is_held(old) && !is_held(submission.data) {
                    writer.check_release(at, lock_of)?;
                    return Ok(Some(CrashPoint::Releasing));
                }
            }
            _ => {}
        }
        Ok(None)
    }

    /// Records a successful completion. A failed write stays in flight: it may land at any time.
    pub fn completed(&mut self, owner: Owner, number: u64, request: Request) -> Option<CrashPoint> {
        let writer = self.writers.get_mut(&owner)?;
        let mut purpose = None;
        match request {
            Request::Flush => writer.last_completed_flush = writer.last_completed_flush.max(number),
            Request::Write => {
                let write = writer.volatile.iter_mut().find(|write| write.number == number)?;
                write.completed_after = Some(writer.last_request);
                purpose = Some(write.purpose);
            }
            Request::Read | Request::Compare | Request::Unmap => return None,
        }
        writer.retire_durable(&mut self.initialised);
        match purpose? {
            Purpose::Data => Some(CrashPoint::DataWritten),
            Purpose::Record if writer.writes(Purpose::Data).next().is_some() => {
                Some(CrashPoint::CommittedBeforeFlush)
            }
            Purpose::Record => Some(CrashPoint::Committed),
            Purpose::Checkpoint(_) => Some(CrashPoint::Checkpointed),
            Purpose::Tail(_) => Some(CrashPoint::TailAdvanced),
            Purpose::Replay(_) => Some(CrashPoint::Replayed),
            Purpose::NewLock | Purpose::Initialise => None,
        }
    }

    /// Records that a reservation refused a request. Metadata stays in flight until it is repeated;
    /// the data of a direct write may be repeated in other pieces.
    pub fn refused(&mut self, owner: Owner, number: u64) {
        let Some(writer) = self.writers.get_mut(&owner) else { return };
        writer.volatile.retain_mut(|write| {
            write.is_refused |= write.number == number;
            !write.is_refused || write.purpose != Purpose::Data
        });
    }

    /// Records that the write tagged `(file, write)` was acknowledged to a worker at `tick`.
    pub fn acknowledged(&mut self, owner: Owner, tag: (u64, u64), tick: u64) {
        let Some(writer) = self.writers.get_mut(&owner) else { return };
        for write in &mut writer.volatile {
            if write.completed_after.is_some() && write.acknowledged.is_none() && write.has_tag(tag)
            {
                write.acknowledged = Some((tag.0, tick));
            }
        }
    }

    /// Checks that the data of `file` (`None`: all files) acknowledged before `tick` is durable.
    pub fn check_synced(&self, owner: Owner, file: Option<u64>, tick: u64) -> Result<(), String> {
        for write in self.writers.get(&owner).iter().flat_map(|writer| &writer.volatile) {
            if let Some((of, acknowledged)) = write.acknowledged
                && acknowledged < tick
                && file.is_none_or(|file| file == of)
            {
                return Err(format!("synced data is volatile: file {of}, {write}"));
            }
        }
        Ok(())
    }

    /// Records that the permit for a cached read of these blocks begins or ends.
    pub fn set_cached_read(&mut self, owner: Owner, blocks: Range<BlockNo>, is_permitted: bool) {
        let Some(Writer { cached_reads, .. }) = self.writers.get_mut(&owner) else { return };
        if is_permitted {
            cached_reads.push(blocks);
        } else if let Some(index) = cached_reads.iter().position(|read| *read == blocks) {
            cached_reads.swap_remove(index);
        }
    }

    /// Whether a journal record of a process is in flight.
    pub fn has_volatile_record(&self, owner: Owner) -> bool {
        let writer = self.writers.get(&owner);
        writer.is_some_and(|writer| writer.writes(Purpose::Record).next().is_some())
    }

    /// Drops the state of a process that has exited.
    pub fn exited(&mut self, owner: Owner) {
        self.writers.remove(&owner);
    }
}

impl Writer {
    fn writes(&self, purpose: Purpose) -> impl Iterator<Item = &Write> {
        self.volatile.iter().filter(move |write| write.purpose == purpose)
    }

    fn retire_durable(&mut self, initialised: &mut BTreeSet<BlockNo>) {
        let flush = self.last_completed_flush;
        for write in self.volatile.extract_if(.., |write| write.is_durable(flush)) {
            match write.purpose {
                Purpose::Data => initialised.extend(write.blocks().map(|(at, _)| at)),
                Purpose::Checkpoint(version) => self.journal.checkpointed(write.at, version),
                Purpose::Tail(sequence) => self.journal.tail_advanced(sequence),
                Purpose::Record | Purpose::Replay(_) | Purpose::NewLock | Purpose::Initialise => {}
            }
        }
        // A record that wraps around the ring takes two writes.
        let records = self.volatile.iter().filter(|write| write.purpose == Purpose::Record);
        for freed in self.journal.committed(records.map(|write| write.at)) {
            initialised.remove(&freed);
        }
    }

    fn check_write(
        &mut self,
        write: &Write,
        me: Holder,
        view: &View,
        initialised: &BTreeSet<BlockNo>,
    ) -> Result<(), String> {
        if let Some(other) = self.volatile.iter().find(|other| other.races_with(write)) {
            return Err(format!("overlapping writes are in flight: {other} and {write}"));
        }
        match write.purpose {
            Purpose::Data | Purpose::NewLock => {
                write.blocks().try_for_each(|(at, _)| self.journal.check_reuse(at))
            }
            Purpose::Record => {
                // Overwrites of mapped blocks may be volatile; the first write may not.
                let data = self.writes(Purpose::Data).flat_map(Write::blocks).map(|(at, _)| at);
                let locks = self.writes(Purpose::NewLock).flat_map(Write::blocks).map(|(at, _)| at);
                let volatile = data.filter(|at| !initialised.contains(at)).chain(locks).collect();
                self.journal.check_record(write, &volatile, me, view)?;
                match self.cached_reads.iter().find(|read| self.journal.frees_any((*read).clone()))
                {
                    Some(read) => Err(format!("R19: a record frees {read:?} under a cached read")),
                    None => Ok(()),
                }
            }
            Purpose::Checkpoint(version) => self.journal.check_checkpoint(write.at, version),
            Purpose::Tail(sequence) => self.journal.check_tail(sequence),
            Purpose::Replay(_) if self.last_completed_flush < self.last_claim => {
                Err(format!("a journal is replayed before it was flushed: {write}"))
            }
            Purpose::Replay(_) | Purpose::Initialise => Ok(()),
        }
    }

    fn check_release(
        &mut self,
        lock: BlockNo,
        lock_of: &dyn Fn(u64) -> Option<BlockNo>,
    ) -> Result<(), String> {
        // A completed write of a failed operation may stay volatile, such as the zeroes beyond the
        // end of a file that then found no space to grow.
        let is_covered = |write: &&Write| {
            (write.completed_after.is_none() || write.acknowledged.is_some())
                && write.file().and_then(lock_of) == Some(lock)
        };
        if let Some(write) = self.writes(Purpose::Data).find(is_covered) {
            return Err(format!("data is volatile at the release of lock {lock}: {write}"));
        }
        self.journal.check_release(lock)
    }

    fn check_slot(&mut self, old: &Heartbeat, new: &Heartbeat, me: Holder) -> Result<(), String> {
        let slot = new.slot;
        let pending = match new.state {
            HeartbeatState::Claimed => {
                self.last_claim = self.last_request;
                self.replay_in_flight(slot)
            }
            HeartbeatState::Dead => self.replay_in_flight(slot),
            // An upgrade seals a slot that another host has recovered.
            HeartbeatState::Free if old.state == HeartbeatState::Free => None,
            HeartbeatState::Free if (slot, old.incarnation) == (me.slot, me.incarnation) => {
                self.journal.check_tail(u64::MAX)?;
                let matters =
                    |write: &&Write| write.completed_after.is_none() || write.file().is_some();
                self.volatile.iter().find(matters)
            }
            HeartbeatState::Free => self.writes(Purpose::Replay(slot)).next(),
            HeartbeatState::Joining | HeartbeatState::Live => None,
        };
        pending.map_or(Ok(()), |write| {
            Err(format!("a write is outstanding when slot {slot} becomes {:?}: {write}", new.state))
        })
    }

    fn replay_in_flight(&self, slot: SlotNo) -> Option<&Write> {
        self.writes(Purpose::Replay(slot)).find(|write| write.completed_after.is_none())
    }
}
