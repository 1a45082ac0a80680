//! Liveness locks in a table.

use std::cell::RefCell;
use std::collections::BTreeSet;

use lunfs_core::env::{Fence, FenceError, IoFuture, ProcessState};
use lunfs_format::{Heartbeat, SlotNo};

/// A fence that succeeds at once: a dead host's futures are dropped, so it has no write in flight.
#[derive(Default)]
pub struct MemoryFence {
    locked: RefCell<BTreeSet<SlotNo>>,
    never_kills: bool,
}

impl MemoryFence {
    /// A fence that fails unless the victim is already dead.
    pub fn without_kill() -> MemoryFence {
        MemoryFence { never_kills: true, ..MemoryFence::default() }
    }

    /// Releases a slot's liveness lock, as the death of its process would.
    pub fn kill(&self, slot: SlotNo) {
        self.locked.borrow_mut().remove(&slot);
    }
}

impl Fence for MemoryFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        Ok(self.locked.borrow_mut().insert(slot))
    }
    fn release_liveness_lock(&self, slot: SlotNo) {
        self.kill(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        if self.locked.borrow().contains(&slot) {
            ProcessState::Present
        } else {
            ProcessState::Gone
        }
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        if self.never_kills && self.process_state(victim.slot) == ProcessState::Present {
            return Box::pin(async { Err(FenceError("the process is alive".to_owned())) });
        }
        self.kill(victim.slot);
        Box::pin(async { Ok(()) })
    }
    fn wait_for_exit(&self, _: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        Box::pin(async { Ok(()) })
    }
    fn method(&self) -> &'static str {
        "memory"
    }
}
