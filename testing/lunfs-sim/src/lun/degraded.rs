//! Correlated failures on the path of one process, aimed at a journal replay.

use lunfs_format::{BLOCK, kind, kind_of};

use super::SharedLun;
use super::faults::{Execution, Fate, Rates, Request};
use super::medium::Medium;
use super::op::Op;
use crate::executor::Owner;
use crate::rng::{SeededRng, mix};

/// A path on which some metadata blocks are unreadable, some unwritable, and some both. Retries
/// fail too.
#[derive(Clone, Copy, Debug)]
pub struct DegradedPath {
    /// The affected process.
    pub owner: Owner,
    /// The world time at which the path recovers.
    pub until: u64,
    /// Selects the affected blocks.
    pub salt: u64,
    /// Percentage of metadata blocks that cannot be read.
    pub unreadable: u64,
    /// Percentage of metadata blocks that cannot be written.
    pub unwritable: u64,
}

impl SharedLun {
    /// Degrades a path, unless faults are switched off.
    pub fn degrade(&self, path: DegradedPath) {
        let mut inner = self.inner.borrow_mut();
        inner.degraded = (inner.rates != Rates::NONE).then_some(path);
    }
}

impl DegradedPath {
    /// The fate of a request, if the path fails it.
    pub(super) fn fate(&self, op: &Op, medium: &Medium, now: u64, rng: &SeededRng) -> Option<Fate> {
        if op.owner != self.owner || now >= self.until || op.command.len > BLOCK as u64 {
            return None;
        }
        let hash = mix(self.salt ^ op.unit);
        match op.command.request {
            Request::Read if hash % 100 < self.unreadable => {
                let found = kind_of(medium.unit(op.unit))?;
                (!matches!(found, kind::HEARTBEAT | kind::DOORBELL)).then_some(Fate::Failed)
            }
            Request::Write if mix(hash) % 100 < self.unwritable => {
                let is_image =
                    matches!(kind_of(&op.command.data)?, kind::GROUP | kind::INODE | kind::NODE);
                is_image.then(|| Fate::InDoubt(Execution::draw(rng)))
            }
            _ => None,
        }
    }
}
