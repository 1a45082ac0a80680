//! The records of a disk's flush log, which copy small entries of its redo log to the LUN.
//!
//! ```text
//!  an entry begins --> open --a flush or a cut--> sealed <--it fails-- sent --> written
//!                        '--------------take_record--+-------------------^
//! ```
//!
//! Invariants:
//! - R51: a flush does without a commit only if each entry since the last one has a record.
//! - R52: an entry is dropped only after its record is retired. The place of a record is reused
//!   only when it is retired and not in flight.
//! - R55: the live records leave as many places unused as their writes touch blocks of the disk.
//! - Records have the order of their entries, and no two recorded writes overlap in both time and
//!   space.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use lunfs_format::{BLOCK, BlockNo, FlushLog, FlushRecord, LayerRef, RECORD_WRITES, VolumeId};

use super::{LogBuffer, LogFile, State};
use crate::units::block_range;

/// The longest write that gets a record. Its data is in the redo log before its entry begins.
pub const RECORDED_MAX: u64 = 64 << 10;
/// The data of one record.
const DATA_MAX: u64 = 4 * RECORDED_MAX;
/// A flush would rather commit than write more records than this.
const UNSENT_MAX: usize = 4;

/// Which log a position belongs to: its first one, which is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogId(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Open,
    Sealed,
    Sent,
}

/// A record that the LUN does not have yet.
struct Unwritten {
    /// The bytes of the disk, and where the redo log has their data.
    writes: Vec<(Range<u64>, u64)>,
    data_len: u64,
    stage: Stage,
}

/// An open flush log.
pub(super) struct Records {
    volume: VolumeId,
    layer: LayerRef,
    /// As it was opened.
    log: FlushLog,
    /// The durable start, and the end of the last record.
    live: Range<u64>,
    /// The blocks of the disk that the retired writes have touched, and that all writes have.
    touched: Range<u64>,
    /// The later starts that the journal has, but not durably.
    logged_starts: BTreeSet<u64>,
    /// By position.
    unwritten: BTreeMap<u64, Unwritten>,
    /// No published entry has its record at this position or a later one.
    needed: u64,
    /// The records that begin before this position are durable.
    flushed: u64,
    /// A flush must commit until the entries before this one are dropped.
    uncovered: u64,
    /// The entries before these ones are covered by a commit that has begun, and has ended.
    cut: u64,
    retired: u64,
    /// The redo log has been disarmed, and no longer tells what the records name.
    pub is_closing: bool,
    /// No further record is made or sent.
    is_given_up: bool,
    /// The flushes without a commit, since `take_flush_count`.
    flushes: u64,
}

/// The records that a commit retires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    id: LogId,
    /// The new start.
    pub position: u64,
    /// The first entry that it does not cover.
    sequence: u64,
    touched: u64,
    /// No record follows.
    pub is_last: bool,
}

/// A record on its way to the LUN. Dropping it leaves it to be sent again.
#[derive(Debug)]
pub struct SentRecord {
    buffer: Arc<LogBuffer>,
    position: u64,
    is_written: bool,
    /// Where its bytes go.
    pub(crate) runs: Vec<(BlockNo, u64)>,
}

/// A client's flush that needs no commit: it waits for its records, and then flushes the LUN.
#[derive(Debug)]
pub struct RecordFlush {
    buffer: Arc<LogBuffer>,
    id: LogId,
    needed: u64,
}

/// What a [`RecordFlush`] does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushStep {
    /// It sends a record.
    Send,
    /// It waits for one.
    Wait,
    /// It flushes the LUN.
    FlushLun,
    /// It commits after all, since the log is being closed or was given up.
    Commit,
}

impl Records {
    fn id(&self) -> LogId {
        LogId(self.log.start)
    }

