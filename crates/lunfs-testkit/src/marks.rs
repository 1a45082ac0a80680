//! Marks of life in a table.

use std::cell::RefCell;
use std::collections::BTreeSet;

use lunfs_core::env::{Fence, FenceError, IoFuture, ProcessState};
use lunfs_format::{Heartbeat, SlotNo};

/// Who lives. A program that dies here has no write under way: its story was dropped.
#[derive(Default)]
pub struct Marks {
    living: RefCell<BTreeSet<SlotNo>>,
    spares_the_living: bool,
}

impl Marks {
    /// Marks whose fence refuses to kill: who is to be fenced must be dead already.
    pub fn that_spare_the_living() -> Marks {
        Marks { spares_the_living: true, ..Marks::default() }
    }

    /// The program in this slot is gone, whatever it was about to do.
    pub fn kill(&self, slot: SlotNo) {
        self.living.borrow_mut().remove(&slot);
    }
}

impl Fence for Marks {
    fn enter(&self, slot: SlotNo) -> Result<bool, FenceError> {
        Ok(self.living.borrow_mut().insert(slot))
    }
    fn leave(&self, slot: SlotNo) {
        self.kill(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        if self.living.borrow().contains(&slot) {
            ProcessState::Present
        } else {
            ProcessState::Gone
        }
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        if self.spares_the_living && self.process_state(victim.slot) == ProcessState::Present {
            return Box::pin(async { Err(FenceError("it lives".to_owned())) });
        }
        self.kill(victim.slot);
        Box::pin(async { Ok(()) })
    }
    fn ended(&self, _: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        Box::pin(async { Ok(()) })
    }
    fn method(&self) -> &'static str {
        "memory"
    }
}
