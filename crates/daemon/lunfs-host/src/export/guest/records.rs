//! Writes the records of a disk's flush log from its guest thread, beside the writes that they
//! copy. A flush then waits for them instead of a commit (R51).

use std::collections::BTreeMap;
use std::io;

use lunfs_core::env::IoError;
use lunfs_core::{CachedIo, DirectEnd, FlushStep};
use lunfs_sys::boottime;

use super::mailbox::Command;
use super::pipeline::{GuestRequest, Pipeline};
use super::runs::{RequestMemory, runs};
use super::uring::Vector;
use crate::lun::Buffer;

/// The tags of records begin here, above those of requests.
const FIRST_TAG: usize = 1 << 20;
/// Records in flight. Further writes share the next one.
const RECORDS_MAX: usize = 16;

/// The records that a connection has in flight, and the flushes that wait for them.
#[derive(Default)]
pub struct Records {
    /// By tag.
    sent: BTreeMap<usize, (CachedIo, Buffer)>,
    waiting: Vec<usize>,
}

impl Records {
    pub fn count(&self) -> usize {
        self.sent.len()
    }

    /// The number of flushes that wait for them.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn has(&self, tag: usize) -> bool {
        self.sent.contains_key(&tag)
    }
}

impl RequestMemory for Buffer {
    fn vectors(&mut self, from: u64, len: u64) -> io::Result<Vec<Vector>> {
        Ok(vec![Vector::of(&mut self[from as usize..][..len as usize])])
    }

    fn zero(&mut self, _from: u64, _len: u64) -> io::Result<()> {
        unreachable!("a record has no hole")
    }
}

impl<R: GuestRequest> Pipeline<R> {
    /// Queues the records that are due for the next batch.
    pub(super) fn queue_records(&mut self) -> io::Result<()> {
        let Some(uring) = self.uring.as_mut() else { return Ok(()) };
        while let Some(tag) = (FIRST_TAG..FIRST_TAG + RECORDS_MAX).find(|it| !self.records.has(*it))
            && let Some((record, mut bytes)) =
                self.mailbox.cache.begin_record(boottime(), Buffer::unfilled)
        {
            let runs = runs(&mut bytes, &record.segments, Some(uring.limits()))?;
            // SAFETY: the buffer stays in `sent`, untouched, until the ring has returned its tag.
            if !unsafe { uring.queue(tag, true, runs, record.until) } {
                break;
            }
            self.records.sent.insert(tag, (record, bytes));
        }
        Ok(())
    }

    /// Judges a record that has no submission left in flight.
    pub(super) fn end_record(&mut self, tag: usize, errors: &[IoError]) -> DirectEnd {
        let (record, _bytes) = self.records.sent.remove(&tag).expect("each record ends once");
        match DirectEnd::decide(true, errors, || false) {
            end @ DirectEnd::InDoubt(_) => {
                self.send(Command::EndCached(record, end.clone()));
                end
            }
            end => end.of_cached(record),
        }
    }

    /// Has a flush wait for its records. `advance_flushes` continues it.
    pub(super) fn await_records(&mut self, tag: usize) -> io::Result<()> {
        self.records.waiting.push(tag);
        self.queue_records()?;
        self.advance_flushes();
        Ok(())
    }

    /// Continues the flushes that no record of this thread holds up. The core executes those whose
    /// records have failed, or cannot be sent from here.
    pub(super) fn advance_flushes(&mut self) {
        for tag in std::mem::take(&mut self.records.waiting) {
            let flush = self.in_flight.get(tag).record_flush.as_ref().expect("it waits");
            match flush.step() {
                FlushStep::FlushLun if self.mailbox.cache.may_flush_records(boottime()) => {
                    self.flush_lun(tag);
                }
                FlushStep::Wait if self.records.count() > 0 => self.records.waiting.push(tag),
                _ => self.end_flush(tag, false),
            }
        }
    }
}
