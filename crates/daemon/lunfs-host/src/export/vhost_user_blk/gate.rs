//! Holds a guest's requests until the core thread has admitted it (R26), and the reply
//! that stops its last ring until its writes are durable.
//!
//! ```text
//!  closed --a ring runs--> asking --admitted--> open --the last ring has drained--> closing
//!   ^  ^                    |  ^                                                      |
//!   |  '--last ring stops-- denied                                                    |
//!   '--------------------------------------flushed------------------------------------'
//! ```
//!
//! A guest that is not admitted stays connected: QEMU's main loop waits for the replies to its
//! messages, and would reconnect at once.

use std::io;

use lunfs_core::export::{Origin, Position, Rings};

use super::device::Device;
use super::session::RingEvent;
use super::virtqueue::Queue;

/// See the module's diagram. The origin is kept, since rings stop one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    Closed,
    Asking(Origin),
    Denied(Origin),
    Open,
    Closing,
}

impl Device {
    /// Asks for admission if it is due. QEMU starts all rings before it enables the first.
    pub(super) fn ask_for_admission(&mut self) {
        let running = || self.queues[..self.queues_used].iter().filter(|it| it.is_running());
        let origin = match self.gate {
            _ if self.stopping.is_some() => return,
            Gate::Closed if running().any(|queue| queue.is_enabled) => {
                running().map(|queue| queue.origin).max().unwrap_or_default()
            }
            Gate::Denied(origin) => origin,
            _ => return,
        };
        self.gate = Gate::Asking(origin);
        let (position, has_requests) =
            (self.position(), self.queues.iter().any(Queue::has_pending));
        self.pipeline.ask(RingEvent::Started(Rings { origin, position, has_requests }));
    }

    fn position(&self) -> Position {
        Position::of(self.queues.iter().map(Queue::position).enumerate())
    }

    /// Takes the core thread's reply to a `RingEvent`.
    pub(super) fn move_gate(&mut self, is_admitted: bool) -> io::Result<()> {
        self.gate = match self.gate {
            Gate::Asking(_) if is_admitted => Gate::Open,
            Gate::Asking(origin) => Gate::Denied(origin),
            Gate::Closing => Gate::Closed,
            other => unreachable!("{other:?} has asked nothing"),
        };
        if self.gate == Gate::Open {
            self.queues.iter_mut().try_for_each(Queue::release)?;
        }
        Ok(())
    }

    /// Whether a drained queue may stop. The last one closes the gate first.
    pub(super) fn close_gate_before(&mut self, index: usize) -> bool {
        let is_other = |(other, queue): (usize, &Queue)| other != index && queue.is_running();
        if self.queues.iter().enumerate().any(is_other) {
            self.queues[index].stopped_at = self.queues[index].position();
            return true;
        }
        self.gate = match self.gate {
            Gate::Open => {
                let (position, is_migrating) = (self.position(), self.dirty_log.is_enabled);
                self.pipeline.ask(RingEvent::Stopped { position, is_migrating });
                Gate::Closing
            }
            Gate::Denied(_) => Gate::Closed,
            unchanged => unchanged,
        };
        if self.gate == Gate::Closed {
            // The next driver may use fewer rings.
            self.queues.iter_mut().for_each(|queue| queue.stopped_at = 0);
        }
        self.gate == Gate::Closed
    }
}
