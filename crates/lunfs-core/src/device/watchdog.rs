//! Self-fences a host that still sends heartbeats while one of its services hangs, so that other
//! hosts can take it over.

use std::cell::Cell;
use std::time::Duration;

use super::Device;
use crate::env::Instant;

/// A service that hangs for longer makes the host fence itself.
pub const HANG_MAX: Duration = Duration::from_secs(30);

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

    /// Fences this host if one of its services hangs. Time without a lease does not count.
    pub fn self_fence_if_hung(&self) {
        let now = self.now();
        for since in &self.watchdog.0 {
            match since.get() {
                Some(_) if !self.has_lease() => since.set(Some(now)),
                Some(began) if now.since(began) > HANG_MAX => {
                    self.self_fence("a service of this host has been hanging for 30 s");
                }
                Some(_) | None => {}
            }
        }
    }
}
