//! The recent events of this process's log.

use std::sync::{Mutex, MutexGuard, PoisonError};

use lunfs_api::event::LogEntry;

use super::ring::Ring;

const EVENTS_MAX: usize = 200;

/// Events that never name a file.
const NAMELESS: &[&str] = &[
    "array_fault",
    "claim",
    "claim_handed_back",
    "claim_kept",
    "fence",
    "fence_failed",
    "fence_refused",
    "fenced",
    "hook",
    "grown",
    "host",
    "intent_preempted",
    "joining",
    "kill",
    "live",
    "locking_unsound",
    "lun_gone",
    "mounted",
    "no_queueing",
    "path",
    "pool_full",
    "pool_resumed",
    "recovered",
    "register_failed",
    "registered",
    "reservation_lost",
    "resumed",
    "separate_reservations",
    "short_timing",
    "space",
    "suspended",
    "takeover_delayed",
    "unmap",
    "upgraded",
    "waiting",
    "writes_aborted",
];

static EVENTS: Mutex<Ring<LogEntry, EVENTS_MAX>> = Mutex::new(Ring::new());

/// Ignores poisoning: the ring stays consistent, and a panic is logged, too.
fn events() -> MutexGuard<'static, Ring<LogEntry, EVENTS_MAX>> {
    EVENTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a line. Does no I/O.
pub fn record(entry: LogEntry) {
    events().push(entry);
}

/// The events after the first `count`, and the number of all.
pub(super) fn after(count: u64) -> (Vec<LogEntry>, u64) {
    let events = events();
    (events.after(count).cloned().collect(), events.total())
}

/// Removes everything that may name a file.
pub(super) fn hide_names(event: &mut LogEntry) {
    if !NAMELESS.contains(&event.event.as_str()) {
        event.message = "only root sees the details".into();
        event.fields.clear();
    }
}
