//! Ordering of the in-flight I/O of one open file, and the gate that blocks page cache loads.
//!
//! | write | waits for earlier overlapping |
//! |---|---|
//! | write-back | writes of any kind |
//! | cached | write-backs |
//! | direct | write-backs |
//!
//! A write is in flight until its data is in the file and tracked (page_ranges.rs). The following
//! invalidation is not included: it causes write-backs, which would wait for the write.

use std::cell::{Cell, RefCell};
use std::ops::Range;

use tokio::sync::Notify;

use super::page_ranges::{overlap, without};

/// How a write reaches the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePath {
    /// From pages dirtied through a shared mapping.
    WriteBack,
    /// Through the page cache, which has the bytes already.
    Cached,
    /// Bypassing the page cache.
    Direct,
}

struct Write {
    id: u64,
    path: WritePath,
    bytes: Range<u64>,
}

/// The requests in flight.
#[derive(Default)]
pub struct InFlight {
    writes: RefCell<Vec<Write>>,
    last_id: Cell<u64>,
    loads: Cell<u32>,
    /// Loads that wait at the gate. The kernel keeps their pages locked.
    waiting: RefCell<Vec<(u64, Range<u64>)>>,
    /// The number of holders that keep the gate closed.
    closed: Cell<u32>,
    changed: Notify,
}

/// A write in flight until dropped.
pub struct RunningWrite<'f> {
    all: &'f InFlight,
    id: u64,
}

/// A load in flight until dropped.
pub struct RunningLoad<'f>(&'f InFlight);

impl InFlight {
    fn next_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }

    /// Waits until the write may start.
    pub async fn write(&self, path: WritePath, bytes: Range<u64>) -> RunningWrite<'_> {
        let id = self.next_id();
        let write = Write { id, path, bytes: bytes.clone() };
        self.writes.borrow_mut().push(write);
        let running = RunningWrite { all: self, id };
        let precedes = |other: &Write| {
            let is_ordered = path == WritePath::WriteBack || other.path == WritePath::WriteBack;
            other.id < id && is_ordered && overlap(&other.bytes, &bytes)
        };
        loop {
            let changed = self.changed.notified();
            if !self.writes.borrow().iter().any(precedes) {
                return running;
            }
            changed.await;
        }
    }

    /// Waits for the overlapping direct writes that are in flight at the time of the call.
    pub async fn wait_for_direct_writes(&self, bytes: Range<u64>) {
        let last = self.last_id.get();
        let is_pending = |write: &Write| {
            write.id <= last && write.path == WritePath::Direct && overlap(&write.bytes, &bytes)
        };
        loop {
            let changed = self.changed.notified();
            if !self.writes.borrow().iter().any(is_pending) {
                return;
            }
            changed.await;
        }
    }

    /// Waits at the gate, then registers a load.
    pub async fn load(&self, bytes: Range<u64>) -> RunningLoad<'_> {
        if self.closed.get() > 0 {
            let id = self.next_id();
            self.waiting.borrow_mut().push((id, bytes));
            loop {
                let changed = self.changed.notified();
                if !self.waiting.borrow().iter().any(|(other, _)| *other == id) {
                    break;
                }
                changed.await;
            }
        }
        self.loads.set(self.loads.get() + 1);
        RunningLoad(self)
    }

    pub fn is_loading(&self) -> bool {
        self.loads.get() > 0
    }

    /// Waits until no load is in flight.
    pub async fn wait_for_loads(&self) {
        loop {
            let changed = self.changed.notified();
            if !self.is_loading() {
                return;
            }
            changed.await;
        }
    }

    pub fn is_writing_back(&self) -> bool {
        self.writes.borrow().iter().any(|write| write.path == WritePath::WriteBack)
    }

    /// Waits until no write-back is in flight.
    pub async fn wait_for_write_backs(&self) {
        loop {
            let changed = self.changed.notified();
            if !self.is_writing_back() {
                return;
            }
            changed.await;
        }
    }

    /// Blocks new loads.
    pub fn close_gate(&self) {
        self.closed.set(self.closed.get() + 1);
    }

    pub fn open_gate(&self) {
        self.closed.set(self.closed.get() - 1);
        if self.closed.get() == 0 {
            self.admit(&(0..u64::MAX));
        }
    }

    /// Lets waiting loads that overlap `bytes` pass the gate.
    pub fn admit(&self, bytes: &Range<u64>) {
        self.waiting.borrow_mut().retain(|(_, waiting)| !overlap(waiting, bytes));
        self.changed.notify_waiters();
    }

    /// Removes from `ranges` the pages locked by loads that wait at the gate.
    pub fn without_waiting(&self, ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
        let waiting = self.waiting.borrow();
        waiting.iter().fold(ranges, |rest, (_, locked)| without(rest, locked))
    }
}

impl Drop for RunningWrite<'_> {
    fn drop(&mut self) {
        self.all.writes.borrow_mut().retain(|write| write.id != self.id);
        self.all.changed.notify_waiters();
    }
}

impl Drop for RunningLoad<'_> {
    fn drop(&mut self) {
        self.0.loads.set(self.0.loads.get() - 1);
        self.0.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_write_back_waits_for_an_earlier_write_of_its_pages() {
        let all = InFlight::default();
        let write =
            all.write(WritePath::Cached, 0..10).now_or_never().expect("nothing is in flight");
        let mut back = Box::pin(all.write(WritePath::WriteBack, 0..4096));
        assert!(back.as_mut().now_or_never().is_none());
        assert!(all.write(WritePath::WriteBack, 4096..8192).now_or_never().is_some());
        assert!(
            all.write(WritePath::Direct, 0..10).now_or_never().is_none(),
            "it follows a write-back"
        );
        drop(write);
        assert!(back.now_or_never().is_some());
    }

    #[test]
    fn only_direct_writes_that_are_in_flight_already_are_waited_for() {
        let all = InFlight::default();
        let first =
            all.write(WritePath::Direct, 0..10).now_or_never().expect("nothing is in flight");
        let _cached = all.write(WritePath::Cached, 0..10).now_or_never().expect("no write-back");
        let mut ended = Box::pin(all.wait_for_direct_writes(5..6));
        assert!(ended.as_mut().now_or_never().is_none());
        assert!(all.wait_for_direct_writes(10..20).now_or_never().is_some());
        let _later = all.write(WritePath::Direct, 0..10).now_or_never().expect("they may overlap");
        drop(first);
        assert!(ended.now_or_never().is_some());
    }

    #[test]
    fn loads_wait_while_the_gate_is_closed() {
        let all = InFlight::default();
        let before = all.load(0..9).now_or_never().expect("the gate is open");
        all.close_gate();
        assert!(all.wait_for_loads().now_or_never().is_none());
        let [mut first, mut second] = [10..20, 30..40].map(|bytes| Box::pin(all.load(bytes)));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        drop(before);
        assert!(all.wait_for_loads().now_or_never().is_some());
        assert_eq!(all.without_waiting(vec![0..15, 18..50]), [0..10, 20..30, 40..50]);
        all.admit(&(19..25));
        assert!(first.now_or_never().is_some());
        assert!(second.as_mut().now_or_never().is_none());
        all.open_gate();
        assert!(second.now_or_never().is_some());
    }
}
