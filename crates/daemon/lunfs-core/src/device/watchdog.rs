//! Self-fences a host that still sends heartbeats while one of its services hangs, so that other
//! hosts can take it over.

use std::cell::Cell;
use std::time::Duration;

use super::Device;
use crate::env::Instant;

/// A service that hangs for longer makes the host fence itself.
pub const HANG_MAX: Duration = Duration::from_secs(30);
/// The same on an array. Linux repeats a lost command only after 30 s, a flush after 60 s, and its
/// error recovery may take as long again, while heartbeats succeed on other paths.
const ARRAY_HANG_MAX: Duration = Duration::from_secs(180);

/// Services that other hosts depend on.
#[derive(Clone, Copy)]
pub enum Service {
    /// Writing a journal record.
    Commit = 0,
    /// Reading this host's doorbell.
    Doorbell = 1,
    /// Checkpointing. A hang here blocks all lock releases and the journal.
    Place = 2,
}

/// The time of the last progress of each busy service.
#[derive(Default)]
pub struct Watchdog([Cell<Option<Instant>>; 3]);

impl Device {
    /// Records that a service has started or made progress.
    pub fn begin_work(&self, service: Service) {
        self.watchdog.0[service as usize].set(Some(self.now()));
    }

    /// Records that a service is idle.
    pub fn end_work(&self, service: Service) {
        self.watchdog.0[service as usize].set(None);
    }

    /// Whether a service is busy.
    pub fn is_working(&self, service: Service) -> bool {
        self.watchdog.0[service as usize].get().is_some()
    }

    /// Fences this host if one of its services hangs. Time in which it cannot make
    /// progress does not count.
    pub fn self_fence_if_hung(&self) {
        let (now, limit) = (self.now(), if self.is_array() { ARRAY_HANG_MAX } else { HANG_MAX });
        for since in &self.watchdog.0 {
            match since.get() {
                Some(_) if !self.can_progress() => since.set(Some(now)),
                Some(began) if now.since(began) > limit => {
                    let seconds = limit.as_secs();
                    self.self_fence(format!(
                        "a service of this host has been hanging for {seconds} s"
                    ));
                }
                Some(_) | None => {}
            }
        }
    }
}
