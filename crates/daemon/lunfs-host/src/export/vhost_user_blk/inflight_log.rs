//! The inflight log, from which the next daemon resubmits the requests of a dead one.
//!
//! Layout: vhost-user, "Inflight I/O tracking".

use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, compiler_fence};

use rustix::fs::MemfdFlags;

use super::memory::{Lost, Span};
use super::virtqueue::SIZE_MAX;

/// Sizes of a ring's header and of an entry, and the alignment of a ring's region.
const LOG_HEADER: usize = 16;
const ENTRY: usize = 16;
const ALIGNMENT: usize = 64;
/// Offsets in the header.
const VERSION: usize = 8;
const ENTRIES: usize = 10;
const LAST: usize = 12;
const USED: usize = 14;
/// Offsets in an entry.
const IN_FLIGHT: usize = 0;
const NEXT: usize = 6;
const COUNTER: usize = 8;

/// The dimensions of the inflight log, which the client passes back when it reconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InflightLayout {
    pub len: u64,
    pub offset: u64,
    pub rings: u16,
    pub entries: u16,
}

/// The inflight log of one ring. It lies in memory that the client keeps, so that the next daemon
/// can resubmit the requests in flight.
///
/// ```text
///  popped: counter, inflight = 1 ... done: last = head | used ring | inflight = 0 | used = index
///                                                      a           b              c
/// ```
///
/// After a crash up to `a` the request is still in flight and is resubmitted. At `b` and `c` the
/// guest has the completion: the used ring is ahead of `used`, and `last` names the entry to clear.
/// Each request is therefore completed exactly once, by one daemon or the next.
#[derive(Debug)]
pub struct InflightLog {
    span: Span,
    entries: u16,
    counter: u64,
}

/// Orders stores against a crash of the process between any two instructions. A compiler fence
/// suffices, because executed stores survive the process.
fn crash_barrier() {
    compiler_fence(Ordering::SeqCst);
}

fn inflight_region_len(entries: u16) -> usize {
    (LOG_HEADER + ENTRY * usize::from(entries)).next_multiple_of(ALIGNMENT)
}

/// Creates an empty inflight log, with room for the largest rings: QEMU 10.0.13 lets a guest choose
/// more `entries` than it has announced.
pub fn create_inflight(rings: u16, entries: u16) -> io::Result<(InflightLayout, File)> {
    if entries > SIZE_MAX {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let len = (inflight_region_len(SIZE_MAX) * usize::from(rings)) as u64;
    let file = File::from(rustix::fs::memfd_create("lunfs-inflight", MemfdFlags::CLOEXEC)?);
    file.set_len(len)?;
    Ok((InflightLayout { len, offset: 0, rings, entries }, file))
}

/// Maps the client's inflight log and splits it by ring.
pub fn open_inflight(layout: &InflightLayout, file: &File) -> io::Result<Vec<InflightLog>> {
    let rings = usize::from(layout.rings);
    // The logs of older versions have only the announced entries.
    let is_largest = layout.len == (inflight_region_len(SIZE_MAX) * rings) as u64;
    let entries = if is_largest { SIZE_MAX } else { layout.entries };
    let part = inflight_region_len(entries);
    let is_valid = layout.entries <= SIZE_MAX && rings > 0 && layout.len >= (part * rings) as u64;
    if !is_valid {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let all = Span::map(file, layout.offset, part * rings)?;
    let logs = (0..rings).map(|ring| {
        let span = all.part(ring * part, part).expect("it was mapped for all rings");
        InflightLog { span, entries, counter: 0 }
    });
    Ok(logs.collect())
}

impl InflightLog {
    /// Whether it is still as the client has zeroed it.
    pub fn is_new(&self) -> bool {
        self.span.load(VERSION) == 0
    }

    /// Returns the heads of uncompleted requests in submission order. `used` is the used ring's
    /// index.
    pub fn recover(&mut self, used: u16) -> Result<Vec<u16>, Lost> {
        if self.is_new() {
            self.span.store(ENTRIES, self.entries);
            self.span.store(USED, used);
            self.span.store(VERSION, 1);
        }
        if self.span.load(USED) != used {
            // The previous daemon died between updating the used ring and the log.
            let last = self.span.load(LAST);
            if last < self.entries {
                self.set_in_flight(last, false)?;
            }
            self.span.store(USED, used);
        }
        let mut found = Vec::new();
        for head in 0..self.entries {
            let mut entry = [0; ENTRY];
            self.span.read(LOG_HEADER + ENTRY * usize::from(head), &mut entry)?;
            if entry[IN_FLIGHT] == 1 {
                let counter =
                    entry[COUNTER..].iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte));
                found.push((counter, head));
            }
        }
        found.sort_unstable();
        self.counter = found.last().map_or(0, |(counter, _)| counter.wrapping_add(1));
        Ok(found.into_iter().map(|(_, head)| head).collect())
    }

    /// Logs a request that was popped from the ring, before it starts.
    pub fn log_start(&mut self, head: u16) -> Result<(), Lost> {
        let offset = LOG_HEADER + ENTRY * usize::from(head);
        self.span.write(offset + COUNTER, &self.counter.to_le_bytes())?;
        self.counter = self.counter.wrapping_add(1);
        crash_barrier();
        self.set_in_flight(head, true)
    }

    /// Called before the request is pushed to the used ring.
    pub fn begin_completion(&self, head: u16) {
        let next = self.span.load(LAST);
        self.span.store(LOG_HEADER + ENTRY * usize::from(head) + NEXT, next);
        self.span.store(LAST, head);
        crash_barrier();
    }

    /// Called after the push, with the used ring's new index.
    pub fn end_completion(&self, head: u16, used: u16) -> Result<(), Lost> {
        crash_barrier();
        self.set_in_flight(head, false)?;
        crash_barrier();
        self.span.store(USED, used);
        Ok(())
    }

    fn set_in_flight(&self, head: u16, value: bool) -> Result<(), Lost> {
        self.span.write(LOG_HEADER + ENTRY * usize::from(head) + IN_FLIGHT, &[u8::from(value)])
    }

    pub fn is_direct(&self) -> bool {
        self.span.is_direct()
    }

    /// Whether the log is large enough for a ring of this size.
    pub fn fits(&self, entries: u16) -> bool {
        entries <= self.entries
    }
}