    /// Gives a write its place. Returns the position of its record; `None`: there is no room.
    fn append(&mut self, range: Range<u64>, data_at: u64) -> Option<u64> {
        let len = range.end - range.start;
        let has_room = |(_, record): &(&u64, &Unwritten)| {
            record.stage == Stage::Open
                && record.writes.len() < RECORD_WRITES
                && record.data_len + len <= DATA_MAX
        };
        let open = self.unwritten.last_key_value().filter(has_room);
        let (position, data_len) = match open {
            Some((position, record)) => (*position, record.data_len + len),
            None if self.unsent().count() < UNSENT_MAX => (self.live.end, len),
            None => return None,
        };
        let end = position + FlushRecord::blocks_for(data_len);
        let oldest = self.unwritten.keys().next().map_or(u64::MAX, |position| *position);
        let blocks = block_range(range.start, range.end);
        let touched = self.touched.end + (blocks.end - blocks.start);
        let withheld = touched - self.touched.start;
        if end - oldest.min(self.live.start) + withheld > self.log.blocks.into() {
            return None;
        }
        let new = || Unwritten { writes: Vec::new(), data_len, stage: Stage::Open };
        let record = self.unwritten.entry(position).or_insert_with(new);
        record.writes.push((range, data_at));
        record.data_len = data_len;
        self.live.end = end;
        self.touched.end = touched;
        Some(position)
    }

    fn is_stopped(&self) -> bool {
        self.is_closing || self.is_given_up
    }

    fn unsent(&self) -> impl Iterator<Item = u64> {
        let unsent = self.unwritten.iter().filter(|(_, record)| record.stage != Stage::Sent);
        unsent.map(|(position, _)| *position)
    }

    /// Forgets the retired records that are not in flight. Their data may be gone.
    fn forget_retired(&mut self) {
        let start = self.live.start;
        self.unwritten.retain(|position, record| *position >= start || record.stage == Stage::Sent);
    }

    fn encode(&self, position: u64, file: &dyn LogFile, bytes: &mut [u8]) {
        let record = &self.unwritten[&position];
        let blocks = (bytes.len() / BLOCK) as u32;
        let (head, rest) = bytes.split_at_mut(BLOCK);
        let (data, padding) = rest.split_at_mut(record.data_len as usize);
        let mut from = 0;
        for (range, data_at) in &record.writes {
            let to = from + (range.end - range.start) as usize;
            file.copy(*data_at, &mut data[from..to]);
            from = to;
        }
        padding.fill(0);
        let encoded = FlushRecord {
            layer: self.layer,
            position,
            flushed: self.flushed.min(position),
            blocks,
            writes: record.writes.iter().map(|(range, _)| range.clone()).collect(),
            data_checksum: FlushRecord::checksum_of(data),
        };
        head.copy_from_slice(&*encoded.encode(self.volume, self.log.block_at(position)));
    }

    /// Whether a commit must begin so that the log does not fill up.
    pub fn is_half_full(&self) -> bool {
        let used = self.live.end - self.live.start + (self.touched.end - self.touched.start);
        self.cut <= self.retired && used > u64::from(self.log.blocks) / 2
    }

    /// The entries before this one are durable, and have no live record.
    pub fn retired(&self) -> u64 {
        self.retired
    }
}

impl State {
    /// Gives the entry that begins now a record, if it is a write with its data at `data_at`.
    /// Returns the record's position.
    pub(super) fn record(&mut self, range: &Range<u64>, data_at: Option<u64>) -> Option<u64> {
        let records = self.records.as_mut()?;
        let overlaps = |other: &Range<u64>| other.start < range.end && range.start < other.end;
        // While the next flush commits anyway, a record would be wasted.
        let is_wanted = records.uncovered <= records.cut.max(self.durable)
            && !records.is_given_up
            && (1..=RECORDED_MAX).contains(&(range.end - range.start))
            && !self.in_flight.values().any(overlaps);
        let position =
            data_at.filter(|_| is_wanted).and_then(|at| records.append(range.clone(), at));
        if position.is_none() {
            self.require_commit_before(self.next + 1);
        }
        position
    }

    /// Follows the end of a change: one that has succeeded with its record at this position.
    pub(super) fn note_published(&mut self, position: u64) {
        let records = self.records.as_mut().filter(|records| records.live.contains(&position));
        records.into_iter().for_each(|records| records.needed = records.needed.max(position + 1));
    }

    /// Makes flushes commit until one has covered the entries before `sequence`.
    fn require_commit_before(&mut self, sequence: u64) {
        if let Some(records) = &mut self.records {
            records.uncovered = records.uncovered.max(sequence);
        }
    }

