//! The requests that a connection has started and not completed.

use std::collections::VecDeque;
use std::time::Instant;

use lunfs_core::RecordFlush;

use super::direct::Permit;
use super::pipeline::Action;
use crate::export::log_file::LogMemory;

/// Requests in flight.
const REQUESTS_MAX: usize = 256;
/// No request starts while copied data exceeds this. One request may overshoot it.
pub const COPIED_MAX: usize = 64 << 20;

/// A request in flight.
pub struct ActiveRequest<R> {
    pub request: R,
    pub action: Action,
    pub is_durable: bool,
    pub began: Instant,
    /// Size of its copied data.
    pub bytes: usize,
    pub is_direct: bool,
    /// It has qualified for direct I/O, and got no permit.
    pub is_declined: bool,
    pub permit: Option<Permit>,
    /// The data of a write, if it lies in the redo log.
    pub in_log: Option<LogMemory>,
    /// That memory has yet to get the data, and the LUN writes from the memory of `request`.
    pub is_log_empty: bool,
    /// Set for a flush that relies on records.
    pub record_flush: Option<RecordFlush>,
}

/// The requests in flight, indexed by tag.
pub struct InFlight<R> {
    pub active: Vec<Option<ActiveRequest<R>>>,
    vacant: Vec<usize>,
    /// Size of all copied data.
    pub bytes: usize,
    /// Requests on the direct path, including those that wait for their permit.
    pub direct: usize,
    /// Requests that fell back to copying and wait for buffer space.
    pub waiting: VecDeque<usize>,
}

impl<R> Default for InFlight<R> {
    fn default() -> InFlight<R> {
        let (active, vacant, waiting) = Default::default();
        InFlight { active, vacant, bytes: 0, direct: 0, waiting }
    }
}

impl<R> InFlight<R> {
    pub fn has_room(&self) -> bool {
        self.count() < REQUESTS_MAX && self.waiting.is_empty() && self.bytes < COPIED_MAX
    }

    pub fn count(&self) -> usize {
        self.active.len() - self.vacant.len()
    }

    pub fn get(&self, tag: usize) -> &ActiveRequest<R> {
        self.active[tag].as_ref().expect("the tag is in flight")
    }

    pub fn get_mut(&mut self, tag: usize) -> &mut ActiveRequest<R> {
        self.active[tag].as_mut().expect("the tag is in flight")
    }

    pub fn add(&mut self, active: ActiveRequest<R>) -> usize {
        let tag = self.vacant.pop().unwrap_or_else(|| {
            self.active.push(None);
            self.active.len() - 1
        });
        self.direct += usize::from(active.is_direct);
        self.active[tag] = Some(active);
        tag
    }

    pub fn remove(&mut self, tag: usize) -> ActiveRequest<R> {
        let active = self.active[tag].take().expect("each request ends once");
        self.bytes -= active.bytes;
        self.direct -= usize::from(active.is_direct);
        self.vacant.push(tag);
        active
    }
}
