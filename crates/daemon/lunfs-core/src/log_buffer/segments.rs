//! The memory of a redo log. The first free segment is filled next, so a log that is flushed often
//! stays small.

use std::io;
use std::sync::Arc;

use super::LogFile;
use super::layout::{DESCRIPTOR_LEN, LogLayout, PAGE};

/// A log may always grow to this size. Beyond it, its file system must have space to spare.
const SMALL: u64 = 1 << 20;
/// Memory is allocated in steps of this size.
const STEP: u64 = 256 << 10;
/// The same for memory that no entry needs yet. Such a step is shorter than a request to an array.
const AHEAD: u64 = 32 << 10;
/// The least average size of the entries of a stream.
const STREAM_ENTRY: u64 = 64 << 10;

/// A descriptor and memory for its data.
pub(super) struct Slot {
    segment: usize,
    pub descriptor_at: u64,
    pub data_at: u64,
    pub len: u64,
}

#[derive(Clone, Default)]
struct Segment {
    /// The descriptors, and the bytes of data, that are handed out.
    descriptors: u64,
    used: u64,
    /// The sequence number of its latest entry.
    last: u64,
    /// The slots whose memory is in use.
    holders: usize,
    /// The bytes from its start that have memory.
    allocated: u64,
    /// It has been used since the last `free_idle`.
    is_recent: bool,
}

impl Segment {
    fn is_free(&self, durable: u64) -> bool {
        self.holders == 0 && self.last < durable
    }
}

pub(super) struct Segments {
    pub file: Arc<dyn LogFile>,
    layout: LogLayout,
    all: Vec<Segment>,
    current: usize,
    pub is_flush_due: bool,
}

impl Segments {
    pub fn new(file: Arc<dyn LogFile>, layout: LogLayout) -> Segments {
        let all = vec![Segment::default(); layout.segments];
        Segments { file, layout, all, current: 0, is_flush_due: false }
    }

    /// `None`: there is no room until more entries are durable.
    pub fn reserve(&mut self, len: u64, durable: u64) -> io::Result<Option<Slot>> {
        let (layout, size) = (self.layout, len.next_multiple_of(PAGE));
        if size > layout.data_len {
            return Err(io::Error::other(format!("a write of {len} bytes is too large for it")));
        }
        let current = &self.all[self.current];
        let is_full =
            current.used + size > layout.data_len || current.descriptors == layout.descriptors();
        if (is_full || current.is_free(durable)) && !self.open_segment(durable) {
            return Ok(None);
        }
        let end = layout.table_len() + self.all[self.current].used + size;
        if !self.allocate(end, STEP, durable)? {
            return Ok(None);
        }
        let (start, segment) = (layout.start_of(self.current), &mut self.all[self.current]);
        let slot = Slot {
            segment: self.current,
            descriptor_at: start + segment.descriptors * DESCRIPTOR_LEN,
            data_at: start + layout.table_len() + segment.used,
            len,
        };
        segment.descriptors += 1;
        segment.used += size;
        segment.holders += 1;
        segment.is_recent = true;
        assert!(segment.descriptors <= layout.descriptors(), "no descriptor lies in data");
        assert!(layout.table_len() + segment.used <= segment.allocated, "a space has memory");
        Ok(Some(slot))
    }

    /// Continues at the start of the first free segment. Returns whether there is one.
    fn open_segment(&mut self, durable: u64) -> bool {
        let Some(first) = self.all.iter().position(|segment| segment.is_free(durable)) else {
            return false;
        };
        let is_stream =
            self.all[self.current].used >= STREAM_ENTRY * self.all[self.current].descriptors.max(1);
        self.current = first;
        (self.all[first].descriptors, self.all[first].used) = (0, 0);
        // New memory costs a stream more than a flush, which has few extents to commit.
        let part = if is_stream { 8 } else { 2 };
        self.is_flush_due |= part * first >= self.all.len();
        true
    }

    /// Gives memory to the next small entries, unless they have it. A failure shows at their start.
    pub fn grow_ahead(&mut self, durable: u64) {
        let layout = self.layout;
        let end = layout.table_len() + layout.data_len.min(self.all[self.current].used + AHEAD);
        drop(self.allocate(end, AHEAD, durable));
    }

    /// Gives the current segment memory up to `end`. `false`: a flush must make room instead.
    fn allocate(&mut self, end: u64, step: u64, durable: u64) -> io::Result<bool> {
        let from = self.all[self.current].allocated;
        if end <= from {
            return Ok(true);
        }
        let in_use = self.all.iter().filter(|segment| !segment.is_free(durable));
        let used: u64 = in_use.map(|segment| segment.used).sum();
        if used >= SMALL && self.file.is_short_of_space()? {
            return Ok(false);
        }
        let to = end.next_multiple_of(step).min(self.layout.table_len() + self.layout.data_len);
        self.file.allocate(self.layout.start_of(self.current) + from, to - from)?;
        self.all[self.current].allocated = to;
        Ok(true)
    }

    pub fn note_entry(&mut self, slot: &Slot, sequence: u64) {
        let segment = &mut self.all[slot.segment];
        assert!(segment.holders > 0, "R46: a space keeps its segment from being reused");
        assert!(sequence > segment.last, "entries are numbered in the order of their start");
        segment.last = sequence;
    }

    /// Takes back the end of a slot's memory, if no later slot follows it.
    pub fn shorten(&mut self, slot: &Slot, len: u64) {
        if self.is_last(slot) {
            self.all[slot.segment].used -=
                slot.len.next_multiple_of(PAGE) - len.next_multiple_of(PAGE);
        }
    }

    pub fn release(&mut self, slot: &Slot, has_entry: bool) {
        assert!(self.all[slot.segment].holders > 0, "each space is released once");
        if !has_entry && self.is_last(slot) {
            self.shorten(slot, 0);
            self.all[slot.segment].descriptors -= 1;
        }
        self.all[slot.segment].holders -= 1;
    }

    fn is_last(&self, slot: &Slot) -> bool {
        let table_end = self.all[slot.segment].descriptors * DESCRIPTOR_LEN;
        slot.descriptor_at + DESCRIPTOR_LEN == self.layout.start_of(slot.segment) + table_end
    }

    /// Frees the memory of the free segments that have not been used since the last call.
    pub fn free_idle(&mut self, durable: u64) -> io::Result<()> {
        for (number, segment) in self.all.iter_mut().enumerate() {
            let is_idle = !std::mem::take(&mut segment.is_recent) && segment.is_free(durable);
            if is_idle && segment.allocated > 0 {
                let len = std::mem::take(&mut segment.allocated);
                self.file.free(self.layout.start_of(number), len)?;
            }
        }
        Ok(())
    }
}