    fn records_of(&mut self, id: LogId) -> Option<&mut Records> {
        self.records.as_mut().filter(|records| records.id() == id)
    }
}

impl LogBuffer {
    /// Takes an empty flush log. All flushes commit until `begin_records`.
    pub(crate) fn open_flush_log(&self, volume: VolumeId, layer: LayerRef, log: FlushLog) {
        let mut state = self.lock();
        assert!(state.records.is_none(), "a disk has one flush log");
        state.records = Some(Records {
            volume,
            layer,
            log,
            live: log.start..log.start,
            touched: 0..0,
            logged_starts: BTreeSet::new(),
            unwritten: BTreeMap::new(),
            needed: log.start,
            flushed: log.start,
            uncovered: u64::MAX,
            cut: 0,
            retired: 0,
            is_closing: !state.is_armed,
            is_given_up: false,
            flushes: 0,
        });
    }

    /// Starts to use that log, which its inode names durably.
    pub(crate) fn begin_records(&self, log: FlushLog) {
        let state = &mut *self.lock();
        let next = state.next;
        if let Some(records) = state.records_of(LogId(log.start)) {
            records.uncovered = next;
        }
    }

    /// Whether a replay could find a record.
    pub(crate) fn has_live_records(&self) -> bool {
        self.lock().records.as_ref().is_some_and(|records| !records.live.is_empty())
    }

    /// Sends no further record. None is in flight, so the blocks may be freed.
    pub(crate) fn stop_records(&self) {
        if let Some(records) = self.lock().records.as_mut() {
            let unsent = records.unsent().count();
            assert_eq!(unsent, records.unwritten.len(), "R19: no record lands in freed blocks");
            records.is_closing = true;
        }
    }

    /// Forgets a flush log that no inode names any more.
    pub(crate) fn end_flush_log(&self) {
        self.lock().records = None;
        self.ended.notify_waiters();
    }

    pub(crate) fn has_flush_log(&self) -> bool {
        self.lock().records.is_some()
    }

    /// Whether its flush log must be closed before the next write.
    pub(crate) fn is_flush_log_closing(&self) -> bool {
        self.lock().records.as_ref().is_some_and(|records| records.is_closing)
    }

    /// The flushes that have needed no commit since the last call.
    pub(crate) fn take_flush_count(&self) -> u64 {
        self.lock().records.as_mut().map_or(0, |records| std::mem::take(&mut records.flushes))
    }

    /// Follows a change that the records may contradict.
    pub(crate) fn require_commit(&self) {
        let state = &mut *self.lock();
        state.require_commit_before(state.next);
    }

    /// Makes all further flushes commit. The log then counts as idle.
    pub(crate) fn give_up_records(&self) {
        if let Some(records) = &mut self.lock().records {
            records.is_given_up = true;
        }
    }

    /// Precedes a commit: ends the last record, and waits for the changes that have begun.
    pub(crate) async fn cut(&self) -> Option<Cut> {
        let cut = {
            let state = &mut *self.lock();
            let records = state.records.as_mut()?;
            let open = records.unwritten.values_mut().filter(|record| record.stage == Stage::Open);
            open.for_each(|record| record.stage = Stage::Sealed);
            records.cut = state.next;
            Cut {
                id: records.id(),
                position: records.live.end,
                sequence: state.next,
                touched: records.touched.end,
                is_last: records.is_given_up,
            }
        };
        loop {
            let ended = self.ended.notified();
            if self.ended_before() >= cut.sequence {
                return Some(cut);
            }
            ended.await;
        }
    }

    /// Whether the inode must get the position of this cut as its start.
    pub(crate) fn is_start_before(&self, cut: Cut) -> bool {
        self.lock().records_of(cut.id).is_some_and(|records| records.live.start < cut.position)
    }

    /// Precedes the transaction that moves the start to this cut.
    pub(crate) fn note_logged_start(&self, cut: Cut) {
        if let Some(records) = self.lock().records_of(cut.id) {
            records.logged_starts.insert(cut.position);
        }
    }

