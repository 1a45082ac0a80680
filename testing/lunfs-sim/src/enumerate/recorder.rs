//! Records the submission and completion of writes and flushes.

use std::cell::RefCell;
use std::rc::Rc;

use lunfs_testkit::{Image, MemoryLun, Op, Request, Stage, Time};

/// Bytes of a logical block: the unit of compare-and-write and of torn writes.
pub const UNIT: usize = 512;

/// An event that affects durability, or a marker.
#[derive(Clone)]
pub enum Event<M> {
    /// A write was submitted.
    Write {
        /// The request id.
        id: u32,
        /// Byte offset.
        at: u64,
        /// The bytes written.
        data: Rc<[u8]>,
        /// Durable on completion: FUA or a compare-and-write.
        durable: bool,
        /// A compare-and-write, which cannot tear.
        whole: bool,
    },
    /// A write or compare-and-write completed.
    Completed(u32),
    /// A flush was submitted.
    Flush(u32),
    /// A flush completed.
    Flushed(u32),
    /// A marker inserted by the caller.
    Marker(M),
}

/// Merges a LUN's request log with the caller's markers.
pub struct Recorder<M> {
    /// The recorded LUN.
    pub lun: Rc<MemoryLun>,
    events: RefCell<Vec<Event<M>>>,
}

impl<M> Recorder<M> {
    /// Creates a LUN with normal latency that holds `image`.
    pub fn new(image: Image, time: &Time) -> Recorder<M> {
        Recorder { lun: Rc::new(MemoryLun::new(image, time)), events: RefCell::default() }
    }

    /// Starts recording and returns the current contents.
    pub fn record(&self) -> Image {
        self.lun.start_log();
        self.lun.image()
    }

    /// Inserts a marker after the events so far.
    pub fn add_marker(&self, marker: M) {
        let mut events = self.events();
        events.push(Event::Marker(marker));
        self.events.replace(events);
        self.lun.start_log();
    }

    /// Stops recording and returns the events.
    pub fn events(&self) -> Vec<Event<M>> {
        let mut events = self.events.take();
        events.extend(self.lun.take_log().into_iter().filter_map(|e| event(e.stage, e.request)));
        events
    }
}

fn event<M>(stage: Stage, request: Request) -> Option<Event<M>> {
    let Request { id, op, at, data, fua, .. } = request;
    match (op, stage) {
        // A compare-and-write lands on submission, unless it miscompares.
        (Op::Write, Stage::Submitted) | (Op::CompareAndWrite, Stage::Landed) => {
            Some(Event::Write { id, at, data, durable: fua, whole: op == Op::CompareAndWrite })
        }
        (Op::Write | Op::CompareAndWrite, Stage::Completed) => Some(Event::Completed(id)),
        (Op::Flush, Stage::Submitted) => Some(Event::Flush(id)),
        (Op::Flush, Stage::Completed) => Some(Event::Flushed(id)),
        _ => None,
    }
}