    /// The positions before the last cut at which a replay may begin, oldest first, and whether the
    /// LUN has completed the record there. No record is in flight.
    pub(crate) fn possible_starts(&self, cut: Cut) -> Vec<(u64, bool)> {
        let mut state = self.lock();
        let Some(records) = state.records_of(cut.id) else { return Vec::new() };
        assert!(cut.is_last, "R52: no replay would reach a later record");
        assert_eq!(records.unsent().count(), records.unwritten.len(), "none lands afterwards");
        let all = [&records.live.start].into_iter().chain(&records.logged_starts).copied();
        let live = all.filter(|start| *start < cut.position);
        live.map(|start| (start, !records.unwritten.contains_key(&start))).collect()
    }

    /// Follows the commit that has made that start durable, or the voiding of all earlier ones.
    pub(crate) fn retire(&self, cut: Cut) {
        if let Some(records) = self.lock().records_of(cut.id) {
            records.live.start = records.live.start.max(cut.position);
            records.logged_starts.retain(|start| *start > cut.position);
            records.touched.start = records.touched.start.max(cut.touched);
            records.retired = records.retired.max(cut.sequence);
            records.forget_retired();
        }
        // Equivalent mutation (delete): a flush then also waits for a retired record in flight.
        self.ended.notify_waiters();
    }

    /// The oldest record that is still to be sent, in memory from `allocate`. The caller is listed
    /// in a map cache or holds a guard, so the log stays open until the record is dropped.
    pub(crate) fn take_record<B: AsMut<[u8]>>(
        self: &Arc<Self>,
        allocate: impl FnOnce(usize) -> B,
    ) -> Option<(SentRecord, B)> {
        let state = &mut *self.lock();
        let records = state.records.as_mut().filter(|records| !records.is_stopped())?;
        let position = records.unsent().next()?;
        let record = records.unwritten.get_mut(&position).expect("it was just found");
        record.stage = Stage::Sent;
        let blocks = FlushRecord::blocks_for(record.data_len);
        let mut bytes = allocate(blocks as usize * BLOCK);
        let segments = state.segments.as_ref().expect("an armed log has its file");
        // Under the mutex, since a commit may retire the record, and its data be reused.
        records.encode(position, &*segments.file, bytes.as_mut());
        let runs = records.log.runs(position..position + blocks).collect();
        Some((SentRecord { buffer: Arc::clone(self), position, is_written: false, runs }, bytes))
    }

    /// Begins a client's flush. `None`: it must commit.
    pub(crate) fn begin_record_flush(self: &Arc<Self>) -> Option<RecordFlush> {
        let state = self.lock();
        let records =
            state.records.as_ref().filter(|records| records.uncovered <= state.durable)?;
        Some(RecordFlush { buffer: Arc::clone(self), id: records.id(), needed: records.needed })
    }
}

impl SentRecord {
    /// Ends a record that the LUN has completed.
    pub(crate) fn complete(mut self) {
        self.is_written = true;
    }
}

impl Drop for SentRecord {
    fn drop(&mut self) {
        let mut state = self.buffer.lock();
        let records = state.records.as_mut().expect("R19: a log outlives its records in flight");
        let record = records.unwritten.remove(&self.position).expect("each record ends once");
        if !self.is_written {
            records.unwritten.insert(self.position, Unwritten { stage: Stage::Sealed, ..record });
            records.forget_retired();
        }
        drop(state); // Equivalent mutation (delete): the mutex is only held longer.
        self.buffer.ended.notify_waiters();
    }
}

impl RecordFlush {
    /// What it does next.
    pub fn step(&self) -> FlushStep {
        let mut state = self.buffer.lock();
        let Some(records) = state.records_of(self.id).filter(|records| !records.is_stopped())
        else {
            return FlushStep::Commit;
        };
        let needed = records.live.start.min(self.needed)..self.needed;
        let mut missing = records.unwritten.range(needed).map(|(_, record)| record.stage);
        match missing.next() {
            None => FlushStep::FlushLun,
            Some(Stage::Sent) if missing.all(|stage| stage == Stage::Sent) => FlushStep::Wait,
            Some(_) => FlushStep::Send,
        }
    }

    /// Follows the flush of the LUN.
    pub fn finish(self) {
        if let Some(records) = self.buffer.lock().records_of(self.id) {
            records.flushed = records.flushed.max(self.needed);
            records.flushes += 1;
        }
    }
}
